//! Wording of numbers and times, and links into the UI.

use std::ops::Range;

use form_urlencoded::{Serializer, byte_serialize};
use metaflow_query::format_time;

use crate::series::Window;

/// Longer observed strings would bury the sentence.
const CHARS_MAX: usize = 120;
/// How much of the time before an incident its links show.
const CONTEXT_SECONDS: u32 = 300;

/// The reader's IANA time zone.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Zone<'a>(pub(crate) Option<&'a str>);

impl Zone<'_> {
    /// The time of day, such as `19:03`.
    pub(crate) fn clock(self, seconds: u32) -> String {
        let of_day = |zone| Some(format_time(i64::from(seconds) * 1_000_000, zone)?.get(11..16)?.to_owned());
        (self.0.and_then(|zone| of_day(Some(zone))))
            .unwrap_or_else(|| format!("{} UTC", of_day(None).unwrap_or_default()))
    }
}

/// An observed string, made fit for one line.
pub(crate) fn plain(text: &str) -> String {
    let line = text.trim().lines().next().unwrap_or_default();
    let clean = line.chars().map(|it| {
        if it.is_control() {
            ' '
        } else if it == '`' {
            '\''
        } else {
            it
        }
    });
    let mut plain: String = clean.take(CHARS_MAX).collect();
    if line.chars().nth(CHARS_MAX).is_some() {
        plain.push('…');
    }
    plain
}

/// An observed string, marked as code.
pub(crate) fn code(text: &str) -> String {
    format!("`{}`", plain(text))
}

pub(crate) fn percent(ratio: f64) -> String {
    let percent = 100.0 * ratio.clamp(0.0, 1.0);
    if (0.05..9.95).contains(&percent) { format!("{percent:.1}%") } else { format!("{percent:.0}%") }
}

/// A number with at least two significant digits.
pub(crate) fn amount(value: f64) -> String {
    let digits = if value >= 9.95 || value == 0.0 {
        0
    } else if value >= 0.995 {
        1
    } else {
        2
    };
    format!("{value:.digits$}")
}

pub(crate) fn duration(micros: f64) -> String {
    match micros {
        ..999.5 => format!("{micros:.0} µs"),
        ..999_500.0 => format!("{} ms", amount(micros / 1e3)),
        _ => format!("{} s", amount(micros / 1e6)),
    }
}

/// A term of the UI's filter syntax.
pub(crate) fn term(tag: &str, value: &str) -> String {
    if value.is_empty() || value.contains(|it: char| it.is_whitespace() || "\",".contains(it)) {
        return format!("{tag}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""));
    }
    format!("{tag}={value}")
}

/// A link to a page for the incident and the minutes before it.
pub(crate) fn link(page: &str, subject: &str, window: &Window, parameters: &[(&str, &str)]) -> String {
    link_for(page, subject, window.since.saturating_sub(CONTEXT_SECONDS)..window.end, parameters)
}

pub(crate) fn link_for(page: &str, subject: &str, range: Range<u32>, parameters: &[(&str, &str)]) -> String {
    let time = |seconds: u32| {
        format_time(i64::from(seconds) * 1_000_000, None).unwrap_or_default().replace(' ', "T") + "Z"
    };
    let query = Serializer::new(String::new())
        .extend_pairs([("from", time(range.start)), ("to", time(range.end))])
        .extend_pairs(parameters)
        .finish();
    if subject.is_empty() {
        return format!("/{page}?{query}");
    }
    format!("/{page}/{}?{query}", byte_serialize(subject.as_bytes()).collect::<String>().replace('+', "%20"))
}
