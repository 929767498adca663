//! The stages that extract labels from a line.

use std::borrow::Cow;

use metaflow_query::language::{Regex, SearchGuard};

use super::{
    entry::{Entry, Origin, escape},
    json::{self, Object},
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
                if let Err(error) = flatten(&line, "", 1, entry) {
                    entry.fail(JSON_ERROR, error);
                }
            }
            Self::Json(_) | Self::Unpack if line.is_empty() => {}
            Self::Json(_) if !line.starts_with(['{', '[', '"']) => {
                entry.fail(JSON_ERROR, "the line is not JSON")
            }
            Self::Json(paths) => {
                let object = Object::read(&line);
                for (name, path) in paths {
                    let text = |value| if value == "null" { "".into() } else { json::text(value) };
                    let value = follow(&object, &line, path).filter(|value| json::check(value).is_ok());
                    entry.extract(name, value.map(text).as_deref());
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

/// Returns the line that the object wraps, if any.
fn unpack(object: &Object<'_>, entry: &mut Entry) -> Option<String> {
    if let Some(error) = object.fields.iter().find_map(|(_, it)| json::check(it).err()).or(object.error) {
        entry.fail(JSON_ERROR, error);
        return None;
    }
    let line = object.get(PACKED_LINE).filter(|line| json::is_string(line))?;
    for (key, value) in object.fields.iter().filter(|(key, it)| key != PACKED_LINE && json::is_string(it)) {
        entry.add(key, &json::text(value), Origin::Parsed);
    }
    Some(json::text(line).into_owned())
}

/// Adds a label for each string, number and boolean, up to the first error. The keys of nested objects are
/// joined by `_`.
fn flatten(text: &str, prefix: &str, depth: usize, entry: &mut Entry) -> Result<(), json::Error> {
    let Object { fields, error } = Object::read(text);
    for (key, value) in fields {
        if entry.is_full() {
            break;
        }
        json::check(value)?;
        let name = || format!("{prefix}{}", key.trim());
        match value.as_bytes().first() {
            Some(b'[' | b'n') => {}
            Some(b'{') if depth < JSON_DEPTH_MAX => {
                flatten(value, &format!("{}_", name()), depth + 1, entry)?;
            }
            _ => entry.add(&name(), &json::text(value), Origin::Parsed),
        }
    }
    error.map_or(Ok(()), Err)
}

/// `object` is what has been read of `line`.
fn follow<'a>(object: &Object<'a>, line: &'a str, path: &[Step]) -> Option<&'a str> {
    path.iter().enumerate().try_fold(line, |value, (depth, step)| match step {
        Step::Key(key) if depth == 0 => object.get(key),
        Step::Key(key) => Object::read(value).get(key),
        Step::Index(at) => json::element(value, *at),
    })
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
