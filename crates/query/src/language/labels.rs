//! Label sets, and the matchers that select them.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use metaflow_schema::names::plain_names;
use serde::{Serialize, Serializer};

use super::{Regex, SearchGuard, tags};

/// The label that holds the metric name.
pub const NAME: &str = "__name__";
/// Starts the labels that tags provide, which keeps them apart from those that were sent.
pub const TAG_PREFIX: &str = "metaflow_";

/// Label names and values, sorted by name. An empty value is the same as no label, except in LogQL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Labels {
    /// All names and values. One string takes a third of the memory of one per name and value.
    text: Box<str>,
    /// The length of each name and value.
    lengths: Box<[(usize, usize)]>,
}

/// A condition on one label.
#[derive(Debug, Clone)]
pub struct Matcher {
    pub name: String,
    /// The value or regular expression as written.
    pub text: String,
    pub pattern: Pattern,
    pub is_negated: bool,
    /// Whether the label has the display names of resources, although it is not a tag's.
    pub is_on_resources: bool,
}

#[derive(Debug, Clone)]
pub enum Pattern {
    Equal,
    /// A regular expression that only lists values, as multi-value dashboard variables do.
    OneOf(BTreeSet<String>),
    Regex(Regex),
}

impl Labels {
    /// Unlike `collect`, this keeps empty values.
    pub fn verbatim<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        Self::from_sorted(BTreeMap::from_iter(pairs).iter().map(|(name, value)| (*name, *value)))
    }

    /// The label's value, which is empty if there is no such label.
    pub fn get(&self, name: &str) -> &str {
        self.iter().find(|(own, _)| *own == name).map_or("", |(_, value)| value)
    }

    pub fn set(&mut self, name: &str, value: &str) {
        if self.get(name) != value {
            let before = self.iter().take_while(|(own, _)| *own < name);
            let after = self.iter().skip_while(|(own, _)| *own <= name);
            *self =
                Self::from_sorted(before.chain((!value.is_empty()).then_some((name, value))).chain(after));
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.lengths.iter().scan(&*self.text, |rest, (name, value)| {
            let (pair, after) = rest.split_at(name + value);
            *rest = after;
            Some(pair.split_at(*name))
        })
    }

    /// The labels whose names satisfy `keep`.
    pub fn filtered(&self, keep: impl Fn(&str) -> bool) -> Self {
        Self::from_sorted(self.iter().filter(|(name, _)| keep(name)))
    }

    /// The approximate heap size, including the allocator's overhead.
    pub fn bytes(&self) -> usize {
        32 + self.text.len() + size_of_val(&*self.lengths)
    }

    fn from_sorted<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)> + Clone) -> Self {
        // Growing and shrinking the allocations would take longer than a second pass.
        let sizes = pairs.clone().map(|(name, value)| name.len() + value.len());
        let (count, bytes) = sizes.fold((0, 0), |(count, bytes), size| (count + 1, bytes + size));
        let (mut text, mut lengths) = (String::with_capacity(bytes), Vec::with_capacity(count));
        for (name, value) in pairs {
            text.extend([name, value]);
            lengths.push((name.len(), value.len()));
        }
        Self { text: text.into(), lengths: lengths.into() }
    }
}

/// The last value of a name wins.
impl<'a> FromIterator<(&'a str, &'a str)> for Labels {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(pairs: I) -> Self {
        let mut pairs = Vec::from_iter(pairs);
        // The sort is stable, and the first of equal names is kept.
        pairs.reverse();
        pairs.sort_by_key(|(name, _)| *name);
        pairs.dedup_by_key(|(name, _)| *name);
        pairs.retain(|(_, value)| !value.is_empty());
        Self::from_sorted(pairs.iter().copied())
    }
}

impl Ord for Labels {
    fn cmp(&self, other: &Self) -> Ordering {
        self.iter().cmp(other.iter())
    }
}

impl PartialOrd for Labels {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs: Vec<_> = self.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
        write!(f, "{{{}}}", pairs.join(", "))
    }
}

