//! One open log file, and how far it has been stored.

use std::{
    fs::{File, Metadata},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    time::{Duration, Instant},
};

use encoding_rs::Encoding;
use metaflow_intake_formats::{
    Group, LogRecord,
    host::{Decoded, End, Lines, WINDOW_BYTES},
};

use super::archive::{self, Archive};
use super::positions::Position;
use crate::observed::logs::{Candidate, FileId};

/// Bytes at the start of a file that identify its content.
const HEAD_BYTES: u64 = 1_024;
/// After this time without a write, the last record of a file has no more lines.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// After this time without a write, a file that no pattern matches any more is closed. Until then, its writer
/// may not have switched to the new file.
const CLOSE_TIME: Duration = Duration::from_secs(30);

pub(super) struct Tail {
    pub(super) id: FileId,
    pub(super) rule: usize,
    pub(super) position: Position,
    pub(super) opened_at: Instant,
    /// The labels of its records, once it has had any.
    pub(super) source: Option<Group>,
    /// The size and modification time.
    pub(super) stamp: (u64, u64),
    file: File,
    /// If the file is compressed, also the first bytes of its content.
    archive: Option<(Archive, Vec<u8>)>,
    /// Since when no pattern has matched it.
    unmatched_at: Option<Instant>,
    /// Since when the stamp has been the same.
    changed_at: Instant,
    /// The offset and end with which the unchanged file was last read in vain.
    exhausted: Option<(u64, End)>,
}

pub(super) enum Read {
    Records(Records),
    /// The file no longer has the content that was read.
    Truncated,
    /// The rest of a compressed file cannot be read.
    Damaged(io::Error),
}

pub(super) struct Records {
    pub(super) records: Vec<LogRecord>,
    /// Applies once the records are durable.
    pub(super) position: Position,
    pub(super) is_behind: bool,
    /// The encoding, if some of the text was not valid in it.
    pub(super) invalid_in: Option<&'static Encoding>,
}

impl Tail {
    pub(super) fn open(found: &Candidate, rule: usize, is_at_end: bool) -> io::Result<Self> {
        let (file, id, now) = (found.open()?, found.id(), Instant::now());
        let metadata = file.metadata()?;
        let stamp = stamp(&metadata);
        let offset = if is_at_end { stamp.0 } else { 0 };
        let head = crc32fast::hash(&read_at(&file, 0, offset.min(HEAD_BYTES))?);
        let (path, owner) = (found.path.to_string_lossy().into_owned(), metadata.uid());
        let position = Position { path, inode: id.1, owner, offset, head, ..Position::default() };
        let content = archive::is_compressed(&found.path).then(|| archive::head(&file, HEAD_BYTES));
        Ok(Self {
            id,
            rule,
            position,
            opened_at: now,
            source: None,
            stamp,
            archive: content.transpose()?.map(|head| (Archive::default(), head)),
            file,
            unmatched_at: None,
            changed_at: now,
            exhausted: None,
        })
    }

    /// Opens a file at `position`, if it has the content that was read up to there.
    pub(super) fn resume(found: &Candidate, rule: usize, position: &Position) -> Option<Self> {
        let is_same = found.id().1 == position.inode;
        if !is_same && position.offset == 0 {
            return None;
        }
        let mut tail = Self::open(found, rule, false).ok()?;
        let Position { inode, owner, .. } = tail.position;
        // Inodes are reused, so a new owner is accepted only under the name that the rule matches anyway.
        let is_in_place = is_same && tail.position.path == position.path;
        if owner != position.owner && !is_in_place {
            return None;
        }
        tail.position = Position { inode, owner, ..position.clone() };
        tail.is_intact(&tail.head(position.offset).ok()?).then_some(tail)
    }

    pub(super) fn has_inode(&self, position: &Position) -> bool {
        self.position.inode == position.inode
    }

    /// Orders the files that can continue `position`: the same inode, or else the latest.
    pub(super) fn likeness(&self, position: &Position) -> (bool, u64) {
        (self.has_inode(position), self.stamp.1)
    }

    /// Whether the other file seems to be a copy of this one.
    pub(super) fn starts_with(&self, other: &Self) -> bool {
        let heads = self.head(HEAD_BYTES).ok().zip(other.head(HEAD_BYTES).ok());
        heads.is_some_and(|(own, other)| !other.is_empty() && own.starts_with(&other))
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.archive.is_some()
    }

    /// Whether it holds the memory of a decoder.
    pub(super) fn is_decompressing(&self) -> bool {
        self.archive.as_ref().is_some_and(|(archive, _)| archive.is_open())
    }

