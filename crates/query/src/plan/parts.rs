//! Chooses the rollup that serves a query, and divides the time range among its tables and the raw rows.
//!
//! The planned table only defines what the query means: to which interval its range is rounded, and what a
//! sample is. Coarser rows are read wherever they give the same result.

use metaflow_counting::{
    rules::Side,
    sql::{Seconds, within},
};
use metaflow_schema::{
    Column, Role, Table,
    enums::Kind,
    metrics::COMPUTED,
    rollup::{Level, Rollup},
    tables::rollup::MANIFEST,
};

use super::{
    context::{Context, MINUTE, Sources},
    counting::{RawRows, columns, record_read},
    end::End,
    failures,
    needs::Needs,
    range::{END, Range, first_stored, longest_kept},
    tag,
};
use crate::{
    clock::Clock,
    render::{Registry, Sql, parts::Part, select::Plan},
};

const HOUR: i64 = 3_600;
const DAY: i64 = 86_400;

impl Sources {
    pub(super) fn of(plan: &Plan, range: Range, clock: &Clock) -> Self {
        let last = plan.registry.parts.last().map_or(plan.table, |part| part.table);
        let ends_with_minutes = Rollup::of(last).is_some_and(|rollup| std::ptr::eq(rollup.raw_minutes, last));
        Self {
            has_older_hours: reads_older_hours(plan, range, clock),
            has_only_raw_minutes: plan.registry.parts.is_empty() && ends_with_minutes,
            ends_with_minutes,
        }
    }
}

/// Divides the range of a planned query.
pub(super) struct Rollups<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) registry: &'a mut Registry,
    pub(super) needs: &'a mut Needs,
}

