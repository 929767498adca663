//! Turns a `SELECT` over one table into a [`Selection`].
//!
//! A selection filters, groups and aggregates by any expression. What it cannot do runs after that: functions
//! of groups, windows, `LIMIT BY` and `WITH FILL`. A `SELECT` with one of those is split into a selection of
//! the values that they need, and a query over its result.

use metaflow_schema::{catalog::LogicalTable, metrics::Source as MetricSource};

use crate::{
    error::Error,
    functions::Signature,
    relation::{Derived, Query, UNLIMITED},
    render::derived::COLUMNS_MAX,
    selection::{
        Aggregate, Arithmetic, Column, Expr, ExprKind, Literal, Order, Predicate, Relation, Selection, Step,
        call::Callee,
    },
};

/// What a selection can evaluate.
struct Shape {
    family: &'static LogicalTable,
    keys: Vec<Expr>,
    is_grouped: bool,
}

/// `query` has the table as its only source, and refers to its columns as fields.
pub(super) fn lower(
    mut query: Box<Derived>,
    family: &'static LogicalTable,
    series_limit: Option<u64>,
) -> Result<Query, Error> {
    let Some(Query::Table(table)) = query.sources.pop().map(|source| source.query) else {
        return Err(Error::new("expected a table"));
    };
    let (step, is_grouped) = (find_step(&query)?, query.is_grouped());
    let shape = Shape { family, keys: std::mem::take(&mut query.group_by), is_grouped };
    if step.is_none() {
        shape.check_rates(&mut query)?;
    }
    let mut selection = Selection {
        filter: query.filter.take(),
        group_by: shape.keys.clone(),
        having: query.having.take_if(|having| shape.can_filter(having)),
        step,
        series_limit,
        limit: UNLIMITED,
        ..*table
    };
    let is_plain = query.having.is_none()
        && query.qualify.is_none()
        && query.limit_by.is_none()
        && query.order_by.iter().all(|(sort, fill)| !sort.nulls_first && fill.is_none());
    if is_plain && query.results().into_iter().all(|expr| shape.can_select(expr)) {
        let Derived { distinct, columns, order_by, limit, offset, .. } = *query;
        let order_by =
            order_by.into_iter().map(|(it, _)| Order { value: it.value, descending: it.descending });
        let order_by = order_by.collect();
        return Ok(Query::Table(Box::new(Selection {
            distinct,
            columns,
            order_by,
            limit,
            offset,
            ..selection
        })));
    }
    query.results().into_iter().for_each(|expr| shape.extract(expr, &mut selection.columns));
    query.filter = query.having.take();
    let conditions = query.filter.iter_mut().flat_map(Predicate::operands_mut);
    conditions.for_each(|expr| shape.extract(expr, &mut selection.columns));
    if selection.columns.is_empty() || selection.is_grouped() != is_grouped {
        selection = selection.select([if is_grouped {
            Aggregate::Count.into()
        } else {
            Expr::from(Literal::Integer(0))
        }]);
    }
    if selection.columns.len() > COLUMNS_MAX {
        return Err(Error::new("the query is too complex: it uses too many values").hint("split the query"));
    }
    query.sources.push(Query::Table(Box::new(selection)).into());
    Ok(Query::Derived(query))
}

/// Finds the query's time bucket.
fn find_step(query: &Derived) -> Result<Option<Step>, Error> {
    let exprs = query.columns.iter().map(|column| &column.value).chain(&query.group_by);
    let mut steps = exprs.filter_map(|expr| Some((expr.step()?, expr.position)));
    let first = steps.next().map(|(step, _)| step);
    match steps.find(|(step, _)| Some(*step) != first) {
        Some((_, at)) => {
            Err(Error::at(at, "conflicting time buckets").hint("a query can only have one bucket definition"))
        }
        None => Ok(first),
    }
}

impl Shape {
    /// A rate divides by the bucket width or the whole time range, which fit no group such as a weekday.
    fn check_rates(&self, query: &mut Derived) -> Result<(), Error> {
        let is_time = |expr: &Expr| match &expr.kind {
            ExprKind::Field(name) => matches!(name.as_str(), "time" | "start_time" | "end_time"),
            _ => false,
        };
        let is_counter = |name: &str| {
            self.family
                .metric(name)
                .is_some_and(|it| matches!(it.source, MetricSource::Counter(_) | MetricSource::Rows))
        };
        let is_rate = |expr: &Expr| match &expr.kind {
            ExprKind::PerSecond(_) | ExprKind::Seconds => true,
            ExprKind::Aggregate(function, _) => {
                matches!(&**function, Aggregate::Avg(name) if is_counter(&name.text))
            }
            _ => false,
        };
        let position = |expr: &mut Expr| expr.contains(&is_rate).then_some(expr.position);
        let rate = query.results().into_iter().find_map(position);
        let rate =
            rate.or_else(|| query.having.iter_mut().flat_map(Predicate::operands_mut).find_map(position));
        match rate.filter(|_| self.keys.iter().any(|key| !is_time(key) && key.contains(&is_time))) {
            Some(at) => Err(Error::at(at, "a rate over time requires buckets of a fixed width")
                .hint("group by time(time, N) or toStartOfDay(time), or use Sum")),
            None => Ok(()),
        }
    }

