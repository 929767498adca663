//! Accessors for parsed expressions. None of them recurses, because the parser does not bound the depth of
//! operator chains such as `1 + 1 + 1`.

use sqlparser::{
    ast::{BinaryOperator, Expr, Ident, ObjectName, ObjectNamePart, Query, SetExpr},
    tokenizer::Location,
};

use crate::{
    error::{Error, Position},
    selection::Name,
};

/// Fallback position for nodes without a span.
const QUERY_START: Location = Location { line: 1, column: 1 };

/// The start of an expression, or of the query if the expression has no span.
pub(super) fn start(mut expr: &Expr) -> Position {
    let location = loop {
        expr = match expr {
            Expr::BinaryOp { left, .. } | Expr::AnyOp { left, .. } | Expr::AllOp { left, .. } => left,
            Expr::UnaryOp { expr, .. }
            | Expr::Nested(expr)
            | Expr::IsNull(expr)
            | Expr::IsNotNull(expr)
            | Expr::IsTrue(expr)
            | Expr::IsNotTrue(expr)
            | Expr::IsFalse(expr)
            | Expr::IsNotFalse(expr)
            | Expr::IsDistinctFrom(expr, _)
            | Expr::IsNotDistinctFrom(expr, _)
            | Expr::Like { expr, .. }
            | Expr::ILike { expr, .. }
            | Expr::RLike { expr, .. }
            | Expr::Between { expr, .. }
            | Expr::In { expr, .. }
            | Expr::CompoundFieldAccess { root: expr, .. }
            | Expr::Cast { expr, .. } => expr,
            Expr::Tuple(list) if !list.is_empty() => &list[0],
            Expr::Array(array) if !array.elem.is_empty() => &array.elem[0],
            Expr::Interval(interval) => &interval.value,
            Expr::Lambda(lambda) => &lambda.body,
            Expr::Identifier(ident) => break ident.span.start,
            Expr::CompoundIdentifier(idents) if !idents.is_empty() => break idents[0].span.start,
            Expr::Value(value) => break value.span.start,
            Expr::Function(function) => return object_name(&function.name).position,
            Expr::Subquery(query) | Expr::Exists { subquery: query, .. } => return query_start(query),
            Expr::Case { case_token, .. } => break case_token.0.span.start,
            _ => break QUERY_START,
        };
    };
    location.into()
}

pub(super) fn query_start(query: &Query) -> Position {
    body_start(&query.body)
}

/// The position of the first `SELECT`.
pub(super) fn body_start(mut body: &SetExpr) -> Position {
    loop {
        body = match body {
            SetExpr::Select(select) => return select.select_token.0.span.into(),
            SetExpr::Query(query) => &query.body,
            SetExpr::SetOperation { left, .. } => left,
            _ => return QUERY_START.into(),
        };
    }
}

/// An error located at the start of `expr`.
pub(super) fn error_at(expr: &Expr, message: impl Into<String>) -> Error {
    Error::at(start(expr), message)
}

pub(super) fn unsupported(at: Position, what: &str, suggestion: &str) -> Error {
    Error::at(at, format!("{what} is not supported")).hint(suggestion)
}

pub(super) fn too_deep(at: Position) -> Error {
    Error::at(at, "the query is nested too deeply").hint("name its parts with aliases or WITH, or split it")
}

/// Strips parentheses.
pub(super) fn strip_parens(mut expr: &Expr) -> &Expr {
    while let Expr::Nested(inner) = expr {
        expr = inner;
    }
    expr
}

/// The parts of the identifier in `expr`.
pub(super) fn identifier(expr: &Expr) -> Option<&[Ident]> {
    match strip_parens(expr) {
        Expr::Identifier(ident) => Some(std::slice::from_ref(ident)),
        Expr::CompoundIdentifier(idents) => Some(idents),
        _ => None,
    }
}

pub(super) fn dotted<'a>(parts: impl IntoIterator<Item = &'a Ident>) -> String {
    parts.into_iter().map(|ident| ident.value.as_str()).collect::<Vec<_>>().join(".")
}

pub(super) fn object_name(name: &ObjectName) -> Name {
    let parts = || name.0.iter().filter_map(ObjectNamePart::as_ident);
    Name { text: dotted(parts()), position: parts().next().map_or(QUERY_START, |it| it.span.start).into() }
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
