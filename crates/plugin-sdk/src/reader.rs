//! A cursor for binary data. Reads past the end return `None`, so a plugin handles truncated and hostile
//! input with `?`.

/// The unread part of a message. Integers are big-endian; for others, use [`Reader::array`].
#[derive(Debug, Clone, Copy)]
pub struct Reader<'a>(&'a [u8]);

/// The value of a Protocol Buffers field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProtobufValue<'a> {
    Number(u64),
    /// A string or a nested message.
    Bytes(&'a [u8]),
}

impl<'a> Reader<'a> {
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        self.0
    }

    #[inline]
    pub fn bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(bytes)
    }

    /// Like `bytes`, but returns all that is left if the frame is truncated.
    pub fn up_to(&mut self, length: usize) -> &'a [u8] {
        self.bytes(length.min(self.0.len())).unwrap_or_default()
    }

    #[inline]
    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (array, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*array)
    }

    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads a string after its 16-bit length.
    pub fn prefixed_u16(&mut self) -> Option<&'a [u8]> {
        let length = self.u16()?;
        self.bytes(length.into())
    }

    /// Reads a string after its 32-bit length.
    pub fn prefixed_u32(&mut self) -> Option<&'a [u8]> {
        let length = self.u32()?;
        self.bytes(length.try_into().ok()?)
    }

    /// Reads an integer with seven bits per byte, lowest first.
    pub fn varint(&mut self) -> Option<u64> {
        let (mut value, mut shift) = (0, 0);
        while shift < u64::BITS {
            let byte = self.u8()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
            shift += 7;
        }
        None
    }

    /// Reads the number and value of the next Protocol Buffers field.
    pub fn protobuf_field(&mut self) -> Option<(u64, ProtobufValue<'a>)> {
        let key = self.varint()?;
        let value = match key & 7 {
            0 => ProtobufValue::Number(self.varint()?),
            1 => ProtobufValue::Number(u64::from_le_bytes(self.array()?)),
            2 => {
                let length = self.varint()?.try_into().ok()?;
                ProtobufValue::Bytes(self.bytes(length)?)
            }
            5 => ProtobufValue::Number(u32::from_le_bytes(self.array()?).into()),
            _ => return None,
        };
        Some((key >> 3, value))
    }
}
