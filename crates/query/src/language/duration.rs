//! Durations in Prometheus' format.

/// The longest duration that Prometheus accepts, 292 years.
const SECONDS_MAX: f64 = i64::MAX as f64 / 1e9;

/// Units in the order in which they must be written, with their milliseconds.
const UNITS: [(&str, f64); 7] =
    [("y", 31_536e6), ("w", 6_048e5), ("d", 864e5), ("h", 36e5), ("m", 6e4), ("s", 1e3), ("ms", 1.0)];

/// Parses a duration such as `1h30m`.
pub fn seconds(mut text: &str) -> Option<f64> {
    let (mut units, mut total_ms) = (UNITS.iter(), 0.0);
    loop {
        let (count, rest) = text.split_at(text.find(|letter: char| !letter.is_ascii_digit())?);
        text = rest.trim_start_matches(|letter: char| letter.is_ascii_alphabetic());
        let (_, unit_ms) = units.find(|(unit, _)| *unit == &rest[..rest.len() - text.len()])?;
        total_ms += count.parse::<f64>().ok()? * unit_ms;
        if text.is_empty() {
            return Some(total_ms / 1e3);
        }
    }
}

/// Converts seconds to milliseconds, unless they are out of range or NaN.
pub fn milliseconds(seconds: f64) -> Option<i64> {
    (seconds.abs() <= SECONDS_MAX).then(|| (seconds * 1e3).round() as i64)
}
