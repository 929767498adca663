//! Finds and opens log files by a pattern from the host's configuration.
//!
//! The operator chose the pattern, but other users can write to the directories that it names. So a symbolic
//! link is followed only if root owns it and it comes before any wildcard and the file name, and only regular
//! files with a single name are opened.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use glob::Pattern;
use rustix::fs::{FileType, Mode, OFlags};

use super::resolve::Node;

/// Maximum directory entries that one search reads.
const ENTRIES_MAX: usize = 50_000;
/// Maximum components of the part before the first wildcard, including those of link targets.
const STEPS_MAX: usize = 128;

/// A device and an inode.
pub(crate) type FileId = ((u32, u32), u64);

/// Anything with a matching name.
pub(crate) struct Candidate {
    pub(crate) path: PathBuf,
    node: Node,
}

impl Candidate {
    pub(crate) fn id(&self) -> FileId {
        (self.node.device, self.node.inode)
    }

    pub(crate) fn link_target(&self) -> Option<PathBuf> {
        self.node.link_target().ok()
    }

    pub(crate) fn open(&self) -> io::Result<File> {
        if !self.node.is_stored_file() {
            return Err(io::Error::other("it is not a regular file, and links are not followed"));
        }
        // Without O_NONBLOCK, a write lease on the file would block this call for 45 s.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(self.node.path(), flags, Mode::empty())?);
        // The name that it was found under may have been a hard link that has been removed since.
        let is_removed = |name: PathBuf| name.as_os_str().as_encoded_bytes().ends_with(b" (deleted)");
        if file.metadata()?.nlink() != 1 || is_removed(fs::read_link(self.node.path())?) {
            return Err(io::Error::other("it has several hard links"));
        }
        Ok(file)
    }
}

/// The matches of an absolute pattern, optionally only those in one directory. Fails after `each` has got the
/// other matches if a directory could not be searched for another reason than that it does not exist.
pub(crate) fn find(pattern: &Path, within: Option<&Path>, each: &mut dyn FnMut(Candidate)) -> io::Result<()> {
    let start = start_of(pattern);
    let compile = |part: &OsStr| Pattern::new(&part.to_string_lossy()).map_err(io::Error::other);
    let patterns: Vec<Pattern> =
        pattern.iter().skip(start.iter().count()).map(compile).collect::<io::Result<_>>()?;
    let mut search = Search { within, each, entries: 0, result: Ok(()) };
    let walked = open_directory(&start).and_then(|directory| search.walk(&directory, &start, &patterns));
    search.note(walked);
    search.result
}

/// The directory in which a search for the pattern starts, if it does not exist.
pub(crate) fn missing_directory(pattern: &Path) -> Option<PathBuf> {
    let start = start_of(pattern);
    open_directory(&start).is_err_and(|error| error.kind() == io::ErrorKind::NotFound).then_some(start)
}

/// The directories before the first wildcard.
fn start_of(pattern: &Path) -> PathBuf {
    let is_literal = |part: &&OsStr| !part.as_encoded_bytes().iter().any(|byte| b"*?[".contains(byte));
    pattern.parent().into_iter().flatten().take_while(is_literal).collect()
}

struct Search<'a> {
    within: Option<&'a Path>,
    each: &'a mut dyn FnMut(Candidate),
    entries: usize,
    result: io::Result<()>,
}

impl Search<'_> {
    fn walk(&mut self, directory: &Node, path: &Path, patterns: &[Pattern]) -> io::Result<()> {
        let Some((pattern, deeper)) = patterns.split_first() else { return Ok(()) };
        for entry in fs::read_dir(directory.path())? {
            self.entries += 1;
            if self.entries > ENTRIES_MAX {
                return Err(io::Error::other(format!("its directories have over {ENTRIES_MAX} entries")));
            }
            let name = entry?.file_name();
            let path = path.join(&name);
            let is_outside = !deeper.is_empty() && self.within.is_some_and(|it| !it.starts_with(&path));
            if is_outside || !pattern.matches(&name.to_string_lossy()) {
                continue;
            }
            let visited = directory.child(&name).and_then(|node| {
                if deeper.is_empty() {
                    (self.each)(Candidate { path, node });
                } else if FileType::from_raw_mode(node.mode) == FileType::Directory {
                    self.walk(&node, &path, deeper)?;
                }
                Ok(())
            });
            self.note(visited);
        }
        Ok(())
    }

    fn note(&mut self, result: io::Result<()>) {
        if result.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
            self.result = result;
        }
    }
}

fn open_directory(path: &Path) -> io::Result<Node> {
    let reversed = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<_>>();
    let (mut remaining, mut directory) = (reversed(path), Node::at("/")?);
    for _ in 0..STEPS_MAX {
        let Some(name) = remaining.pop() else { return Ok(directory) };
        let node = directory.child(&name)?;
        if FileType::from_raw_mode(node.mode) != FileType::Symlink {
            directory = node;
        } else if node.uid == 0 {
            remaining.extend(reversed(&node.link_target()?));
        } else {
            return Err(io::Error::other("it leads through a link that root does not own"));
        }
    }
    Err(rustix::io::Errno::LOOP.into())
}
