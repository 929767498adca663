//! The client side of HotSpot's attach mechanism, for the one command that writes a perf map.
//!
//! This is the only code that writes to an observed process or its directories, and it runs only with
//! `profile.jvm_attach`. A process can pretend to be a JVM, so the agent creates a file only where that
//! process could, and sends the command only to the process itself. The response is not read.

use std::{fs, io, os::unix::fs::OpenOptionsExt as _, sync::Arc};

use rustix::{
    fs::FileType,
    net::sockopt::socket_peercred,
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};
use socket2::{Domain, SockAddr, Socket, Type};

use super::{
    Root,
    access::{EXECUTE, WRITE},
    proc,
    resolve::{Node, Resolved},
    run,
};

/// The protocol version, the operation and its three arguments.
const COMMAND: &[u8] = b"1\0jcmd\0Compiler.perfmap\0\0\0";
/// SIGQUIT in the signal masks of `/proc/PID/status`.
const QUIT_MASK: u64 = 1 << 2;

/// The file that makes a JVM treat SIGQUIT as a request to attach. It is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct Trigger {
    pid: u32,
    directory: Arc<Node>,
    name: String,
}

impl Drop for Trigger {
    fn drop(&mut self) {
        let (directory, name) = (Arc::clone(&self.directory), std::mem::take(&mut self.name));
        // An empty file that remains does no harm.
        run(self.pid, move || fs::remove_file(format!("{}/{name}", directory.path())).ok()).ok();
    }
}

/// Makes the JVM write `/tmp/perf-PID.map`. Returns false if it does not listen for commands.
pub(crate) fn request_perf_map(root: &Root, own_pid: u32) -> io::Result<bool> {
    let root = root.clone();
    run(root.pid, move || {
        let Resolved { node, is_reachable } = match root.resolve(format!("/tmp/.java_pid{own_pid}").as_ref())
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            result => result?,
        };
        let is_socket = FileType::from_raw_mode(node.mode) == FileType::Socket;
        if !is_reachable || !is_socket || root.user.uid() != Some(node.uid) {
            return Err(io::Error::other("its attach socket is not its own"));
        }
        let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
        match socket.connect(&SockAddr::unix(node.path())?) {
            // An earlier JVM with this PID left the socket behind.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Ok(false),
            result => result?,
        }
        if socket_peercred(&socket)?.pid.as_raw_nonzero().get().cast_unsigned() != root.pid {
            return Err(io::Error::other("another process listens on its attach socket"));
        }
        socket.send_with_flags(COMMAND, libc::MSG_NOSIGNAL).map(|_| true)
    })?
}

/// Signals the JVM to listen for commands. Returns `None` if the signal could terminate the process: it is
/// still starting, was started with `-Xrs`, or is another program that embeds a JVM.
pub(crate) fn start_listener(root: &Root, own_pid: u32) -> io::Result<Option<Trigger>> {
    let root = root.clone();
    run(root.pid, move || {
        let pid = root.pid;
        // Opened before the checks, so that a process that reuses the PID cannot get the signal.
        let process = Pid::from_raw(pid.cast_signed()).ok_or(io::ErrorKind::NotFound)?;
        let process = pidfd_open(process, PidfdFlags::empty())?;
        let is_java = proc::link(pid, "exe").is_some_and(|program| program.ends_with("java"));
        if !is_java || !proc::text(pid, "status", 64 << 10).is_some_and(|status| handles_quit(&status)) {
            return Ok(None);
        }
        let Resolved { node, is_reachable } = root.resolve("/tmp".as_ref())?;
        if !is_reachable || !root.user.may(WRITE, &node) || !root.user.may(EXECUTE, &node) {
            return Err(io::Error::other("it may not write to its /tmp"));
        }
        let name = format!(".attach_pid{own_pid}");
        let path = format!("{}/{name}", node.path());
        // An agent that was killed may have left the file. Neither call follows links.
        fs::remove_file(&path).ok();
        fs::File::options().write(true).create_new(true).mode(0o600).open(path)?;
        let trigger = Trigger { pid, directory: Arc::new(node), name };
        pidfd_send_signal(&process, Signal::QUIT)?;
        Ok(Some(trigger))
    })?
}

fn handles_quit(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & QUIT_MASK != 0)
}
