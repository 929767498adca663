//! Durations, and arithmetic on them in ranges and offsets.

use super::{Operator, Steps, operator, scanner::Scanner};
use crate::Error;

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
pub(crate) fn milliseconds(seconds: f64) -> Option<i64> {
    (seconds.abs() <= SECONDS_MAX).then(|| (seconds * 1e3).round() as i64)
}

/// Consumes a range or a subquery step.
pub(super) fn positive_ms(scanner: &mut Scanner<'_>, steps: Steps) -> Result<i64, Error> {
    let at = *scanner;
    let duration = milliseconds(expression(scanner, steps, 0)?).filter(|ms| *ms > 0);
    duration.ok_or_else(|| at.error("the duration must be between 1 ms and 292 years"))
}

/// Consumes an offset. Operators need parentheses here, or else they apply to the selector.
pub(super) fn offset_ms(scanner: &mut Scanner<'_>, steps: Steps) -> Result<i64, Error> {
    let at = *scanner;
    let sign = sign(scanner).unwrap_or(1.0);
    milliseconds(sign * operand(scanner, steps)?).ok_or_else(|| at.error("the offset is out of range"))
}

pub(super) fn sign(scanner: &mut Scanner<'_>) -> Option<f64> {
    [("-", -1.0), ("+", 1.0)].into_iter().find(|(symbol, _)| scanner.eat(symbol)).map(|(_, sign)| sign)
}

fn expression(scanner: &mut Scanner<'_>, steps: Steps, precedence_min: u8) -> Result<f64, Error> {
    scanner.enter()?;
    let mut value = match sign(scanner) {
        Some(sign) => sign * expression(scanner, steps, operator::POWER)?,
        None => operand(scanner, steps)?,
    };
    while let Some((operator, right_precedence)) = operator::eat(scanner, precedence_min) {
        let Operator::Arithmetic(apply, _) = operator else {
            return Err(scanner.error("only arithmetic operators are allowed in a duration"));
        };
        value = apply(value, expression(scanner, steps, right_precedence)?);
    }
    scanner.leave();
    Ok(value)
}

fn operand(scanner: &mut Scanner<'_>, steps: Steps) -> Result<f64, Error> {
    if let Some(seconds) = scanner.number()? {
        return Ok(seconds);
    }
    let function = ["step", "range", "min_of", "max_of"].into_iter().find(|name| scanner.eat(name));
    if !scanner.eat("(") {
        return Err(scanner.expected("a duration such as 5m"));
    }
    let value = match function {
        None => expression(scanner, steps, 0)?,
        Some("step") => steps.step_ms as f64 / 1e3,
        Some("range") => (steps.end_ms - steps.start_ms) as f64 / 1e3,
        Some(name) => {
            let first = expression(scanner, steps, 0)?;
            scanner.expect(",")?;
            let second = expression(scanner, steps, 0)?;
            if name == "min_of" { first.min(second) } else { first.max(second) }
        }
    };
    scanner.expect(")")?;
    Ok(value)
}
