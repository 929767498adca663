//! Reads a protobuf message or its JSON form on demand, so that one decoder serves both.
//!
//! Generated structs would hold a whole request before any limit applies, at up to a hundred times its size,
//! because an empty message takes two bytes. Here, only the builder allocates for the long term.
//!
//! JSON is read as leniently as senders write it: numbers may be strings, enums may be names or numbers, keys
//! may be in snake case, and `null` is an absent value. Invalid UTF-8 becomes replacement characters.

use std::borrow::Cow;

use super::protobuf::{self, Packing, Value};
use super::{Fault, Result, json};

/// A field's value, which may be absent. Accessors return protobuf's defaults for an absent one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Field<'a> {
    parent: &'static str,
    name: &'static str,
    number: u64,
    /// The last occurrence.
    value: Value<'a>,
    /// The part of the parent message from the first occurrence to the last.
    occurrences: &'a [u8],
}

impl<'a> Field<'a> {
    pub(crate) fn protobuf(body: &'a [u8]) -> Self {
        Self { parent: "", name: "body", number: 0, value: Value::Bytes(body), occurrences: &[] }
    }

    pub(crate) fn json(body: &'a str) -> Self {
        Self::protobuf(&[]).with_json(body.trim())
    }

    /// Renames the field in error messages.
    pub(crate) fn named(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    pub(crate) fn name(&self) -> &'static str {
        self.name
    }

    pub(crate) fn is_present(&self) -> bool {
        !matches!(self.value, Value::Absent)
    }

