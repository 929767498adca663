//! Opens and reads files on behalf of an observed process.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::{
        fd::{AsFd, AsRawFd as _, BorrowedFd},
        unix::fs::FileExt as _,
    },
    path::{Path, PathBuf},
    sync::{
        Arc, LazyLock,
        mpsc::{SyncSender, sync_channel},
    },
};

use rustix::fs::{Mode, OFlags};

use super::{
    Budget,
    access::{EXECUTE, READ, User},
    resolve::{Node, Resolved, resolve},
    run, timeout,
};
use crate::watchdog;

/// Maximum bytes per read call, which bounds the memory that a blocked helper thread holds.
const CHUNK_BYTES: usize = 1 << 20;
/// Maximum files queued for the closer thread. If the queue is full, the dropping thread closes the file.
const CLOSE_QUEUE_MAX: usize = 1_024;

/// The file system as a process sees it: its root directory and its user's permissions.
#[derive(Debug, Clone)]
pub(crate) struct Root {
    pub(super) pid: u32,
    directory: Arc<Node>,
    pub(super) user: Arc<User>,
}

/// A file in `/proc/PID/maps`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MappedFile {
    pub(crate) addresses: Range<u64>,
    /// Major and minor number.
    pub(crate) device: (u32, u32),
    pub(crate) inode: u64,
    pub(crate) path: String,
}

impl MappedFile {
    /// Parses a line like `7f2c-7f3d r-xp 00001000 fd:01 123456 /usr/lib/libssl.so.3`, and also returns its
    /// permissions. `None` if it is not a file.
    pub(crate) fn parse(line: &str) -> Option<(&str, Self)> {
        let mut fields = line.splitn(6, ' ');
        let ((start, end), permissions) = (fields.next()?.split_once('-')?, fields.next()?);
        let (device, inode) = (fields.nth(1)?, fields.next()?);
        let path = Some(fields.next()?.trim_start()).filter(|path| path.starts_with('/'))?.to_owned();
        let addresses = u64::from_str_radix(start, 16).ok()?..u64::from_str_radix(end, 16).ok()?;
        let (device, inode) = (Self::parse_device(device)?, inode.parse().ok()?);
        Some((permissions, Self { addresses, device, inode, path }))
    }

    /// Parses a device like `fd:01`.
    pub(crate) fn parse_device(text: &str) -> Option<(u32, u32)> {
        let (major, minor) = text.split_once(':')?;
        Some((u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?))
    }
}

impl Root {
    pub(crate) fn of(pid: u32) -> io::Result<Self> {
        run(pid, move || {
            let directory = Arc::new(Node::at(&format!("/proc/{pid}/root"))?);
            let user = User::of(pid)?;
            if watchdog::is_safe_mode() && user != User::Superuser {
                return Err(io::Error::other("the agent is in safe mode"));
            }
            Ok(Self { pid, directory, user: Arc::new(user) })
        })?
    }

    /// The agent's root directory, still with the permissions of the process.
    pub(crate) fn on_host(&self) -> io::Result<Self> {
        Ok(Self { directory: Arc::new(Node::at("/")?), ..self.clone() })
    }

    /// Opens a regular file that the user of the process may read.
    pub(crate) fn open(&self, path: impl AsRef<Path>) -> io::Result<ObservedFile> {
        let (root, path) = (self.clone(), path.as_ref().to_owned());
        run(self.pid, move || {
            let Resolved { node, is_reachable } = root.resolve(&path)?;
            root.reopen(&node, is_reachable && root.user.may(READ, &node))
        })?
    }

    /// Opens a file that the process has mapped. Fails rather than open a different file at the same path.
    pub(crate) fn open_mapped(&self, mapped: &MappedFile) -> io::Result<ObservedFile> {
        let (root, MappedFile { addresses, device, inode, path }) = (self.clone(), mapped.clone());
        run(self.pid, move || {
            // This link also leads to deleted files, but following it takes CAP_CHECKPOINT_RESTORE.
            let link = format!("/proc/{}/map_files/{:x}-{:x}", root.pid, addresses.start, addresses.end);
            let (node, is_mapped, is_reachable) = if let Ok(node) = Node::at(&link) {
                (node, true, true)
            } else {
                let Resolved { node, is_reachable } = root.resolve(path.as_ref())?;
                let is_mapped = (node.device, node.inode) == (device, inode);
                (node, is_mapped, is_reachable)
            };
            // `maps` and `stat` disagree about the device on Btrfs, and about both numbers on overlays.
            if node.inode != inode && !node.is_on_overlay() {
                return Err(io::Error::new(io::ErrorKind::NotFound, "another file has the mapped path"));
            }
            // A mapping proves that the process had access, perhaps before it dropped privileges. The
            // exception is a program that users may run but not read.
            let is_allowed = if root.user.may(READ, &node) {
                is_mapped || is_reachable
            } else {
                is_mapped && !root.user.may(EXECUTE, &node)
            };
            root.reopen(&node, is_allowed)
        })?
    }

