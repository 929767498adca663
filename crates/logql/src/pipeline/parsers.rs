//! The stages that extract labels from a line.

use std::{borrow::Cow, fmt};

use metaflow_query::language::{Regex, SearchGuard};
use serde::{
    Deserializer as _,
    de::{MapAccess, Visitor},
};
use serde_json::value::RawValue;

use super::{
    entry::{Entry, Origin, escape},
    pattern::Pattern,
};

/// Maximum depth of JSON objects and paths. Each level reads the text below it again.
const JSON_DEPTH_MAX: usize = 32;
/// The key under which Promtail's `pack` stage puts the original line.
const PACKED_LINE: &str = "_entry";
const JSON_ERROR: &str = "JSONParserErr";

#[derive(Debug)]
pub(crate) enum Parser {
    /// Labels and their paths. If there are none, every field becomes a label.
    Json(Vec<(String, Vec<Step>)>),
    /// Labels and their keys, likewise.
    Logfmt {
        keys: Vec<(String, String)>,
        is_strict: bool,
        keeps_empty: bool,
    },
    Pattern(Pattern),
    Regex(Regex),
    Unpack,
}

/// A step of a path such as `servers[0]["host name"]`.
#[derive(Debug)]
pub(crate) enum Step {
    Key(String),
    Index(usize),
}

/// The fields of a JSON object in their order, up to its end or to a syntax error.
#[derive(Default)]
struct Object<'a> {
    fields: Vec<(String, &'a RawValue)>,
    error: Option<serde_json::Error>,
}

pub(crate) fn json_path(text: &str) -> Result<Vec<Step>, String> {
    let step = |rest: &str| {
        if let Some(quoted) = rest.strip_prefix("[\"") {
            let (key, _) = quoted.split_once("\"]")?;
            return Some((Step::Key(key.to_owned()), key.len() + 4));
        }
        if let Some(index) = rest.strip_prefix('[') {
            let (index, _) = index.split_once(']')?;
            return Some((Step::Index(index.parse().ok()?), index.len() + 2));
        }
        let key = rest.split(['.', '[']).next().filter(|key| !key.is_empty())?;
        Some((Step::Key(key.to_owned()), key.len()))
    };
    let (mut steps, mut rest) = (vec![], text.trim());
    while steps.is_empty() || !rest.is_empty() {
        let (step, bytes) = step(rest).filter(|_| steps.len() < JSON_DEPTH_MAX).ok_or_else(|| {
            r#"expected a path such as request.headers["User-Agent"] or servers[0]"#.to_owned()
        })?;
        steps.push(step);
        rest = rest[bytes..].strip_prefix('.').unwrap_or_else(|| &rest[bytes..]);
    }
    Ok(steps)
}

impl Parser {
    pub(crate) fn apply(&self, entry: &mut Entry, guard: &SearchGuard<'_>) {
        let line = std::mem::take(&mut entry.line);
        let mut unpacked = None;
        match self {
            Self::Json(paths) if paths.is_empty() => {
                let object = Object::read(&line);
                flatten(&object, "", 1, entry);
                object.report_error(entry);
            }
            Self::Json(_) | Self::Unpack if line.is_empty() => {}
            Self::Json(_) if !line.starts_with(['{', '[', '"']) => {
                entry.fail(JSON_ERROR, "the line is not JSON")
            }
            Self::Json(paths) => {
                let object = Object::read(&line);
                for (name, path) in paths {
                    let text = |value| if value == "null" { "".into() } else { json_text(value) };
                    entry.extract(name, follow(&object, &line, path).map(text).as_deref());
                }
            }
            Self::Unpack => unpacked = unpack(&Object::read(&line), entry),
            Self::Logfmt { keys, is_strict, keeps_empty } => {
                keys.iter().for_each(|(name, _)| entry.extract(name, None));
                let is_valid = logfmt(&line, *is_strict, |key, value| {
                    if keys.is_empty() && (*keeps_empty || !value.is_empty()) {
                        entry.add(key, value, Origin::Parsed);
                    }
                    for (name, _) in keys.iter().filter(|(_, own)| own == key || *own == escape(key)) {
                        entry.extract(name, Some(value));
                    }
                });
                if *is_strict && !is_valid {
                    entry.fail("LogfmtParserErr", "the line is not valid logfmt");
                }
            }
            Self::Pattern(pattern) => pattern.capture(&line, |name, it| entry.add(name, it, Origin::Parsed)),
            Self::Regex(regex) => {
                let captures = regex.captures(&line, guard);
                for (name, value) in regex.capture_names().zip(captures.iter().flat_map(|all| all.iter())) {
                    if let Some(name) = name {
                        entry.add(name, value.map_or("", |it| it.as_str()), Origin::Parsed);
                    }
                }
            }
        }
        entry.line = unpacked.unwrap_or(line);
    }
}

