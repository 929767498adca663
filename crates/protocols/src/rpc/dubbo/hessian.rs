//! Splits Hessian 2 into tokens. Objects and fixed-length lists are a token followed by their contents, so
//! finding strings and maps needs neither recursion nor class definitions.

use crate::parser::reader::Reader;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Token<'a> {
    /// A string, or one chunk of a long string.
    String(&'a [u8]),
    /// Anything else, by its first byte.
    Other(u8),
}

#[derive(Debug, Clone)]
pub(super) struct Tokens<'a>(pub(super) Reader<'a>);

impl<'a> Tokens<'a> {
    pub(super) fn string(&mut self) -> Option<&'a [u8]> {
        if let Token::String(string) = self.next()? { Some(string) } else { None }
    }

    /// The entries of the last map that is not inside another map or an open-ended list.
    pub(super) fn last_map(mut self) -> Option<Self> {
        let (mut depth, mut last) = (0usize, None);
        while let Some(token) = self.next() {
            match token {
                Token::Other(tag @ (b'H' | b'M' | b'U' | b'W')) => {
                    if tag == b'M' {
                        let _type = self.next();
                    }
                    if depth == 0 {
                        last = matches!(tag, b'H' | b'M').then(|| self.clone());
                    }
                    depth += 1;
                }
                Token::Other(b'Z') => depth = depth.checked_sub(1)?,
                _ => {}
            }
        }
        last.filter(|_| depth == 0)
    }

    /// Reads a string whose length is given in UTF-16 code units.
    fn characters(&mut self, mut units: usize) -> Option<Token<'a>> {
        let (bytes, mut end) = (self.0.rest(), 0);
        while units > 0 {
            let size = bytes.get(end)?.leading_ones().clamp(1, 4) as usize;
            (end, units) = (end + size, units.saturating_sub(1 + size / 4));
        }
        self.0.bytes(end).map(Token::String)
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        let tag = self.0.u8()?;
        let length = match tag {
            0x00..=0x2f => usize::from(tag & 0x1f),
            0x30..=0x37 => usize::from(tag & 0x03) << 8 | usize::from(self.0.u8()?),
            b'A' | b'B' | b'R' | b'S' => self.0.u16_be()?.into(),
            // Numbers and dates.
            0x5d | 0xc0..=0xcf | 0xf0..=0xff => 1,
            0x38..=0x3f | 0x5e | 0xd0..=0xd7 => 2,
            b'I' | b'K' | b'Y' | 0x5f => 4,
            b'D' | b'J' | b'L' => 8,
            _ => 0,
        };
        if matches!(tag, 0x00..=0x1f | 0x30..=0x33 | b'R' | b'S') {
            return self.characters(length);
        }
        self.0.skip(length).map(|()| Token::Other(tag))
    }
}