    /// The first `bytes_max` bytes of a file, as text.
    pub(crate) fn read_text(&self, path: impl AsRef<Path>, bytes_max: u64) -> Option<String> {
        self.open(path).ok()?.text(bytes_max)
    }

    pub(crate) fn read_link(&self, path: impl AsRef<Path>) -> Option<PathBuf> {
        let (root, path) = (self.clone(), path.as_ref().to_owned());
        let read = move || {
            let Resolved { node, is_reachable } = resolve(&root.directory, &root.user, &path, false).ok()?;
            node.link_target().ok().filter(|_| is_reachable)
        };
        run(self.pid, read).ok()?
    }

    /// Whether the user of the process or root owns the file.
    pub(crate) fn owns(&self, file: &ObservedFile) -> bool {
        file.owner == 0 || Some(file.owner) == self.user.uid()
    }

    /// Can block, so it must be called inside [`run`].
    pub(super) fn resolve(&self, path: &Path) -> io::Result<Resolved> {
        resolve(&self.directory, &self.user, path, true)
    }

    fn reopen(&self, node: &Node, is_allowed: bool) -> io::Result<ObservedFile> {
        if !is_allowed {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        if !node.is_stored_file() {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "not a regular file"));
        }
        // Without O_NONBLOCK, a write lease on the file would block this call for 45 s.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = Arc::new(File::from(rustix::fs::open(node.path(), flags, Mode::empty())?));
        let (size, owner, is_local) = (node.size, node.uid, node.is_local());
        Ok(ObservedFile { pid: self.pid, file: Some(file), size, owner, is_local })
    }
}

/// An open regular file of an observed process.
#[derive(Debug)]
pub(crate) struct ObservedFile {
    pid: u32,
    /// `None` only during `drop`.
    file: Option<Arc<File>>,
    size: u64,
    owner: u32,
    is_local: bool,
}

impl ObservedFile {
    /// The size when the file was opened. Do not use it to size allocations: a sparse file can be huge.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Reads exactly `length` bytes, and charges them to the budget before they are allocated.
    pub(crate) fn read(&self, offset: u64, length: u64, budget: &Budget) -> io::Result<Vec<u8>> {
        if offset.checked_add(length).is_none_or(|end| end > self.size) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        budget.spend(length)?;
        timeout::charge_bytes(self.pid, length)?;
        let mut bytes = vec![0; length as usize];
        for (chunk, offset) in bytes.chunks_mut(CHUNK_BYTES).zip((offset..).step_by(CHUNK_BYTES)) {
            watchdog::beat();
            if self.is_local {
                self.file().read_exact_at(chunk, offset)?;
            } else {
                let (file, mut buffer) = (Arc::clone(self.file()), vec![0; chunk.len()]);
                let read = move || file.read_exact_at(&mut buffer, offset).map(|()| buffer);
                chunk.copy_from_slice(&run(self.pid, read)??);
            }
        }
        Ok(bytes)
    }

    /// The first `bytes_max` bytes, as text.
    pub(crate) fn text(&self, bytes_max: u64) -> Option<String> {
        self.read(0, self.size.min(bytes_max), &Budget::new(u64::MAX)).ok().map(super::text)
    }

    /// The lines that begin within the last `bytes_max` bytes.
    pub(crate) fn last_lines(&self, bytes_max: u64) -> Option<String> {
        // One more byte shows whether the first line is complete.
        let Some(offset) = self.size.checked_sub(bytes_max + 1) else { return self.text(bytes_max) };
        let mut bytes = self.read(offset, bytes_max + 1, &Budget::new(u64::MAX)).ok()?;
        bytes.drain(..=bytes.iter().position(|byte| *byte == b'\n')?);
        Some(super::text(bytes))
    }

    /// A path that leads to this file while it is open, even after it was deleted.
    pub(crate) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file().as_raw_fd()).into()
    }

    /// The file's own path, for messages.
    pub(crate) fn name(&self) -> PathBuf {
        fs::read_link(self.path()).unwrap_or_default()
    }

    fn file(&self) -> &Arc<File> {
        self.file.as_ref().expect("the file is only taken when it is dropped")
    }
}

impl AsFd for ObservedFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file().as_fd()
    }
}

impl Drop for ObservedFile {
    /// `close` flushes, which blocks like a read, so another thread closes files that are not local.
    fn drop(&mut self) {
        static CLOSER: LazyLock<SyncSender<Arc<File>>> = LazyLock::new(|| {
            let (sender, files) = sync_channel(CLOSE_QUEUE_MAX);
            let thread = std::thread::Builder::new().name("close".to_owned());
            // Without the thread, sending fails and the file is closed here.
            thread.spawn(move || files.into_iter().for_each(drop)).ok();
            sender
        });
        if let Some(file) = self.file.take().filter(|_| !self.is_local) {
            CLOSER.try_send(file).ok();
        }
    }
}
