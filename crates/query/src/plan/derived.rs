//! Plans a `SELECT` over subqueries. Their columns are plain values, so functions have ClickHouse's meaning.

use super::{
    budget::Budget,
    compute::{self, TimeUnit, Values},
    filter::Subjects,
    value,
};
use crate::{
    clock::Clock,
    column::ColumnKind,
    error::{Error, Position},
    relation::{Derived, FillStep, Join, WithFill},
    render::{
        Aggregate, Sql,
        derived::{self, Select, SortKey, alias},
        select::Output,
    },
    selection::{
        Expr, ExprKind, Literal, Predicate, Relation,
        call::{Aggregation, Call, Callee, Sort, Subquery},
    },
};

/// The name resolution context: the columns of the subqueries in `FROM`.
#[derive(Clone, Copy)]
pub(super) struct Inputs<'a> {
    pub(super) sources: &'a [Subquery],
    pub(super) clock: &'a Clock,
    pub(super) budget: &'a Budget,
}

/// Returns the text and the columns of the query.
pub(super) fn plan(
    query: &mut Derived,
    joins: &[(Join, Option<Predicate>)],
    mut inputs: Inputs<'_>,
    first_alias: usize,
) -> Result<(String, Vec<Output>), Error> {
    if query.is_grouped() {
        let keys = query.group_by.clone();
        query.results().into_iter().try_for_each(|expr| check_grouped(expr, &keys))?;
        query.having.iter().flat_map(Predicate::operands).try_for_each(|expr| check_grouped(expr, &keys))?;
    }
    let mut outputs = Vec::with_capacity(query.columns.len());
    for column in &query.columns {
        let output = inputs.compute(&column.value)?;
        let is_key = output.kind == ColumnKind::Metric && query.group_by.contains(&column.value);
        outputs.push(Output { kind: if is_key { ColumnKind::Tag } else { output.kind }, ..output });
    }
    let condition = |predicate: &Option<Predicate>| {
        predicate.as_ref().map(|predicate| { inputs }.condition(predicate)).transpose()
    };
    let selected = |expr: &Expr| query.columns.iter().position(|column| column.value == *expr);
    // ClickHouse would take a number for a column position, so constants must not stand alone.
    let key = |expr: &Expr| match selected(expr) {
        Some(index) => Ok(outputs[index].like(alias(first_alias + index))),
        None if expr.is_literal() => Ok(Output::tag(Sql::text(""))),
        None => { inputs }.compute(expr),
    };
    let keys =
        |exprs: &[Expr]| exprs.iter().map(|expr| Ok(key(expr)?.sql)).collect::<Result<Vec<_>, Error>>();
    let mut select = Select {
        distinct: query.distinct,
        columns: outputs.iter().map(|output| output.sql.clone()).collect(),
        first_alias,
        sources: (inputs.sources.iter().zip(joins))
            .map(|(source, (join, on))| Ok((source.sql.as_str(), *join, condition(on)?)))
            .collect::<Result<_, Error>>()?,
        filter: condition(&query.filter)?,
        group_by: keys(&query.group_by)?,
        having: condition(&query.having)?,
        qualify: condition(&query.qualify)?,
        order_by: vec![],
        limit_by: (query.limit_by.as_ref())
            .map(|by| Ok::<_, Error>((by.limit, by.offset, keys(&by.keys)?)))
            .transpose()?,
        limit: query.limit,
        offset: query.offset,
        calendar: vec![],
    };
    for (sort, fill) in &query.order_by {
        let (value, at) = (key(&sort.value)?, sort.value.position);
        let Some(fill) = fill else {
            select.order_by.extend(sort_keys(sort, value));
            continue;
        };
        let Some(index) = selected(&sort.value) else {
            return Err(Error::at(at, "WITH FILL requires a selected column").hint("add it to SELECT"));
        };
        let is_calendar = value.time_unit() == Some(TimeUnit::Seconds)
            && matches!(fill.step, Some(FillStep::Days(_) | FillStep::Months(_)));
        if is_calendar {
            select.calendar.push((index, inputs.clock.zone()));
        }
        let fill = Some(fill_bounds(fill, value.time_unit(), is_calendar, inputs.clock, at)?);
        select.order_by.push(SortKey { fill, ..SortKey::new(sort, value.sql) });
    }
    Ok((select.render(), outputs))
}

/// Checks that `expr` has one value for each group.
fn check_grouped(expr: &Expr, keys: &[Expr]) -> Result<(), Error> {
    if expr.is_aggregate() || keys.contains(expr) {
        return Ok(());
    }
    if let Some(Callee::Input { .. }) = expr.callee() {
        return Err(Error::at(expr.position, "this column is not in GROUP BY")
            .hint("add it to GROUP BY, or use an aggregate function such as any()"));
    }
    expr.children().into_iter().try_for_each(|child| check_grouped(child, keys))
}

/// Attributes that hold numbers sort by them.
fn sort_keys(sort: &Sort, value: Output) -> impl Iterator<Item = SortKey> {
    let number = value.is_attribute.then(|| Sql::Call("toFloat64OrNull", vec![value.sql.clone()]));
    number.into_iter().chain([value.sql]).map(|sql| SortKey::new(sort, sql))
}

