//! Lowers the conditions of `WHERE`, `HAVING` and `If` functions, from `AND` down to a single comparison.

use sqlparser::ast::{BinaryOperator, Expr, Ident, UnaryOperator};

use super::{Clause, Lowerer};
use crate::{
    Error,
    error::clip,
    selection::{self, ExprKind, Literal, Operator, Predicate, Relation},
    sql::syntax::{Call, Constant, call, chain, constant, error_at, start, strip_parens},
};

impl Lowerer<'_> {
    pub(super) fn predicate(self, expr: &Expr) -> Result<Predicate, Error> {
        let (predicate, negated) = match strip_parens(expr) {
            Expr::Like { negated, expr, pattern, .. } => {
                (self.compare(expr, Operator::Like, [&**pattern])?, *negated)
            }
            Expr::ILike { negated, expr, pattern, .. } => {
                (self.compare(expr, Operator::LikeIgnoreCase, [&**pattern])?, *negated)
            }
            Expr::RLike { negated, expr, pattern, .. } => {
                (self.compare(expr, Operator::Match, [&**pattern])?, *negated)
            }
            Expr::InList { expr, list, negated } => (self.compare(expr, Operator::Equal, list)?, *negated),
            Expr::Between { expr, negated, low, high } => {
                let subject = self.value(expr)?;
                let above = self.relation(Operator::GreaterEqual, [&**low])?;
                let below = self.relation(Operator::LessEqual, [&**high])?;
                (Predicate::Compare(subject, vec![above, below]), *negated)
            }
            all @ Expr::BinaryOp { op: op @ (BinaryOperator::And | BinaryOperator::Or), .. } => {
                let terms =
                    chain(all, op).into_iter().map(|term| self.predicate(term)).collect::<Result<_, _>>()?;
                (
                    if *op == BinaryOperator::And { Predicate::All(terms) } else { Predicate::Any(terms) },
                    false,
                )
            }
            Expr::BinaryOp { left, op, right } => self.comparison(expr, left, op, right)?,
            Expr::UnaryOp { op: UnaryOperator::Not, expr } => (self.predicate(expr)?, true),
            Expr::IsNull(inner) => (Predicate::Exists(self.value(inner)?), true),
            Expr::IsNotNull(inner) => (Predicate::Exists(self.value(inner)?), false),
            Expr::Function(inner) => self.condition_function(&call(inner)?)?,
            other => match constant(other, self.clock)?.and_then(|constant| constant.number()) {
                Some(number) => (Predicate::constant(number != 0.0), false),
                None => {
                    return Err(error_at(other, "expected a condition")
                        .hint("use exist(tag), or compare with a value"));
                }
            },
        };
        Ok(if negated { predicate.negated() } else { predicate })
    }

    /// Lowers `exist(tag)` and ClickHouse's function forms of the operators. Also returns whether the result
    /// is negated.
    fn condition_function(self, call: &Call<'_>) -> Result<(Predicate, bool), Error> {
        let (operator, negated) = match (call.name.to_ascii_lowercase().as_str(), call.arguments.as_slice()) {
            ("exist" | "notempty", [subject]) => return Ok((Predicate::Exists(self.value(subject)?), false)),
            ("empty", [subject]) => return Ok((Predicate::Exists(self.value(subject)?), true)),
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
        Ok((self.compare(call.arguments[0], operator, [call.arguments[1]])?, negated))
    }

    /// Lowers `left op right`. Also returns whether the result is negated.
    fn comparison(
        self,
        expr: &Expr,
        left: &Expr,
        op: &BinaryOperator,
        right: &Expr,
    ) -> Result<(Predicate, bool), Error> {
        let (left_value, right_value) = (constant(left, self.clock)?, constant(right, self.clock)?);
        if let (Some(left), Some(right)) = (&left_value, &right_value) {
            return Ok((constants(expr, left, op, right)?, false));
        }
        // The second operator is the equivalent one with the operands swapped.
        let (operator, mirrored) = match op {
            BinaryOperator::Eq | BinaryOperator::NotEq => (Operator::Equal, Operator::Equal),
            BinaryOperator::Lt => (Operator::Less, Operator::Greater),
            BinaryOperator::LtEq => (Operator::LessEqual, Operator::GreaterEqual),
            BinaryOperator::Gt => (Operator::Greater, Operator::Less),
            BinaryOperator::GtEq => (Operator::GreaterEqual, Operator::LessEqual),
            _ => {
                return Err(error_at(expr, "expected a condition")
                    .hint("supported operators: =, !=, <, <=, >, >=, IN, BETWEEN, LIKE, ILIKE, REGEXP"));
            }
        };
        let (subject, operator, value) =
            if left_value.is_some() { (right, mirrored, left) } else { (left, operator, right) };
        let predicate = match strip_parens(value) {
            Expr::Tuple(list) => self.compare(subject, operator, list)?,
            value => self.compare(subject, operator, [value])?,
        };
        Ok((predicate, *op == BinaryOperator::NotEq))
    }

    fn compare<'e>(
        self,
        subject: &Expr,
        operator: Operator,
        values: impl IntoIterator<Item = &'e Expr>,
    ) -> Result<Predicate, Error> {
        Ok(Predicate::Compare(self.value(subject)?, vec![self.relation(operator, values)?]))
    }

    fn relation<'e>(
        self,
        operator: Operator,
        values: impl IntoIterator<Item = &'e Expr>,
    ) -> Result<Relation, Error> {
        let values = values.into_iter().map(|value| self.operand(value)).collect::<Result<_, _>>()?;
        Ok(Relation { operator, values })
    }

    /// Lowers a right operand. As in MySQL, a double-quoted word is a string, unless it names a column, as in
    /// `pod_0 = "pod_1"`.
    fn operand(self, expr: &Expr) -> Result<selection::Expr, Error> {
        let is_alias = || self.clause == Clause::Groups && self.selected(expr).is_some();
        let literal = match strip_parens(expr) {
            Expr::Identifier(Ident { value, quote_style: Some('"'), span: _ })
                if !self.is_in_table(value) && !is_alias() =>
            {
                Literal::Text(value.clone())
            }
            _ => match constant(expr, self.clock)? {
                Some(constant) => constant.into_literal().ok_or_else(|| {
                    error_at(expr, "an interval is not allowed here").hint("e.g. now() - INTERVAL 5 MINUTE")
                })?,
                None => return self.value(expr),
            },
        };
        Ok(selection::Expr { kind: ExprKind::Literal(literal), position: start(expr) })
    }
}

fn constants(
    expr: &Expr,
    left: &Constant,
    op: &BinaryOperator,
    right: &Constant,
) -> Result<Predicate, Error> {
    let ordering = match (left, right) {
        (Constant::Text(left), Constant::Text(right)) => left.partial_cmp(right),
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
    Ok(Predicate::constant(truth))
}
