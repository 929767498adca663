//! The operator's own patterns: regular expressions with bounded size and linear matching time.

use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

use crate::MARK;
use crate::edit::{Edit, Mode};

/// Maximum number of patterns in the host's file. A node can add the same number again.
pub(crate) const PATTERNS_MAX: usize = 16;
const PATTERN_BYTES_MAX: usize = 256;
/// Limit for each compiled pattern, and for its cache in each thread.
const COMPILED_BYTES_MAX: usize = 128 << 10;
/// One search takes linear time, but finding all matches can be quadratic. After this many matches of a
/// pattern, the rest of the text counts as a match.
const MATCHES_MAX: usize = 16;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(try_from = "Vec<String>", into = "Vec<String>")]
pub struct Patterns(Vec<Regex>);

impl Patterns {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn is_match(&self, text: &[u8]) -> bool {
        self.0.iter().any(|pattern| pattern.is_match(text))
    }

    /// Masks the matches of all patterns. Every pattern sees the original text, so adding a pattern never
    /// hides a match from another one.
    pub fn mask(&self, text: &[u8]) -> Option<Vec<u8>> {
        if self.is_empty() {
            return None;
        }
        let mut ranges = Vec::new();
        for pattern in &self.0 {
            let mut matches = pattern.find_iter(text).map(|found| found.range());
            ranges.extend(matches.by_ref().take(MATCHES_MAX));
            ranges.extend(matches.next().map(|found| found.start..text.len()));
        }
        ranges.sort_unstable_by_key(|range| range.start);
        let mut edit = Edit::new(text, Mode::Text, &[]);
        ranges.into_iter().for_each(|range| edit.replace(range, MARK));
        edit.finish()
    }
}

impl TryFrom<Vec<String>> for Patterns {
    type Error = String;

    fn try_from(sources: Vec<String>) -> Result<Self, String> {
        // The running configuration holds the patterns of both the host and the node.
        if sources.len() > 2 * PATTERNS_MAX {
            return Err(format!("more than {PATTERNS_MAX} patterns"));
        }
        sources.iter().map(|source| compile(source)).collect::<Result<_, _>>().map(Self)
    }
}

impl From<Patterns> for Vec<String> {
    fn from(patterns: Patterns) -> Self {
        patterns.0.iter().map(|pattern| pattern.as_str().to_owned()).collect()
    }
}

impl PartialEq for Patterns {
    fn eq(&self, other: &Self) -> bool {
        self.0.iter().map(Regex::as_str).eq(other.0.iter().map(Regex::as_str))
    }
}

impl Eq for Patterns {}

fn compile(source: &str) -> Result<Regex, String> {
    if source.len() > PATTERN_BYTES_MAX {
        return Err(format!("a pattern is longer than {PATTERN_BYTES_MAX} bytes: split it"));
    }
    // With Unicode classes, a pattern as short as `\w{20}` would exceed the size limit.
    let pattern = RegexBuilder::new(source)
        .unicode(false)
        .size_limit(COMPILED_BYTES_MAX)
        .dfa_size_limit(COMPILED_BYTES_MAX)
        .build()
        .map_err(|error| format!("pattern {source:?} is not valid: {error}"))?;
    if pattern.is_match(b"") {
        return Err(format!("pattern {source:?} matches the empty string: use + instead of *"));
    }
    Ok(pattern)
}
