//! Counts log records and spans from the projections that have their numbers by minute or by hour.
//!
//! ClickHouse only uses those for a query on their own keys. So the rows are first counted by that period,
//! and the planned query adds up those counts. The result is the same for parts that lack the projection.

use metaflow_counting::sql::{Seconds, value_within};
use metaflow_schema::tables::{SERVICE_ADDRESS, STREAM_LABELS};

use super::{
    bucket,
    context::Context,
    counting::describe_read,
    end::End,
    parts::{around, inputs, is_service_address, whole},
    range::END,
};
use crate::render::{
    Registry, Sql,
    parts::{Part, ROW_COUNT},
};

const MINUTE_SECONDS: u32 = 60;
const LABELS: Sql = Sql::Column("labels");

/// A projection with counts.
#[derive(Clone, Copy)]
struct Counts {
    keys: &'static [&'static str],
    /// The key that rounds the time.
    period: &'static str,
    period_seconds: u32,
}

/// Reads them for a planned query.
pub(super) struct StoredCounts<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) registry: &'a mut Registry,
    pub(super) end: End,
}

impl StoredCounts<'_> {
    /// Whether the table has stored counts, and the query needs nothing but those and their keys.
    pub(super) fn suffice(&self) -> bool {
        let mut aggregates = self.registry.aggregates.iter();
        let only_counts = aggregates.all(|it| {
            matches!(
                (it.function, it.combinators, it.arguments.len()),
                ("count", "", 0) | ("count", "If", 1) | ("groupUniqArrayArray", "", 1)
            )
        });
        self.context.grouped && only_counts && self.counts().next().is_some()
    }

    /// Makes the plan read a projection, if one serves any of its range. `filter` lacks the range's bounds.
    pub(super) fn read(&mut self, filter: &[Sql]) -> bool {
        let range = self.end.cut(self.context.range.rows(1));
        let serves = |counts: Counts| {
            let mut periods = whole(&range, counts.period_seconds.into(), u32::MAX);
            if range.end == END {
                periods.end = END;
            }
            (!periods.is_empty() && self.has_only_keys_of(counts, filter)).then_some((counts, periods))
        };
        let Some((counts, periods)) = self.counts().filter(|_| self.suffice()).find_map(serves) else {
            return false;
        };
        self.registry.inputs = inputs(self.registry);
        self.registry.inputs.push(ROW_COUNT);
        for aggregate in self.registry.aggregates.iter_mut().filter(|it| it.function == "count") {
            aggregate.function = "sum";
            aggregate.arguments.insert(0, ROW_COUNT);
        }
        let unit = if counts.period_seconds == MINUTE_SECONDS { "minute" } else { "hour" };
        let source = format!("{}.{} counted by {unit}", self.context.table.database, self.context.table.name);
        self.context.budget.explain(describe_read(&source, &periods));
        let ends = around(&range, &periods).into_iter().map(|end| ("time", end));
        let ranges = [(counts.period, periods)].into_iter().chain(ends);
        self.registry.parts =
            ranges.map(|(time, range)| self.counted_part(counts, time, &range, filter)).collect();
        true
    }

    fn counts(&self) -> impl Iterator<Item = Counts> + use<> {
        self.context.table.projections.iter().filter_map(|projection| {
            let (period, period_seconds) = projection.counted_period()?;
            Some(Counts { keys: projection.columns, period, period_seconds })
        })
    }

    fn has_only_keys_of(&self, Counts { keys, period: _, period_seconds }: Counts, filter: &[Sql]) -> bool {
        let fits = |sql: &Sql, is_service_name: bool| {
            !sql.contains(|part| match part {
                Sql::Column("ip") => !(is_service_name && keys.contains(&SERVICE_ADDRESS)),
                Sql::Column("labels") => !keys.contains(&STREAM_LABELS),
                Sql::Column(key) | Sql::Computed(key) => !keys.contains(key),
                _ => false,
            })
        };
        let address = self.context.table.columns().iter().find(|column| column.name == "ip");
        let has_whole_periods = self.context.bucket_micros.is_some_and(|micros| {
            // Some time zones are not a whole number of hours from UTC.
            let is_aligned =
                period_seconds == MINUTE_SECONDS || bucket::local_days(micros, self.context.clock).is_none();
            is_aligned && micros.is_multiple_of(u64::from(period_seconds) * 1_000_000)
        });
        let bucket = self.context.bucket_key().filter(|_| has_whole_periods);
        let conditions = self.registry.arguments();
        let groups = self.registry.keys.iter().filter(|key| Some(*key) != bucket.as_ref());
        groups.chain(conditions).all(|it| fits(it, address.is_some_and(|ip| is_service_address(it, ip))))
            && filter.iter().all(|it| fits(it, false))
    }

    /// Counts the rows for which the expression `time` is in a range.
    fn counted_part(&self, counts: Counts, time: &str, range: &Seconds, filter: &[Sql]) -> Part {
        let value = |input: &Sql| match input {
            Sql::Column("time") => Sql::Computed(counts.period),
            Sql::Column("ip") => Sql::Computed(SERVICE_ADDRESS),
            Sql::Column("labels") => Sql::Computed(STREAM_LABELS),
            _ => input.clone(),
        };
        let values = self.registry.inputs.iter().map(value).collect();
        let mut filter = Sql::all([&[Sql::Rendered(value_within(time, range))], filter].concat());
        filter.replace(&LABELS, &Sql::Computed(STREAM_LABELS));
        Part { table: self.context.table, registry: Registry::default(), values, filter }
    }
}