    /// The source text, if the value is JSON.
    pub(crate) fn source(&self) -> Option<&'a str> {
        if let Value::Json(source) = self.value { Some(source) } else { None }
    }

    pub(crate) fn is_array(&self) -> bool {
        self.source().is_some_and(|source| source.starts_with('['))
    }

    pub(crate) fn is_object(&self) -> bool {
        self.source().is_some_and(|source| source.starts_with('{'))
    }

    /// This field if it is present, and otherwise `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        if self.is_present() { self } else { other }
    }

    /// Finds fields of this message by number and JSON name, in one pass. Others are skipped.
    pub(crate) fn fields<const N: usize>(&self, wanted: [(u64, &'static str); N]) -> Result<[Self; N]> {
        let mut fields = wanted.map(|(number, name)| Self {
            parent: self.name,
            name,
            number,
            value: Value::Absent,
            occurrences: &[],
        });
        self.find(&mut fields, &mut [0; N])?;
        Ok(fields)
    }

    /// Like `fields`, for formats that exist only as JSON.
    pub(crate) fn keys<const N: usize>(&self, names: [&'static str; N]) -> Result<[Self; N]> {
        self.fields(names.map(|name| (0, name)))
    }

    pub(crate) fn field(&self, number: u64, name: &'static str) -> Result<Self> {
        self.fields([(number, name)]).map(|[field]| field)
    }

    /// Visits the elements of a repeated field.
    pub(crate) fn each(&self, mut visit: impl FnMut(Self) -> Result<()>) -> Result<()> {
        if let Value::Json(source) = self.value {
            return json::elements(source, &mut |element| visit(self.with_json(element)))
                .map_err(|error| self.malformed(error))?;
        }
        let mut rest = self.occurrences;
        // `find` has validated these bytes.
        while let Some((number, value)) = protobuf::take_field(&mut rest) {
            if number == self.number {
                visit(self.with(value))?;
            }
        }
        Ok(())
    }

    pub(crate) fn count(&self) -> Result<u64> {
        let mut count = 0;
        self.each(|_| {
            count += 1;
            Ok(())
        })?;
        Ok(count)
    }

    /// Visits the elements of a repeated number, packed or not.
    pub(crate) fn each_number(
        &self,
        packing: Packing,
        mut visit: impl FnMut(Self) -> Result<()>,
    ) -> Result<()> {
        self.each(|element| {
            let Value::Bytes(mut rest) = element.value else { return visit(element) };
            while !rest.is_empty() {
                let value = protobuf::take_number(&mut rest, packing);
                visit(self.with(value.ok_or_else(|| self.malformed("a packed number is truncated"))?))?;
            }
            Ok(())
        })
    }

    /// Visits the keys and values of a JSON object.
    pub(crate) fn entries(&self, mut visit: impl FnMut(Cow<'a, str>, Self) -> Result<()>) -> Result<()> {
        match self.value {
            Value::Absent => Ok(()),
            Value::Json(source) => json::entries(source, &mut |key, value| {
                visit(json::string(key).unwrap_or_default(), self.with_json(value))
            })
            .map_err(|error| self.malformed(error))?,
            _ => Err(self.malformed("expected an object")),
        }
    }

    /// A string's content, or the source text of any other JSON value.
    pub(crate) fn text(&self) -> Result<Cow<'a, str>> {
        match self.value {
            Value::Absent => Ok(Cow::Borrowed("")),
            // Validation alone is several times as fast as the lossy conversion.
            Value::Bytes(bytes) => {
                Ok(str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::Borrowed))
            }
            Value::Json(source) => Ok(json::string(source).unwrap_or(Cow::Borrowed(source))),
            _ => Err(self.malformed("expected a string")),
        }
    }

    pub(crate) fn string(&self) -> Result<String> {
        self.text().map(Cow::into_owned)
    }

    /// The content of a protobuf `bytes` field. JSON formats differ in how they encode one.
    pub(crate) fn bytes(&self) -> Result<&'a [u8]> {
        match self.value {
            Value::Absent => Ok(&[]),
            Value::Bytes(bytes) => Ok(bytes),
            _ => Err(self.malformed("expected bytes")),
        }
    }

    /// An integer of any type but `sint32` and `sint64`. Unsigned values above `i64::MAX` wrap.
    pub(crate) fn int(&self) -> Result<i64> {
        let value = match self.value {
            Value::Absent => Some(0),
            Value::Varint(bits) | Value::Fixed64(bits) => Some(bits as i64),
            Value::Fixed32(bits) => Some(bits.into()),
            Value::Json(source) => parse_int(source.trim_matches('"')),
            Value::Bytes(_) => None,
        };
        value.ok_or_else(|| self.malformed("expected an integer"))
    }

    /// A `uint64` or `fixed64`, as a sample value.
    pub(crate) fn unsigned(&self) -> Result<f64> {
        Ok(self.int()? as u64 as f64)
    }

    pub(crate) fn sint(&self) -> Result<i64> {
        match self.value {
            Value::Varint(bits) => Ok((bits >> 1) as i64 ^ -((bits & 1) as i64)),
            _ => self.int(),
        }
    }

    pub(crate) fn float(&self) -> Result<f64> {
        let value = match self.value {
            Value::Absent => Some(0.0),
            Value::Fixed64(bits) => Some(f64::from_bits(bits)),
            Value::Json(source) => source.trim_matches('"').parse().ok(),
            _ => None,
        };
        value.ok_or_else(|| self.malformed("expected a number"))
    }

    pub(crate) fn bool(&self) -> Result<bool> {
        match self.source().map(|source| source.trim_matches('"')) {
            Some("true") => Ok(true),
            Some("false") => Ok(false),
            _ => self.int().map(|value| value != 0).map_err(|_| self.malformed("expected a boolean")),
        }
    }

    /// An enum's number. `names` lists the values from zero, without the prefix that they share.
    pub(crate) fn variant(&self, names: &[&str]) -> Result<i64> {
        let name = self.source().unwrap_or_default().trim_matches('"');
        let is_named =
            |short: &&str| name.strip_suffix(short).is_some_and(|p| p.is_empty() || p.ends_with('_'));
        match names.iter().position(is_named) {
            Some(number) => Ok(number as i64),
            None => self.int().map_err(|_| self.malformed("unknown enum value")),
        }
    }

    pub(crate) fn malformed(&self, problem: impl ToString) -> Fault {
        match self.parent {
            "" | "body" => Fault::malformed(self.name, problem),
            parent => Fault::malformed(format!("{parent}.{}", self.name), problem),
        }
    }

    fn find(&self, fields: &mut [Self], starts: &mut [usize]) -> Result<()> {
        let Value::Bytes(message) = self.value else {
            return self.entries(|key, entry| {
                if let Some(field) = fields.iter_mut().find(|field| is_same_key(&key, field.name)) {
                    field.value = entry.value;
                }
                Ok(())
            });
        };
        let mut rest = message;
        while !rest.is_empty() {
            let start = message.len() - rest.len();
            let (number, value) =
                protobuf::take_field(&mut rest).ok_or_else(|| self.malformed("not a protobuf message"))?;
            if let Some(index) = fields.iter().position(|field| field.number == number) {
                if !fields[index].is_present() {
                    starts[index] = start;
                }
                fields[index].value = value;
                fields[index].occurrences = &message[starts[index]..message.len() - rest.len()];
            }
        }
        Ok(())
    }

    fn with(&self, value: Value<'a>) -> Self {
        Self { value, occurrences: &[], ..*self }
    }

    fn with_json(&self, source: &'a str) -> Self {
        self.with(if source == "null" { Value::Absent } else { Value::Json(source) })
    }
}

fn parse_int(text: &str) -> Option<i64> {
    // JavaScript writes large integers with an exponent.
    let from_float =
        || text.parse::<f64>().ok().filter(|float| float.fract() == 0.0).map(|float| float as i64);
    text.parse().ok().or_else(|| text.parse::<u64>().ok().map(|value| value as i64)).or_else(from_float)
}

/// Whether `key` is `name`, or the snake case form of it.
fn is_same_key(key: &str, name: &str) -> bool {
    let letters = key.bytes().filter(|byte| *byte != b'_');
    key == name || key.len() > name.len() && letters.eq(name.bytes().map(|byte| byte.to_ascii_lowercase()))
}