impl<'a> Object<'a> {
    fn read(text: &'a str) -> Self {
        let mut object = Self::default();
        object.error = serde_json::Deserializer::from_str(text).deserialize_map(&mut object).err();
        object
    }

    /// The source text of a key's first value.
    fn get(&self, key: &str) -> Option<&'a str> {
        self.fields.iter().find(|(own, _)| own == key).map(|(_, value)| value.get())
    }

    fn report_error(&self, entry: &mut Entry) {
        if let Some(error) = &self.error {
            entry.fail(JSON_ERROR, &format!("{:.100}", error.to_string()));
        }
    }
}

impl<'a> Visitor<'a> for &mut Object<'a> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(field) = map.next_entry()? {
            self.fields.push(field);
        }
        Ok(())
    }
}

/// Returns the line that the object wraps, if any.
fn unpack(object: &Object<'_>, entry: &mut Entry) -> Option<String> {
    object.report_error(entry);
    let line = object.get(PACKED_LINE).filter(|line| is_string(line) && object.error.is_none())?;
    for (key, value) in object.fields.iter().filter(|(key, it)| key != PACKED_LINE && is_string(it.get())) {
        entry.add(key, &json_text(value.get()), Origin::Parsed);
    }
    Some(json_text(line).into_owned())
}

/// Adds a label for each string, number and boolean. The keys of nested objects are joined by `_`.
fn flatten(object: &Object<'_>, prefix: &str, depth: usize, entry: &mut Entry) {
    for (key, value) in &object.fields {
        if entry.is_full() {
            return;
        }
        let name = || format!("{prefix}{}", key.trim());
        match value.get().as_bytes().first() {
            Some(b'[' | b'n') => {}
            Some(b'{') if depth < JSON_DEPTH_MAX => {
                flatten(&Object::read(value.get()), &format!("{}_", name()), depth + 1, entry);
            }
            _ => entry.add(&name(), &json_text(value.get()), Origin::Parsed),
        }
    }
}

/// `object` is what has been read of `line`.
fn follow<'a>(object: &Object<'a>, line: &'a str, path: &[Step]) -> Option<&'a str> {
    path.iter().enumerate().try_fold(line, |value, (depth, step)| match step {
        Step::Key(key) if depth == 0 => object.get(key),
        Step::Key(key) => Object::read(value).get(key),
        Step::Index(at) => Some(serde_json::from_str::<Vec<&'a RawValue>>(value).ok()?.get(*at)?.get()),
    })
}

fn is_string(value: &str) -> bool {
    value.starts_with('"')
}

/// The content of a string, and anything else as it was written.
fn json_text(value: &str) -> Cow<'_, str> {
    let string = is_string(value).then(|| serde_json::from_str::<String>(value).ok()).flatten();
    string.map_or_else(|| value.into(), Cow::from)
}

/// Passes on each pair, and returns whether all were valid. Unless strict, it skips those that are not.
fn logfmt(line: &str, is_strict: bool, mut each: impl FnMut(&str, &str)) -> bool {
    let is_space = |letter: char| letter <= ' ';
    let (mut rest, mut is_valid) = (line.trim_start_matches(is_space), true);
    while !rest.is_empty() && (is_valid || !is_strict) {
        let (key, after) = split_word(rest);
        let (value, after) = match after.strip_prefix('=') {
            Some(quoted) if quoted.starts_with('"') && !key.is_empty() => split_quoted(quoted),
            plain => {
                let (value, after) = plain.map_or(("", after), split_word);
                let is_whole = !key.is_empty() && !after.starts_with(['=', '"']);
                (is_whole.then(|| value.into()), after.trim_start_matches(|letter| !is_space(letter)))
            }
        };
        match value {
            Some(value) => each(key, &value),
            None => is_valid = false,
        }
        rest = after.trim_start_matches(is_space);
    }
    is_valid
}

fn split_word(text: &str) -> (&str, &str) {
    text.split_at(text.find(|letter| letter <= ' ' || letter == '=' || letter == '"').unwrap_or(text.len()))
}

/// Splits off a quoted string. Its value is `None` if it is unterminated or has an invalid escape sequence.
fn split_quoted(text: &str) -> (Option<Cow<'_, str>>, &str) {
    let mut letters = text.char_indices().skip(1);
    while let Some((at, letter)) = letters.next() {
        if letter == '\\' {
            letters.next();
        } else if letter == '"' {
            let value = match text[1..at].contains('\\') {
                true => serde_json::from_str::<String>(&text[..=at]).ok().map(Cow::from),
                false => Some(text[1..at].into()),
            };
            return (value, &text[at + 1..]);
        }
    }
    (None, "")
}
