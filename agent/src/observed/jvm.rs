//! The client side of HotSpot's attach mechanism, for two commands: writing a perf map and loading an agent.
//!
//! This writes to an observed process and its directories, so it runs only with `profile.jvm_attach` or
//! `ebpf.java_agent`. A process can pretend to be a JVM, so the agent does all of it as that process's user,
//! and sends commands only to the process itself. No call waits for the JVM.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    sync::Arc,
};

use rustix::{
    fs::FileType,
    net::sockopt::socket_peercred,
    process::{Gid, Pid, PidfdFlags, Signal, Uid, geteuid, pidfd_open, pidfd_send_signal},
    thread::{self, CapabilitySet, CapabilitySets},
};
use socket2::{Domain, SockAddr, Socket, Type};

use super::{
    Root,
    access::User,
    proc,
    resolve::{Node, Resolved},
    run,
};

/// The native library that the Java agent loads.
pub(crate) const AGENT_LIBRARY: &str = "libmetaflow-java.so";
/// The name that the Java agent's manifest expects.
const JAR: &str = "agent.jar";
/// The whole response to a successful `load`.
const LOADED: &[u8] = b"0\nreturn code: 0\n";
/// Enough for the reason of a failure.
const RESPONSE_BYTES_MAX: usize = 512;

/// Gets one JVM to listen for commands.
#[derive(Debug, Default)]
pub(crate) struct Attach {
    /// A JVM that refuses to be attached prints a thread dump for each signal, so it gets only one.
    pub(crate) is_signaled: bool,
    /// The file that makes a JVM treat SIGQUIT as a request to attach.
    trigger: Option<Temporary>,
}

/// A connection to a JVM, for one command.
pub(crate) struct Jvm {
    root: Root,
    socket: Socket,
}

/// An agent that a JVM is loading.
pub(crate) struct AgentLoad {
    socket: Socket,
    response: Vec<u8>,
    _directory: Temporary,
}

/// An entry in a process's `/tmp`: a file, or a directory with [`JAR`]. It is removed when this is dropped.
#[derive(Debug)]
struct Temporary {
    root: Root,
    parent: Arc<Node>,
    name: String,
}

/// Whether a process with these mapped files is HotSpot. OpenJ9 also has a `libjvm.so`, but it answers
/// SIGQUIT by pausing and writing a dump file.
pub(crate) fn is_hotspot<'a>(mut names: impl Iterator<Item = &'a str> + Clone) -> bool {
    names.clone().any(|name| name == "libjvm.so") && !names.any(|name| name.starts_with("libj9vm"))
}

impl Attach {
    /// Connects to a JVM. If it does not listen yet, signals it to, and returns `None`.
    pub(crate) fn connect(&mut self, pid: u32) -> io::Result<Option<Jvm>> {
        let (root, own_pid) = (Root::of(pid)?, proc::own_pid(pid));
        if let Some(socket) = as_user(&root, move |root| connect(root, own_pid))? {
            self.trigger = None;
            return Ok(Some(Jvm { root, socket }));
        }
        if !self.is_signaled {
            self.start_listener(&root, own_pid)?;
        }
        Ok(None)
    }

    pub(crate) fn give_up(&mut self) {
        self.trigger = None;
    }

    /// Does nothing if the signal could terminate the process: it is still starting, was started with `-Xrs`,
    /// or is another program that embeds a JVM.
    fn start_listener(&mut self, root: &Root, own_pid: u32) -> io::Result<()> {
        let pid = root.pid;
        // Opened before the checks, so that a process that reuses the PID cannot get the signal.
        let process = Pid::from_raw(pid.cast_signed()).ok_or(io::ErrorKind::NotFound)?;
        let process = pidfd_open(process, PidfdFlags::empty())?;
        let is_java = proc::link(pid, "exe").is_some_and(|program| program.ends_with("java"));
        if !is_java || !catches(pid, libc::SIGQUIT) {
            return Ok(());
        }
        let trigger = Temporary::new(root, format!(".attach_pid{own_pid}"))?;
        let path = trigger.path();
        as_user(root, move |_| {
            // An agent that was killed may have left the file.
            fs::remove_file(&path).ok();
            create(&path)?;
            Ok(pidfd_send_signal(&process, Signal::QUIT)?)
        })?;
        (self.is_signaled, self.trigger) = (true, Some(trigger));
        Ok(())
    }
}

impl Jvm {
    /// Makes it write `/tmp/perf-PID.map`. The response is not read.
    pub(crate) fn request_perf_map(self) -> io::Result<()> {
        self.send(["jcmd", "Compiler.perfmap", "", ""])
    }

    /// Makes it load a Java agent, whose argument is the private directory that it is in.
    pub(crate) fn load_agent(self, jar: &'static [u8]) -> io::Result<AgentLoad> {
        let directory = Temporary::new(&self.root, format!(".metaflow-{:016x}", fastrand::u64(..)))?;
        let path = directory.path();
        as_user(&self.root, move |_| {
            fs::DirBuilder::new().mode(0o700).create(&path)?;
            create(&format!("{path}/{JAR}"))?.write_all(jar)
        })?;
        let name = &directory.name;
        self.send(["load", "instrument", "false", &format!("/tmp/{name}/{JAR}=/tmp/{name}")])?;
        Ok(AgentLoad { socket: self.socket, response: Vec::new(), _directory: directory })
    }

