//! Splits a filter into terms, and writes terms. Every text has a reading, so that it can be completed while
//! it is being typed.

/// Those with two characters first.
pub(super) const SIGNS: [&str; 8] = ["!=", "!~", "<=", ">=", "=", "~", "<", ">"];
/// What `==`, `=~` and other kinds of quotes leave at the start of a value.
pub(super) const MISTYPED_STARTS: [char; 5] = ['=', '~', '\'', '‘', '“'];

/// A term as it was typed, which may be invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written<'a> {
    pub text: &'a str,
    /// The byte at which it starts.
    pub start: usize,
    /// The character at which it starts, from 1.
    pub column: usize,
    /// This and the sign are empty in free text.
    pub tag: &'a str,
    pub sign: &'a str,
    /// The values with their commas and quotes.
    pub list: &'a str,
}

/// What a completion replaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Site<'a> {
    pub bytes: std::ops::Range<usize>,
    /// The tag whose value is being typed, or empty for a tag's name.
    pub tag: &'a str,
    pub typed: String,
}

impl Written<'_> {
    pub(super) fn has_minus(&self) -> bool {
        self.text.starts_with('-')
    }

    pub(super) fn values(&self) -> Vec<String> {
        // In pasted text, such as `12:00:05,123`, a comma is a character like any other.
        if self.tag.is_empty() && !self.list.starts_with('"') && self.list.contains(|letter| letter != ',') {
            return vec![self.list.to_owned()];
        }
        let values = split(self.list, |letter| letter == ',').filter(|(_, value)| !value.is_empty());
        values.map(|(_, value)| unquoted(value)).collect()
    }
}

/// Leaves out what has no content, such as a lone minus.
pub fn terms(filter: &str) -> impl Iterator<Item = Written<'_>> {
    let mut column = 1;
    let all = split(filter, char::is_whitespace).map(move |(start, text)| {
        let term = text.strip_prefix('-').unwrap_or(text);
        let (tag, sign, list) = tagged(term).unwrap_or(("", "", term));
        let written = Written { text, start, column, tag, sign, list };
        column += text.chars().count() + 1;
        written
    });
    all.filter(|written| !written.tag.is_empty() || written.values().iter().any(|value| !value.is_empty()))
}

/// The site at a caret, which is a byte offset at the start of a character.
pub fn site_at(filter: &str, caret: usize) -> Site<'_> {
    let has_caret = |term: &Written<'_>| term.start < caret && caret <= term.start + term.text.len();
    let Some(term) = terms(filter).find(has_caret) else {
        return Site { bytes: caret..caret, tag: "", typed: String::new() };
    };
    let end = term.start + term.text.len();
    let list_start = end - term.list.len();
    if caret < list_start {
        let start = term.start + usize::from(term.has_minus());
        return Site { bytes: start..list_start, tag: "", typed: term.tag.to_owned() };
    }
    let (at, typed) = split(&filter[list_start..caret], |letter| letter == ',').last().unwrap_or_default();
    Site { bytes: list_start + at..end, tag: term.tag, typed: typed.replace('"', "") }
}

/// Whether a name can be the tag of a term. An attribute's has dots: `k8s.label.app.kubernetes.io/name`.
pub fn is_tag(name: &str) -> bool {
    let (stem, key) = name.split_once('.').unwrap_or((name, "_"));
    let is_word = |text: &str, more: &str| {
        !text.is_empty() && text.chars().all(|letter| letter.is_ascii_alphanumeric() || more.contains(letter))
    };
    stem.starts_with(|letter: char| letter.is_ascii_alphabetic())
        && is_word(stem, "_")
        && is_word(key, "_./-")
}

/// A value, in quotes if it needs them.
pub fn literal(value: &str) -> String {
    let is_special = |letter: char| letter.is_whitespace() || matches!(letter, '"' | ',');
    if value.is_empty() || value.starts_with(MISTYPED_STARTS) || value.contains(is_special) {
        return format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""));
    }
    value.to_owned()
}

/// The term `tag=value`, for exactly that value.
pub fn term(tag: &str, value: &str) -> String {
    if tag == "protocol" && literal(value) == value {
        return format!("{tag}=\"{value}\"");
    }
    format!("{tag}={}", literal(value))
}

/// The parts between the separators that are not in double quotes, each with its offset.
fn split(text: &str, is_separator: fn(char) -> bool) -> impl Iterator<Item = (usize, &str)> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let ends_part = move |letter: char| {
        if !std::mem::take(&mut is_escaped) {
            is_escaped = is_quoted && letter == '\\';
            is_quoted ^= letter == '"';
        }
        !is_quoted && is_separator(letter)
    };
    text.split(ends_part).map(move |part| (part.as_ptr().addr() - text.as_ptr().addr(), part))
}

fn unquoted(value: &str) -> String {
    let Some(inside) = value.strip_prefix('"') else { return value.to_owned() };
    let mut letters = inside.chars();
    std::iter::from_fn(|| match letters.next()? {
        '"' => None,
        '\\' => letters.next(),
        letter => Some(letter),
    })
    .collect()
}

/// Splits `tag<sign>values`.
fn tagged(term: &str) -> Option<(&str, &'static str, &str)> {
    let (tag, rest) = term.split_at(term.find(['!', '=', '~', '<', '>'])?);
    let sign = SIGNS.into_iter().find(|sign| rest.starts_with(sign))?;
    is_tag(tag).then(|| (tag, sign, &rest[sign.len()..]))
}
