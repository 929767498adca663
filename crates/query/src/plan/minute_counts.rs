//! Counts log records and spans from the projection that has their numbers by minute.
//!
//! ClickHouse only uses it for a query on its own keys. So the rows are first counted by minute, and the
//! planned query adds up those counts. The result is the same for parts that lack the projection.

use metaflow_schema::tables::{MINUTE, MINUTE_COUNTS, SERVICE_ADDRESS};

use super::{
    Planner,
    counting::describe_read,
    parts::{around, is_service_address, whole},
    range::END,
};
use crate::render::{
    Registry, Sql,
    counting::{Seconds, value_within},
    parts::{Part, ROW_COUNT},
};

const MINUTE_SECONDS: i64 = 60;

impl Planner<'_> {
    /// The keys of the projection, if the table has one and the query only counts rows.
    pub(super) fn counted_keys(&self) -> Option<&'static [&'static str]> {
        let only_counts = self.registry.aggregates.iter().all(|it| {
            matches!((it.function, it.combinators, it.arguments.len()), ("count", "", 0) | ("count", "If", 1))
        });
        let projection = self.table.projections.iter().find(|it| it.name == MINUTE_COUNTS)?;
        (self.grouped && only_counts && !self.selection.without_resent).then_some(projection.columns)
    }

    /// Makes the plan read the projection, if it serves any of its range. `filter` lacks the range's bounds.
    pub(super) fn read_minute_counts(&mut self, filter: &[Sql]) -> bool {
        let range = self.range.rows(1);
        let mut minutes = whole(&range, MINUTE_SECONDS, u32::MAX);
        if range.end == END {
            minutes.end = END;
        }
        if minutes.is_empty() || !self.has_only_counted_keys(filter) {
            return false;
        }
        self.registry.inputs = self.inputs();
        self.registry.inputs.push(ROW_COUNT);
        for aggregate in &mut self.registry.aggregates {
            aggregate.function = "sum";
            aggregate.arguments.insert(0, ROW_COUNT);
        }
        let source = format!("{}.{} counted by minute", self.table.database, self.table.name);
        self.budget.explain(describe_read(&source, &minutes));
        let ends = around(&range, &minutes).into_iter().map(|end| self.counted_part("time", &end, filter));
        self.registry.parts = [self.counted_part(MINUTE, &minutes, filter)].into_iter().chain(ends).collect();
        true
    }

    fn has_only_counted_keys(&self, filter: &[Sql]) -> bool {
        let Some(keys) = self.counted_keys() else { return false };
        let fits = |sql: &Sql, has_address: bool| {
            let mut has_all = true;
            sql.walk(&mut |part| match part {
                Sql::Column("ip") => has_all &= has_address,
                Sql::Column(key) | Sql::Computed(key) => has_all &= keys.contains(key),
                _ => {}
            });
            has_all
        };
        let address = self.table.columns().iter().find(|column| column.name == "ip");
        let has_minutes = self.bucket_micros.is_some_and(|micros| micros.is_multiple_of(60_000_000));
        let bucket = self.bucket_key().filter(|_| has_minutes);
        let conditions = self.registry.aggregates.iter().flat_map(|aggregate| &aggregate.arguments);
        let groups = self.registry.keys.iter().filter(|key| Some(*key) != bucket.as_ref());
        groups.chain(conditions).all(|it| fits(it, address.is_some_and(|ip| is_service_address(it, ip))))
            && filter.iter().all(|it| fits(it, false))
    }

    /// Counts the rows for which the expression `time` is in a range.
    fn counted_part(&self, time: &str, range: &Seconds, filter: &[Sql]) -> Part {
        let value = |input: &Sql| match input {
            Sql::Column("time") => Sql::Computed(MINUTE),
            Sql::Column("ip") => Sql::Computed(SERVICE_ADDRESS),
            _ => input.clone(),
        };
        let values = self.registry.inputs.iter().map(value).collect();
        let filter = Sql::all([&[Sql::Rendered(value_within(time, range))], filter].concat());
        Part { table: self.table, registry: Registry::default(), values, filter }
    }
}
