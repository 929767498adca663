//! HPACK (RFC 7541): decodes header blocks, even if the start of the connection was not captured.
//!
//! New entries are inserted at the front of the header table, so the indexes of entries whose insertion was
//! observed are reliable. Older entries are unknown and are never guessed. If any part of a block is lost,
//! the entire table becomes unreliable.

mod encoding;
mod header_table;
mod huffman;

use std::collections::VecDeque;

use self::{
    encoding::{STATIC, STATIC_ENTRIES, integer, string},
    header_table::ReportedHeaders,
};
use super::field::Field;
use crate::Config;
use crate::parser::text::TEXT_MAX;

/// Table size until the encoder changes it.
const TABLE_DEFAULT: usize = 4096;
/// Maximum table size in bytes. In larger tables, the oldest entries become unknown here although the peers
/// still have them.
const TABLE_MAX: usize = 64 * 1024;
/// Per-entry overhead in the table size, in addition to name and value.
const ENTRY_SIZE: usize = 32;
/// Maximum length of a name that is compared.
const NAME_MAX: usize = 32;
/// Maximum bytes kept per value: one more than is displayed, so that truncation can be detected.
const VALUE_MAX: usize = TEXT_MAX + 1;
/// A request starts with method, scheme, authority and path, in any order. Only the path starts with a slash,
/// so it can be identified even if its name refers to an unknown entry.
const PSEUDO_HEADERS: usize = 4;

/// The header table for one direction.
pub(super) struct Decoder {
    /// The entries, newest first.
    entries: VecDeque<Entry>,
    size: usize,
    size_max: usize,
    /// Number of entries added since the start or since the table was last reset.
    added: i64,
    /// How many of the next fields could be a request's path.
    may_be_path: usize,
    from_client: bool,
    name: Vec<u8>,
    value: Vec<u8>,
    /// Set if the program's own library reports the headers that it reads or writes.
    reported: Option<Box<ReportedHeaders>>,
    /// The configuration at the start of the connection, if it names any headers.
    header_config: Option<Box<Config>>,
}

struct Entry {
    field: Field,
    /// The value: empty if the field is irrelevant, `None` if it is unknown.
    value: Option<Box<[u8]>>,
    /// The entry's size, underestimated if its name is unknown. Entries that the peers have evicted may thus
    /// linger here, but they are never referenced.
    size: usize,
}

/// The block is truncated mid-field or otherwise invalid.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InvalidBlock;

impl Default for Decoder {
    fn default() -> Self {
        Decoder {
            entries: VecDeque::new(),
            size: 0,
            size_max: TABLE_DEFAULT,
            added: 0,
            may_be_path: 0,
            from_client: false,
            reported: None,
            name: Vec::new(),
            value: Vec::new(),
            header_config: None,
        }
    }
}

impl Decoder {
    pub(super) fn new(config: &Config, from_client: bool) -> Self {
        let header_config = config.has_custom_headers().then(|| Box::new(config.clone()));
        Decoder { header_config, from_client, ..Decoder::default() }
    }

    fn named(&self, name: &[u8]) -> Field {
        match &self.header_config {
            Some(config) => Field::named_with_config(config, name),
            None => Field::named(name),
        }
    }

    /// The header name of a [`Field::Configured`].
    pub(super) fn configured_name(&self, at: u8) -> &str {
        let names = self.header_config.as_ref().map_or(&[][..], |config| &config.attribute_headers);
        names.get(usize::from(at)).map_or("", String::as_str)
    }

    /// Resets the table because its contents are no longer reliable.
    pub(super) fn reset(&mut self) {
        self.entries.clear();
        self.size = 0;
        self.added = 0;
        self.reported = None;
    }

    /// Passes every field of a block to `take`; unknown fields have no name or value. An error resets the
    /// table.
    pub(super) fn decode(
        &mut self,
        block: &[u8],
        mut take: impl FnMut(Field, &[u8]),
    ) -> Result<(), InvalidBlock> {
        let mut rest = block;
        self.may_be_path = if self.from_client { PSEUDO_HEADERS } else { 0 };
        while !rest.is_empty() {
            rest = match self.field(rest, &mut take) {
                Some(after) => after,
                None => {
                    self.reset();
                    return Err(InvalidBlock);
                }
            };
        }
        Ok(())
    }

    fn field<'a>(&mut self, bytes: &'a [u8], take: &mut impl FnMut(Field, &[u8])) -> Option<&'a [u8]> {
        let first = *bytes.first()?;
        if first & 0x80 != 0 {
            let (index, rest) = integer(bytes, 7)?;
            let field = self.indexed(index, take)?;
            self.pass_pseudo_header(field);
            return Some(rest);
        }
        if first & 0xe0 == 0x20 {
            let (size, rest) = integer(bytes, 5)?;
            self.size_max = size.min(TABLE_MAX);
            self.evict();
            return Some(rest);
        }
        let kept = first & 0x40 != 0;
        let (index, rest) = integer(bytes, if kept { 6 } else { 4 })?;
        let (mut field, name_length, rest) = if index == 0 {
            self.name.clear();
            let (length, rest) = string(rest, &mut self.name, NAME_MAX + 1)?;
            (self.named(&self.name), length, rest)
        } else {
            let (field, length) = self.name_at(index)?;
            (field, length, rest)
        };
        self.value.clear();
        let may_be_path = field == Field::Unknown && self.may_be_path > 0;
        let max = if field.is_relevant() || may_be_path { VALUE_MAX } else { 0 };
        let (value_length, rest) = string(rest, &mut self.value, max)?;
        if may_be_path {
            if self.value.starts_with(b"/") {
                field = Field::Path;
            } else {
                self.value.clear();
            }
        }
        self.pass_pseudo_header(field);
        take(field, &self.value);
        if kept {
            let size = name_length + value_length + ENTRY_SIZE;
            let value = (field != Field::Unknown).then(|| self.value.as_slice().into());
            self.entries.push_front(Entry { field, value, size });
            self.size += size;
            self.added += 1;
            self.evict();
        }
        Some(rest)
    }

    fn pass_pseudo_header(&mut self, field: Field) {
        self.may_be_path = if field == Field::Path { 0 } else { self.may_be_path.saturating_sub(1) };
    }

    fn indexed(&self, index: usize, take: &mut impl FnMut(Field, &[u8])) -> Option<Field> {
        let (field, value) = match index {
            0 => return None,
            1..=STATIC_ENTRIES => {
                let (name, value) = STATIC[index - 1];
                (self.named(name.as_bytes()), value.as_bytes())
            }
            _ => match self.entries.get(index - STATIC_ENTRIES - 1) {
                Some(Entry { field, value: Some(value), .. }) => (*field, &value[..]),
                Some(Entry { value: None, .. }) | None => (Field::Unknown, &b""[..]),
            },
        };
        take(field, value);
        Some(field)
    }

    /// Returns the name at an index, and its length.
    fn name_at(&self, index: usize) -> Option<(Field, usize)> {
        Some(match index {
            0 => return None,
            1..=STATIC_ENTRIES => {
                let name = STATIC[index - 1].0;
                (self.named(name.as_bytes()), name.len())
            }
            // The name's length is no longer known, so use 0 as a lower bound.
            _ => {
                (self.entries.get(index - STATIC_ENTRIES - 1).map_or(Field::Unknown, |entry| entry.field), 0)
            }
        })
    }

    fn evict(&mut self) {
        while self.size > self.size_max {
            match self.entries.pop_back() {
                Some(entry) => self.size -= entry.size,
                None => break,
            }
        }
    }
}

#[cfg(test)]
mod tests;