impl Rollups<'_> {
    /// Makes the plan read rollups, if they serve any of its range. `filter` lacks the range's bounds.
    pub(super) fn read(&mut self, filter: &[Sql]) -> bool {
        let Some(rollup) = Rollup::of(self.context.table).filter(|_| self.context.grouped) else {
            return false;
        };
        let Some(level) = rollup.levels.iter().copied().find(|level| self.fits(*level, filter)) else {
            return false;
        };
        self.needs.has_level = true;
        let interval_max = self.interval_max(filter);
        let range = End::of(self.context, self.needs).cut(
            self.context.range.rows(self.context.unit()).start
                ..self.context.range.rows(self.context.end_unit()).end,
        );
        let progress = self.context.clock.store.rollups.unwrap_or_default();
        let minutes = whole(&range, MINUTE, progress.minutes_until);
        // Hourly rows only exist as rollups.
        let has_failures = failures::are_aggregated(self.registry);
        if interval_max < self.context.unit().max(MINUTE)
            || minutes.is_empty() && !self.context.table.is_rollup() && !has_failures
            || has_failures && !matches!(level, Level::Service | Level::Endpoint)
        {
            return false;
        }
        // Hours outlive minutes. The time that a query without a start covers must not depend on its columns.
        let mut kept = minutes.clone();
        if self.context.range.start(self.context.clock).is_none() && !self.context.table.is_rollup() {
            kept.start = kept.start.max(first_stored(rollup.minutes, self.context.clock));
        }
        let hours = whole(&kept, HOUR, if interval_max < HOUR { 0 } else { progress.hours_until });
        // A day expires before its last hours.
        let unexpired = hours.start.max(first_stored(rollup.days, self.context.clock) + DAY)..hours.end;
        let days = whole(&unexpired, DAY, if interval_max < DAY { 0 } else { progress.hours_until });
        self.weigh_rows();
        let (mut parts, mut coarser) = (vec![], &(0..0));
        for (table, range) in [(rollup.days, &days), (rollup.hours, &hours), (rollup.minutes, &minutes)] {
            let rest = around(range, std::mem::replace(&mut coarser, range));
            parts.extend((!rest.is_empty()).then(|| self.rollup_part(table, level, &rest, filter)));
        }
        let mut raw = around(&range, &minutes);
        if parts.is_empty() && raw.is_empty() {
            raw.push(range);
        }
        parts.extend(raw.into_iter().map(|range| self.raw_part(rollup, range, filter)));
        self.registry.parts = parts;
        true
    }

    /// Whether a level has the side and all tags that the query uses.
    fn fits(&self, level: Level, filter: &[Sql]) -> bool {
        let column = |name: &str| {
            Rollup::of(self.context.table)?.raw_seconds.columns().iter().find(|it| it.name == name)
        };
        let has_all = |sql: &Sql, may_measure: bool| {
            (may_measure || !sql.contains(|part| matches!(part, Sql::Computed(_))))
                && columns(sql).into_iter().all(|name| {
                    column(name).is_some_and(|column| {
                        may_measure && column.role == Role::Amount
                            || level.has_key(column)
                            || level.has_address(column) && is_service_address(sql, column)
                    })
                })
        };
        let mut arguments = self.registry.arguments();
        self.context.preferred == Some(if level == Level::Edge { Side::Client } else { Side::Server })
            && self
                .registry
                .keys
                .iter()
                .chain(filter)
                .chain(&self.needs.conditions)
                .all(|it| has_all(it, false))
            && arguments.all(|argument| has_all(argument, true))
    }

    /// The longest interval of rows that the query's aggregates and its uses of `time` allow.
    fn interval_max(&self, filter: &[Sql]) -> i64 {
        let bucket = self.context.bucket_key();
        let uses_time = |sql: &&Sql| columns(sql).contains(&"time");
        let keys = self.registry.keys.iter().filter(|key| Some(*key) != bucket.as_ref());
        let has_time = keys.chain(filter).chain(&self.needs.conditions).any(|it| uses_time(&it));
        let step = self.context.bucket_micros.map(|micros| {
            let is_local = super::bucket::local_days(micros, self.context.clock).is_some();
            let divides = |seconds: &i64| micros.is_multiple_of(seconds.unsigned_abs() * 1_000_000);
            // Some time zones are not a whole number of hours from UTC.
            let widest = match (is_local, self.context.clock.has_whole_hour_offset()) {
                (false, _) => DAY,
                (true, true) => HOUR,
                (true, false) => MINUTE,
            };
            [widest, widest.min(HOUR), MINUTE].into_iter().find(divides).unwrap_or(1).max(self.context.unit())
        });
        [self.needs.interval_max, step, has_time.then(|| self.context.unit())]
            .into_iter()
            .flatten()
            .fold(DAY, i64::min)
    }

    /// Adapts the aggregates that depend on the raw rows' number or times, and lists what the parts supply.
    fn weigh_rows(&mut self) {
        let second = |column| Sql::Call("toUnixTimestamp", vec![Sql::Column(column)]);
        for aggregate in &mut self.registry.aggregates {
            match (aggregate.function, aggregate.arguments.first_mut()) {
                ("min", Some(value)) if *value == second("time") => *value = second("first_time"),
                ("max", Some(value)) if *value == second("time") => *value = second("last_time"),
                ("sum", Some(value @ Sql::Integer(1))) => *value = Sql::Column("source_rows"),
                _ => {}
            }
        }
        self.registry.inputs = inputs(self.registry);
    }

    fn rollup_part(&self, table: &'static Table, level: Level, ranges: &[Seconds], filter: &[Sql]) -> Part {
        let stored = |expression: &str| {
            let (name, ..) = COMPUTED.iter().find(|(.., computed)| computed == expression)?;
            table.columns().iter().any(|column| column.name == *name).then_some(Sql::Column(name))
        };
        let value = |input: &Sql| match input {
            Sql::Column("time" | "first_time" | "last_time") => self.rounded(input.clone()),
            Sql::Computed(expression) => stored(expression).unwrap_or_else(|| input.clone()),
            Sql::Side => Sql::Column("side"),
            _ => input.clone(),
        };
        let all = ranges[0].start..ranges[ranges.len() - 1].end;
        let unreachable = failures::are_aggregated(self.registry).then_some(Level::Unreachable);
        let is_level = |level: Level| Sql::Column("level").equals(Sql::Integer(level as i128));
        let mut conditions = vec![
            Sql::any([level].into_iter().chain(unreachable).map(is_level).collect()),
            Sql::any(ranges.iter().map(|range| Sql::Rendered(format!("({})", within(range)))).collect()),
        ];
        conditions.extend_from_slice(filter);
        conditions
            .push(Sql::Rendered(self.context.generations().condition(table.interval.unwrap_or(0), &all)));
        for range in ranges {
            record_read(
                self.context,
                &format!("{}.{} by {}", table.database, table.name, level.name()),
                range,
            );
            // Rows that the manifest does not list are invisible.
            for table in [table, &MANIFEST] {
                self.context.range.record_drops(table, range, self.context.clock, self.context.budget);
            }
        }
        let values = self.registry.inputs.iter().map(value).collect();
        Part { table, registry: Registry::default(), values, filter: Sql::all(conditions) }
    }

    fn raw_part(&self, rollup: &Rollup, range: Seconds, filter: &[Sql]) -> Part {
        // Per-second rows arrive sooner, but there are more of them.
        let is_recent = range.start >= i64::from(self.context.clock.now_seconds) - HOUR
            && !self.context.is_interval_named;
        let table =
            if self.context.unit() == 1 || is_recent { rollup.raw_seconds } else { rollup.raw_minutes };
        let value = |input: &Sql| match input {
            Sql::Column("time" | "first_time" | "last_time") => self.rounded(Sql::Column("time")),
            Sql::Column("source_rows") => Sql::Call("toUInt64", vec![Sql::Integer(1)]),
            _ => input.clone(),
        };
        self.context.range.record_drops(table, &range, self.context.clock, self.context.budget);
        let conditions = [Sql::Rendered(within(&range))].into_iter().chain(filter.iter().cloned());
        let bounds = Range { lower: Some(range.start), upper: (range.end < END).then(|| range.end - 1) };
        let rows = RawRows { context: self.context, registry: self.registry, needs: self.needs };
        let (filter, peers) = rows.select(table, (bounds, range), Some(Sql::all(conditions.collect())));
        let filter = Sql::all(filter.into_iter().collect());
        let values = self.registry.inputs.iter().map(value).collect();
        Part { table, registry: Registry::of_peers(peers), values, filter }
    }

    /// A row's time as the planned table has it.
    fn rounded(&self, time: Sql) -> Sql {
        match self.context.unit() {
            MINUTE => Sql::Call("toStartOfMinute", vec![time]),
            HOUR => Sql::Call("toStartOfHour", vec![time]),
            _ => time,
        }
    }
}

