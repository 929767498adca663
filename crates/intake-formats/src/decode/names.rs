//! Translates names into the Prometheus and Loki conventions, and level names into severity numbers.

use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::LazyLock;

use metaflow_redact::Redaction;

use crate::{Labels, Original};

pub(crate) static BUILT_IN_RULES: LazyLock<Redaction> = LazyLock::new(Redaction::default);

/// A hash of what names a series in its own protocol. The order of the parts does not matter.
#[derive(Clone, Copy, Default)]
pub(crate) struct Spelling(u32);

impl Spelling {
    pub(crate) fn with(self, part: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        part.hash(&mut hasher);
        Self(self.0.wrapping_add(hasher.finish() as u32))
    }

    pub(crate) fn with_all(self, parts: impl IntoIterator<Item: Hash>) -> Self {
        parts.into_iter().fold(self, Self::with)
    }

    pub(crate) fn at(self, time_ns: i64) -> Original {
        Original { spelling: self.0, nanos: time_ns.rem_euclid(1_000_000) as u32 }
    }
}

/// Masks the credentials in a name before it is translated, which removes the signs that give them away.
pub(crate) fn masked(name: &str) -> Cow<'_, str> {
    let masked = BUILT_IN_RULES.name(name);
    masked.map_or(Cow::Borrowed(name), |masked| masked.replace(['?', '*'], "redacted").into())
}

/// Replaces what PromQL and LogQL do not accept in an unquoted name with underscores.
pub(crate) fn escape(name: &str) -> Cow<'_, str> {
    escape_unless(name, |c| c.is_ascii_alphanumeric())
}

/// Like [`escape`], but keeps the letters and digits of all scripts. Without them, names of equal length
/// would all be one metric.
pub(crate) fn escape_metric(name: &str) -> Cow<'_, str> {
    escape_unless(name, char::is_alphanumeric)
}

fn escape_unless(name: &str, is_kept: impl Fn(char) -> bool) -> Cow<'_, str> {
    let is_valid = |c: char| is_kept(c) || c == '_';
    let prefix = if name.starts_with(|c: char| c.is_ascii_digit()) { "_" } else { "" };
    if prefix.is_empty() && name.chars().all(is_valid) {
        return Cow::Borrowed(name);
    }
    prefix.chars().chain(masked(name).chars().map(|c| if is_valid(c) { c } else { '_' })).collect()
}

/// Escapes the names of `pairs`. Values of names that become equal are joined by `;`, as Prometheus does, so
/// that different series stay different. A [`Spelling`] tells the remaining ones apart.
pub(crate) fn escape_all<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Labels {
    let mut pairs: Vec<_> = pairs.map(|(name, value)| (escape(name), Cow::Borrowed(value))).collect();
    pairs.sort_by(|a, b| a.0.cmp(&b.0));
    pairs.dedup_by(|later, kept| {
        let is_same = later.0 == kept.0;
        if is_same {
            kept.1.to_mut().extend([";", &later.1]);
        }
        is_same
    });
    pairs.into_iter().collect()
}

/// Renames a point's own `job` and `instance` where its source has another, as Prometheus does in a scrape.
/// Otherwise one of the two values would be lost, and different series would become one.
pub(crate) fn export_conflicts(own: Labels, source: &Labels) -> Labels {
    let conflicts = |(name, value): (&str, &str)| {
        matches!(name, "job" | "instance")
            && source.get(name).is_some_and(|other| !other.is_empty() && other != value)
    };
    if !own.iter().any(conflicts) {
        return own;
    }
    let rename = |name: &str| {
        let mut name = name.to_owned();
        while own.get(&name).is_some() {
            name.insert_str(0, "exported_");
        }
        name
    };
    own.iter()
        .map(|pair| (if conflicts(pair) { rename(pair.0) } else { pair.0.to_owned() }, pair.1))
        .collect()
}

/// The value of an `le` or `quantile` label.
pub(crate) fn bound(value: f64) -> String {
    match value {
        f64::INFINITY => "+Inf".to_owned(),
        f64::NEG_INFINITY => "-Inf".to_owned(),
        _ => value.to_string(),
    }
}

/// OpenTelemetry's severity number for a level name, or 0.
pub(crate) fn severity(level: &str) -> u8 {
    let mut buffer = [0; "informational".len()];
    let Some(name) = buffer.get_mut(..level.len()) else { return 0 };
    name.copy_from_slice(level.as_bytes());
    name.make_ascii_lowercase();
    match &*name {
        b"trace" | b"trc" | b"silly" | b"finest" | b"finer" => 1,
        b"debug" | b"dbg" | b"dbug" | b"verbose" | b"fine" => 5,
        b"info" | b"inf" | b"information" | b"informational" | b"notice" => 9,
        b"warn" | b"wrn" | b"warning" => 13,
        b"error" | b"err" | b"severe" => 17,
        b"fatal" | b"ftl" | b"alert" | b"emerg" | b"emergency" | b"panic" | b"dpanic" => 21,
        // A number of its own, because LogQL distinguishes this level from fatal.
        b"critical" | b"crit" => 22,
        _ => 0,
    }
}
