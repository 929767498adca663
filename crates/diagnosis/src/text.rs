//! Wording of numbers and times, and links into the UI.

use std::ops::Range;

use form_urlencoded::{Serializer, byte_serialize};
use metaflow_api::diagnosis::{EvidenceChart, EvidenceUnit};
use metaflow_query::format_time;

use crate::series::Window;

/// Longer observed strings would bury the sentence.
const CHARS_MAX: usize = 120;
/// How much of the time before an incident its links show.
const CONTEXT_SECONDS: u32 = 300;
/// An evidence chart is small, and is stored for a year.
const CHART_POINTS_MAX: usize = 48;
const UTC: &str = " UTC";

/// The time of day, such as `19:03 UTC`.
pub(crate) fn clock(seconds: u32) -> String {
    time_of_day(seconds, None).unwrap_or_default() + UTC
}

fn time_of_day(seconds: u32, zone: Option<&str>) -> Option<String> {
    Some(format_time(i64::from(seconds) * 1_000_000, zone)?.get(11..16)?.to_owned())
}

/// Converts the results of [`clock`] in a sentence to an IANA time zone, with its offset around `near`.
/// Sentences are stored, so they are written before their reader is known.
pub(crate) fn localize(sentence: &mut String, near: u32, zone: &str) {
    let convert = |text: &str| {
        let (rest, time) = text.split_at_checked(text.len().checked_sub(5)?)?;
        let (hours, minutes) = time.split_once(':')?;
        let seconds =
            u32::from(hours.parse::<u8>().ok()?) * 3_600 + u32::from(minutes.parse::<u8>().ok()?) * 60;
        Some(format!("{rest}{}", time_of_day((near - near % 86_400).saturating_add(seconds), Some(zone))?))
    };
    let prose = |part: &str| -> String {
        let pieces = part.split_inclusive(UTC);
        pieces.map(|it| it.strip_suffix(UTC).and_then(convert).unwrap_or_else(|| it.to_owned())).collect()
    };
    // Observed strings are between backticks.
    let parts =
        sentence.split('`').enumerate().map(|(at, it)| if at % 2 == 0 { prose(it) } else { it.into() });
    *sentence = Vec::from_iter(parts).join("`");
}

/// Puts a sentence's opening, which says what is wrong since when, into the past.
pub(crate) fn in_past(sentence: &str) -> String {
    let (opening, rest) = sentence.split_at(sentence.find(": ").unwrap_or(sentence.len()));
    if !opening.contains(" has been ") {
        return sentence.to_owned();
    }
    opening.replace(" has been ", " was ").replace(" since ", " from ").replace(" is ", " was ") + rest
}

/// A chart of these points, which are averaged if there are many. `None` if there are too few.
pub(crate) fn chart(name: &str, unit: EvidenceUnit, points: &[(u32, f64)]) -> Option<EvidenceChart> {
    let mean = |chunk: &[(u32, f64)]| {
        let mean = chunk.iter().map(|(_, value)| value).sum::<f64>() / chunk.len() as f64;
        // Four digits keep the JSON short.
        (chunk[0].0, format!("{mean:.3e}").parse().ok().filter(|it: &f64| it.is_finite()).unwrap_or(0.0))
    };
    let (times, values) = points.chunks(points.len().div_ceil(CHART_POINTS_MAX).max(1)).map(mean).unzip();
    (points.len() >= 3).then(|| EvidenceChart { name: name.to_owned(), unit, times, values, limit: None })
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
        ..119_500_000.0 => format!("{} s", amount(micros / 1e6)),
        ..7_170_000_000.0 => format!("{:.0} minutes", micros / 60e6),
        _ => format!("{} hours", amount(micros / 3_600e6)),
    }
}

pub(crate) fn bytes(count: f64) -> String {
    let units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
    let power = ((count.max(1.0).log2() / 10.0) as usize).min(units.len() - 1);
    format!("{} {}", amount(count / (10.0 * power as f64).exp2()), units[power])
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
