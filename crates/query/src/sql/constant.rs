//! Values that are known at compile time. Folding them lets the planner see a time range in
//! `time > now() - 300`.

use sqlparser::ast::{BinaryOperator, Value, ValueWithSpan};

use super::calendar::Interval;
use crate::{
    clock::Clock,
    error::{Error, Position},
    selection::Literal,
};

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Constant {
    Null,
    Integer(i128),
    Float(f64),
    Text(String),
    /// Microseconds since the Unix epoch. In arithmetic, it is a number of seconds.
    Timestamp(i64),
    Day(jiff::civil::Date),
    Interval(Interval),
}

impl Constant {
    pub(super) fn new(value: &ValueWithSpan) -> Result<Self, Error> {
        let refused = |what: &str| Err(Error::at(value.span, what.to_owned()));
        match &value.value {
            Value::Number(digits, _) => {
                // 30 digits is far below the range of i128, so sums of literals cannot overflow.
                if let Some(number) = digits.parse::<i128>().ok().filter(|_| digits.len() <= 30) {
                    return Ok(Self::Integer(number));
                }
                match digits.parse::<f64>() {
                    Ok(number) if number.is_finite() => Ok(Self::Float(number)),
                    _ => refused("the number is too large"),
                }
            }
            Value::SingleQuotedString(text) => Ok(Self::Text(text.clone())),
            Value::Boolean(truth) => Ok(Self::Integer(i128::from(*truth))),
            Value::Null => Ok(Self::Null),
            _ => refused("only numbers and quoted strings are supported as literals"),
        }
    }

    /// Evaluates `self op right`, or returns `None` if that is left to ClickHouse.
    pub(super) fn apply(
        &self,
        op: &BinaryOperator,
        right: &Self,
        clock: &Clock,
        at: Position,
    ) -> Result<Option<Self>, Error> {
        if let Some(shifted) = clock.shifted(self, op, right) {
            return Ok(Some(shifted));
        }
        if let (Some(Literal::Integer(left)), Some(Literal::Integer(right))) =
            (self.literal(), right.literal())
        {
            let exact = match op {
                BinaryOperator::Plus => left.checked_add(right),
                BinaryOperator::Minus => left.checked_sub(right),
                BinaryOperator::Multiply => left.checked_mul(right),
                BinaryOperator::Modulo => left.checked_rem(right),
                BinaryOperator::Divide if left.checked_rem(right) == Some(0) => left.checked_div(right),
                _ => None,
            };
            if let Some(exact) = exact {
                return Ok(Some(Self::Integer(exact)));
            }
        }
        let (Some(left), Some(right)) = (self.number(), right.number()) else { return Ok(None) };
        let result = match op {
            BinaryOperator::Plus => left + right,
            BinaryOperator::Minus => left - right,
            BinaryOperator::Multiply => left * right,
            BinaryOperator::Divide => left / right,
            BinaryOperator::Modulo => left % right,
            _ => return Ok(None),
        };
        if result.is_finite() {
            Ok(Some(Self::Float(result)))
        } else {
            Err(Error::at(at, "the result is not a finite number"))
        }
    }

    /// Converts to a selection's literal. A date becomes its ISO 8601 string, and null the empty string that
    /// stands for a missing tag. An interval has no equivalent.
    pub(super) fn literal(&self) -> Option<Literal> {
        Some(match self {
            Self::Null => Literal::Text(String::new()),
            Self::Integer(number) => Literal::Integer(*number),
            Self::Float(number) => Literal::Float(*number),
            Self::Text(text) => Literal::Text(text.clone()),
            Self::Timestamp(micros) if micros % 1_000_000 == 0 => {
                Literal::Integer((micros / 1_000_000).into())
            }
            Self::Timestamp(micros) => Literal::Float(*micros as f64 / 1e6),
            Self::Day(day) => Literal::Text(day.to_string()),
            Self::Interval(_) => return None,
        })
    }

    /// The numeric value, or `None` for strings and dates.
    pub(super) fn number(&self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(*number as f64),
            Self::Float(number) => Some(*number),
            Self::Timestamp(micros) => Some(*micros as f64 / 1e6),
            Self::Null | Self::Text(_) | Self::Day(_) | Self::Interval(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Compiled, Error, Request, compile};

    /// The SQL for an expression, which is a literal if it was folded.
    fn folded(text: &str) -> Result<String, Error> {
        let request = Request::at(1_000);
        let Compiled::Select(statement) = compile(&format!("SELECT {text}"), &request)? else {
            panic!("{text}")
        };
        let value = statement.sql.trim_start_matches("SELECT ").trim_end_matches(" AS c0 LIMIT 10000");
        Ok(value.replace("toUnixTimestamp(toDateTime(", "@").replace(", 'UTC'))", ""))
    }

    #[test]
    fn constants_are_computed() {
        for (text, expected) in [
            ("100+1", "101"),
            ("now() - 300", "@700"),
            ("-(2 * 3)", "-6"),
            ("1/2", "0.5"),
            ("'a'", "'a'"),
            ("now() - INTERVAL 10 MINUTE", "@400"),
            ("INTERVAL 1 HOUR + now()", "@4600"),
            ("toDateTime('1970-01-02 00:00:10')", "@86410"),
            ("toDateTime('1970-01-02', 'Asia/Tokyo')", "@54000"),
            ("today() + INTERVAL 1 MONTH", "@2678400"),
            ("toUnixTimestamp(today() + 2)", "@172800"),
            ("toStartOfMinute(now())", "@960"),
            ("now() - today()::DateTime", "1000"),
        ] {
            assert_eq!(folded(text).unwrap(), expected, "{text}");
        }
        assert!(folded("1 / 0").is_err());
        assert!(folded("now(1, 2)").is_err());
    }
}
