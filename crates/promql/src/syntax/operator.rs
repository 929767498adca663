//! Binary operators: their symbols, precedence and meaning for two numbers.

use metaflow_query::language::Scanner;

use super::{
    Binary, Kind,
    OnHistograms::{Add, Divide, Equal, Multiply, NotEqual, Nothing, Subtract},
    Operator::{self, And, Arithmetic, Comparison, Or, Unless},
};

/// The precedence of `^`, the only operator that is right-associative and binds tighter than a sign.
pub(super) const POWER: u8 = 6;

/// A symbol precedes those that it starts with.
const OPERATORS: [(&str, u8, Operator); 16] = [
    ("or", 1, Or),
    ("and", 2, And),
    ("unless", 2, Unless),
    ("==", 3, Comparison(|left, right| left == right, Equal)),
    ("!=", 3, Comparison(|left, right| left != right, NotEqual)),
    ("<=", 3, Comparison(|left, right| left <= right, Nothing)),
    (">=", 3, Comparison(|left, right| left >= right, Nothing)),
    ("<", 3, Comparison(|left, right| left < right, Nothing)),
    (">", 3, Comparison(|left, right| left > right, Nothing)),
    ("+", 4, Arithmetic(|left, right| left + right, Add)),
    ("-", 4, Arithmetic(|left, right| left - right, Subtract)),
    ("*", 5, Arithmetic(|left, right| left * right, Multiply)),
    ("/", 5, Arithmetic(|left, right| left / right, Divide)),
    ("%", 5, Arithmetic(|left, right| left % right, Nothing)),
    ("atan2", 5, Arithmetic(f64::atan2, Nothing)),
    ("^", POWER, Arithmetic(f64::powf, Nothing)),
];

/// Consumes an operator of at least this precedence. Also returns the minimum for its right operand.
pub(super) fn eat(scanner: &mut Scanner<'_>, precedence_min: u8) -> Option<(Operator, u8)> {
    let mut candidates = OPERATORS.into_iter().filter(|(_, precedence, _)| *precedence >= precedence_min);
    let (_, precedence, operator) = candidates.find(|(symbol, ..)| scanner.eat(symbol))?;
    Some((operator, POWER.min(precedence + 1)))
}

pub(super) fn adapt_to_logql(Binary { left, right, operator, modifiers }: &mut Binary) {
    match operator {
        Arithmetic(apply, Divide) => {
            *apply = |left, right| if right == 0.0 { f64::NAN } else { left / right }
        }
        Comparison(..) if [left.kind, right.kind] == [Kind::Scalar; 2] => modifiers.returns_bool = true,
        _ => {}
    }
}
