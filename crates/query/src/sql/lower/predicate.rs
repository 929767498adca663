//! Lowers conditions, from `AND` down to a single comparison.

use std::cmp::Ordering;

use sqlparser::ast::{self, BinaryOperator, Ident, UnaryOperator};

use super::{Lowerer, expr::Term};
use crate::{
    error::{Error, Position},
    selection::{
        Expr, ExprKind, Operator, Predicate, Relation,
        call::{Call, Callee},
    },
    sql::{
        constant::Constant,
        syntax::{chain, start, strip_parens},
    },
};

impl Lowerer<'_> {
    pub(super) fn predicate(self, expr: &ast::Expr) -> Result<Predicate, Error> {
        self.term(expr)?.into_predicate()
    }

    /// Lowers `expr` if its outermost operator makes it a condition.
    pub(super) fn condition(self, expr: &ast::Expr) -> Result<Option<Predicate>, Error> {
        let (predicate, negated) = match expr {
            ast::Expr::Like { negated, expr, pattern, escape_char: None, any: false } => {
                (self.compare(expr, Operator::Like, [&**pattern]), *negated)
            }
            ast::Expr::ILike { negated, expr, pattern, escape_char: None, any: false } => {
                (self.compare(expr, Operator::LikeIgnoreCase, [&**pattern]), *negated)
            }
            ast::Expr::RLike { negated, expr, pattern, regexp: _ } => {
                (self.compare(expr, Operator::Match, [&**pattern]), *negated)
            }
            ast::Expr::In { expr, target: ast::InTarget::List(list), negated, global: false } => {
                (self.compare(expr, Operator::Equal, list), *negated)
            }
            ast::Expr::In { expr, target: ast::InTarget::Subquery(subquery), negated, global: false } => {
                (self.is_in(expr, subquery), *negated)
            }
            ast::Expr::Exists { subquery, negated } => {
                let exists = |query| Predicate::Holds(Callee::Exists(query).with(vec![], start(expr)));
                (self.subquery(subquery, start(expr)).map(exists), *negated)
            }
            ast::Expr::Between { expr, negated, low, high } => (self.between(expr, low, high), *negated),
            ast::Expr::BinaryOp { op: op @ (BinaryOperator::And | BinaryOperator::Or), .. } => {
                let terms: Result<_, _> =
                    chain(expr, op).into_iter().map(|term| self.predicate(term)).collect();
                (terms.map(if *op == BinaryOperator::And { Predicate::All } else { Predicate::Any }), false)
            }
            ast::Expr::BinaryOp { left, op, right } => {
                let Some(operators) = operators(op) else { return Ok(None) };
                (self.comparison(left, operators, right), *op == BinaryOperator::NotEq)
            }
            ast::Expr::UnaryOp { op: UnaryOperator::Not, expr } => (self.predicate(expr), true),
            ast::Expr::IsNull(inner) => (self.value(inner).map(Predicate::Exists), true),
            ast::Expr::IsNotNull(inner) => (self.value(inner).map(Predicate::Exists), false),
            _ => return Ok(None),
        };
        predicate.map(|predicate| Some(if negated { predicate.negated() } else { predicate }))
    }

    /// Lowers `exist(tag)` and ClickHouse's function forms of the operators.
    pub(super) fn condition_function(
        self,
        name: &str,
        arguments: &[&ast::Expr],
    ) -> Result<Option<Predicate>, Error> {
        let (operator, negated) = match (name, arguments) {
            ("exist", [subject]) => return Ok(Some(Predicate::Exists(self.value(subject)?))),
            ("like", [_, _]) => (Operator::Like, false),
            ("notlike", [_, _]) => (Operator::Like, true),
            ("ilike", [_, _]) => (Operator::LikeIgnoreCase, false),
            ("notilike", [_, _]) => (Operator::LikeIgnoreCase, true),
            ("match", [_, _]) => (Operator::Match, false),
            _ => return Ok(None),
        };
        let predicate = self.compare(arguments[0], operator, [arguments[1]])?;
        Ok(Some(if negated { predicate.negated() } else { predicate }))
    }

    pub(super) fn compare<'e>(
        self,
        subject: &ast::Expr,
        operator: Operator,
        values: impl IntoIterator<Item = &'e ast::Expr>,
    ) -> Result<Predicate, Error> {
        compare(self.term(subject)?, operator, self.operands(values)?)
    }

    fn comparison(
        self,
        left: &ast::Expr,
        (operator, mirrored): (Operator, Operator),
        right: &ast::Expr,
    ) -> Result<Predicate, Error> {
        let subject = self.term(left)?;
        let mut values = match (strip_parens(left), strip_parens(right)) {
            (ast::Expr::Tuple(_), _) => self.operands([right])?,
            // DeepFlow's dashboards compare with a list in place of `IN`.
            (_, ast::Expr::Tuple(list)) => self.operands(list)?,
            _ => self.operands([right])?,
        };
        if subject.constant().is_some() && matches!(values.as_slice(), [Term::Value(_)]) {
            return compare(values.remove(0), mirrored, vec![subject]);
        }
        compare(subject, operator, values)
    }

    fn between(self, subject: &ast::Expr, low: &ast::Expr, high: &ast::Expr) -> Result<Predicate, Error> {
        let subject = self.value(subject)?;
        let above = relation(Operator::GreaterEqual, self.operands([low])?)?;
        let below = relation(Operator::LessEqual, self.operands([high])?)?;
        Ok(Predicate::Compare(subject, vec![above, below]))
    }

    fn is_in(self, subject: &ast::Expr, query: &ast::Query) -> Result<Predicate, Error> {
        let (value, at) = (self.value(subject)?, start(subject));
        Ok(Predicate::Holds(Callee::In(self.subquery(query, at)?).with(vec![value], at)))
    }

    /// Lowers right operands. As in MySQL, a double-quoted word is a string, unless it names a column, as in
    /// `pod_0 = "pod_1"`.
    fn operands<'e>(self, exprs: impl IntoIterator<Item = &'e ast::Expr>) -> Result<Vec<Term>, Error> {
        let operand = |expr| match strip_parens(expr) {
            ast::Expr::Identifier(ident @ Ident { value, quote_style: Some('"'), span }) => {
                let at = Position::from(*span);
                self.context.charge(1, 0, at)?;
                // A host name such as "host.example.org" would pass for an attribute.
                let is_string = value.contains('.') && self.table().is_some();
                let found = if is_string { None } else { self.find(std::slice::from_ref(ident), at)? };
                self.context.charge(0, value.len(), at)?;
                Ok(found.unwrap_or_else(|| Term::Constant(Constant::Text(value.clone()), at)))
            }
            _ => self.term(expr),
        };
        exprs.into_iter().map(operand).collect()
    }
}

