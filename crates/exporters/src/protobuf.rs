//! Writes protobuf fields. The exporters' few messages do not justify generated code.

use prost::encoding::{WireType, encode_key, encode_varint};

/// An encoded message.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Message(pub(super) Vec<u8>);

impl Message {
    pub(super) fn build(write: impl FnOnce(&mut Self)) -> Self {
        let mut message = Self::default();
        write(&mut message);
        message
    }

    pub(super) fn bytes(&mut self, field: u32, value: impl AsRef<[u8]>) {
        let value = value.as_ref();
        encode_key(field, WireType::LengthDelimited, &mut self.0);
        encode_varint(value.len() as u64, &mut self.0);
        self.0.extend_from_slice(value);
    }

    pub(super) fn nested(&mut self, field: u32, write: impl FnOnce(&mut Self)) {
        self.bytes(field, Self::build(write).0);
    }

    pub(super) fn varint(&mut self, field: u32, value: i64) {
        encode_key(field, WireType::Varint, &mut self.0);
        encode_varint(value.cast_unsigned(), &mut self.0);
    }

    /// An `sint32` or `sint64`.
    pub(super) fn zigzag(&mut self, field: u32, value: i64) {
        self.varint(field, (value << 1) ^ (value >> 63));
    }

    /// A `fixed64`, or the bits of a `double`.
    pub(super) fn fixed(&mut self, field: u32, value: u64) {
        encode_key(field, WireType::SixtyFourBit, &mut self.0);
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    /// Appends fields that were encoded before.
    pub(super) fn extend(&mut self, fields: &Self) {
        self.0.extend_from_slice(&fields.0);
    }
}