    /// Sends the protocol version, an operation and its three arguments.
    fn send(&self, command: [&str; 4]) -> io::Result<()> {
        let message = format!("1\0{}\0", command.join("\0"));
        self.socket.send_with_flags(message.as_bytes(), libc::MSG_NOSIGNAL).map(drop)
    }
}

impl AgentLoad {
    /// False while the JVM has not responded. Fails if the agent did.
    pub(crate) fn has_started(&mut self) -> io::Result<bool> {
        let rest = RESPONSE_BYTES_MAX - self.response.len();
        match (&self.socket).take(rest as u64).read_to_end(&mut self.response) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error),
            Ok(_) if self.response == LOADED => Ok(true),
            Ok(_) => {
                let response = String::from_utf8_lossy(&self.response);
                Err(io::Error::other(format!(
                    "it responded {response:?}, and its output may have the reason"
                )))
            }
        }
    }
}

impl Temporary {
    fn new(root: &Root, name: String) -> io::Result<Self> {
        let copy = root.clone();
        match run(root.pid, move || copy.resolve("/tmp".as_ref()))?? {
            Resolved { node, is_reachable: true } => {
                Ok(Self { root: root.clone(), parent: node.into(), name })
            }
            Resolved { .. } => Err(io::Error::other("it may not use its /tmp")),
        }
    }

    /// Valid while this exists.
    fn path(&self) -> String {
        format!("{}/{}", self.parent.path(), self.name)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let (path, parent) = (self.path(), Arc::clone(&self.parent));
        let remove = move |_: &Root| {
            let _open = parent;
            fs::remove_file(&path).or_else(|_| {
                fs::remove_file(format!("{path}/{JAR}")).ok();
                fs::remove_dir(&path)
            })
        };
        // A small file that remains does no harm.
        as_user(&self.root, remove).ok();
    }
}

/// Runs `action` on a new thread that has the user and groups of a process, and no capabilities. A JVM
/// accepts commands only from its own user, and the kernel then checks each access as it would for the JVM.
pub(super) fn as_user<T: Send + 'static>(
    root: &Root,
    action: impl FnOnce(&Root) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let root = root.clone();
    run(root.pid, move || {
        let thread = std::thread::Builder::new().name("attach".to_owned()).spawn(move || {
            become_user(&root.user)?;
            action(&root)
        });
        thread?.join().map_err(|_| io::Error::other("the attach thread panicked"))?
    })?
}

/// Changes only this thread's effective IDs, so that the user still cannot signal it.
fn become_user(user: &User) -> io::Result<()> {
    let (uid, groups) = match user {
        User::Superuser => (0, &[0][..]),
        User::Regular { uid, groups } => (*uid, &groups[..]),
        User::Unknown => return Err(io::Error::other("it is a set-user-ID program, or its user is unknown")),
    };
    let (uid, groups) =
        (Uid::from_raw(uid), groups.iter().map(|gid| Gid::from_raw(*gid)).collect::<Vec<_>>());
    if uid != geteuid() {
        thread::set_thread_groups(&groups)
            .and_then(|()| thread::set_thread_res_gid(None, groups.last().copied(), None))
            .and_then(|()| thread::set_thread_res_uid(None, uid, None))
            .map_err(|_| io::Error::other("acting as its user requires CAP_SETUID and CAP_SETGID"))?;
    }
    let none = CapabilitySet::empty();
    Ok(thread::set_capabilities(
        None,
        CapabilitySets { effective: none, permitted: none, inheritable: none },
    )?)
}

/// Does not follow a link.
fn create(path: &str) -> io::Result<fs::File> {
    fs::File::options().write(true).create_new(true).mode(0o600).open(path)
}

/// Returns `None` if the JVM does not listen for commands.
fn connect(root: &Root, own_pid: u32) -> io::Result<Option<Socket>> {
    let Resolved { node, is_reachable } = match root.resolve(format!("/tmp/.java_pid{own_pid}").as_ref()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    let is_socket = FileType::from_raw_mode(node.mode) == FileType::Socket;
    if !is_reachable || !is_socket || root.user.uid() != Some(node.uid) {
        return Err(io::Error::other("its attach socket is not its own"));
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    match socket.connect(&SockAddr::unix(node.path())?) {
        // An earlier JVM with this PID left the socket behind.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Ok(None),
        result => result?,
    }
    if socket_peercred(&socket)?.pid.as_raw_nonzero().get().cast_unsigned() != root.pid {
        return Err(io::Error::other("another process listens on its attach socket"));
    }
    Ok(Some(socket))
}

/// Whether a process has a handler for this signal.
pub(super) fn catches(pid: u32, signal: i32) -> bool {
    let status = proc::text(pid, "status", 64 << 10).unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask >> (signal - 1) & 1 != 0)
}
