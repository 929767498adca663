//! How each kind of metric is summed, sampled and displayed.
//!
//! Counters and ratios are sampled per interval: all rows of an interval form one sample, because the number
//! of rows depends on how many tags the interval was split by. Latencies are sampled per request: a log's
//! row has one, with its weight, and a row of metrics has a histogram. Only a flow has just its average.

use metaflow_schema::{
    Table,
    catalog::LogicalTable,
    metrics::{COMPUTED, Metric, Source},
};

use crate::render::{Aggregate, Registry, Sql};

/// The inputs to functions such as `Max` and `Percentile`.
pub(crate) enum Samples {
    /// One value per row that satisfies `keep`.
    Rows { value: Sql, keep: Sql, weight: Option<Sql> },
    /// An array with one value per interval.
    Intervals { values: Sql },
}

/// The latency histogram of one row.
pub(crate) struct Histogram {
    /// An array of distinct latencies.
    pub(crate) latencies: Sql,
    /// An array with the request count for each latency.
    pub(crate) counts: Sql,
    /// The total number of requests with a latency.
    pub(crate) all: Sql,
}

/// A metric bound to a table.
#[derive(Clone, Copy)]
pub(crate) struct TableMetric {
    pub(crate) metric: &'static Metric,
    pub(crate) family: &'static LogicalTable,
    pub(crate) table: &'static Table,
}

impl TableMetric {
    /// The sum over rows, or `None` for ratios, which are not additive.
    pub(crate) fn sum(self, registry: &mut Registry) -> Option<Sql> {
        let value = match self.metric.source {
            Source::Ratio { numerator, denominator: [], .. } => self.columns(numerator),
            Source::Counter(columns) => self.total(columns),
            Source::Latency { prefix } => self.part(prefix, "_sum"),
            Source::SingleLatency { column } => self.weighted(self.column(column)),
            Source::Rows => return Some(registry.aggregate(plain("count", vec![]))),
            Source::Ratio { .. } => return None,
        };
        Some(registry.aggregate(plain("sum", vec![value])))
    }

    /// The weighted mean, or null if there are no samples. Returns `None` for counters, whose mean is a rate
    /// over time.
    pub(crate) fn mean(self, registry: &mut Registry) -> Option<Sql> {
        if let Some(column) = self.metric.source.gauge() {
            let arguments = vec![self.column(column), Sql::Integer(1)];
            return Some(registry.aggregate(Aggregate::new("avg", "OrNullIf", arguments)));
        }
        let mut sum = |value| registry.aggregate(plain("sum", vec![value]));
        Some(match self.metric.source {
            Source::Counter(_) | Source::Rows => return None,
            Source::Latency { prefix } => {
                let total = sum(self.part(prefix, "_sum"));
                total.divided_by(sum(self.part(prefix, "_count")))
            }
            Source::SingleLatency { column } => {
                let total = sum(self.weighted(self.column(column)));
                let rows = counted(self.weight(), positive(self.column(column)));
                total.divided_by(registry.aggregate(rows))
            }
            Source::Ratio { numerator, denominator, percentage } => {
                let total = sum(self.columns(numerator));
                clamped(total.divided_by(sum(self.columns(denominator))), percentage)
            }
        })
    }

    /// The stored maximum, or `None` if it is simply the largest sample.
    pub(crate) fn maximum(self, registry: &mut Registry) -> Option<Sql> {
        let Source::Latency { prefix } = self.metric.source else { return None };
        let keep = positive(self.part(prefix, "_count"));
        Some(registry.aggregate(Aggregate::new("max", "OrNullIf", vec![self.part(prefix, "_max"), keep])))
    }

    pub(crate) fn samples(self, registry: &mut Registry) -> Samples {
        if let Some(column) = self.metric.source.gauge() {
            return Samples::Rows { value: self.column(column), keep: Sql::Integer(1), weight: None };
        }
        match self.metric.source {
            Source::Latency { prefix } => {
                let count = self.part(prefix, "_count");
                Samples::Rows {
                    value: Sql::Infix("/", vec![self.part(prefix, "_sum"), count.clone()]),
                    keep: positive(count.clone()),
                    weight: Some(count),
                }
            }
            Source::SingleLatency { column } => {
                let value = self.column(column);
                Samples::Rows { keep: positive(value.clone()), value, weight: self.weight() }
            }
            Source::Counter(columns) => Samples::Intervals {
                values: self.by_interval(vec![self.total(columns)], registry).element(2),
            },
            Source::Rows => {
                let one = Sql::Call("toUInt64", vec![Sql::Integer(1)]);
                Samples::Intervals { values: self.by_interval(vec![one], registry).element(2) }
            }
            Source::Ratio { numerator, denominator, percentage } => {
                let both = vec![self.columns(numerator), self.columns(denominator)];
                let sums = self.by_interval(both, registry);
                let quotient = Sql::Infix("/", vec![Sql::Variable("n"), Sql::Variable("d")]);
                let quotients = Sql::Call(
                    "arrayMap",
                    vec![
                        Sql::Lambda(&["n", "d"], Box::new(clamped(quotient, percentage))),
                        sums.clone().element(2),
                        sums.clone().element(3),
                    ],
                );
                // The ratio is undefined for intervals with a zero denominator.
                let keep = Sql::Infix(">", vec![Sql::Variable("d"), Sql::Integer(0)]);
                let values = Sql::Call(
                    "arrayFilter",
                    vec![Sql::Lambda(&["q", "d"], Box::new(keep)), quotients, sums.element(3)],
                );
                Samples::Intervals { values }
            }
        }
    }

