//! The predicate syntax shared by `WHERE` and `HAVING`, from `AND` down to a single comparison.
//!
//! Only the operands differ: [`crate::plan::filter`] handles rows and `select::having` handles groups. Negated
//! operators compile to `NOT` around the positive form, so `pod != 'x'` keeps the rows where neither side is
//! x.

use metaflow_schema::catalogue::{LogicalTable, Lookup};
use sqlparser::ast::{BinaryOperator, Expr, Ident, UnaryOperator};

use crate::Error;
use crate::clock::Clock;
use crate::plan::range::mirrored;
use crate::render::Sql;
use crate::sql::statement::clip;
use crate::sql::syntax::{Call, Literal, call, chain, constant, error_at, name, strip_parens};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator {
    Equal,
    Less,
    LessEqual,
    Greater,
    GreaterEqual,
    Like,
    /// Case-insensitive `LIKE`.
    LikeIgnoreCase,
    Match,
}

impl Operator {
    pub(crate) const fn symbol(self) -> &'static str {
        match self {
            Self::Equal => "=",
            Self::Less => "<",
            Self::LessEqual => "<=",
            Self::Greater => ">",
            Self::GreaterEqual => ">=",
            Self::Like => "LIKE",
            Self::LikeIgnoreCase => "ILIKE",
            Self::Match => "REGEXP",
        }
    }

    /// Whether the right operand is a pattern.
    pub(crate) const fn is_pattern(self) -> bool {
        matches!(self, Self::Like | Self::LikeIgnoreCase | Self::Match)
    }
}

/// An operator and its right operands, any of which may match.
pub(crate) struct Relation<'e> {
    pub(crate) operator: Operator,
    pub(crate) values: Vec<&'e Expr>,
}

/// Resolves the left operands of conditions.
pub(crate) trait Subjects {
    fn clock(&self) -> &Clock;

