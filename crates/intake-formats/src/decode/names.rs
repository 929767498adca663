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
