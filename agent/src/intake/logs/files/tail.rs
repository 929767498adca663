//! One open log file, and how far it has been stored.

use std::{
    fs::{File, Metadata},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    time::{Duration, Instant},
};

use metaflow_intake_formats::{
    Group, LogRecord,
    host::{End, Lines, WINDOW_BYTES},
};
use serde::{Deserialize, Serialize};

use crate::observed::logs::{Candidate, FileId};

/// Bytes at the start of a file that identify its content.
const HEAD_BYTES: u64 = 1_024;
/// After this time without a write, the last record of a file has no more lines.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// After this time without a write, a file that no pattern matches any more is closed. Until then, its writer
/// may not have switched to the new file.
const CLOSE_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Position {
    /// Where the file was found. This stays when it is rotated.
    pub(super) path: String,
    /// Device numbers can change with a reboot.
    inode: u64,
    /// A checksum of a few bytes is easy to forge, so only the owner's files can continue this one.
    owner: u32,
    pub(super) offset: u64,
    /// Checksum of the bytes before the offset, up to [`HEAD_BYTES`].
    head: u32,
}

pub(super) struct Tail {
    pub(super) id: FileId,
    pub(super) rule: usize,
    pub(super) position: Position,
    pub(super) opened_at: Instant,
    /// The labels of its records, once it has had any.
    pub(super) source: Option<Group>,
    file: File,
    /// Since when no pattern has matched it.
    unmatched_at: Option<Instant>,
    /// The size and modification time, and since when they have been the same.
    stamp: (u64, [i64; 2]),
    changed_at: Instant,
    /// The offset and end with which the unchanged file was last read in vain.
    exhausted: Option<(u64, End)>,
}

pub(super) enum Read {
    /// `position` applies once the records are durable.
    Records { records: Vec<LogRecord>, position: Position, is_behind: bool },
    /// The file no longer has the content that was read.
    Truncated,
}

impl Tail {
    pub(super) fn open(found: &Candidate, rule: usize, is_at_end: bool) -> io::Result<Self> {
        let (file, id, now) = (found.open()?, found.id(), Instant::now());
        let metadata = file.metadata()?;
        let stamp = stamp(&metadata);
        let offset = if is_at_end { stamp.0 } else { 0 };
        let head = crc32fast::hash(&read_at(&file, 0, offset.min(HEAD_BYTES))?);
        let (path, owner) = (found.path.to_string_lossy().into_owned(), metadata.uid());
        let position = Position { path, inode: id.1, owner, offset, head };
        let (source, exhausted) = (None, None);
        Ok(Self {
            id,
            rule,
            position,
            unmatched_at: None,
            opened_at: now,
            source,
            file,
            stamp,
            changed_at: now,
            exhausted,
        })
    }

    /// Opens a file at `position`, if it has the content that was read up to there.
    pub(super) fn resume(found: &Candidate, rule: usize, position: &Position) -> Option<Self> {
        let mut tail = Self::open(found, rule, false).ok()?;
        let Position { inode, owner, .. } = tail.position;
        let is_same = inode == position.inode;
        // Inodes are reused, so a new owner is accepted only under the name that the rule matches anyway.
        let is_in_place = is_same && tail.position.path == position.path;
        if owner != position.owner && !is_in_place {
            return None;
        }
        tail.position = Position { inode, owner, ..position.clone() };
        ((is_same || position.offset > 0) && tail.is_intact(&tail.head().ok()?)).then_some(tail)
    }

    pub(super) fn has_inode(&self, position: &Position) -> bool {
        self.position.inode == position.inode
    }

    /// Orders the files that can continue `position`: the same inode, or else the latest.
    pub(super) fn likeness(&self, position: &Position) -> (bool, [i64; 2]) {
        (self.has_inode(position), self.stamp.1)
    }

    /// Returns `None` if nothing is new.
    pub(super) fn read(&mut self, lines: &Lines<'_>, now: Instant) -> io::Result<Option<Read>> {
        let metadata = self.file.metadata()?;
        // Only root can change the owner, and a rotated copy will have the new one.
        self.position.owner = metadata.uid();
        let stamp = stamp(&metadata);
        if stamp != self.stamp {
            (self.stamp, self.changed_at, self.exhausted) = (stamp, now, None);
        }
        let (offset, end) = (self.position.offset, self.end(now));
        if self.exhausted == Some((offset, end)) {
            return Ok(None);
        }
        let window = read_at(&self.file, offset, stamp.0.saturating_sub(offset).min(WINDOW_BYTES as u64))?;
        // Checked last, because the file may be truncated at any moment.
        let head = self.head()?;
        if !self.is_intact(&head) {
            return Ok(Some(Read::Truncated));
        }
        let (records, consumed) = lines.decode(&window, end);
        if consumed == 0 {
            self.exhausted = Some((offset, end));
            return Ok(None);
        }
        let known = &head[..offset.min(HEAD_BYTES) as usize];
        let head: Vec<u8> =
            known.iter().chain(&window[..consumed]).take(HEAD_BYTES as usize).copied().collect();
        let offset = offset + consumed as u64;
        let position = Position { offset, head: crc32fast::hash(&head), ..self.position.clone() };
        // A little is left whenever a record is incomplete, and that can wait.
        Ok(Some(Read::Records { records, position, is_behind: stamp.0 - offset >= HEAD_BYTES }))
    }

    /// Starts over, and returns the previous position.
    pub(super) fn rewind(&mut self) -> Position {
        let start = Position { offset: 0, head: crc32fast::hash(&[]), ..self.position.clone() };
        self.exhausted = None;
        std::mem::replace(&mut self.position, start)
    }

    pub(super) fn set_matched(&mut self, is_matched: bool, now: Instant) {
        self.unmatched_at = (!is_matched).then(|| self.unmatched_at.unwrap_or(now));
    }

    pub(super) fn is_finished(&self, now: Instant) -> bool {
        self.end(now) == End::Final && self.position.offset >= self.stamp.0
    }

    fn end(&self, now: Instant) -> End {
        if self.unmatched_at.is_some_and(|at| now >= at.max(self.changed_at) + CLOSE_TIME) {
            End::Final
        } else if now >= self.changed_at + QUIET_TIME {
            End::Quiet
        } else {
            End::Growing
        }
    }

    fn head(&self) -> io::Result<Vec<u8>> {
        read_at(&self.file, 0, self.position.offset.min(HEAD_BYTES))
    }

    fn is_intact(&self, head: &[u8]) -> bool {
        let Position { offset, head: checksum, .. } = self.position;
        self.stamp.0 >= offset
            && head.len() as u64 == offset.min(HEAD_BYTES)
            && crc32fast::hash(head) == checksum
    }
}

fn stamp(metadata: &Metadata) -> (u64, [i64; 2]) {
    (metadata.len(), [metadata.mtime(), metadata.mtime_nsec()])
}

/// Reads up to `length` bytes.
fn read_at(file: &File, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length as usize];
    let read = if length == 0 { 0 } else { file.read_at(&mut bytes, offset)? };
    bytes.truncate(read);
    Ok(bytes)
}