/// The columns and computed values that the keys and aggregates use.
pub(super) fn inputs(registry: &Registry) -> Vec<Sql> {
    // A part selects at least one column.
    let mut inputs = vec![Sql::Column("time")];
    for sql in registry.keys.iter().chain(registry.arguments()) {
        sql.walk(&mut |part| {
            if matches!(part, Sql::Column(_) | Sql::Computed(_) | Sql::Side) && !inputs.contains(part) {
                inputs.push(part.clone());
            }
        });
    }
    inputs
}

/// Whether a plan of minutes reads hourly rollups for a range that starts before the minutes do.
pub(super) fn reads_older_hours(plan: &Plan, range: Range, clock: &Clock) -> bool {
    plan.table.interval == Some(60)
        && range.start(clock).is_some_and(|start| start < first_stored(longest_kept(plan.table), clock))
        && plan.registry.parts.iter().any(|part| part.table.interval > Some(60))
}

/// The whole intervals in a range that end by `until`.
pub(super) fn whole(range: &Seconds, interval: i64, until: u32) -> Seconds {
    let floor = |second: i64| second.div_euclid(interval) * interval;
    floor(range.start + interval - 1)..floor(range.end.min(until.into()))
}

/// What remains of a range before and after a part of it.
pub(super) fn around(range: &Seconds, part: &Seconds) -> Vec<Seconds> {
    let rest = if part.is_empty() {
        vec![range.clone()]
    } else {
        vec![range.start..part.start, part.end..range.end]
    };
    rest.into_iter().filter(|range| !range.is_empty()).collect()
}

/// Whether an expression uses an address only in rows in which it is the service's name.
pub(super) fn is_service_address(sql: &Sql, address: &Column) -> bool {
    let kind = match address.side {
        "_0" => "auto_service_type_0",
        "_1" => "auto_service_type_1",
        _ => "auto_service_type",
    };
    let is_address = tag::is_kind(Sql::Column(kind), Kind::Ip);
    let uses = |sql: &Sql| columns(sql).into_iter().filter(|name| *name == address.name).count();
    let mut guarded = 0;
    sql.walk(&mut |part| match part {
        Sql::Call("if", operands) | Sql::Infix("AND", operands) if operands.first() == Some(&is_address) => {
            // A guard within this one would count the same use again.
            guarded += operands.get(1).filter(|it| !columns(it).contains(&kind)).map_or(0, uses);
        }
        _ => {}
    });
    guarded == uses(sql)
}
