//! Lists the executables and libraries that processes run, from `/proc/PID/maps`.
//!
//! Files are identified by device and inode rather than by path, because containers have their own file
//! systems. A probe in a file applies to every process that runs it, including future ones, so each file
//! needs to be analyzed only once.

use crate::observed::{self, MappedFile, proc};

/// Maximum number of bytes to read from a `maps` file.
const MAPS_MAX: u64 = 4 << 20;
/// Maximum number of files to inspect per process.
const FILES_MAX: usize = 1_024;
/// Maximum number of file descriptors to inspect per process. A process that opened more before its first
/// socket is detected when it starts using TLS.
const DESCRIPTORS_MAX: usize = 1_024;

/// Identifies a file, wherever it is mounted.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct FileKey {
    device: (u32, u32),
    inode: u64,
}

/// An executable or library mapped by a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LoadedBinary {
    pub(super) key: FileKey,
    /// Whether this is the process's main executable rather than a library.
    pub(super) is_program: bool,
    pub(super) file: MappedFile,
}

impl LoadedBinary {
    pub(super) fn is_named(&self, names: &[&str]) -> bool {
        names.contains(&self.name())
    }

    pub(super) fn name(&self) -> &str {
        let path = self.file.path.strip_suffix(" (deleted)").unwrap_or(&self.file.path);
        path.rsplit('/').next().unwrap_or(path)
    }
}

/// Returns the files that a process runs. Empty if it has exited or is in the middle of an exec.
pub(super) fn of_process(pid: u32) -> Vec<LoadedBinary> {
    let read = move || {
        let program = || proc::link(pid, "exe").unwrap_or_default();
        let before = program();
        let text = proc::text(pid, "maps", MAPS_MAX)?;
        (program() == before).then_some((text, before))
    };
    let read = observed::run(pid, read).ok().flatten();
    read.map(|(text, program)| parse(&text, &program.to_string_lossy())).unwrap_or_default()
}

/// Whether a process has an IP socket. True if inspecting its sockets is not permitted.
pub(super) fn has_network_socket(pid: u32) -> bool {
    let found = proc::descriptors(pid, |descriptors| {
        descriptors.take(DESCRIPTORS_MAX).any(|descriptor| {
            let is_socket = descriptor
                .target()
                .is_some_and(|link| link.as_os_str().as_encoded_bytes().starts_with(b"socket:"));
            is_socket && is_ip_socket(&descriptor)
        })
    });
    found.unwrap_or_else(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
}

fn is_ip_socket(socket: &proc::Descriptor) -> bool {
    match socket.socket_protocol() {
        Ok(name) => ["TCP", "UDP", "MPTCP", "SCTP"].iter().any(|known| name.starts_with(known.as_bytes())),
        // The process has closed it.
        Err(rustix::io::Errno::NOENT) => false,
        Err(_) => true,
    }
}

/// Finds the files with executable mappings.
fn parse(text: &str, program: &str) -> Vec<LoadedBinary> {
    let mut found: Vec<LoadedBinary> = Vec::new();
    let is_executable = |line: &&str| line.split(' ').nth(1).is_some_and(|it| it.contains('x'));
    for (_, file) in text.lines().filter(is_executable).filter_map(MappedFile::parse) {
        let key = FileKey { device: file.device, inode: file.inode };
        if found.len() < FILES_MAX && found.iter().all(|mapped| mapped.key != key) {
            found.push(LoadedBinary { key, is_program: file.path == program, file });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn executable_mappings_of_files_are_found_once() {
        let text = "\
7f00-7f01 r--p 00000000 fd:01 11                         /usr/lib/libssl.so.3
7f01-7f02 r-xp 00001000 fd:01 11                         /usr/lib/libssl.so.3
7f02-7f03 r-xp 00001000 fd:01 11                         /usr/lib/libssl.so.3
00401000-0074b000 r-xp 00001000 00:2a 13                         /app/my server
7f05-7f06 r-xp 00001000 fd:01 14                         /usr/lib/libssl.so.1.1 (deleted)
7f06-7f07 r-xp 00000000 00:00 0                          [vdso]
7f07-7f08 rw-p 00000000 00:00 0
";
        let mapped = parse(text, "/app/my server");
        assert!(mapped.iter().map(|mapped| mapped.is_program).eq([false, true, false]));
        assert!(mapped[1].is_named(&["my server"]) && mapped[2].is_named(&["libssl.so.1.1"]));
        let file =
            |addresses, device, inode, path: &str| MappedFile { addresses, device, inode, path: path.into() };
        assert_eq!(
            mapped.into_iter().map(|mapped| mapped.file).collect::<Vec<_>>(),
            [
                file(0x7f01..0x7f02, (0xfd, 1), 11, "/usr/lib/libssl.so.3"),
                file(0x40_1000..0x74_b000, (0, 0x2a), 13, "/app/my server"),
                file(0x7f05..0x7f06, (0xfd, 1), 14, "/usr/lib/libssl.so.1.1 (deleted)"),
            ]
        );
    }

    #[test]
    fn only_ip_sockets_count_as_network_sockets() {
        // Use a separate process, because other tests in this one open sockets.
        const PROGRAM: &str = "import socket, sys\n\
            pair = socket.socketpair(); print(flush=True); sys.stdin.readline()\n\
            server = socket.create_server(('127.0.0.1', 0)); print(flush=True); sys.stdin.readline()\n";
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-c", PROGRAM]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let (pid, mut input) = (child.id(), child.stdin.take().unwrap());
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let found = [(); 2].map(|()| {
            lines.next().unwrap().unwrap();
            let found = has_network_socket(pid);
            input.write_all(b"\n").unwrap();
            found
        });
        child.wait().unwrap();
        assert_eq!(found, [false, true]);
    }
}
