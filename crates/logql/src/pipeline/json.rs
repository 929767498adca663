//! A JSON scanner that is as lenient as Loki's.
//!
//! Many logs are only nearly JSON: nginx writes `\x22` and a bare `-`, and templates leave raw tabs and
//! trailing commas. So the scanner only finds where each value ends, and a malformed value does not hide the
//! others. It reads one level at a time, without recursion. Values are slices of the source text.

use std::{borrow::Cow, str::Chars};

/// A description of a syntax error.
pub(super) type Error = &'static str;

const SPACE: [char; 4] = [' ', '\t', '\n', '\r'];

/// The fields of an object in their order, up to its end or to a syntax error.
#[derive(Default)]
pub(super) struct Object<'a> {
    pub(super) fields: Vec<(Cow<'a, str>, &'a str)>,
    pub(super) error: Option<Error>,
}

impl<'a> Object<'a> {
    /// Text after the object is ignored.
    pub(super) fn read(text: &'a str) -> Self {
        let mut object = Self::default();
        object.error = object.read_fields(text).err();
        object
    }

    /// A key's first value.
    pub(super) fn get(&self, key: &str) -> Option<&'a str> {
        self.fields.iter().find(|(own, _)| own == key).map(|(_, value)| *value)
    }

    fn read_fields(&mut self, text: &'a str) -> Result<(), Error> {
        let mut rest = after('{', text).ok_or("expected an object")?;
        while after('}', rest).is_none() {
            let (key, tail) = split_value(rest)?;
            let key = string(key).ok_or("expected a key")?;
            let (value, tail) = split_value(after(':', tail).ok_or("expected a colon after a key")?)?;
            self.fields.push((key, value));
            if after('}', tail).is_some() {
                break;
            }
            rest = after(',', tail).ok_or("expected a comma or the end of the object")?;
        }
        Ok(())
    }
}

pub(super) fn element(array: &str, index: usize) -> Option<&str> {
    let rest = (0..index).try_fold(after('[', array)?, |rest, _| after(',', split_value(rest).ok()?.1))?;
    split_value(rest).ok().map(|(value, _)| value)
}

/// Fails if the value has no JSON type. Anything that starts like a number counts as one.
pub(super) fn check(value: &str) -> Result<(), Error> {
    let has_type = matches!(value, "true" | "false" | "null")
        || value.starts_with(|letter: char| matches!(letter, '"' | '{' | '[' | '-' | '0'..='9'));
    if has_type { Ok(()) } else { Err("unknown type of value") }
}

pub(super) fn is_string(value: &str) -> bool {
    value.starts_with('"')
}

/// The content of a string, which is empty if it has an invalid escape sequence, or any other value verbatim.
pub(super) fn text(value: &str) -> Cow<'_, str> {
    if is_string(value) { string(value).unwrap_or_default() } else { value.into() }
}

/// The text after `symbol`, if only white space precedes it.
fn after(symbol: char, text: &str) -> Option<&str> {
    text.trim_start_matches(SPACE).strip_prefix(symbol)
}

fn split_value(text: &str) -> Result<(&str, &str), Error> {
    let text = text.trim_start_matches(SPACE);
    let is_delimiter = |letter: char| SPACE.contains(&letter) || matches!(letter, ',' | '}' | ']');
    let length = match text.as_bytes().first() {
        Some(b'"' | b'{' | b'[') => enclosed_length(text).ok_or("unterminated string, object or array")?,
        _ => text.find(is_delimiter).unwrap_or(text.len()),
    };
    text.split_at_checked(length).filter(|_| length > 0).ok_or("expected a value")
}

/// The length of the string, object or array at the start of `text`.
fn enclosed_length(text: &str) -> Option<usize> {
    let [open, close] = if text.starts_with('[') { *b"[]" } else { *b"{}" };
    let (mut bytes, mut depth, mut is_quoted) = (text.bytes().enumerate(), 0_usize, false);
    while let Some((at, byte)) = bytes.next() {
        if byte == b'"' {
            is_quoted = !is_quoted;
        } else if is_quoted && byte == b'\\' {
            bytes.next();
        } else if !is_quoted {
            depth = (depth + usize::from(byte == open)).checked_sub(usize::from(byte == close))?;
        }
        if depth == 0 && !is_quoted {
            return Some(at + 1);
        }
    }
    None
}

/// `None` if the value is not a string, or has an invalid escape sequence.
fn string(value: &str) -> Option<Cow<'_, str>> {
    let (mut rest, mut content) = (value.strip_prefix('"')?.strip_suffix('"')?, String::new());
    while let Some((plain, escaped)) = rest.split_once('\\') {
        let mut letters = escaped.chars();
        content.push_str(plain);
        content.push(match letters.next()? {
            letter @ ('"' | '\\' | '/') => letter,
            'b' => '\x08',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'u' => code_point(&mut letters)?,
            _ => return None,
        });
        rest = letters.as_str();
    }
    Some(if content.is_empty() { Cow::Borrowed(rest) } else { Cow::Owned(content + rest) })
}

/// Consumes the digits after `\u`, and the second half of a surrogate pair.
fn code_point(letters: &mut Chars<'_>) -> Option<char> {
    let first = code_unit(letters)?;
    char::from_u32(first.into()).or_else(|| {
        *letters = letters.as_str().strip_prefix(r"\u")?.chars();
        char::decode_utf16([first, code_unit(letters)?]).next()?.ok()
    })
}

fn code_unit(letters: &mut Chars<'_>) -> Option<u16> {
    (0..4).try_fold(0_u16, |unit, _| Some(16 * unit + letters.next()?.to_digit(16)? as u16))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_unescaped_or_empty() {
        for (value, expected) in [
            (r#""é\u00e9\ud83d\ude00\"\\\/x""#, "éé😀\"\\/x"),
            (r#""a\ud83d""#, ""),
            (r#""a\u00é9""#, ""),
            (r#""a\é""#, ""),
        ] {
            assert_eq!(text(value), expected, "{value}");
        }
    }

    #[test]
    fn every_truncation_of_an_object_is_an_error() {
        let line = r#"{"é\"":"\é}", "o":{"a":["}",{}]},"n":-1}"#;
        for (at, _) in line.char_indices() {
            assert!(Object::read(&line[..at]).error.is_some(), "{at}");
        }
        let object = Object::read(line);
        assert_eq!((object.fields.len(), object.error), (3, None));
    }
}
