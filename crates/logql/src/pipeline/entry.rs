//! A log line and its labels, on their way through a pipeline.

use std::{borrow::Cow, collections::BTreeMap};

use metaflow_query::language::Labels;

pub(crate) const ERROR: &str = "__error__";
pub(crate) const ERROR_DETAILS: &str = "__error_details__";
/// Appended to a name that is taken.
pub(crate) const EXTRACTED: &str = "_extracted";

/// Maximum size of an entry's labels. Flattened JSON keys and templates can be far larger than their line.
const LABELS_BYTES_MAX: usize = 2 << 20;
/// The memory of a label besides its strings.
const LABEL_BYTES: usize = 96;

#[derive(Debug, Clone, Default)]
pub(crate) struct Entry {
    pub(crate) time_ns: i64,
    pub(crate) line: String,
    /// What `unwrap` found.
    pub(crate) value: f64,
    labels: BTreeMap<String, (String, Origin)>,
    /// The size of all labels that were ever set.
    bytes: usize,
}

/// Where a label comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Stream,
    /// A tag that the query names outside its selector. Any other label of that name replaces it.
    Tag,
    Metadata,
    Parsed,
}

/// Replaces the characters that a label name cannot have, as the receivers do for stream labels.
pub(crate) fn escape(name: &str) -> Cow<'_, str> {
    let is_valid = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let prefix = if name.starts_with(|letter: char| letter.is_ascii_digit()) { "_" } else { "" };
    if prefix.is_empty() && name.chars().all(is_valid) {
        return name.into();
    }
    prefix.chars().chain(name.chars().map(|letter| if is_valid(letter) { letter } else { '_' })).collect()
}

impl Entry {
    /// The label's value, which is empty if there is no such label.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", |(value, _)| value)
    }

    /// Whether there is such a label, even if it is empty.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.labels.contains_key(name)
    }

    pub(crate) fn set(&mut self, name: &str, value: String, origin: Origin) {
        self.bytes = self.bytes.saturating_add(LABEL_BYTES + name.len() + value.len());
        if self.is_full() {
            self.fail("LabelsTooLargeErr", "the labels of this line are too large");
        } else {
            self.labels.insert(name.to_owned(), (value, origin));
        }
    }

    /// Adds a label without replacing one that the sender gave.
    pub(crate) fn add(&mut self, name: &str, value: &str, origin: Origin) {
        let name = escape(name.trim());
        let name = match self.labels.get(&*name) {
            _ if name.is_empty() => return,
            // The attributes of a record repeat the stream labels that were made from them.
            Some((own, Origin::Stream | Origin::Metadata)) if origin == Origin::Metadata && own == value => {
                return;
            }
            Some((_, Origin::Stream | Origin::Metadata)) => format!("{name}{EXTRACTED}").into(),
            _ => name,
        };
        if !matches!(self.labels.get(&*name), Some((_, Origin::Parsed))) {
            self.set(&name, value.to_owned(), origin);
        }
    }

    /// Adds a label that a parser was told to extract. It replaces an earlier parser's, and is empty if the
    /// line lacks it.
    pub(crate) fn extract(&mut self, name: &str, value: Option<&str>) {
        match (self.labels.get(name), value) {
            (Some(_), None) => {}
            (Some((_, Origin::Stream | Origin::Metadata)), Some(value)) => {
                self.set(&format!("{name}{EXTRACTED}"), value.to_owned(), Origin::Parsed);
            }
            _ => self.set(name, value.unwrap_or_default().to_owned(), Origin::Parsed),
        }
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<String> {
        self.labels.remove(name).map(|(value, _)| value)
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&str, &str) -> bool) {
        self.labels.retain(|name, (value, _)| keep(name, value));
    }

    /// Records an error, unless there is an earlier one.
    pub(crate) fn fail(&mut self, kind: &str, details: &str) {
        if self.get(ERROR).is_empty() {
            let labels = [(ERROR, kind), (ERROR_DETAILS, details)];
            self.labels.extend(labels.map(|(name, value)| (name.into(), (value.into(), Origin::Parsed))));
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes > LABELS_BYTES_MAX
    }

    /// The approximate memory use.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.line.len() + self.bytes.min(LABELS_BYTES_MAX)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str, Origin)> {
        self.labels.iter().map(|(name, (value, origin))| (name.as_str(), value.as_str(), *origin))
    }

    pub(crate) fn labels(&self, keep: impl Fn(&str, Origin) -> bool) -> Labels {
        let kept = self.iter().filter(|(name, _, origin)| keep(name, *origin));
        Labels::verbatim(kept.map(|(name, value, _)| (name, value)))
    }
}
