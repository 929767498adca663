//! Thrift's two encodings, and how to find the end of an unframed message without buffering it.

use crate::parser::reader::Reader;

/// The libraries' default recursion limit.
const DEPTH_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoding {
    Binary,
    Compact,
}

/// Walks through a structure as its bytes arrive.
pub(super) struct Skipper {
    encoding: Encoding,
    open: Vec<Container>,
}

#[derive(Debug, Clone, Copy)]
enum Container {
    Struct,
    /// The types of keys and values, which are the same in a list, and the number of both that remain.
    Items([u8; 2], u64),
}

/// The start of a value.
enum Value {
    /// It ends after this many more bytes.
    Bytes(u64),
    Container(Container),
    Invalid,
}

impl Encoding {
    pub(super) fn length(self, reader: &mut Reader<'_>) -> Option<u64> {
        match self {
            Self::Binary => reader.u32_be().map(u64::from),
            Self::Compact => reader.varint().map(|length| length.min(u32::MAX.into())),
        }
    }

    pub(super) fn i32(self, reader: &mut Reader<'_>) -> Option<i32> {
        match self {
            Self::Binary => reader.i32_be(),
            Self::Compact => reader.varint().map(|zigzag| (zigzag >> 1) as i32 ^ -((zigzag & 1) as i32)),
        }
    }

    /// Reads the type and ID of a field. The inner `None` is the end of the structure.
    pub(super) fn field(self, reader: &mut Reader<'_>, previous: i32) -> Option<Option<(u8, i32)>> {
        Some(match (self, reader.u8()?) {
            (_, 0) => None,
            (Self::Binary, kind) => Some((kind, reader.u16_be()?.into())),
            (Self::Compact, kind @ ..0x10) => Some((kind, self.i32(reader)?)),
            (Self::Compact, both) => Some((both & 0x0f, previous + i32::from(both >> 4))),
        })
    }

    fn value(self, kind: u8, reader: &mut Reader<'_>) -> Option<Value> {
        use Encoding::{Binary, Compact};
        let items = |kinds, count| Value::Container(Container::Items(kinds, count));
        Some(match (self, kind) {
            (Binary, 2 | 3) | (Compact, 1..=3) => Value::Bytes(1),
            (Binary, 6) => Value::Bytes(2),
            (Binary, 8) => Value::Bytes(4),
            (Binary, 4 | 10) | (Compact, 7) => Value::Bytes(8),
            (Binary, 16) | (Compact, 13) => Value::Bytes(16),
            (Compact, 4..=6) => reader.varint().map(|_| Value::Bytes(0))?,
            (Binary, 11) | (Compact, 8) => Value::Bytes(self.length(reader)?),
            (_, 12) => Value::Container(Container::Struct),
            (Binary, 13) => items(reader.array()?, 2 * self.length(reader)?),
            (Binary, 14 | 15) => items([reader.u8()?; 2], self.length(reader)?),
            (Compact, 9 | 10) => match reader.u8()? {
                both @ 0xf0.. => items([both & 0x0f; 2], self.length(reader)?),
                both => items([both & 0x0f; 2], (both >> 4).into()),
            },
            (Compact, 11) => match self.length(reader)? {
                0 => Value::Bytes(0),
                count => reader.u8().map(|both| items([both >> 4, both & 0x0f], 2 * count))?,
            },
            _ => Value::Invalid,
        })
    }
}

impl Skipper {
    /// If `is_needed` is false, there is nothing to skip.
    pub(super) fn new(encoding: Encoding, is_needed: bool) -> Self {
        Self { encoding, open: Vec::from_iter(is_needed.then_some(Container::Struct)) }
    }

    pub(super) fn is_done(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns how many bytes to consume, which may be more than there are, or `None` if they are invalid.
    pub(super) fn advance(&mut self, bytes: &[u8]) -> Option<u64> {
        let mut at = 0;
        while let Some(rest) = bytes.get(at as usize..) {
            let mut reader = Reader::new(rest);
            let Some(value) = self.next(&mut reader) else { break };
            at += (rest.len() - reader.rest().len()) as u64;
            match value {
                Value::Bytes(count) => at += count,
                Value::Container(container) if self.open.len() < DEPTH_MAX => self.open.push(container),
                Value::Container(_) | Value::Invalid => return None,
            }
        }
        Some(at)
    }

    /// Reads the start of the next value, or ends a container. Changes nothing if more bytes are needed.
    fn next(&mut self, reader: &mut Reader<'_>) -> Option<Value> {
        let encoding = self.encoding;
        match self.open.last_mut()? {
            Container::Struct => match encoding.field(reader, 0)? {
                // The type of a compact field includes its value if that is a boolean.
                Some((1 | 2, _)) if encoding == Encoding::Compact => return Some(Value::Bytes(0)),
                Some((kind, _)) => return encoding.value(kind, reader),
                None => {}
            },
            Container::Items(_, 0) => {}
            Container::Items(kinds, left) => {
                let value = encoding.value(kinds[(*left % 2) as usize], reader)?;
                *left -= 1;
                return Some(value);
            }
        }
        self.open.pop();
        Some(Value::Bytes(0))
    }
}
