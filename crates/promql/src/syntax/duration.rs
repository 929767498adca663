//! Durations, and arithmetic on them in ranges and offsets.

use metaflow_query::language::{Error, Scanner, duration::milliseconds};

use super::{Operator, Steps, operator};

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
