//! Validates parsed expressions and provides accessors for the simple ones.
//!
//! [`check`] runs on every expression first. It is iterative and bounds the depth, so later passes can
//! recurse. The exception is chains of `AND` and `OR`, which [`chain`] flattens in a loop.

use sqlparser::{
    ast::{
        BinaryOperator, DuplicateTreatment, Expr, Function, FunctionArg, FunctionArgExpr,
        FunctionArgumentList, FunctionArguments, Ident, ObjectNamePart, Spanned, UnaryOperator, Value,
        ValueWithSpan,
    },
    tokenizer::Location,
};

use super::calendar::{self, Interval};
use crate::{Error, Position, clock::Clock, error::clip, selection::Literal};

/// Fallback position for nodes without a span.
const QUERY_START: Location = Location { line: 1, column: 1 };
/// Maximum expression depth, not counting chains of `AND` and `OR`.
const DEPTH_MAX: usize = 48;

/// A value known at compile time.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Constant {
    Integer(i128),
    Float(f64),
    Text(String),
    Day(jiff::civil::Date),
    Interval(Interval),
}

/// A function call with its arguments.
pub(super) struct Call<'a> {
    pub(super) name: &'a str,
    pub(super) arguments: Vec<&'a Expr>,
    pub(super) location: Location,
}

/// Rejects unsupported syntax and excessive nesting.
pub(super) fn check(expr: &Expr) -> Result<(), Error> {
    let start = start(expr);
    let mut open = vec![(expr, 0_usize)];
    while let Some((expr, depth)) = open.pop() {
        if depth > DEPTH_MAX {
            let message = format!("nested more than {DEPTH_MAX} levels deep");
            return Err(Error::at(location(expr).map_or(start, Position::from), message));
        }
        let below = depth + 1;
        match expr {
            Expr::Identifier(_) | Expr::CompoundIdentifier(_) | Expr::Value(_) => {}
            Expr::BinaryOp { left, op: BinaryOperator::And | BinaryOperator::Or, right } => {
                open.extend([(&**left, depth), (&**right, below)]);
            }
            Expr::BinaryOp { left, op: _, right } => open.extend([(&**left, below), (&**right, below)]),
            Expr::UnaryOp { expr, op: _ }
            | Expr::Nested(expr)
            | Expr::IsNull(expr)
            | Expr::IsNotNull(expr) => open.push((expr, below)),
            Expr::Interval(interval) => open.push((&interval.value, below)),
            Expr::Like { expr, pattern, escape_char: None, any: false, negated: _ }
            | Expr::ILike { expr, pattern, escape_char: None, any: false, negated: _ }
            | Expr::RLike { expr, pattern, negated: _, regexp: _ } => {
                open.extend([(&**expr, below), (&**pattern, below)]);
            }
            Expr::Between { expr, low, high, negated: _ } => {
                open.extend([(&**expr, below), (&**low, below), (&**high, below)]);
            }
            Expr::InList { expr, list, negated: _ } => {
                open.push((expr, below));
                open.extend(list.iter().map(|entry| (entry, below)));
            }
            Expr::Tuple(list) => open.extend(list.iter().map(|entry| (entry, below))),
            Expr::Function(function) => {
                open.extend(call(function)?.arguments.into_iter().map(|argument| (argument, below)));
            }
            other => {
                let position = location(other).map_or(start, Position::from);
                return Err(Error::at(position, format!("{} is not supported", describe(other))).hint(
                    "use names, literals, arithmetic, comparisons and the functions listed by SHOW METRICS \
                     FUNCTIONS",
                ));
            }
        }
    }
    Ok(())
}

fn describe(expr: &Expr) -> &'static str {
    match expr {
        Expr::Subquery(_) | Expr::InSubquery { .. } | Expr::Exists { .. } => "a subquery",
        Expr::Case { .. } => "CASE",
        Expr::Cast { .. } | Expr::Convert { .. } => "a cast",
        Expr::Like { .. } | Expr::ILike { .. } => "LIKE with ESCAPE or ANY",
        _ => "this expression",
    }
}

