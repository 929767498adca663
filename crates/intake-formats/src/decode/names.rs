//! Translates names into the Prometheus and Loki conventions, and level names into severity numbers.

use std::borrow::Cow;

use crate::Labels;

/// Replaces what PromQL and LogQL do not accept in an unquoted name with underscores.
pub(crate) fn escape(name: &str) -> Cow<'_, str> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let prefix = if name.starts_with(|c: char| c.is_ascii_digit()) { "_" } else { "" };
    if prefix.is_empty() && name.chars().all(is_valid) {
        return Cow::Borrowed(name);
    }
    prefix.chars().chain(name.chars().map(|c| if is_valid(c) { c } else { '_' })).collect()
}

/// Escapes the names of `pairs`. Values of names that become equal are joined by `;`, as Prometheus does, so
/// that different series stay different.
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
    const LEVELS: [(u8, &[&str]); 6] = [
        (1, &["trace", "silly"]),
        (5, &["debug", "verbose"]),
        (9, &["info", "information", "informational", "notice"]),
        (13, &["warn", "warning"]),
        (17, &["error", "err", "severe"]),
        (21, &["fatal", "critical", "crit", "alert", "emerg", "emergency", "panic"]),
    ];
    let found = LEVELS.iter().find(|(_, names)| names.iter().any(|name| name.eq_ignore_ascii_case(level)));
    found.map_or(0, |(number, _)| *number)
}
