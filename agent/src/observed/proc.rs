//! Reads `/proc/PID`.
//!
//! The kernel writes these files, but a process can block their readers: `cmdline` and `maps` wait for its
//! mmap lock, and on some kernels others wait while it is in `execve`. So they are read with a timeout, and a
//! process that blocks the read is treated as exited.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read as _},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::PathBuf,
};

use super::run;

/// Files whose reads take no lock that a process can hold.
const NEVER_BLOCK: [&str; 3] = ["cgroup", "comm", "status"];
/// Size of the first read, which is enough for most files. The kernel does not report their size in advance,
/// and another read costs more than a large buffer.
const FIRST_READ_BYTES: usize = 4_096;

/// The IDs of all processes.
pub(crate) fn pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

pub(crate) fn has_thread(pid: u32, thread: u32) -> bool {
    fs::exists(format!("/proc/{pid}/task/{thread}")).unwrap_or(false)
}

/// A process's PID in its own namespace, which runtimes use in file names.
pub(crate) fn own_pid(pid: u32) -> u32 {
    text(pid, "status", 64 << 10).as_deref().and_then(innermost_pid).unwrap_or(pid)
}

fn innermost_pid(status: &str) -> Option<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    line.split_ascii_whitespace().last()?.parse().ok()
}

/// The first `bytes_max` bytes of a file.
pub(crate) fn bytes(pid: u32, name: &'static str, bytes_max: u64) -> Option<Vec<u8>> {
    let read = move || read(File::open(format!("/proc/{pid}/{name}")).ok()?, bytes_max);
    if NEVER_BLOCK.contains(&name) { read() } else { run(pid, read).ok()? }
}

pub(crate) fn text(pid: u32, name: &'static str, bytes_max: u64) -> Option<String> {
    bytes(pid, name, bytes_max).map(super::text)
}

/// Runs `inspect` with a function that fills a buffer from an address of the process, which keeps running.
pub(crate) fn memory<T: Send + 'static>(
    pid: u32,
    inspect: impl FnOnce(&dyn Fn(u64, &mut [u8]) -> Option<()>) -> T + Send + 'static,
) -> Option<T> {
    let read = move || {
        let file = File::open(format!("/proc/{pid}/mem")).ok()?;
        Some(inspect(&|address, buffer| file.read_exact_at(buffer, address).ok()))
    };
    run(pid, read).ok()?
}

/// The target of a link such as `exe`. Only [`super::Root`] may open it.
pub(crate) fn link(pid: u32, name: &'static str) -> Option<PathBuf> {
    run(pid, move || fs::read_link(format!("/proc/{pid}/{name}")).ok()).ok()?
}

/// The inode that identifies a namespace, such as `net`.
pub(crate) fn namespace(pid: u32, kind: &'static str) -> Option<u64> {
    run(pid, move || Some(fs::metadata(format!("/proc/{pid}/ns/{kind}")).ok()?.ino())).ok()?
}

/// Like [`namespace`], for the agent's own process.
pub(crate) fn own_namespace(kind: &'static str) -> Option<u64> {
    Some(fs::metadata(format!("/proc/self/ns/{kind}")).ok()?.ino())
}

/// A table of the network namespace of `process`, which is a PID or `self`. These never block.
pub(crate) fn net_table(process: &str, table: &str) -> io::Result<File> {
    File::open(format!("/proc/{process}/net/{table}"))
}

pub(crate) fn net_text(process: &str, table: &str, bytes_max: u64) -> Option<String> {
    read(net_table(process, table).ok()?, bytes_max).map(super::text)
}

/// An open file of a process.
pub(crate) struct Descriptor {
    pid: u32,
    entry: fs::DirEntry,
}

impl Descriptor {
    /// A path, or a string like `socket:[4711]`.
    pub(crate) fn target(&self) -> Option<PathBuf> {
        fs::read_link(self.entry.path()).ok()
    }

    /// The protocol of a socket, padded with zeros: `TCP`, `UDPv6`, `UNIX-STREAM`.
    pub(crate) fn socket_protocol(&self) -> rustix::io::Result<[u8; 32]> {
        let mut name = [0; 32];
        rustix::fs::getxattr(self.entry.path(), "system.sockprotoname", &mut name[..]).map(|_| name)
    }

    /// The beginning of its `fdinfo`.
    pub(crate) fn info(&self) -> Option<String> {
        let number = self.entry.file_name();
        let path = format!("/proc/{}/fdinfo/{}", self.pid, OsStr::display(&number));
        read(File::open(path).ok()?, FIRST_READ_BYTES as u64).map(super::text)
    }
}

/// Runs `inspect` on the open files of a process.
pub(crate) fn descriptors<T: Send + 'static>(
    pid: u32,
    inspect: impl FnOnce(&mut dyn Iterator<Item = Descriptor>) -> T + Send + 'static,
) -> io::Result<T> {
    run(pid, move || {
        let entries = fs::read_dir(format!("/proc/{pid}/fd"))?;
        Ok(inspect(&mut entries.flatten().map(|entry| Descriptor { pid, entry })))
    })?
}

/// The number of a process's open files. Before Linux 6.2 they must be listed, which ends at `listed_max`.
pub(crate) fn descriptor_count(pid: u32, listed_max: usize) -> Option<u64> {
    let count = move || {
        let path = format!("/proc/{pid}/fd");
        match fs::metadata(&path).ok()?.len() {
            0 => Some(fs::read_dir(path).ok()?.take(listed_max).count() as u64),
            count => Some(count),
        }
    };
    run(pid, count).ok()?
}

/// Runs `inspect` for the first threads of a process, with the ID and a function that reads a small file.
pub(crate) fn threads<T: Send + 'static>(
    pid: u32,
    threads_max: usize,
    inspect: impl Fn(u32, &dyn Fn(&str) -> Option<String>) -> Option<T> + Send + 'static,
) -> Option<Vec<T>> {
    let list = move || {
        let entries = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten().take(threads_max);
        let each = |entry: fs::DirEntry| {
            let file = |name: &str| {
                let mut bytes = [0; 1_024];
                let length = File::open(entry.path().join(name)).ok()?.read(&mut bytes).ok()?;
                Some(super::text(bytes[..length].to_vec()))
            };
            inspect(entry.file_name().to_str()?.parse().ok()?, &file)
        };
        Some(entries.filter_map(each).collect())
    };
    run(pid, list).ok()?
}

fn read(file: File, bytes_max: u64) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(FIRST_READ_BYTES);
    file.take(bytes_max).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn innermost_namespace_pid_is_used() {
        assert_eq!(innermost_pid("Name:\tx\nNSpid:\t4711\t12\t1\n"), Some(1));
        assert_eq!(innermost_pid("Name:\tx\n"), None);
    }
}
