//! Runs a script in a Node.js process: SIGUSR1 opens its inspector, and the script closes it again.
//!
//! This runs only with `ebpf.nodejs_agent`. While the inspector is open, anything that can reach the
//! process's loopback interface can run code in it. So whatever can fail is checked before the signal, and
//! the rest follows without a pause.

mod inspector;
mod signals;

use std::{
    collections::HashSet,
    io,
    net::{Ipv4Addr, SocketAddr},
    os::fd::AsFd as _,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
    thread::{ThreadNameSpaceType, move_into_thread_name_spaces},
};

use super::{MappedFile, Root, jvm::as_user, proc};

const INSPECTOR_PORT: u16 = 9229;
/// How long a process has to open its inspector and to close it.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 5_000_000 };
/// Listening sockets come first in the kernel's table.
const TABLE_BYTES_MAX: u64 = 256 << 10;
const ARGUMENTS_BYTES_MAX: u64 = 1 << 20;
const DESCRIPTORS_MAX: usize = 1 << 17;

/// Whether a file with this name has Node.js.
pub(crate) fn is_runtime(name: &str) -> bool {
    matches!(name, "node" | "nodejs") || name.starts_with("libnode.so")
}

/// Runs a CommonJS script. `libuv` is the process's file that has libuv. This blocks, and leaves the calling
/// thread in the process's network namespace.
pub(crate) fn run_script(pid: u32, libuv: &MappedFile, script: &str) -> io::Result<()> {
    // Opened before the checks, so that a process that reuses the PID cannot get the signal.
    let process = Pid::from_raw(pid.cast_signed()).ok_or(io::ErrorKind::NotFound)?;
    let process = pidfd_open(process, PidfdFlags::empty())?;
    let root = Root::of(pid)?;
    if has_inspector_options(pid)? {
        return Err(io::Error::other("it was started with options for its inspector"));
    }
    if proc::namespace(pid, "net") != proc::own_namespace("net") {
        move_into_thread_name_spaces(process.as_fd(), ThreadNameSpaceType::NETWORK)
            .map_err(|_| io::Error::other("the agent may not enter its network namespace"))?;
    }
    let before = listeners(pid);
    if before.iter().any(|(port, _)| *port == INSPECTOR_PORT) {
        return Err(io::Error::other(format!("port {INSPECTOR_PORT} is in use")));
    }
    signals::check(&root, libuv)?;
    let signaled = process.try_clone()?;
    as_user(&root, move |_| Ok(pidfd_send_signal(&signaled, Signal::USR1)?))?;

    // The program can choose another port, and it can open other ports meanwhile.
    let (began, mut tried, mut open) = (Instant::now(), before, None);
    while began.elapsed() < TIMEOUT {
        let listening = listeners(pid);
        if open.is_some_and(|listener| !listening.contains(&listener)) {
            return Ok(());
        }
        for (port, inode) in listening {
            if open.is_none()
                && (tried.insert((port, inode)) || port == INSPECTOR_PORT)
                && has_socket(pid, inode)
                && let Some(session) = inspector::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
            {
                open = session.run_and_close(script).is_ok().then_some((port, inode));
            }
        }
        if poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&POLL_INTERVAL)) == Ok(1) {
            return Err(io::Error::other("it has exited"));
        }
    }
    Err(io::Error::other("it did not respond, so its inspector may be open: restart it"))
}

/// These can make the inspector listen on a public address, or mean that somebody else uses it.
fn has_inspector_options(pid: u32) -> io::Result<bool> {
    let read = |name| proc::text(pid, name, ARGUMENTS_BYTES_MAX).ok_or(io::ErrorKind::PermissionDenied);
    let text = read("cmdline")? + &read("environ")?;
    Ok(["--inspect", "--debug-port", "--debug_port"].iter().any(|option| text.contains(option)))
}

/// The port and inode of each listening IPv4 socket in a process's network namespace.
fn listeners(pid: u32) -> HashSet<(u16, u64)> {
    let table = proc::net_text(&pid.to_string(), "tcp", TABLE_BYTES_MAX).unwrap_or_default();
    let listener = |line: &str| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, local, _, "0A", _, _, _, _, _, inode, ..] = fields[..] else { return None };
        Some((u16::from_str_radix(local.split_once(':')?.1, 16).ok()?, inode.parse().ok()?))
    };
    table.lines().filter_map(listener).collect()
}

fn has_socket(pid: u32, inode: u64) -> bool {
    let name = format!("socket:[{inode}]");
    let found = proc::descriptors(pid, move |descriptors| {
        descriptors.take(DESCRIPTORS_MAX).any(|it| it.target().is_some_and(|target| target == *name))
    });
    found.unwrap_or(false)
}