    /// Returns `None` if nothing is new.
    pub(super) fn read(&mut self, lines: &Lines<'_>, now: Instant) -> io::Result<Option<Read>> {
        if self.is_compressed() {
            return Ok(self.decompress(lines));
        }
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
        let head = self.head(offset)?;
        if !self.is_intact(&head) {
            return Ok(Some(Read::Truncated));
        }
        let Some(records) = decode(lines, &self.position, [&head, &window], end) else {
            self.exhausted = Some((offset, end));
            return Ok(None);
        };
        // A little is left whenever a record is incomplete, and that can wait.
        let is_behind = stamp.0 - records.position.offset >= HEAD_BYTES;
        Ok(Some(Read::Records(Records { is_behind, ..records })))
    }

    fn decompress(&mut self, lines: &Lines<'_>) -> Option<Read> {
        let ((archive, head), offset) = (self.archive.as_mut()?, self.position.offset);
        if archive.length.is_some_and(|length| offset >= length) {
            return archive.close().map(Read::Damaged);
        }
        let head = &head[..head.len().min(offset as usize)];
        decode(lines, &self.position, [head, archive.window(&self.file, offset)?], End::Final)
            .map(Read::Records)
    }

    /// Starts over, and returns the previous position.
    pub(super) fn rewind(&mut self) -> Position {
        let start = Position { offset: 0, head: crc32fast::hash(&[]), ..self.position.clone() };
        self.exhausted = None;
        std::mem::replace(&mut self.position, start)
    }

    pub(super) fn saved_position(&self) -> Position {
        Position {
            is_complete: self.is_rotated() && self.position.offset >= self.size(),
            unread_at: (self.position.offset == 0 && self.stamp.0 > 0).then_some(self.stamp.1),
            ..self.position.clone()
        }
    }

    pub(super) fn set_matched(&mut self, is_matched: bool, now: Instant) {
        self.unmatched_at = (!is_matched).then(|| self.unmatched_at.unwrap_or(now));
    }

    pub(super) fn is_rotated(&self) -> bool {
        self.unmatched_at.is_some()
    }

    pub(super) fn is_finished(&self, now: Instant) -> bool {
        self.end(now) == End::Final && self.position.offset >= self.size() && !self.is_decompressing()
    }

    /// The size of the content, as far as it is known.
    fn size(&self) -> u64 {
        self.archive.as_ref().map_or(self.stamp.0, |(archive, _)| archive.length.unwrap_or(u64::MAX))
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

    /// The content before `offset`, up to [`HEAD_BYTES`].
    fn head(&self, offset: u64) -> io::Result<Vec<u8>> {
        match &self.archive {
            Some((_, head)) => Ok(head[..head.len().min(offset as usize)].to_vec()),
            None => read_at(&self.file, 0, offset.min(HEAD_BYTES)),
        }
    }

    fn is_intact(&self, head: &[u8]) -> bool {
        let Position { offset, head: checksum, .. } = self.position;
        self.size() >= offset
            && head.len() as u64 == offset.min(HEAD_BYTES)
            && crc32fast::hash(head) == checksum
    }
}

/// In Unix microseconds.
pub(super) fn modified_us(metadata: &Metadata) -> u64 {
    let micros = metadata.mtime().saturating_mul(1_000_000).saturating_add(metadata.mtime_nsec() / 1_000);
    u64::try_from(micros).unwrap_or(0)
}

/// The complete records in a window at `position`, if there are any. `head` is what precedes that position at
/// the start of the file.
fn decode(lines: &Lines<'_>, position: &Position, [head, window]: [&[u8]; 2], end: End) -> Option<Records> {
    let mut head: Vec<u8> = head.iter().chain(window).take(HEAD_BYTES as usize).copied().collect();
    let encoding = Encoding::for_bom(&head).map_or(lines.encoding, |(encoding, _)| encoding);
    let Decoded { records, consumed, is_invalid } = Lines { encoding, ..*lines }.decode(window, end);
    let offset = position.offset + consumed as u64;
    head.truncate(offset as usize);
    (consumed > 0).then(|| Records {
        records,
        position: Position { offset, head: crc32fast::hash(&head), ..position.clone() },
        is_behind: true,
        invalid_in: is_invalid.then_some(encoding),
    })
}

fn stamp(metadata: &Metadata) -> (u64, u64) {
    (metadata.len(), modified_us(metadata))
}

/// Reads up to `length` bytes.
fn read_at(file: &File, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length as usize];
    let read = if length == 0 { 0 } else { file.read_at(&mut bytes, offset)? };
    bytes.truncate(read);
    Ok(bytes)
}