/// Finds the start of an expression without recursion. Returns `None` for syntax that [`check`] rejects
/// anyway.
fn location(expr: &Expr) -> Option<Location> {
    let mut expr = expr;
    loop {
        expr = match expr {
            Expr::BinaryOp { left, .. } => left,
            Expr::UnaryOp { expr, .. }
            | Expr::Nested(expr)
            | Expr::IsNull(expr)
            | Expr::IsNotNull(expr)
            | Expr::Like { expr, .. }
            | Expr::ILike { expr, .. }
            | Expr::RLike { expr, .. }
            | Expr::Between { expr, .. }
            | Expr::InList { expr, .. }
            | Expr::InSubquery { expr, .. }
            | Expr::Cast { expr, .. } => expr,
            Expr::Tuple(list) => list.first()?,
            Expr::Interval(interval) => &interval.value,
            Expr::Identifier(ident) => return Some(ident.span.start),
            Expr::CompoundIdentifier(idents) => return idents.first().map(|ident| ident.span.start),
            Expr::Value(value) => return Some(value.span.start),
            Expr::Function(function) => return function.name.0.first().map(|part| part.span().start),
            Expr::Subquery(query) => match query.body.as_ref() {
                sqlparser::ast::SetExpr::Select(select) => return Some(select.select_token.0.span.start),
                _ => return None,
            },
            Expr::Case { case_token, .. } => return Some(case_token.0.span.start),
            _ => return None,
        };
    }
}

/// The start of an expression, or of the query if the expression has no span.
pub(super) fn start(expr: &Expr) -> Position {
    location(expr).unwrap_or(QUERY_START).into()
}

/// An error located at the start of `expr`.
pub(super) fn error_at(expr: &Expr, message: impl Into<String>) -> Error {
    Error::at(start(expr), message)
}

/// Strips parentheses.
pub(super) fn strip_parens(mut expr: &Expr) -> &Expr {
    while let Expr::Nested(inner) = expr {
        expr = inner;
    }
    expr
}

/// The identifier in `expr`, with its parts joined by dots.
pub(super) fn name(expr: &Expr) -> Option<String> {
    match strip_parens(expr) {
        Expr::Identifier(ident) => Some(ident.value.clone()),
        Expr::CompoundIdentifier(idents) => {
            Some(idents.iter().map(|ident: &Ident| ident.value.as_str()).collect::<Vec<_>>().join("."))
        }
        _ => None,
    }
}

/// The operands of a chain of `op`, in order.
pub(super) fn chain<'a>(expr: &'a Expr, op: &BinaryOperator) -> Vec<&'a Expr> {
    let mut operands = vec![];
    let mut rest = expr;
    while let Expr::BinaryOp { left, op: own, right } = rest {
        if own != op {
            break;
        }
        operands.push(right.as_ref());
        rest = left;
    }
    operands.push(rest);
    operands.reverse();
    operands
}

/// Normalizes a function expression to a plain call. ClickHouse's alternative forms are rewritten: `f(*)` to
/// `f()`, `count(DISTINCT x)` to `UniqExact(x)`, and `f(parameter)(x)` to `f(x, parameter)`.
pub(super) fn call(function: &Function) -> Result<Call<'_>, Error> {
    let Function { name, uses_odbc_syntax, parameters, args, within_group, filter, null_treatment, over } =
        function;
    let [ObjectNamePart::Identifier(ident)] = name.0.as_slice() else {
        let location = name.0.first().map_or(QUERY_START, |part| part.span().start);
        return Err(Error::at(location, "qualified function names are not supported"));
    };
    let location = ident.span.start;
    let refused = || {
        Error::at(location, format!("unsupported call syntax for {}", clip(&ident.value)))
            .hint("use function(argument, ...)")
    };
    let plain = !uses_odbc_syntax
        && within_group.is_empty()
        && filter.is_none()
        && null_treatment.is_none()
        && over.is_none();
    let FunctionArguments::List(FunctionArgumentList { duplicate_treatment, args, clauses }) = args else {
        return Err(refused());
    };
    let counts = ident.value.eq_ignore_ascii_case("count");
    let name = match duplicate_treatment {
        None => ident.value.as_str(),
        Some(DuplicateTreatment::Distinct) if counts => "UniqExact",
        Some(_) => return Err(refused()),
    };
    let parameters = match parameters {
        FunctionArguments::None => [].as_slice(),
        FunctionArguments::List(FunctionArgumentList { duplicate_treatment: None, args, clauses })
            if clauses.is_empty() =>
        {
            args
        }
        _ => return Err(refused()),
    };
    if !plain || !clauses.is_empty() {
        return Err(refused());
    }
    let arguments = match args.as_slice() {
        [FunctionArg::Unnamed(FunctionArgExpr::Wildcard)] if counts => [].as_slice(),
        args => args,
    };
    // In `quantileIf(0.9)(rrt, condition)`, the condition remains the last argument.
    let conditions = usize::from(ident.value.to_ascii_lowercase().ends_with("if"));
    let (own, condition) = arguments.split_at(arguments.len().saturating_sub(conditions));
    let arguments = own
        .iter()
        .chain(parameters)
        .chain(condition)
        .map(|argument| match argument {
            FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => Ok(expr),
            _ => Err(refused()),
        })
        .collect::<Result<Vec<_>, _>>()?;
    Ok(Call { name, arguments, location })
}

