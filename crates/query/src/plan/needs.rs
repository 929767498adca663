//! What a query's aggregates need from the rows, which decides the tables that can serve it.

use metaflow_schema::{catalog::LogicalTable, metrics::Source};

use super::context::{Context, MINUTE};
use crate::{
    render::{Sql, select::Output},
    selection::{Aggregate as Function, Arithmetic, Expr, ExprKind, call::Aggregation},
};

/// What a query's aggregates need from the rows.
#[derive(Debug, Default)]
pub(super) struct Needs {
    /// The longest interval of rows that still gives their result, if there is one. 0 means raw rows.
    pub(super) interval_max: Option<i64>,
    /// The conditions of aggregates such as `sumIf`, and other arguments that a rollup must have as tags.
    pub(super) conditions: Vec<Sql>,
    /// Whether a counter is added up.
    pub(super) has_total: bool,
    /// Whether something is divided by the length of the whole range.
    pub(super) has_rate: bool,
    /// Whether the length of the range or of a bucket is used.
    pub(super) has_duration: bool,
    /// Whether names are looked up before the limit.
    pub(super) sorts_by_name: bool,
    /// See [`crate::Coverage::has_level`].
    pub(super) has_level: bool,
}

impl Needs {
    /// Records what an aggregate needs.
    pub(super) fn require(&mut self, context: &Context<'_>, function: &Function) {
        use Function as F;
        let name = match function {
            F::Distinct { tags, .. } | F::TopK { tags, .. } | F::Any(tags) => {
                let Some(time) = tags.iter().find(|tag| tag.text == "time") else { return };
                time
            }
            F::Count | F::Keys(_) => return self.interval_max = Some(0),
            F::Sum(name) | F::Avg(name) | F::Mean(name) | F::Max(name) | F::Min(name) | F::Stddev(name) => {
                name
            }
            F::Spread(name) | F::RelativeSpread(name) | F::Last(name) | F::Distribution(name) => name,
            F::Quantile { metric, .. } | F::Apdex { metric, .. } => metric,
            F::CountUpTo { metric, .. } | F::Histogram { metric, .. } => metric,
        };
        let source = context.family.metric(&name.text).map(|metric| metric.source);
        let interval = match (function, source) {
            // Only the agent knows the distinct flows of a minute. Rollups may add up those of its seconds.
            (_, Some(Source::Counter(["flow_load"]))) => 0,
            (F::Sum(_) | F::Avg(_), Some(Source::Counter(_))) => return self.has_total = true,
            (F::Sum(_) | F::Avg(_), Some(Source::Latency { .. } | Source::Ratio { .. })) => return,
            (F::Max(_), Some(Source::Latency { .. } | Source::SingleLatency { .. })) => return,
            (F::Max(_) | F::Min(_), None) => return,
            (F::Mean(_) | F::Last(_), Some(Source::Latency { .. })) => 0,
            // Rollups have only this latency's histogram.
            (_, Some(Source::Latency { prefix: "rrt" })) => return,
            // It is sampled once per minute, in any table.
            (F::Max(_), Some(Source::Counter(["pending"]))) => MINUTE,
            (F::Distinct { .. }, None) | (_, Some(Source::Counter(_) | Source::Ratio { .. })) => {
                context.unit()
            }
            _ => 0,
        };
        self.interval_max = Some(self.interval_max.map_or(interval, |it| it.min(interval)));
    }

    /// Records what one of ClickHouse's aggregates needs. Its arguments are computed for each row, so it
    /// needs the raw ones, unless it only adds up counters or ignores how often a tag's value occurs.
    pub(super) fn require_for_call(
        &mut self,
        context: &Context<'_>,
        call: &Aggregation,
        arguments: &[Expr],
        planned: &[Output],
    ) {
        const OF_SETS: [&str; 8] =
            ["min", "max", "any", "uniq", "uniqExact", "uniqCombined", "uniqHLL12", "groupUniqArray"];
        if OF_SETS.contains(&call.function.name) {
            return self.conditions.extend(planned.iter().map(|it| it.sql.clone()));
        }
        if call.function.name != "sum" || !arguments.first().is_some_and(|it| is_additive(context.family, it))
        {
            self.interval_max = Some(0);
        }
        self.conditions.extend(planned.last().filter(|_| call.is_conditional).map(|it| it.sql.clone()));
    }
}

/// Whether an expression's value for a rollup row is the sum of those for its raw rows.
fn is_additive(family: &'static LogicalTable, expr: &Expr) -> bool {
    let is_constant = |expr: &Expr| matches!(expr.kind, ExprKind::Literal(_));
    match &expr.kind {
        ExprKind::Field(name) => family.metric(name).is_some_and(
            |metric| matches!(metric.source, Source::Counter(columns) if columns != ["flow_load"]),
        ),
        ExprKind::Arithmetic(left, operator, right) => match operator {
            Arithmetic::Add | Arithmetic::Subtract => is_additive(family, left) && is_additive(family, right),
            Arithmetic::Multiply if is_constant(left) => is_additive(family, right),
            Arithmetic::Multiply | Arithmetic::Divide => is_additive(family, left) && is_constant(right),
            Arithmetic::Modulo => false,
        },
        _ => false,
    }
}
