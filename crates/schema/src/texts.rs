//! A string column, kept in memory in ClickHouse's Native format (LEB128 length, then bytes) so that encoding
//! is a plain copy.
//!
//! All strings have a length limit. Always truncate with [`shorten`], so that users can see that something is
//! missing.

use std::borrow::Cow;

/// Marks the end of a truncated string.
pub const ELLIPSIS: char = '…';

/// Truncates a string to `bytes_max` (at least 3), ending it with [`ELLIPSIS`].
pub fn shorten(text: &mut String, bytes_max: usize) {
    if text.len() <= bytes_max {
        return;
    }
    let mut end = bytes_max.saturating_sub(ELLIPSIS.len_utf8());
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.truncate(end);
    text.push(ELLIPSIS);
}

/// Like [`shorten`], but borrows the input.
pub fn shortened(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return Cow::Borrowed(text);
    }
    let mut text = text.to_owned();
    shorten(&mut text, bytes_max);
    Cow::Owned(text)
}

/// Marks a string as truncated because its remainder was not captured.
pub fn mark_truncated(text: &mut String, bytes_max: usize) {
    if !text.ends_with(ELLIPSIS) {
        text.push(ELLIPSIS);
        shorten(text, bytes_max);
    }
}

/// The strings of one column.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StringColumn {
    encoded: Vec<u8>,
    /// End offset of each string in `encoded`.
    ends: Vec<u32>,
}

impl StringColumn {
    /// Reserves capacity for `rows` strings with a total of `bytes`.
    pub fn with_capacity(rows: usize, bytes: usize) -> Self {
        // A length takes one byte, plus one for each power of 128 that it reaches.
        let lengths = rows + (bytes >> 7) + (bytes >> 14) + (bytes >> 21);
        Self { encoded: Vec::with_capacity(bytes + lengths), ends: Vec::with_capacity(rows) }
    }

    /// A column of empty strings.
    pub fn empty(rows: usize) -> Self {
        let rows = offset(rows);
        Self { encoded: vec![0; rows as usize], ends: (1..=rows).collect() }
    }

    pub fn push_str(&mut self, text: &str) {
        write_varint(text.len() as u64, &mut self.encoded);
        self.encoded.extend_from_slice(text.as_bytes());
        self.ends.push(offset(self.encoded.len()));
    }

    /// The strings, in order.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        (0..self.ends.len()).map(|row| self.text(row))
    }

    /// The string in a row. Panics if the row is out of range.
    pub fn text(&self, row: usize) -> &str {
        let mut cell = self.cell(row);
        while cell.first().is_some_and(|byte| byte & 0x80 != 0) {
            cell = &cell[1..];
        }
        std::str::from_utf8(cell.get(1..).unwrap_or_default()).expect("only valid UTF-8 is pushed")
    }

    fn cell(&self, row: usize) -> &[u8] {
        let start = if row == 0 { 0 } else { self.ends[row - 1] as usize };
        &self.encoded[start..self.ends[row] as usize]
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    pub(crate) fn append(&mut self, other: &Self) {
        let shift = offset(self.encoded.len());
        self.encoded.extend_from_slice(&other.encoded);
        self.ends.extend(other.ends.iter().map(|end| end + shift));
    }

    pub(crate) fn select(&self, rows: &[u32]) -> Self {
        let mut selected = Self::default();
        for &row in rows {
            selected.encoded.extend_from_slice(self.cell(row as usize));
            selected.ends.push(offset(selected.encoded.len()));
        }
        selected
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.encoded);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.encoded.len() + size_of_val(self.ends.as_slice())
    }
}

fn offset(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("blocks are below 4 GiB because batches are bounded")
}

/// Writes a number as LEB128, which the Native format uses for lengths.
pub fn write_varint(mut value: u64, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Writes a length-prefixed string.
pub fn write_text(text: &str, out: &mut Vec<u8>) {
    write_varint(text.len() as u64, out);
    out.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_strings_end_with_an_ellipsis_within_the_limit() {
        let check = |text: &str, bytes_max, expected: &str| {
            assert_eq!(shortened(text, bytes_max), expected);
            assert!(expected.len() <= bytes_max);
        };
        check("abcdef", 6, "abcdef");
        check("abcdefg", 6, "abc\u{2026}");
        check("ab\u{e9}defg", 6, "ab\u{2026}");
        let marked = |text: &str| {
            let mut text = text.to_owned();
            mark_truncated(&mut text, 6);
            text
        };
        assert_eq!(
            ["", "abc", "abcd", "ab\u{2026}"].map(marked),
            ["\u{2026}", "abc\u{2026}", "abc\u{2026}", "ab\u{2026}"]
        );
    }

    #[test]
    fn select_append_and_encode_preserve_strings() {
        let mut texts = StringColumn::default();
        let long = "x".repeat(300);
        assert_eq!(StringColumn::empty(3).iter().collect::<Vec<_>>(), ["", "", ""]);
        for text in ["a", "", &long, "\u{e9}"] {
            texts.push_str(text);
        }
        let mut selected = texts.select(&[3, 2]);
        selected.append(&texts.select(&[0]));
        assert_eq!(selected.iter().collect::<Vec<_>>(), ["\u{e9}", &long, "a"]);
        let mut out = Vec::new();
        texts.select(&[2, 0]).encode(&mut out);
        assert_eq!(&out[..3], &[0xac, 0x02, b'x']);
        assert_eq!(&out[out.len() - 2..], &[1, b'a']);
    }
}