    /// The per-row histogram, or `None` if only averages are stored.
    pub(crate) fn histogram(self) -> Option<Histogram> {
        let Source::Latency { prefix } = self.metric.source else { return None };
        let part = |suffix| computed(self.family, &format!("{prefix}_{suffix}"));
        let (latencies, counts) = (part("delays")?, part("counts")?);
        Some(Histogram { latencies, counts, all: self.part(prefix, "_count") })
    }

    /// The number of requests or spans that a row stands for, if the table is a log that may be sampled.
    pub(crate) fn weight(self) -> Option<Sql> {
        weight(self.family)
    }

    fn weighted(self, value: Sql) -> Sql {
        self.weight().into_iter().fold(value, |value, weight| Sql::Infix("*", vec![value, weight]))
    }

    /// What a row adds to a counter. The computed ones have their weight already.
    fn total(self, columns: &[&str]) -> Sql {
        let is_computed = columns.iter().any(|column| computed(self.family, column).is_some());
        if is_computed { self.columns(columns) } else { self.weighted(self.columns(columns)) }
    }

    /// `(intervals, sums, ...)`, ordered by interval.
    fn by_interval(self, values: Vec<Sql>, registry: &mut Registry) -> Sql {
        let second = Sql::Call("toUnixTimestamp", vec![Sql::Column("time")]);
        let interval = match sample_seconds(self.table) {
            1 => second,
            seconds => Sql::Call("intDiv", vec![second, Sql::Integer(i128::from(seconds))]),
        };
        let mut arguments = vec![Sql::Array(vec![interval])];
        arguments.extend(values.into_iter().map(|value| Sql::Array(vec![value])));
        registry.aggregate(plain("sumMappedArrays", arguments))
    }

    pub(crate) fn part(self, prefix: &str, suffix: &str) -> Sql {
        stored(self.family, &format!("{prefix}{suffix}"))
    }

    pub(crate) fn column(self, column: &str) -> Sql {
        stored(self.family, column)
    }

    fn columns(self, columns: &[&str]) -> Sql {
        sum_of_columns(columns, self.family)
    }
}

/// Seconds per counter sample: the table's interval, or one minute for flows, which are reported every
/// minute.
pub(crate) fn sample_seconds(table: &Table) -> u32 {
    table.interval.unwrap_or(if table.name == "l4_flow_log" { 60 } else { 1 })
}

/// Seconds that one row aggregates; a narrower time bucket would overcount. `None` if each row is a single
/// event.
pub(crate) fn row_seconds(table: &Table) -> Option<u32> {
    // Log tables have no interval, but the agent reports these two every minute and every ten seconds.
    let of_log = [("l4_flow_log", 60), ("device", 10)].into_iter().find(|(name, _)| *name == table.name);
    table.interval.or_else(|| of_log.map(|(_, seconds)| seconds))
}

/// The metric's value for a single row.
pub(crate) fn row_value(metric: &'static Metric, family: &'static LogicalTable) -> Sql {
    match metric.source {
        Source::Ratio { numerator, denominator: [], .. } => sum_of_columns(numerator, family),
        Source::Counter(columns) => sum_of_columns(columns, family),
        Source::Latency { prefix } => {
            let part = |suffix: &str| stored(family, &format!("{prefix}{suffix}"));
            part("_sum").divided_by(part("_count"))
        }
        Source::SingleLatency { column } => stored(family, column),
        Source::Ratio { numerator, denominator, percentage } => clamped(
            sum_of_columns(numerator, family).divided_by(sum_of_columns(denominator, family)),
            percentage,
        ),
        Source::Rows => Sql::Integer(1),
    }
}

/// The unit of a counter's per-second rate.
pub(crate) fn per_second(unit: &str) -> String {
    if unit.is_empty() { "1/s".to_owned() } else { format!("{unit}/s") }
}

fn sum_of_columns(columns: &[&str], family: &'static LogicalTable) -> Sql {
    let mut parts: Vec<Sql> = columns.iter().map(|column| stored(family, column)).collect();
    if parts.len() == 1 { parts.remove(0) } else { Sql::Infix("+", parts) }
}

/// A stored or computed column of the logical table.
fn stored(family: &'static LogicalTable, name: &str) -> Sql {
    computed(family, name)
        .or_else(|| family.metric_column(name).map(Sql::Column))
        // A catalog test checks that every metric's columns exist. NULL keeps a missing one visible and
        // harmless.
        .unwrap_or(Sql::Computed("NULL"))
}

fn computed(family: &'static LogicalTable, name: &str) -> Option<Sql> {
    let found = COMPUTED.iter().find(|(computed, of, _)| *computed == name && *of == family.tables[0].family);
    found.map(|(_, _, expression)| Sql::Computed(expression))
}

pub(crate) fn weight(family: &'static LogicalTable) -> Option<Sql> {
    computed(family, "weight")
}

/// The number of rows that satisfy `keep`, each with its weight.
pub(crate) fn counted(weight: Option<Sql>, keep: Sql) -> Aggregate {
    let function = if weight.is_some() { "sum" } else { "count" };
    Aggregate::new(function, "If", weight.into_iter().chain([keep]).collect())
}

pub(crate) fn plain(function: &'static str, arguments: Vec<Sql>) -> Aggregate {
    Aggregate::new(function, "", arguments)
}

pub(crate) fn positive(value: Sql) -> Sql {
    Sql::Infix(">", vec![value, Sql::Integer(0)])
}

fn clamped(quotient: Sql, percentage: bool) -> Sql {
    if !percentage {
        return quotient;
    }
    // `least` would ignore nulls, and a ratio with a zero denominator must stay null.
    let above = Sql::Infix(">", vec![quotient.clone(), Sql::Integer(1)]);
    Sql::Call("if", vec![above, Sql::Integer(1), quotient])
}
