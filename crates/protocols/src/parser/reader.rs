//! A bounds-checked cursor for binary protocols. Reads past the end return `None`, so a parser handles
//! truncated and hostile input with `?`.

/// The unread part of a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Starts at an offset. If it is past the end, there is nothing to read.
    pub(crate) fn at(bytes: &'a [u8], offset: usize) -> Self {
        Self(bytes.get(offset..).unwrap_or_default())
    }

    pub(crate) fn rest(self) -> &'a [u8] {
        self.0
    }

    pub(crate) fn bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }

    /// Like `bytes`, but returns all that is left if the capture is truncated.
    pub(crate) fn up_to(&mut self, length: usize) -> &'a [u8] {
        self.bytes(length.min(self.0.len())).unwrap_or_default()
    }

    pub(crate) fn skip(&mut self, length: usize) -> Option<()> {
        self.bytes(length).map(drop)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.first_chunk().copied()
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    pub(crate) fn u16_be(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub(crate) fn u24_be(&mut self) -> Option<u32> {
        self.array().map(|[high, middle, low]| u32::from_be_bytes([0, high, middle, low]))
    }

    pub(crate) fn u32_be(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub(crate) fn i32_be(&mut self) -> Option<i32> {
        self.array().map(i32::from_be_bytes)
    }

    pub(crate) fn u64_be(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads an integer with seven bits per byte, lowest first. It ends after ten bytes at the latest.
    pub(crate) fn varint(&mut self) -> Option<u64> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                break;
            }
        }
        Some(value)
    }

    pub(crate) fn u16_le(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    pub(crate) fn u24_le(&mut self) -> Option<u32> {
        self.array().map(|[low, middle, high]| u32::from_le_bytes([low, middle, high, 0]))
    }

    pub(crate) fn u32_le(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    /// Reads a field that is prefixed with a one-byte length.
    pub(crate) fn prefixed_u8(&mut self) -> Option<&'a [u8]> {
        let length = self.u8()?;
        self.bytes(length.into())
    }

    /// Reads a field that is prefixed with a two-byte big-endian length.
    pub(crate) fn prefixed_u16_be(&mut self) -> Option<&'a [u8]> {
        let length = self.u16_be()?;
        self.bytes(length.into())
    }

    pub(crate) fn prefixed_u32_be(&mut self) -> Option<&'a [u8]> {
        let length = self.u32_be()?;
        self.bytes(length as usize)
    }

    pub(crate) fn prefixed_varint(&mut self) -> Option<&'a [u8]> {
        let length = self.varint()?;
        self.bytes(length.try_into().ok()?)
    }

    /// Reads a NUL-terminated string without its terminator. If there is none, because the capture is
    /// truncated, returns all that is left.
    pub(crate) fn c_string(&mut self) -> &'a [u8] {
        let (string, rest) = self.0.split_at(memchr::memchr(0, self.0).unwrap_or(self.0.len()));
        *self = Self::at(rest, 1);
        string
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_read_in_both_byte_orders() {
        let reader = || Reader::at(&[0, 1, 2, 3, 4], 1);
        assert_eq!((reader().u16_be(), reader().u16_le()), (Some(0x0102), Some(0x0201)));
        assert_eq!((reader().u24_be(), reader().u24_le()), (Some(0x01_0203), Some(0x03_0201)));
        assert_eq!((reader().u32_be(), reader().u32_le()), (Some(0x0102_0304), Some(0x0403_0201)));
    }

    #[test]
    fn fields_are_read_in_sequence() {
        let mut reader = Reader::new(b"\x01a\0\x02bcuser\0trunc");
        assert_eq!((reader.prefixed_u8(), reader.prefixed_u16_be()), (Some(&b"a"[..]), Some(&b"bc"[..])));
        assert_eq!([reader.c_string(), reader.c_string(), reader.c_string()], [&b"user"[..], b"trunc", b""]);
    }

    #[test]
    fn reads_past_the_end_fail() {
        assert_eq!(Reader::new(&[1, 2, 3]).u32_be(), None);
        assert_eq!(Reader::new(&[2, 0]).prefixed_u8(), None);
        assert_eq!(Reader::new(&[0]).bytes(usize::MAX), None);
        assert_eq!(Reader::at(&[0], 2).u8(), None);
    }
}