impl Term {
    pub(super) fn into_predicate(self) -> Result<Predicate, Error> {
        match self {
            Self::Constant(Constant::Null, _) => Ok(Predicate::constant(false)),
            Self::Constant(constant, at) => match constant.number() {
                Some(number) => Ok(Predicate::constant(number != 0.0)),
                None => {
                    Err(Error::at(at, "expected a condition").hint("use exist(tag), or compare with a value"))
                }
            },
            Self::Value(Expr { kind: ExprKind::Call(call), position }) => Ok(match *call {
                Call { callee: Callee::Condition(predicate), .. } => predicate,
                Call { callee, arguments } => Predicate::Holds(callee.with(arguments, position)),
            }),
            Self::Value(value) => Ok(Predicate::Holds(value)),
        }
    }
}

/// A comparison operator, and the equivalent one with the operands swapped.
fn operators(op: &BinaryOperator) -> Option<(Operator, Operator)> {
    Some(match op {
        BinaryOperator::Eq | BinaryOperator::NotEq => (Operator::Equal, Operator::Equal),
        BinaryOperator::Lt => (Operator::Less, Operator::Greater),
        BinaryOperator::LtEq => (Operator::LessEqual, Operator::GreaterEqual),
        BinaryOperator::Gt => (Operator::Greater, Operator::Less),
        BinaryOperator::GtEq => (Operator::GreaterEqual, Operator::LessEqual),
        _ => return None,
    })
}

fn compare(subject: Term, operator: Operator, values: Vec<Term>) -> Result<Predicate, Error> {
    let truths = values.iter().map(|value| evaluate(subject.constant()?, operator, value.constant()?));
    if let Some(truths) = truths.collect::<Option<Vec<bool>>>() {
        return Ok(Predicate::constant(truths.contains(&true)));
    }
    Ok(Predicate::Compare(subject.into_value()?, vec![relation(operator, values)?]))
}

fn relation(operator: Operator, values: Vec<Term>) -> Result<Relation, Error> {
    Ok(Relation { operator, values: values.into_iter().map(Term::into_operand).collect::<Result<_, _>>()? })
}

/// Compares two strings or two numbers. Dashboards switch filters off with such conditions.
fn evaluate(left: &Constant, operator: Operator, right: &Constant) -> Option<bool> {
    let ordering: Ordering = match (left, right) {
        (Constant::Text(left), Constant::Text(right)) => left.cmp(right),
        (Constant::Integer(left), Constant::Integer(right)) => left.cmp(right),
        _ => left.number()?.partial_cmp(&right.number()?)?,
    };
    Some(match operator {
        Operator::Equal => ordering.is_eq(),
        Operator::Less => ordering.is_lt(),
        Operator::LessEqual => ordering.is_le(),
        Operator::Greater => ordering.is_gt(),
        Operator::GreaterEqual => ordering.is_ge(),
        Operator::Like | Operator::LikeIgnoreCase | Operator::Match => return None,
    })
}
