//! The stages that extract labels from a line.

use std::{borrow::Cow, collections::BTreeMap};

use metaflow_query::language::{Regex, SearchGuard};
use serde_json::value::RawValue;

use super::{
    entry::{Entry, Origin},
    pattern::Pattern,
};

/// Maximum depth of JSON objects and paths. Each level reads the text below it again.
const JSON_DEPTH_MAX: usize = 32;
/// The key under which Promtail's `pack` stage puts the original line.
const PACKED_LINE: &str = "_entry";

#[derive(Debug)]
pub(crate) enum Parser {
    /// Labels and their paths. If there are none, every field becomes a label.
    Json(Vec<(String, Vec<Step>)>),
    /// Labels and their keys, likewise.
    Logfmt {
        keys: Vec<(String, String)>,
        is_strict: bool,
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

type Object<'a> = BTreeMap<String, &'a RawValue>;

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
            Self::Json(_) | Self::Unpack => match serde_json::from_str::<Object<'_>>(&line) {
                Ok(object) => unpacked = self.read_object(&object, entry),
                Err(error) => entry.fail("JSONParserErr", &format!("{:.100}", error.to_string())),
            },
            Self::Logfmt { keys, is_strict } => {
                let is_valid = logfmt(&line, *is_strict, |key, value| {
                    let names = keys.iter().filter(|(_, own)| own == key).map(|(name, _)| name.as_str());
                    names
                        .chain(keys.is_empty().then_some(key))
                        .for_each(|it| entry.add(it, value, Origin::Parsed));
                });
                if *is_strict && !is_valid {
                    entry.fail("LogfmtParserErr", "the line is not valid logfmt");
                }
            }
            Self::Pattern(pattern) => pattern.capture(&line, |name, it| entry.add(name, it, Origin::Parsed)),
            Self::Regex(regex) => {
                let captures = regex.captures(&line, guard);
                for (name, value) in regex.capture_names().zip(captures.iter().flat_map(|all| all.iter())) {
                    if let Some((name, value)) = name.zip(value) {
                        entry.add(name, value.as_str(), Origin::Parsed);
                    }
                }
            }
        }
        entry.line = unpacked.unwrap_or(line);
    }

    /// Returns the line that the object wraps, if this parser unpacks.
    fn read_object(&self, object: &Object<'_>, entry: &mut Entry) -> Option<String> {
        match self {
            Self::Json(paths) if paths.is_empty() => flatten(object, "", 1, entry),
            Self::Json(paths) => {
                for (name, path) in paths {
                    let value = follow(object, path).filter(|value| value.get() != "null");
                    entry.add(name, &value.map(json_text).unwrap_or_default(), Origin::Parsed);
                }
            }
            _ => {
                let line = json_text(object.get(PACKED_LINE)?).into_owned();
                for (key, value) in object.iter().filter(|(key, it)| *key != PACKED_LINE && is_string(it)) {
                    entry.add(key, &json_text(value), Origin::Parsed);
                }
                return Some(line);
            }
        }
        None
    }
}

/// Adds a label for each string, number and boolean. The keys of nested objects are joined by `_`.
fn flatten(object: &Object<'_>, prefix: &str, depth: usize, entry: &mut Entry) {
    for (key, value) in object {
        if entry.is_full() {
            return;
        }
        let name = || format!("{prefix}{}", key.trim());
        match value.get().as_bytes().first() {
            Some(b'[' | b'n') => {}
            Some(b'{') if depth < JSON_DEPTH_MAX => {
                let inner = serde_json::from_str(value.get()).unwrap_or_default();
                flatten(&inner, &format!("{}_", name()), depth + 1, entry);
            }
            _ => entry.add(&name(), &json_text(value), Origin::Parsed),
        }
    }
}

fn follow<'a>(object: &Object<'a>, path: &[Step]) -> Option<&'a RawValue> {
    let (Step::Key(first), rest) = path.split_first()? else { return None };
    rest.iter().try_fold(*object.get(first)?, |value, step| match step {
        Step::Key(key) => serde_json::from_str::<Object<'a>>(value.get()).ok()?.get(key).copied(),
        Step::Index(at) => serde_json::from_str::<Vec<&'a RawValue>>(value.get()).ok()?.get(*at).copied(),
    })
}

fn is_string(value: &RawValue) -> bool {
    value.get().starts_with('"')
}

/// The content of a string, and anything else as it was written.
fn json_text(value: &RawValue) -> Cow<'_, str> {
    let string = is_string(value).then(|| serde_json::from_str::<String>(value.get()).ok()).flatten();
    string.map_or_else(|| value.get().into(), Cow::from)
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
