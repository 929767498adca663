//! Recovers header table entries that were added before capture started.
//!
//! If the program's HTTP/2 library is probed, it reports each block's header fields in plaintext. When a
//! block refers to an unknown entry, the reported field supplies its name and value.
//!
//! For blocks that the program reads, the bytes are seen first; for blocks that it writes, the report comes
//! first. Blocks and reports are matched by stream ID, field count and the names that are already known.
//! Unmatched reports are ignored.

use std::collections::VecDeque;

use super::{
    Decoder, ENTRY_SIZE, Entry, TABLE_MAX, VALUE_MAX,
    encoding::{STATIC, STATIC_ENTRIES, integer, string},
};
use crate::HeaderField;
use crate::http::http2::field::Field;

/// Maximum number of blocks awaiting a report, and of reports awaiting a block. A library handles fewer at
/// once, so after this many blocks no more reports are expected.
const WAITING_MAX: usize = 64;

#[derive(Default)]
pub(super) struct ReportedHeaders {
    blocks: VecDeque<Block>,
    reports: VecDeque<Report>,
}

struct Block {
    stream: u32,
    /// Number of entries added to the table before this block.
    added: i64,
    encoded: Vec<EncodedField>,
}

struct Report {
    stream: u32,
    fields: Vec<ReportedField>,
}

/// A reported field. The name or value is `None` if it was too long to report.
struct ReportedField {
    name: Option<Box<[u8]>>,
    value: Option<Box<[u8]>>,
    length: usize,
}

/// How a field is encoded in a block.
struct EncodedField {
    /// Index of the entry that holds its name, or 0 if there is none.
    index: usize,
    /// Whether that entry also holds the value.
    is_fully_indexed: bool,
    /// Whether the field is added to the table.
    is_inserted: bool,
}

#[cfg(test)]
impl ReportedHeaders {
    pub(super) fn waiting(&self) -> [usize; 2] {
        [self.blocks.len(), self.reports.len()]
    }
}

impl Decoder {
    /// Matches a block with the reports. Must be called for each block before it is decoded.
    pub(in crate::http::http2) fn match_block(&mut self, stream: u32, block: &[u8]) {
        let Some(mut reported) = self.reported.take() else { return };
        let Some(encoded) = encoded_fields(block) else { return };
        let block = Block { stream, added: self.added, encoded };
        match reported.reports.iter().position(|report| self.is_match(&block, report)) {
            Some(at) => {
                if let Some(report) = reported.reports.remove(at) {
                    self.apply_report(&block, &report);
                }
            }
            None => reported.blocks.push_back(block),
        }
        if reported.blocks.len() < WAITING_MAX {
            self.reported = Some(reported);
        }
    }

    /// Accepts the reported fields of a block. `bytes_pending` means that the block's bytes arrive after the
    /// report.
    pub(in crate::http::http2) fn on_reported_headers(
        &mut self,
        stream: u32,
        fields: &[HeaderField<'_>],
        bytes_pending: bool,
    ) {
        let is_first = self.reported.is_none();
        let mut reported = self.reported.take().unwrap_or_default();
        let text = |text: Option<&[u8]>| text.map(Box::from);
        let of = |field: &HeaderField<'_>| ReportedField {
            name: text(field.name),
            value: text(field.value),
            length: field.length,
        };
        let report = Report { stream, fields: fields.iter().map(of).collect() };
        if let Some(at) = reported.blocks.iter().position(|block| self.is_match(block, &report)) {
            if let Some(block) = reported.blocks.remove(at) {
                self.apply_report(&block, &report);
            }
        } else if bytes_pending || !is_first {
            reported.reports.push_back(report);
        }
        if reported.reports.len() > WAITING_MAX {
            reported.reports.pop_front();
        }
        self.reported = Some(reported);
    }

    fn is_match(&self, block: &Block, report: &Report) -> bool {
        let mut added = block.added;
        block.stream == report.stream
            && block.encoded.len() == report.fields.len()
            && block.encoded.iter().zip(&report.fields).all(|(encoded, text)| {
                let known = match encoded.index {
                    0 => Field::Unknown,
                    index @ 1..=STATIC_ENTRIES => self.named(STATIC[index - 1].0.as_bytes()),
                    index => {
                        self.entry(entry_number(added, index)).map_or(Field::Unknown, |entry| entry.field)
                    }
                };
                added += i64::from(encoded.is_inserted);
                known == Field::Unknown || text.name.as_ref().is_none_or(|name| self.named(name) == known)
            })
    }

    /// Looks up an entry by its absolute number: the count of entries added before it.
    fn entry(&self, number: i64) -> Option<&Entry> {
        self.entries.get(usize::try_from(self.added - 1 - number).ok()?)
    }

    fn apply_report(&mut self, block: &Block, report: &Report) {
        let mut added = block.added;
        for (encoded, text) in block.encoded.iter().zip(&report.fields) {
            if encoded.index > STATIC_ENTRIES {
                self.fill(entry_number(added, encoded.index), text, encoded.is_fully_indexed);
            }
            if encoded.is_inserted {
                self.fill(added, text, true);
                added += 1;
            }
        }
        self.evict();
    }

    fn fill(&mut self, number: i64, text: &ReportedField, is_fully_indexed: bool) {
        let Some(name) = &text.name else { return };
        // Entries that the block itself will add are not in the table yet.
        let Ok(at) = usize::try_from(self.added - 1 - number) else { return };
        if at >= TABLE_MAX / ENTRY_SIZE {
            return;
        }
        while self.entries.len() <= at {
            self.entries.push_back(Entry { field: Field::Unknown, value: None, size: ENTRY_SIZE });
            self.size += ENTRY_SIZE;
        }
        let field = self.named(name);
        let entry = &mut self.entries[at];
        if entry.field == Field::Unknown {
            entry.field = field;
        }
        if let (None, Some(value), true) = (&entry.value, &text.value, is_fully_indexed) {
            let kept = if field.is_relevant() { value.len().min(VALUE_MAX) } else { 0 };
            entry.value = Some(value[..kept].into());
            self.size = self.size - entry.size + text.length + ENTRY_SIZE;
            entry.size = text.length + ENTRY_SIZE;
        }
    }
}

/// Converts an index to an absolute entry number, given that `added` entries have been added.
fn entry_number(added: i64, index: usize) -> i64 {
    added - 1 - (index - STATIC_ENTRIES - 1) as i64
}

/// Parses how a block's fields are encoded. Returns `None` if the block is invalid.
fn encoded_fields(block: &[u8]) -> Option<Vec<EncodedField>> {
    let (mut rest, mut all, mut text) = (block, Vec::new(), Vec::new());
    while let Some(first) = rest.first().copied() {
        let is_fully_indexed = first & 0x80 != 0;
        let is_size = first & 0xe0 == 0x20;
        let is_inserted = first & 0xc0 == 0x40;
        let prefix = match () {
            () if is_fully_indexed => 7,
            () if is_inserted => 6,
            () if is_size => 5,
            () => 4,
        };
        let (index, after) = integer(rest, prefix)?;
        rest = after;
        if is_size {
            continue;
        }
        for _ in usize::from(index != 0)..if is_fully_indexed { 0 } else { 2 } {
            rest = string(rest, &mut text, 0)?.1;
        }
        all.push(EncodedField { index, is_fully_indexed, is_inserted });
    }
    Some(all)
}
