//! Binary operators: their symbols, precedence and meaning for two numbers.

use super::{
    Operator::{self, And, Arithmetic, Comparison, Or, Unless},
    scanner::Scanner,
};

/// The precedence of `^`, the only operator that is right-associative and binds tighter than a sign.
pub(super) const POWER: u8 = 6;

/// A symbol precedes those that it starts with.
const OPERATORS: [(&str, u8, Operator); 16] = [
    ("or", 1, Or),
    ("and", 2, And),
    ("unless", 2, Unless),
    ("==", 3, Comparison(|left, right| left == right)),
    ("!=", 3, Comparison(|left, right| left != right)),
    ("<=", 3, Comparison(|left, right| left <= right)),
    (">=", 3, Comparison(|left, right| left >= right)),
    ("<", 3, Comparison(|left, right| left < right)),
    (">", 3, Comparison(|left, right| left > right)),
    ("+", 4, Arithmetic(|left, right| left + right)),
    ("-", 4, Arithmetic(|left, right| left - right)),
    ("*", 5, Arithmetic(|left, right| left * right)),
    ("/", 5, Arithmetic(|left, right| left / right)),
    ("%", 5, Arithmetic(|left, right| left % right)),
    ("atan2", 5, Arithmetic(f64::atan2)),
    ("^", POWER, Arithmetic(f64::powf)),
];

/// Consumes an operator of at least this precedence. Also returns the minimum for its right operand.
pub(super) fn eat(scanner: &mut Scanner<'_>, precedence_min: u8) -> Option<(Operator, u8)> {
    let mut candidates = OPERATORS.into_iter().filter(|(_, precedence, _)| *precedence >= precedence_min);
    let (_, precedence, operator) = candidates.find(|(symbol, ..)| scanner.eat(symbol))?;
    Some((operator, POWER.min(precedence + 1)))
}
