//! Lowers expressions, and folds those that are constant.

use std::sync::Arc;

use sqlparser::ast::{
    self, AccessExpr, BinaryOperator, CaseWhen, CastKind, DataType, LambdaFunction, Subscript, UnaryOperator,
};

use super::Lowerer;
use crate::{
    error::{Error, Position},
    render::derived::VARIABLES,
    selection::{
        Arithmetic, Expr, ExprKind, Literal, Operator,
        call::{Callee, Subquery},
    },
    sql::{
        calendar::Interval,
        constant::Constant,
        syntax::{error_at, identifier, object_name, start, unsupported},
    },
};

/// The types of `CAST`, with their conversion functions.
const TYPES: &[(&[&str], &str)] = &[
    (&["String", "text", "varchar"], "toString"),
    (&["Int8"], "toInt8"),
    (&["Int16"], "toInt16"),
    (&["Int32", "int", "integer"], "toInt32"),
    (&["Int64", "bigint"], "toInt64"),
    (&["UInt8"], "toUInt8"),
    (&["UInt16"], "toUInt16"),
    (&["UInt32"], "toUInt32"),
    (&["UInt64"], "toUInt64"),
    (&["Float32", "float"], "toFloat32"),
    (&["Float64", "double"], "toFloat64"),
    (&["Date"], "toDate"),
    (&["DateTime", "timestamp"], "toDateTime"),
];

/// A lowered expression.
#[derive(Clone)]
pub(super) enum Term {
    Constant(Constant, Position),
    Value(Expr),
}

impl From<Expr> for Term {
    fn from(value: Expr) -> Self {
        Self::Value(value)
    }
}

impl Term {
    pub(super) fn position(&self) -> Position {
        match self {
            Self::Constant(_, position) | Self::Value(Expr { position, .. }) => *position,
        }
    }

    pub(super) fn constant(&self) -> Option<&Constant> {
        match self {
            Self::Constant(constant, _) => Some(constant),
            Self::Value(_) => None,
        }
    }

    /// Converts to a value that has the constant's type.
    pub(super) fn into_value(self) -> Result<Expr, Error> {
        let at = self.position();
        match self.constant() {
            Some(Constant::Null) => Ok(Callee::Null.with(vec![], at)),
            Some(Constant::Timestamp(_)) => Ok(scalar("toDateTime", vec![self.into_operand()?], at)),
            Some(Constant::Day(_)) => Ok(scalar("toDate", vec![self.into_operand()?], at)),
            _ => self.into_operand(),
        }
    }

    /// Converts to a right operand, where a literal takes the type of what it is compared with.
    pub(super) fn into_operand(self) -> Result<Expr, Error> {
        match self {
            Self::Value(value) => Ok(value),
            Self::Constant(constant, position) => match constant.literal() {
                Some(literal) => Ok(Expr { kind: ExprKind::Literal(literal), position }),
                None => Err(Error::at(position, "an interval is not allowed here")
                    .hint("add it to a timestamp, e.g. now() - INTERVAL 5 MINUTE")),
            },
        }
    }
}

/// A call of a function that is known to be in the allowlist.
pub(super) fn scalar(name: &str, arguments: Vec<Expr>, position: Position) -> Expr {
    Expr { position, ..Expr::call(name, arguments) }
}

pub(super) fn values(terms: Vec<Term>) -> Result<Vec<Expr>, Error> {
    terms.into_iter().map(Term::into_value).collect()
}