    fn can_select(&self, expr: &Expr) -> bool {
        match expr.callee() {
            _ if expr.is_aggregate() || self.keys.contains(expr) => true,
            Some(_) => !self.is_grouped && !expr.contains(&Expr::is_window),
            None => expr.children().into_iter().all(|child| self.can_select(child)),
        }
    }

    /// Whether a selection's `having` supports the predicate: tags against literals, and numeric aggregates
    /// against numbers or each other.
    fn can_filter(&self, predicate: &Predicate) -> bool {
        let is_tag = |expr: &Expr| {
            matches!(expr.kind, ExprKind::Field(_) | ExprKind::EnumName(_) | ExprKind::NodeType(_))
                || expr.step().is_some()
        };
        match predicate {
            Predicate::All(terms) | Predicate::Any(terms) => terms.iter().all(|term| self.can_filter(term)),
            Predicate::Not(inner) => self.can_filter(inner),
            Predicate::Exists(subject) => {
                is_tag(subject) || !matches!(subject.kind, ExprKind::Call(_)) && self.can_select(subject)
            }
            Predicate::Holds(_) => false,
            Predicate::Compare(subject, relations) => relations.iter().all(|Relation { values, .. }| {
                let are_literals = values.iter().all(Expr::is_literal);
                let are_numbers = self.is_number(subject) && values.iter().all(|value| self.is_number(value));
                (is_tag(subject) && are_literals) || (are_numbers && (are_literals || values.len() == 1))
            }),
        }
    }

    /// Whether `expr` is arithmetic on numeric aggregates.
    fn is_number(&self, expr: &Expr) -> bool {
        match &expr.kind {
            ExprKind::Literal(literal) => literal.is_number(),
            ExprKind::Aggregate(function, _) => match &**function {
                // The extremes of other columns may be timestamps.
                Aggregate::Max(name) | Aggregate::Min(name) => self.family.metric(&name.text).is_some(),
                other => !matches!(other, Aggregate::Any(_) | Aggregate::TopK { .. }),
            },
            ExprKind::Call(call) => match &call.callee {
                Callee::Aggregate(aggregation) if expr.is_aggregate() => {
                    matches!(aggregation.function.signature, Signature::Number | Signature::Measure)
                }
                _ => false,
            },
            ExprKind::Field(_) | ExprKind::EnumName(_) | ExprKind::NodeType(_) | ExprKind::IconId(_) => false,
            _ => expr.children().into_iter().all(|child| self.is_number(child)),
        }
    }

    /// Moves the largest parts of `expr` that the selection can evaluate to its columns.
    fn extract(&self, expr: &mut Expr, columns: &mut Vec<Column>) {
        let needs_table = |part: &Expr| match &part.kind {
            ExprKind::Field(_) | ExprKind::Seconds | ExprKind::NodeType(_) | ExprKind::IconId(_) => true,
            kind => part.is_aggregate() || matches!(kind, ExprKind::PerSecond(_)),
        };
        // Constants stay, because many functions require them.
        if !expr.contains(&needs_table) {
            return;
        }
        let has_variable = || expr.contains(&|part| matches!(part.callee(), Some(Callee::Variable(_))));
        let is_lambda = matches!(expr.callee(), Some(Callee::Lambda(_)));
        let is_whole = expr.is_aggregate() || self.keys.contains(expr);
        if is_whole || (self.can_select(expr) && !is_lambda && !has_variable()) {
            let input = |column| Callee::Input { source: 0, column }.with(vec![], expr.position);
            let known = columns.iter().position(|column| column.value == *expr);
            let input = input(known.unwrap_or(columns.len()));
            let value = std::mem::replace(expr, input);
            let name = value.as_field().map_or_else(|| "this expression".to_owned(), |field| field.text);
            return columns.extend(known.is_none().then_some(Column { name, value }));
        }
        if let ExprKind::PerSecond(value) = &mut expr.kind {
            let seconds = Box::new(Expr { kind: ExprKind::Seconds, position: expr.position });
            let value = std::mem::replace(value, seconds.clone());
            expr.kind = ExprKind::Arithmetic(value, Arithmetic::Divide, seconds);
        }
        expr.children_mut().into_iter().for_each(|child| self.extract(child, columns));
    }
}