/// `FROM`, `TO` and `STEP` in the type of the sort key. With `is_calendar`, that is `DateTime`.
fn fill_bounds(
    WithFill { from, to, step: fill_step }: &WithFill,
    unit: Option<TimeUnit>,
    is_calendar: bool,
    clock: &Clock,
    at: Position,
) -> Result<[Option<Sql>; 3], Error> {
    let bound = |literal: &Literal| {
        let Some(unit) = unit else { return value::number(literal, at) };
        let micros = clock.micros(literal).ok_or_else(|| {
            Error::at(at, "invalid timestamp in WITH FILL").hint("e.g. now() - 300, '2026-01-02 03:04:05'")
        })?;
        let seconds = Sql::Integer((micros / 1_000_000).into());
        Ok(match unit {
            TimeUnit::Micros => Sql::Integer(micros.into()),
            TimeUnit::Seconds if !is_calendar => seconds,
            TimeUnit::Seconds => Output::time(seconds).date_time(clock.zone()),
            TimeUnit::Date => Sql::Call("toDate", vec![Output::time(seconds).date_time(clock.zone())]),
        })
    };
    let step = |step: FillStep| {
        let interval = |name, count: i64| Ok(Sql::Call(name, vec![Sql::Integer(count.into())]));
        match (step, unit) {
            (FillStep::Number(number), _) if number.fract() == 0.0 => Ok(Sql::Integer(number as i128)),
            (FillStep::Number(number), _) => Ok(Sql::Float(number)),
            (FillStep::Micros(micros), Some(TimeUnit::Micros)) => Ok(Sql::Integer(micros.into())),
            (FillStep::Micros(micros), Some(TimeUnit::Seconds)) if micros % 1_000_000 == 0 => {
                Ok(Sql::Integer((micros / 1_000_000).into()))
            }
            (FillStep::Days(days), Some(TimeUnit::Seconds | TimeUnit::Date)) => {
                interval("toIntervalDay", days)
            }
            (FillStep::Months(months), Some(TimeUnit::Seconds | TimeUnit::Date)) => {
                interval("toIntervalMonth", months)
            }
            _ => Err(Error::at(at, "the interval does not fit this column").hint("use a number as the STEP")),
        }
    };
    let [from, to] = [from, to].map(|literal| literal.as_ref().map(bound).transpose());
    Ok([from?, to?, fill_step.map(step).transpose()?])
}

impl Inputs<'_> {
    fn aggregate(&mut self, aggregation: &Aggregation, call: &Call, at: Position) -> Result<Output, Error> {
        let Aggregation { function, parameters, is_conditional, window } = aggregation;
        let arguments = self.arguments(call)?;
        let output = compute::result(*function, &arguments, at)?;
        let aggregate = Aggregate {
            function: function.name,
            combinators: if *is_conditional { "If" } else { "" },
            parameters: compute::parameters(parameters, at)?,
            arguments: arguments.into_iter().map(|argument| argument.sql).collect(),
        };
        let Some(window) = window else {
            return Ok(Output { sql: derived::aggregate(&aggregate), ..output });
        };
        let (mut partition_by, mut order_by) = (vec![], vec![]);
        for expr in &window.partition_by {
            partition_by.push(self.compute(expr)?.sql);
        }
        for sort in &window.order_by {
            order_by.extend(sort_keys(sort, self.compute(&sort.value)?));
        }
        Ok(Output { sql: derived::window(&aggregate, &partition_by, &order_by, window.frame), ..output })
    }
}

impl Values for Inputs<'_> {
    fn clock(&self) -> &Clock {
        self.clock
    }

    fn budget(&self) -> &Budget {
        self.budget
    }

    fn leaf(&mut self, expr: &Expr) -> Result<Output, Error> {
        if let ExprKind::Call(call) = &expr.kind {
            match &call.callee {
                Callee::Aggregate(aggregation) => return self.aggregate(aggregation, call, expr.position),
                Callee::Input { source, column } => {
                    let input = &self.sources[*source];
                    return Ok(
                        input.columns[*column].like(derived::input(*source, input.first_alias + column))
                    );
                }
                _ => {}
            }
        }
        Err(Error::at(expr.position, "this function requires a table, not a subquery or join")
            .hint("use it in the SELECT that reads the table"))
    }
}

impl Subjects for Inputs<'_> {
    fn compare(&mut self, subject: &Expr, relations: &[Relation]) -> Result<Sql, Error> {
        self.compare_values(subject, relations)
    }

    fn exists(&mut self, subject: &Expr) -> Result<Sql, Error> {
        self.is_set(subject)
    }

    fn holds(&mut self, subject: &Expr) -> Result<Sql, Error> {
        self.is_true(subject)
    }
}

impl SortKey {
    fn new(sort: &Sort, sql: Sql) -> Self {
        Self { sql, descending: sort.descending, nulls_first: sort.nulls_first, fill: None }
    }
}