/// Evaluates `expr` if it consists only of literals, arithmetic and time functions such as `now()`.
pub(super) fn constant(expr: &Expr, clock: &Clock) -> Result<Option<Constant>, Error> {
    Ok(Some(match strip_parens(expr) {
        Expr::Value(value) => literal(value)?,
        Expr::UnaryOp { op: UnaryOperator::Minus, expr: inner } => match constant(inner, clock)? {
            Some(Constant::Integer(number)) => Constant::Integer(-number),
            Some(Constant::Float(number)) => Constant::Float(-number),
            _ => return Ok(None),
        },
        Expr::UnaryOp { op: UnaryOperator::Plus, expr: inner } => return constant(inner, clock),
        Expr::Function(function) if calendar::is_function(call(function)?.name) => {
            return time_function(&call(function)?, clock);
        }
        Expr::Interval(interval) => {
            let number = constant(&interval.value, clock)?;
            let interval = number.zip(interval.leading_field.as_ref());
            match interval.and_then(|(number, unit)| Interval::new(&number, unit)) {
                Some(interval) => Constant::Interval(interval),
                None => {
                    return Err(error_at(expr, "invalid interval")
                        .hint("use an integer and a unit from seconds to years, e.g. INTERVAL 5 MINUTE"));
                }
            }
        }
        Expr::BinaryOp { left, op, right } => {
            let (Some(left_value), Some(right_value)) = (constant(left, clock)?, constant(right, clock)?)
            else {
                return Ok(None);
            };
            return match clock.shifted(&left_value, op, &right_value) {
                Some(moment) => Ok(Some(moment)),
                None => arithmetic(expr, &left_value, op, &right_value),
            };
        }
        _ => return Ok(None),
    }))
}

/// Evaluates a time function. Returns `None` if an argument is not constant.
fn time_function(call: &Call<'_>, clock: &Clock) -> Result<Option<Constant>, Error> {
    let mut arguments = Vec::with_capacity(call.arguments.len());
    for argument in &call.arguments {
        let Some(value) = constant(argument, clock)? else { return Ok(None) };
        arguments.push(value);
    }
    match clock.function(call.name, &arguments) {
        Some(value) => Ok(Some(value)),
        None => Err(Error::at(call.location, format!("invalid arguments for {}", clip(call.name)))
            .hint("e.g. now(), today(), toDateTime('2026-01-02 03:04:05', 'Europe/Berlin')")),
    }
}

fn literal(value: &ValueWithSpan) -> Result<Constant, Error> {
    let refused = |what: &str| Err(Error::at(value.span, what.to_owned()));
    match &value.value {
        Value::Number(digits, _) => {
            // 30 digits is far below the range of i128, so sums of literals cannot overflow.
            if let Some(number) = digits.parse::<i128>().ok().filter(|_| digits.len() <= 30) {
                return Ok(Constant::Integer(number));
            }
            match digits.parse::<f64>() {
                Ok(number) if number.is_finite() => Ok(Constant::Float(number)),
                _ => refused("the number is too large"),
            }
        }
        Value::SingleQuotedString(text) => Ok(Constant::Text(text.clone())),
        Value::Boolean(truth) => Ok(Constant::Integer(i128::from(*truth))),
        Value::Null => Ok(Constant::Text(String::new())),
        _ => refused("only numbers and quoted strings are supported as literals"),
    }
}