    /// A condition that `subject` satisfies all these relations. If the name covers both sides, one side must
    /// satisfy them all.
    fn compare(&mut self, subject: &Expr, relations: &[Relation<'_>]) -> Result<Sql, Error>;

    /// A condition that `subject` has a value.
    fn exists(&mut self, subject: &Expr) -> Result<Sql, Error>;
}

/// Compiles `expr` as a condition.
pub(crate) fn condition(expr: &Expr, subjects: &mut impl Subjects) -> Result<Sql, Error> {
    let mut one =
        |subject, operator, value| subjects.compare(subject, &[Relation { operator, values: vec![value] }]);
    let (condition, negated) = match strip_parens(expr) {
        Expr::Like { negated, expr, pattern, .. } => (one(expr, Operator::Like, pattern)?, *negated),
        Expr::ILike { negated, expr, pattern, .. } => {
            (one(expr, Operator::LikeIgnoreCase, pattern)?, *negated)
        }
        Expr::RLike { negated, expr, pattern, .. } => (one(expr, Operator::Match, pattern)?, *negated),
        Expr::InList { expr, list, negated } => {
            let relation = Relation { operator: Operator::Equal, values: list.iter().collect() };
            (subjects.compare(expr, &[relation])?, *negated)
        }
        Expr::Between { expr, negated, low, high } => {
            let above = Relation { operator: Operator::GreaterEqual, values: vec![low] };
            let below = Relation { operator: Operator::LessEqual, values: vec![high] };
            (subjects.compare(expr, &[above, below])?, *negated)
        }
        all @ Expr::BinaryOp { op: op @ (BinaryOperator::And | BinaryOperator::Or), .. } => {
            let operands = chain(all, op)
                .into_iter()
                .map(|operand| condition(operand, subjects))
                .collect::<Result<Vec<_>, _>>()?;
            (if *op == BinaryOperator::And { Sql::all(operands) } else { Sql::any(operands) }, false)
        }
        Expr::BinaryOp { left, op, right } => (comparison(expr, left, op, right, subjects)?, false),
        Expr::UnaryOp { op: UnaryOperator::Not, expr } => (condition(expr, subjects)?, true),
        Expr::IsNull(inner) => (subjects.exists(inner)?, true),
        Expr::IsNotNull(inner) => (subjects.exists(inner)?, false),
        Expr::Function(inner) => function(&call(inner)?, subjects)?,
        other => match constant(other, subjects.clock())?.and_then(|literal| literal.number()) {
            Some(number) => (Sql::Integer(i128::from(number != 0.0)), false),
            None => {
                return Err(
                    error_at(other, "expected a condition").hint("use exist(tag), or compare with a value")
                );
            }
        },
    };
    Ok(condition.negated(negated))
}

/// Compiles `exist(tag)` and ClickHouse's function forms of the operators. Also returns whether the result is
/// negated.
fn function(call: &Call<'_>, subjects: &mut impl Subjects) -> Result<(Sql, bool), Error> {
    let (operator, negated) = match (call.name.to_ascii_lowercase().as_str(), call.arguments.as_slice()) {
        ("exist" | "notempty", [subject]) => return Ok((subjects.exists(subject)?, false)),
        ("empty", [subject]) => return Ok((subjects.exists(subject)?, true)),
        ("like", [_, _]) => (Operator::Like, false),
        ("notlike", [_, _]) => (Operator::Like, true),
        ("ilike", [_, _]) => (Operator::LikeIgnoreCase, false),
        ("notilike", [_, _]) => (Operator::LikeIgnoreCase, true),
        ("match", [_, _]) => (Operator::Match, false),
        _ => {
            return Err(Error::at(call.location, format!("{} is not a condition", clip(call.name))).hint(
                "use exist(tag), or compare with =, !=, <, <=, >, >=, IN, BETWEEN, LIKE, ILIKE, REGEXP",
            ));
        }
    };
    let relation = Relation { operator, values: vec![call.arguments[1]] };
    Ok((subjects.compare(call.arguments[0], &[relation])?, negated))
}

fn comparison(
    expr: &Expr,
    left: &Expr,
    op: &BinaryOperator,
    right: &Expr,
    subjects: &mut impl Subjects,
) -> Result<Sql, Error> {
    let clock = subjects.clock();
    let (left_value, right_value) = (constant(left, clock)?, constant(right, clock)?);
    if let (Some(left), Some(right)) = (&left_value, &right_value) {
        return constants(expr, left, op, right);
    }
    let (subject, op, value) = match (left_value, mirrored(op)) {
        (Some(_), Some(op)) => (right, op, left),
        _ => (left, op.clone(), right),
    };
    let operator = match op {
        BinaryOperator::Eq | BinaryOperator::NotEq => Operator::Equal,
        BinaryOperator::Lt => Operator::Less,
        BinaryOperator::LtEq => Operator::LessEqual,
        BinaryOperator::Gt => Operator::Greater,
        BinaryOperator::GtEq => Operator::GreaterEqual,
        _ => {
            return Err(error_at(expr, "expected a condition")
                .hint("supported operators: =, !=, <, <=, >, >=, IN, BETWEEN, LIKE, ILIKE, REGEXP"));
        }
    };
    let values: Vec<&Expr> = match strip_parens(value) {
        Expr::Tuple(list) => list.iter().collect(),
        value => vec![value],
    };
    Ok(subjects.compare(subject, &[Relation { operator, values }])?.negated(op == BinaryOperator::NotEq))
}

fn constants(expr: &Expr, left: &Literal, op: &BinaryOperator, right: &Literal) -> Result<Sql, Error> {
    let ordering = match (left, right) {
        (Literal::Text(left), Literal::Text(right)) => left.partial_cmp(right),
        _ => left.number().zip(right.number()).and_then(|(left, right)| left.partial_cmp(&right)),
    };
    let Some(ordering) = ordering else {
        return Err(error_at(expr, "cannot compare a number with a string"));
    };
    let truth = match op {
        BinaryOperator::Eq => ordering.is_eq(),
        BinaryOperator::NotEq => ordering.is_ne(),
        BinaryOperator::Lt => ordering.is_lt(),
        BinaryOperator::LtEq => ordering.is_le(),
        BinaryOperator::Gt => ordering.is_gt(),
        BinaryOperator::GtEq => ordering.is_ge(),
        _ => return Err(error_at(expr, "expected a condition")),
    };
    Ok(Sql::Integer(i128::from(truth)))
}

/// Evaluates `expr` as a literal. Where only a value is allowed, strings may also be double-quoted, as in
/// MySQL.
pub(crate) fn literal(expr: &Expr, clock: &Clock) -> Result<Option<Literal>, Error> {
    match strip_parens(expr) {
        Expr::Identifier(Ident { value, quote_style: Some('"'), span: _ }) => {
            Ok(Some(Literal::Text(value.clone())))
        }
        expr => constant(expr, clock),
    }
}

/// The values that a tag or metric is compared with.
pub(crate) fn literals<'e>(
    exprs: &[&'e Expr],
    family: &LogicalTable,
    clock: &Clock,
) -> Result<Vec<(Literal, &'e Expr)>, Error> {
    let is_name = |name: &str| !matches!(family.tag(name), Lookup::Unknown) || family.metric(name).is_some();
    exprs
        .iter()
        .map(|expr| match literal(expr, clock)? {
            // `pod_0 = "pod_1"` means a column, as in ClickHouse, not a string.
            Some(literal) if name(expr).is_none_or(|name| !is_name(&name)) => Ok((literal, *expr)),
            _ => Err(error_at(expr, "expected a literal value").hint(
                "put strings in single quotes; a tag can only be compared with values, not with other tags",
            )),
        })
        .collect()
}
