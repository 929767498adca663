//! Reads the partitions of a response one at a time. A large `Fetch` response has them between its records,
//! so the reading goes on in later segments.

use super::Api;
use super::fields::Fields;
use super::names::*;
use crate::Segment;
use crate::parser::reader::Reader;

/// The largest item that is joined from several segments. Only a list of aborted transactions comes near it.
const ITEM_BYTES_MAX: usize = 16 * 1024;

/// A position in the list of topics and their partitions.
#[derive(Debug, Clone, Copy)]
pub(super) struct Partitions {
    api: Api,
    /// The topics that follow, and the partitions that follow in this one.
    topics: usize,
    partitions: usize,
    /// The structures that have ended, except for their tagged fields.
    unread_tags: u8,
}

pub(super) enum Item<'a> {
    /// Its name or ID.
    Topic(&'a [u8]),
    /// One without an error. The caller skips its records.
    Partition { index: u32, record_bytes: usize },
    /// The first error code, or 0 after the last partition.
    End(u16),
}

/// The partitions beyond the head of a response.
pub(super) struct Remainder {
    partitions: Partitions,
    is_compact: bool,
    /// The bytes that have arrived of the next item, and the TCP sequence number after them.
    item: Vec<u8>,
    next_seq: u32,
}

impl Partitions {
    pub(super) fn begin(api: Api, fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self { api, topics: fields.count()?, partitions: 0, unread_tags: 0 })
    }

    pub(super) fn has_topic_ids(&self) -> bool {
        matches!((self.api.key, self.api.version), (PRODUCE | FETCH, 13..) | (OFFSET_COMMIT, 10..))
    }

    /// Returns `None` if the item is incomplete, and then consumes nothing.
    pub(super) fn read<'a>(&mut self, fields: &mut Fields<'a>) -> Option<Item<'a>> {
        if self.topics == 0 && self.partitions == 0 {
            return Some(Item::End(0));
        }
        let mut rest = Fields { ..*fields };
        (0..self.unread_tags).try_for_each(|_| rest.tags())?;
        let is_topic = self.partitions == 0;
        let item = if is_topic {
            let topic = if self.has_topic_ids() { rest.reader.bytes(16)? } else { rest.string()? };
            self.partitions = rest.count()?;
            self.topics -= 1;
            Item::Topic(topic)
        } else {
            let index = rest.reader.u32_be()?;
            if let code @ 1.. = rest.reader.u16_be()? {
                return Some(Item::End(code));
            }
            let record_bytes = skip_result(self.api, &mut rest)?;
            self.partitions -= 1;
            Item::Partition { index, record_bytes }
        };
        self.unread_tags = u8::from(!is_topic) + u8::from(self.partitions == 0);
        *fields = rest;
        Some(item)
    }
}

impl Remainder {
    /// `fields` has the rest of the head, which ends at `end_seq`. The next item follows `skipped` bytes.
    pub(super) fn new(partitions: Partitions, fields: &Fields<'_>, skipped: usize, end_seq: u32) -> Self {
        let mut remainder =
            Self { partitions, is_compact: fields.is_compact, item: vec![], next_seq: end_seq };
        remainder.keep(fields.reader.rest(), skipped);
        remainder
    }

    /// Returns the first error code, or 0 once there can be none among the bytes that are captured.
    pub(super) fn read(&mut self, segment: &Segment<'_>) -> Option<u16> {
        loop {
            let Ok(offset) = usize::try_from(self.next_seq.wrapping_sub(segment.tcp_seq).cast_signed())
            else {
                return Some(0);
            };
            // Little at a time, because records are not worth copying.
            let more = Reader::at(segment.payload, offset).up_to(self.item.len().max(64));
            if more.is_empty() {
                return None;
            }
            self.next_seq = self.next_seq.wrapping_add(more.len() as u32);
            let bytes = [&self.item[..], more].concat();
            let mut fields = Fields { reader: Reader::new(&bytes), is_compact: self.is_compact };
            let mut skipped = 0;
            while fields.reader.skip(skipped).is_some() {
                skipped = 0;
                match self.partitions.read(&mut fields) {
                    Some(Item::Topic(_)) => {}
                    Some(Item::Partition { record_bytes, .. }) => skipped = record_bytes,
                    Some(Item::End(code)) => return Some(code),
                    None if bytes.len() > ITEM_BYTES_MAX => return Some(0),
                    None => break,
                }
            }
            self.keep(fields.reader.rest(), skipped);
        }
    }

    fn keep(&mut self, unread: &[u8], skipped: usize) {
        self.item = Reader::at(unread, skipped).rest().to_vec();
        self.next_seq = self.next_seq.wrapping_add(skipped.saturating_sub(unread.len()) as u32);
    }
}

/// Skips what follows a partition's error code, up to its records. Returns their size.
fn skip_result(Api { key, version }: Api, fields: &mut Fields<'_>) -> Option<usize> {
    match key {
        PRODUCE => {
            fields.reader.skip(8)?;
            fields.skip_if(version >= 2, 8)?;
            fields.skip_if(version >= 5, 8)?;
            if version >= 8 {
                // Without an error code, there are no record errors.
                fields.count().filter(|count| *count == 0)?;
                fields.string()?;
            }
        }
        FETCH => {
            fields.reader.skip(8)?;
            if version >= 4 {
                fields.reader.skip(if version >= 5 { 16 } else { 8 })?;
                for _aborted_transaction in 0..fields.count()? {
                    fields.reader.skip(16)?;
                    fields.tags()?;
                }
            }
            fields.skip_if(version >= 11, 4)?;
            return fields.count();
        }
        LIST_OFFSETS if version == 0 => {
            let offsets = fields.count()?;
            fields.reader.skip(offsets.checked_mul(8)?)?;
        }
        LIST_OFFSETS => fields.reader.skip(if version >= 4 { 20 } else { 16 })?,
        _ => {}
    }
    Some(0)
}
