//! Visits one level of a JSON value at a time, without building a tree.

use std::borrow::Cow;
use std::fmt;

use serde::de::{self, Deserializer as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::{Fault, Result};

/// The outer error is the syntax of `source`, and the inner one is from the callback.
type Visited = serde_json::Result<Result<()>>;

/// Calls `visit` with the source text of each key and value of an object.
pub(super) fn entries<'a>(source: &'a str, visit: &mut dyn FnMut(&'a str, &'a str) -> Result<()>) -> Visited {
    run(source, true, visit)
}

/// Calls `visit` with the source text of each element of an array.
pub(super) fn elements<'a>(source: &'a str, visit: &mut dyn FnMut(&'a str) -> Result<()>) -> Visited {
    run(source, false, &mut |_, element| visit(element))
}

/// The content of a string, or `None` for any other value. Unpaired surrogates, which JavaScript leaves when
/// it truncates a string, become replacement characters.
pub(super) fn string(source: &str) -> Option<Cow<'_, str>> {
    let content = source.strip_prefix('"')?.strip_suffix('"')?;
    if !content.contains('\\') {
        return Some(Cow::Borrowed(content));
    }
    serde_json::Deserializer::from_str(source).deserialize_bytes(Lossy).ok().map(Cow::Owned)
}

fn run<'a>(
    source: &'a str,
    is_object: bool,
    visit: &mut dyn FnMut(&'a str, &'a str) -> Result<()>,
) -> Visited {
    let mut fault = None;
    let level = Level { is_object, visit, fault: &mut fault };
    let mut deserializer = serde_json::Deserializer::from_str(source);
    let parsed =
        if is_object { deserializer.deserialize_map(level) } else { deserializer.deserialize_seq(level) };
    match fault {
        Some(fault) => Ok(Err(fault)),
        None => parsed.and_then(|()| deserializer.end()).map(Ok),
    }
}

struct Level<'a, 'v> {
    is_object: bool,
    visit: &'v mut dyn FnMut(&'a str, &'a str) -> Result<()>,
    fault: &'v mut Option<Fault>,
}

impl<'a> Level<'a, '_> {
    fn call<E: de::Error>(&mut self, key: &'a str, value: &'a RawValue) -> std::result::Result<(), E> {
        (self.visit)(key, value.get()).map_err(|fault| {
            *self.fault = Some(fault);
            E::custom("stopped")
        })
    }
}

impl<'a> Visitor<'a> for Level<'a, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_object { "an object" } else { "an array" })
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> std::result::Result<(), A::Error> {
        while let Some((key, value)) = map.next_entry::<&RawValue, &RawValue>()? {
            self.call::<A::Error>(key.get(), value)?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'a>>(mut self, mut sequence: A) -> std::result::Result<(), A::Error> {
        while let Some(element) = sequence.next_element()? {
            self.call::<A::Error>("", element)?;
        }
        Ok(())
    }
}

struct Lossy;

impl Visitor<'_> for Lossy {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> std::result::Result<String, E> {
        Ok(String::from_utf8_lossy(bytes).into_owned())
    }
}
