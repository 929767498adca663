//! Kafka's field encodings, which depend on the API version, and its record batches.

use crate::parser::operation::{Operation, key};
use crate::parser::reader::Reader;

pub(super) struct Fields<'a> {
    pub(super) reader: Reader<'a>,
    /// Whether lengths are varints and structures end with tagged fields.
    pub(super) is_compact: bool,
}

impl<'a> Fields<'a> {
    pub(super) fn skip_if(&mut self, is_present: bool, length: usize) -> Option<()> {
        self.reader.skip(if is_present { length } else { 0 })
    }

    /// The length of an array or byte string. Null counts as empty.
    pub(super) fn count(&mut self) -> Option<usize> {
        if self.is_compact {
            return usize::try_from(self.reader.varint()?.saturating_sub(1)).ok();
        }
        Some(usize::try_from(self.reader.i32_be()?).unwrap_or(0))
    }

    pub(super) fn string(&mut self) -> Option<&'a [u8]> {
        let length = match self.is_compact {
            true => self.count()?,
            false => usize::try_from(self.reader.u16_be()?.cast_signed()).unwrap_or(0),
        };
        self.reader.bytes(length)
    }

    /// The captured part of a partition's records.
    pub(super) fn records(&mut self) -> Option<&'a [u8]> {
        let length = self.count()?;
        Some(self.reader.up_to(length))
    }

    /// A topic ID in URL-safe base64, as Kafka's tools print it.
    pub(super) fn topic_id(&mut self) -> Option<String> {
        const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        let id = u128::from_be_bytes(self.reader.array()?);
        Some((0..22).map(|at| char::from(DIGITS[((id << (6 * at)) >> 122) as usize])).collect())
    }

    pub(super) fn tags(&mut self) -> Option<()> {
        for _ in 0..if self.is_compact { self.reader.varint()? } else { 0 } {
            self.reader.varint()?;
            self.reader.prefixed_varint()?;
        }
        Some(())
    }
}

/// Reads the size of the first record batch and the headers of its first record.
pub(super) fn first_batch(records: &[u8], operation: &mut Operation<'_>) -> Option<()> {
    const COMPRESSION: u16 = 0x07;
    const CONTROL: u16 = 0x20;
    // Older formats have no headers.
    records.get(16).filter(|format| **format == 2)?;
    let attributes = Reader::at(records, 21).u16_be().filter(|attributes| attributes & CONTROL == 0)?;
    let mut reader = Reader::at(records, 57);
    operation.number(key::BATCH_MESSAGES, reader.u32_be()?);
    if attributes & COMPRESSION != 0 {
        return None;
    }
    // Length, attributes (always 0), timestamp delta and offset delta.
    for _ in 0..4 {
        reader.varint()?;
    }
    let _key_and_value = (zigzag_bytes(&mut reader)?, zigzag_bytes(&mut reader)?);
    for _ in 0..reader.varint()? / 2 {
        operation.header(zigzag_bytes(&mut reader)?, zigzag_bytes(&mut reader)?);
    }
    Some(())
}

/// Reads a field with a signed length, where a negative one means null.
fn zigzag_bytes<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let length = reader.varint()?;
    reader.bytes(if length % 2 == 0 { usize::try_from(length / 2).ok()? } else { 0 })
}