impl Serialize for Labels {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl Matcher {
    /// `operator` is one of `=`, `!=`, `=~` and `!~`. Fails on an invalid regular expression.
    pub fn new(name: String, operator: &str, text: String) -> Result<Self, String> {
        let matcher =
            if operator.ends_with('~') { Self::regex(name, text)? } else { Self::equal(name, text) };
        Ok(Self { is_negated: operator.starts_with('!'), ..matcher })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// The only value that it accepts, if it is an equality.
    pub fn value(&self) -> Option<&str> {
        (matches!(self.pattern, Pattern::Equal) && !self.is_negated).then_some(&self.text)
    }

    /// Checks a value of any length.
    pub fn matches(&self, value: &str, guard: &SearchGuard<'_>) -> bool {
        match self.name.strip_prefix(TAG_PREFIX).and_then(tags::of) {
            Some(tag) => self.matches_tag(tag, value, guard),
            None if self.is_on_resources => self.matches_resource(value, guard),
            None => self.matches_text(value, guard),
        }
    }

    /// Checks the value of a tag. As in SQL, a resource also has its plain name while it is displayed with
    /// qualifiers. Otherwise, a second service with that name would silence all rules on the first.
    pub fn matches_tag(&self, tag: &str, value: &str, guard: &SearchGuard<'_>) -> bool {
        if !tags::is_resource(tag) {
            return self.matches_text(value, guard);
        }
        self.matches_resource(value, guard)
    }

    /// Like [`Self::matches`], for the display name of a resource.
    pub fn matches_resource(&self, shown: &str, guard: &SearchGuard<'_>) -> bool {
        self.holds_for_resource(shown, |name| self.matches_text(name, guard))
    }

    /// Like [`Self::accepts`], for the display name of a resource.
    pub fn accepts_resource(&self, shown: &str) -> bool {
        self.holds_for_resource(shown, |name| self.accepts(name))
    }

    fn holds_for_resource(&self, shown: &str, holds: impl FnMut(&str) -> bool) -> bool {
        if self.is_negated { plain_names(shown).all(holds) } else { plain_names(shown).any(holds) }
    }

    fn matches_text(&self, value: &str, guard: &SearchGuard<'_>) -> bool {
        let is_refused = matches!(&self.pattern, Pattern::Regex(regex) if !guard.admits(regex, value));
        !is_refused && self.accepts(value)
    }

    pub fn equal(name: String, text: String) -> Self {
        Self { name, text, pattern: Pattern::Equal, is_negated: false, is_on_resources: false }
    }

    pub fn regex(name: String, text: String) -> Result<Self, String> {
        let pattern = match alternatives(&text) {
            Some(values) => Pattern::OneOf(values),
            None => Pattern::Regex(Regex::anchored(&text)?),
        };
        Ok(Self { name, text, pattern, is_negated: false, is_on_resources: false })
    }

    /// Checks a value that is known to be short, such as a name.
    pub fn accepts(&self, value: &str) -> bool {
        let is_match = match &self.pattern {
            Pattern::Equal => self.text == value,
            Pattern::OneOf(values) => values.contains(value),
            Pattern::Regex(_) if self.text == ".*" => true,
            Pattern::Regex(_) if self.text == ".+" => !value.is_empty(),
            Pattern::Regex(regex) => regex.searcher().is_match(value),
        };
        is_match != self.is_negated
    }
}

/// The values of a pattern such as `a|b\.c` or `(a|b)`. `None` if it uses any other syntax.
fn alternatives(pattern: &str) -> Option<BTreeSet<String>> {
    let inner = pattern.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')).unwrap_or(pattern);
    let (mut values, mut value, mut letters) = (BTreeSet::new(), String::new(), inner.chars());
    while let Some(letter) = letters.next() {
        match letter {
            '|' => drop(values.insert(std::mem::take(&mut value))),
            '\\' => value.push(letters.next().filter(char::is_ascii_punctuation)?),
            '.' | '*' | '+' | '?' | '(' | ')' | '[' | ']' | '{' | '}' | '^' | '$' => return None,
            _ => value.push(letter),
        }
    }
    values.insert(value);
    Some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_values() {
        for (pattern, value, expected) in [
            ("a|b", "b", true),
            ("a|b", "ab", false),
            (r"(a\.b|)", "", true),
            (r"(a\.b|)", "axb", false),
            ("(a)|(b)", "b", true),
            ("a.|b", "a\n", true),
            ("a.|b", "xb", false),
            (r"\d+", "12", true),
            ("(?i)ab", "AB", true),
            ("(?i)münchen", "MÜNCHEN", true),
            (r"[^\x00-\x{D7FF}\x{E000}-\x{10FFFF}]", "\u{E000}", false),
            (".+", "", false),
            (r"/a{2}/{id}\{\x{41}{,1}", "/aa/{id}{A{,1}", true),
            (r"\Qa.\E.\Q(", "a.x(", true),
        ] {
            let matcher = Matcher::regex(String::new(), pattern.to_owned()).unwrap();
            assert_eq!(matcher.accepts(value), expected, "{pattern} {value:?}");
        }
        for pattern in ["a)|(b", r"(a\)", "((a{100}){100}){100}", "(?x)a", "a**", r"\pL", r"\u0041"] {
            assert!(Matcher::regex(String::new(), pattern.to_owned()).is_err(), "{pattern}");
        }
    }
}