fn arithmetic(
    expr: &Expr,
    left: &Constant,
    op: &BinaryOperator,
    right: &Constant,
) -> Result<Option<Constant>, Error> {
    if let (Constant::Integer(left), Constant::Integer(right)) = (left, right) {
        let exact = match op {
            BinaryOperator::Plus => left.checked_add(*right),
            BinaryOperator::Minus => left.checked_sub(*right),
            BinaryOperator::Multiply => left.checked_mul(*right),
            BinaryOperator::Modulo => left.checked_rem(*right),
            BinaryOperator::Divide if *right != 0 && left % right == 0 => left.checked_div(*right),
            _ => None,
        };
        if let Some(exact) = exact {
            return Ok(Some(Constant::Integer(exact)));
        }
    }
    let (Some(left), Some(right)) = (left.number(), right.number()) else { return Ok(None) };
    let result = match op {
        BinaryOperator::Plus => left + right,
        BinaryOperator::Minus => left - right,
        BinaryOperator::Multiply => left * right,
        BinaryOperator::Divide => left / right,
        BinaryOperator::Modulo => left % right,
        _ => return Ok(None),
    };
    if result.is_finite() {
        Ok(Some(Constant::Float(result)))
    } else {
        Err(error_at(expr, "the result is not a finite number"))
    }
}

impl Constant {
    /// Converts to a selection's literal. A date becomes its ISO 8601 string; an interval has no equivalent.
    pub(super) fn into_literal(self) -> Option<Literal> {
        match self {
            Self::Integer(number) => Some(Literal::Integer(number)),
            Self::Float(number) => Some(Literal::Float(number)),
            Self::Text(text) => Some(Literal::Text(text)),
            Self::Day(day) => Some(Literal::Text(day.to_string())),
            Self::Interval(_) => None,
        }
    }

    /// The numeric value, or `None` for strings and dates.
    pub(super) fn number(&self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(*number as f64),
            Self::Float(number) => Some(*number),
            Self::Text(_) | Self::Day(_) | Self::Interval(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use sqlparser::parser::Parser;

    use super::*;
    use crate::Request;
    use crate::sql::tokens::{self, Language};

    fn parsed(text: &str) -> Expr {
        let tokens = tokens::read(text).unwrap();
        Parser::new(&Language).with_tokens_with_locations(tokens).parse_expr().unwrap()
    }

    fn value(text: &str) -> Result<Option<Constant>, Error> {
        let request = Request { database: None, now_seconds: 1_000, timezone: None, is_multi_region: false };
        constant(&parsed(text), &Clock::new(&request).unwrap())
    }

    #[test]
    fn constants_are_computed() {
        for (text, expected) in [
            ("100+1", Constant::Integer(101)),
            ("now() - 300", Constant::Integer(700)),
            ("-(2 * 3)", Constant::Integer(-6)),
            ("1/2", Constant::Float(0.5)),
            ("'a'", Constant::Text("a".to_owned())),
            ("now() - INTERVAL 10 MINUTE", Constant::Integer(400)),
            ("INTERVAL 1 HOUR + now()", Constant::Integer(4_600)),
            ("toDateTime('1970-01-02 00:00:10')", Constant::Integer(86_410)),
            ("toDateTime('1970-01-02', 'Asia/Tokyo')", Constant::Integer(54_000)),
            ("today() + INTERVAL 1 MONTH", Constant::Integer(31 * 86_400)),
            ("toUnixTimestamp(today() + 2)", Constant::Integer(2 * 86_400)),
        ] {
            assert_eq!(value(text).unwrap(), Some(expected), "{text}");
        }
        assert_eq!(value("time + 1").unwrap(), None);
        assert!(value("1 / 0").is_err());
        assert!(value("now(1, 2)").is_err());
    }

    #[test]
    fn unsupported_syntax_is_rejected() {
        for text in
            ["(SELECT 1)", "CASE WHEN 1 THEN 2 END", "CAST(a AS INT)", "a IN (SELECT 1)", "Sum(DISTINCT a)"]
        {
            assert!(check(&parsed(text)).is_err(), "{text}");
        }
        assert!(check(&parsed("a AND NOT (b OR c LIKE 'x*') AND d IN (1, 2)")).is_ok());
    }
}
