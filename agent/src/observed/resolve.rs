//! Resolves a path inside a root directory, one component at a time and without opening anything for I/O.
//!
//! This is what `openat2` does with `RESOLVE_IN_ROOT | RESOLVE_NO_MAGICLINKS`. That call cannot be used: it
//! checks search permission for the agent instead of the observed user, it enters FUSE mounts, and systemd
//! blocks it for units with `RestrictSUIDSGID`, which `DynamicUser` implies.

use std::{
    ffi::{OsStr, OsString},
    fs, io,
    os::{
        fd::{AsFd, AsRawFd as _, OwnedFd},
        unix::ffi::OsStringExt as _,
    },
    path::{Path, PathBuf},
};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, StatxFlags, fstat, fstatfs, major, minor, openat, readlinkat, statx,
};
use rustix::io::Errno;

use super::access::{EXECUTE, User};

/// Maximum path components, including those of symbolic link targets. This also breaks symlink loops.
const STEPS_MAX: usize = 128;
/// The mode bits of a directory like `/tmp`: sticky and writable by everybody.
const SHARED_DIRECTORY: u32 = 0o1002;

/// File system types (`linux/magic.h`).
const FUSE: u32 = 0x6573_5546;
const PROC: u32 = 0x9fa0;
const OVERLAY: u32 = 0x794c_7630;
/// tmpfs and ramfs.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];
/// ext4, XFS, Btrfs and ZFS.
const ON_DISK: [u32; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1];

/// A file, directory or link that is held with `O_PATH`, so it cannot be replaced after it was checked.
#[derive(Debug)]
pub(super) struct Node {
    descriptor: OwnedFd,
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) size: u64,
    pub(super) device: (u32, u32),
    pub(super) inode: u64,
    file_system: u32,
    has_blocks: bool,
}

impl Node {
    /// Follows a path that the agent chose, such as a link in `/proc/PID`.
    pub(super) fn at(path: &str) -> io::Result<Self> {
        Self::open(rustix::fs::CWD, path.as_ref(), OFlags::empty())
    }

    /// An entry of this directory. A link is not followed.
    pub(super) fn child(&self, name: &OsStr) -> io::Result<Self> {
        Self::open(&self.descriptor, name, OFlags::NOFOLLOW)
    }

    fn open(directory: impl AsFd, name: &OsStr, flags: OFlags) -> io::Result<Self> {
        let descriptor = openat(directory, name, OFlags::PATH | OFlags::CLOEXEC | flags, Mode::empty())?;
        let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let (device, inode, mode, [uid, gid], size) =
            match statx(&descriptor, "", cached, StatxFlags::BASIC_STATS) {
                Ok(it) => (
                    (it.stx_dev_major, it.stx_dev_minor),
                    it.stx_ino,
                    it.stx_mode.into(),
                    [it.stx_uid, it.stx_gid],
                    it.stx_size,
                ),
                // Before Linux 4.11. This call may wait for a FUSE daemon, until the caller's timeout.
                Err(Errno::NOSYS) => {
                    let it = fstat(&descriptor)?;
                    (
                        (major(it.st_dev), minor(it.st_dev)),
                        it.st_ino,
                        it.st_mode,
                        [it.st_uid, it.st_gid],
                        it.st_size.cast_unsigned(),
                    )
                }
                Err(error) => return Err(error.into()),
            };
        let unsupported = || io::Error::new(io::ErrorKind::Unsupported, "FUSE and procfs are not read");
        if is_fuse(device) {
            return Err(unsupported());
        }
        let statfs = fstatfs(&descriptor)?;
        let file_system = statfs.f_type as u32;
        if matches!(file_system, FUSE | PROC) {
            return Err(unsupported());
        }
        Ok(Self {
            descriptor,
            mode,
            uid,
            gid,
            size,
            device,
            inode,
            file_system,
            has_blocks: statfs.f_blocks > 0,
        })
    }

    /// A path that refers to this exact inode.
    pub(super) fn path(&self) -> String {
        format!("/proc/self/fd/{}", self.descriptor.as_raw_fd())
    }

    /// Excludes pseudo file systems such as sysfs and tracefs. Their files are regular too, but the contents
    /// depend on the reader's privileges, and reads can have side effects.
    pub(super) fn is_stored_file(&self) -> bool {
        let is_stored = self.has_blocks || self.is_on_overlay() || IN_MEMORY.contains(&self.file_system);
        is_stored && FileType::from_raw_mode(self.mode) == FileType::RegularFile
    }

    /// Whether no user or remote server can block reads. An overlay may have a FUSE mount as a layer.
    pub(super) fn is_local(&self) -> bool {
        ON_DISK.contains(&self.file_system) || IN_MEMORY.contains(&self.file_system)
    }

    pub(super) fn is_on_overlay(&self) -> bool {
        self.file_system == OVERLAY
    }

    pub(super) fn link_target(&self) -> io::Result<PathBuf> {
        Ok(OsString::from_vec(readlinkat(&self.descriptor, "", Vec::new())?.into_bytes()).into())
    }
}

/// Recognizes FUSE without `statfs`, which is a request to its daemon: not even SIGKILL ends a thread that
/// waits for the reply. FUSE limits its mounts to 1% of the dirty page cache, and sysfs shows that limit.
fn is_fuse((major, minor): (u32, u32)) -> bool {
    major == 0 && fs::read(format!("/sys/class/bdi/0:{minor}/max_ratio")).is_ok_and(|ratio| ratio == b"1\n")
}

pub(super) struct Resolved {
    pub(super) node: Node,
    /// Whether the user may search every directory and follow every link on the way.
    pub(super) is_reachable: bool,
}

/// Resolves `path` as if `root` were `/`. A link at its end is followed only with `follow_last`.
pub(super) fn resolve(root: &Node, user: &User, path: &Path, follow_last: bool) -> io::Result<Resolved> {
    let reversed = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<_>>();
    let mut remaining = reversed(path);
    // `..` pops this stack instead of being resolved on disk, where a directory may have been moved out of
    // the root.
    let mut parents: Vec<Node> = Vec::new();
    let mut is_reachable = true;
    for _ in 0..STEPS_MAX {
        let name = remaining.pop().ok_or(io::ErrorKind::IsADirectory)?;
        if name == "/" {
            parents.clear();
            continue;
        }
        let parent = parents.last().unwrap_or(root);
        is_reachable &= user.may(EXECUTE, parent);
        if name == ".." {
            parents.pop();
        } else if name != "." {
            let node = Node::open(&parent.descriptor, &name, OFlags::NOFOLLOW)?;
            let is_link = FileType::from_raw_mode(node.mode) == FileType::Symlink;
            if is_link && (follow_last || !remaining.is_empty()) {
                // Like fs.protected_symlinks: one user's link must not redirect another user's process.
                let is_shared = parent.mode & SHARED_DIRECTORY == SHARED_DIRECTORY;
                is_reachable &= !is_shared || node.uid == parent.uid || Some(node.uid) == user.uid();
                remaining.extend(reversed(&node.link_target()?));
            } else if remaining.is_empty() {
                return Ok(Resolved { node, is_reachable });
            } else {
                parents.push(node);
            }
        }
    }
    Err(Errno::LOOP.into())
}