impl Lowerer<'_> {
    pub(super) fn value(self, expr: &ast::Expr) -> Result<Expr, Error> {
        self.term(expr)?.into_value()
    }

    pub(super) fn terms<'e>(
        self,
        exprs: impl IntoIterator<Item = &'e ast::Expr>,
    ) -> Result<Vec<Term>, Error> {
        exprs.into_iter().map(|expr| self.term(expr)).collect()
    }

    /// Every expression passes through here, which enforces the limits.
    pub(super) fn term(self, expr: &ast::Expr) -> Result<Term, Error> {
        let at = start(expr);
        self.context.charge(1, 0, at)?;
        let this = self.deeper(1, at)?;
        match expr {
            ast::Expr::Nested(inner) | ast::Expr::UnaryOp { op: UnaryOperator::Plus, expr: inner } => {
                this.term(inner)
            }
            ast::Expr::Identifier(ident) => this.name(std::slice::from_ref(ident), at),
            ast::Expr::CompoundIdentifier(parts) => this.name(parts, at),
            ast::Expr::Function(function) => this.function(function),
            ast::Expr::BinaryOp { left, op, right } if arithmetic(op).is_some() => {
                this.arithmetic(this.term(left)?, op, this.term(right)?)
            }
            _ => match this.condition(expr)? {
                Some(predicate) => Ok(Callee::Condition(predicate).with(vec![], at).into()),
                None => this.other(expr, at),
            },
        }
    }

    fn other(self, expr: &ast::Expr, at: Position) -> Result<Term, Error> {
        let call = |name, arguments| Ok(scalar(name, values(arguments)?, at).into());
        match expr {
            ast::Expr::Value(value) => {
                let constant = Constant::new(value)?;
                if let Constant::Text(text) = &constant {
                    self.context.charge(0, text.len(), at)?;
                }
                Ok(Term::Constant(constant, at))
            }
            ast::Expr::UnaryOp { op: UnaryOperator::Minus, expr } => Ok(match self.term(expr)? {
                Term::Constant(Constant::Integer(number), _) if number != i128::MIN => {
                    Term::Constant(Constant::Integer(-number), at)
                }
                Term::Constant(Constant::Float(number), _) => Term::Constant(Constant::Float(-number), at),
                term => Expr { kind: ExprKind::Negate(Box::new(term.into_value()?)), position: at }.into(),
            }),
            ast::Expr::Interval(interval) => {
                let (number, unit) = (self.term(&interval.value)?, interval.leading_field.as_ref());
                let unit =
                    unit.filter(|_| interval.last_field.is_none() && interval.leading_precision.is_none());
                match number.constant().zip(unit).and_then(|(number, unit)| Interval::new(number, unit)) {
                    Some(interval) => Ok(Term::Constant(Constant::Interval(interval), at)),
                    None => Err(Error::at(at, "invalid interval")
                        .hint("use an integer and a unit from seconds to years, e.g. INTERVAL 5 MINUTE")),
                }
            }
            ast::Expr::BinaryOp { left, op: BinaryOperator::StringConcat, right } => {
                call("concat", self.terms([&**left, right])?)
            }
            ast::Expr::Tuple(list) => call("tuple", self.terms(list)?),
            ast::Expr::Array(array) => call("array", self.terms(&array.elem)?),
            ast::Expr::Case { operand, conditions, else_result, .. } => {
                call("multiIf", self.case(operand.as_deref(), conditions, else_result.as_deref(), at)?)
            }
            ast::Expr::Cast {
                kind: CastKind::Cast | CastKind::DoubleColon,
                expr,
                data_type,
                format: None,
            } => {
                let name = match data_type {
                    DataType::Custom(name, parameters) if parameters.is_empty() => object_name(name).text,
                    _ => String::new(),
                };
                let found =
                    TYPES.iter().find(|(names, _)| names.iter().any(|it| it.eq_ignore_ascii_case(&name)));
                let Some((_, function)) = found else {
                    return Err(unsupported(
                        at,
                        "this type",
                        "use String, Int64, UInt64, Float64, Date or DateTime",
                    ));
                };
                self.scalar_call(function, vec![self.term(expr)?], at)
            }
            ast::Expr::CompoundFieldAccess { root, access_chain } => self.element(root, access_chain, at),
            ast::Expr::Subquery(query) => {
                Ok(Callee::Subquery(self.subquery(query, at)?).with(vec![], at).into())
            }
            ast::Expr::Lambda(_) => Err(Error::at(at, "a lambda is not allowed here")
                .hint("pass it as the first argument of a function such as arrayMap")),
            _ => Err(unsupported(at, "this expression", "SHOW FUNCTIONS lists the functions")),
        }
    }

    fn arithmetic(self, left: Term, op: &BinaryOperator, right: Term) -> Result<Term, Error> {
        let at = left.position();
        if let Some((left, right)) = left.constant().zip(right.constant())
            && let Some(result) = left.apply(op, right, self.context.clock, at)?
        {
            return Ok(Term::Constant(result, at));
        }
        let sign = if *op == BinaryOperator::Minus { -1 } else { 1 };
        if let Some(Constant::Interval(interval)) = right.constant()
            && matches!(op, BinaryOperator::Plus | BinaryOperator::Minus)
            && let Some(interval) = interval.times(sign)
        {
            let add = |time, (function, count): (&str, i64)| {
                scalar(function, vec![time, Literal::Integer(count.into()).into()], at)
            };
            return Ok(interval.additions().fold(left.into_value()?, add).into());
        }
        let operator = arithmetic(op).ok_or_else(|| Error::at(at, "expected an arithmetic operator"))?;
        let kind =
            ExprKind::Arithmetic(Box::new(left.into_value()?), operator, Box::new(right.into_value()?));
        Ok(Expr { kind, position: at }.into())
    }

    /// The arguments of `multiIf` for a `CASE`.
    fn case(
        self,
        operand: Option<&ast::Expr>,
        cases: &[CaseWhen],
        otherwise: Option<&ast::Expr>,
        at: Position,
    ) -> Result<Vec<Term>, Error> {
        let mut arguments = vec![];
        for CaseWhen { condition, result } in cases {
            let condition = match operand {
                Some(operand) => self.compare(operand, Operator::Equal, [condition])?,
                None => self.predicate(condition)?,
            };
            arguments.extend([Callee::Condition(condition).with(vec![], at).into(), self.term(result)?]);
        }
        arguments.push(otherwise.map_or(Ok(Term::Constant(Constant::Null, at)), |expr| self.term(expr))?);
        Ok(arguments)
    }

    /// Lowers `name.name[index][index]`.
    fn element(self, root: &ast::Expr, chain: &[AccessExpr], at: Position) -> Result<Term, Error> {
        let this = self.deeper(chain.len(), at)?;
        let (mut parts, mut rest) = (identifier(root).unwrap_or_default().to_vec(), chain);
        while let ([AccessExpr::Dot(ast::Expr::Identifier(part)), after @ ..], [_, ..]) = (rest, &*parts) {
            parts.push(part.clone());
            rest = after;
        }
        let mut value =
            if parts.is_empty() { this.value(root)? } else { this.name(&parts, at)?.into_value()? };
        for access in rest {
            let AccessExpr::Subscript(Subscript::Index { index }) = access else {
                return Err(unsupported(at, "this kind of access", "use arraySlice or tupleElement"));
            };
            value = scalar("arrayElement", vec![value, this.value(index)?], at);
        }
        Ok(value.into())
    }

    pub(super) fn lambda(self, lambda: &LambdaFunction) -> Result<Term, Error> {
        let mut variables = self.variables.to_vec();
        variables.extend(lambda.params.iter().map(|parameter| parameter.name.value.as_str()));
        if variables.len() > VARIABLES.len() || lambda.params.iter().any(|it| it.data_type.is_some()) {
            let hint =
                format!("nested lambdas can have {} parameters in total, without types", VARIABLES.len());
            return Err(error_at(&lambda.body, "invalid lambda parameters").hint(hint));
        }
        let body = Lowerer { variables: &variables, ..self }.value(&lambda.body)?;
        let at = body.position;
        Ok(Callee::Lambda(self.variables.len()..variables.len()).with(vec![body], at).into())
    }

    pub(super) fn subquery(self, query: &ast::Query, at: Position) -> Result<Arc<Subquery>, Error> {
        let Some(composer) = self.context.composer else {
            return Err(Error::at(at, "a subquery is not allowed here").hint("compare with literal values"));
        };
        composer.subquery(self.query(query)?).map(Arc::new)
    }
}

fn arithmetic(op: &BinaryOperator) -> Option<Arithmetic> {
    Some(match op {
        BinaryOperator::Plus => Arithmetic::Add,
        BinaryOperator::Minus => Arithmetic::Subtract,
        BinaryOperator::Multiply => Arithmetic::Multiply,
        BinaryOperator::Divide => Arithmetic::Divide,
        BinaryOperator::Modulo => Arithmetic::Modulo,
        _ => return None,
    })
}
