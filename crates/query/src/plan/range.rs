//! A query's time range: the bounds set by its filter, the table that serves it, and the seconds it covers.

use metaflow_counting::{sql::Seconds, view::Fact};
use metaflow_schema::{
    Table,
    catalog::{self, LogicalTable},
    epochs::UsedSince,
    retention::{DAYS_MAX, Signal},
    rollup::Rollup,
    tables::{SERIES, rollup::MANIFEST},
};

use super::budget::Budget;
use crate::{
    clock::Clock,
    error::{Error, clip, nearest},
    request::Request,
    rollup::Retained,
    selection::{Expr, ExprKind, Name, Operator, Predicate, Relation, TimeRange, field},
};

/// Unless the bucket width requires seconds, queries that start longer ago than this read the much smaller
/// per-minute table.
const SECONDS_TABLE_AGE_MAX: i64 = 3_600;
/// A range of up to an hour, with both its ends, is too short to be rounded to minutes.
const EXACT_SECONDS_MAX: i64 = 3_601;
const DAY: i64 = 86_400;
/// The end of a range without an upper bound.
pub(super) const END: i64 = u32::MAX as i64;

/// An inclusive range of whole seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) lower: Option<i64>,
    pub(crate) upper: Option<i64>,
}

/// The range as conditions on `time`.
pub(crate) fn predicates(TimeRange { from, to }: TimeRange) -> Vec<Predicate> {
    let ends = [(Operator::GreaterEqual, from), (Operator::LessEqual, to)];
    ends.into_iter().filter_map(|(operator, second)| Some(field("time").compare(operator, second?))).collect()
}

/// Extracts the bounds that apply to every row, from the filters' top-level `AND` terms.
pub(crate) fn bounds<'a>(filters: impl IntoIterator<Item = &'a Predicate>, clock: &Clock) -> Range {
    bounds_of("time", filters, clock)
}

/// The same for any timestamp.
pub(super) fn bounds_of<'a>(
    tag: &str,
    filters: impl IntoIterator<Item = &'a Predicate>,
    clock: &Clock,
) -> Range {
    let terms = filters.into_iter().flat_map(Predicate::terms);
    let relations = terms.filter_map(|term| relations_of(tag, term)).flatten();
    relations.filter_map(|relation| Range::of(relation, clock)).fold(Range::default(), Range::within)
}

/// Whether a term says no more than [`bounds`] extracts from it.
pub(super) fn is_bound(term: &Predicate, clock: &Clock) -> bool {
    relations_of("time", term)
        .is_some_and(|all| all.iter().all(|relation| Range::of(relation, clock).is_some()))
}

/// What a term compares a tag with, if it does.
pub(super) fn relations_of<'a>(tag: &str, term: &'a Predicate) -> Option<&'a [Relation]> {
    match term {
        Predicate::Compare(Expr { kind: ExprKind::Field(name), .. }, relations) if name == tag => {
            Some(relations)
        }
        _ => None,
    }
}

/// Rounds a timestamp in microseconds up and down to whole seconds.
pub(crate) fn seconds(micros: i64) -> (i64, i64) {
    // Seconds are stored in 32 bits, so larger bounds can be clamped.
    let clamp = |second: i64| second.clamp(0, i64::from(u32::MAX));
    let floor = micros.div_euclid(1_000_000);
    let ceil = floor + i64::from(micros.rem_euclid(1_000_000) != 0);
    (clamp(ceil), clamp(floor))
}

/// The first second that a table may still have. A partition is kept until its last row expires.
pub(super) fn first_stored(table: &Table, clock: &Clock) -> i64 {
    clock.store.retention.first_second(table, clock.now_seconds.into()).div_euclid(DAY) * DAY
}

/// The table that has a table's intervals for longest. Rollups outlive the raw minutes.
pub(super) fn longest_kept(table: &Table) -> &Table {
    Rollup::of(table)
        .filter(|rollup| std::ptr::eq(rollup.raw_minutes, table))
        .map_or(table, |rollup| rollup.minutes)
}

/// The end of the last partition of a table that was dropped to free disk space, if it is after `start`.
fn dropped_until(table: &Table, start: i64, clock: &Clock) -> Option<i64> {
    clock.store.fact(Fact::DroppedUntil, table).filter(|until| start < *until)
}

impl Range {
    /// What limits a search for the resources of this range's rows, if that pays.
    pub(crate) fn used_since(self, clock: &Clock) -> Option<UsedSince> {
        /// A limited search holds its candidates in memory, whereas one of all resources streams them.
        const AGE_SECONDS_MAX: u32 = 35 * 86_400;
        let start = u32::try_from(self.lower?).ok()?.min(clock.now_seconds);
        (clock.now_seconds - start <= AGE_SECONDS_MAX).then(|| UsedSince::new(start))
    }

    /// The lower bound. One beyond any retention, as in `time > 0`, counts as none.
    pub(super) fn start(self, clock: &Clock) -> Option<i64> {
        self.lower.filter(|it| *it >= i64::from(clock.now_seconds) - i64::from(DAYS_MAX) * DAY)
    }

    /// A note if the rows at the start of the range have expired, which would look like a time without any.
    pub(super) fn expiry_note(self, table: &Table, clock: &Clock) -> Option<String> {
        /// A range as long as the retention may have been rounded to whole hours.
        const ROUNDING_SECONDS: i64 = 3_600;
        let (retention, start) = (clock.store.retention, self.start(clock).or(self.upper)?);
        let (signal, days) = (Signal::of(table)?.name(), retention.table_days(table)?);
        let unit = if days == 1 { "day" } else { "days" };
        (start < retention.first_second(table, clock.now_seconds.into()) - ROUNDING_SECONDS).then(|| {
            format!("rows older than {days} {unit} are missing, because they expire (retention.{signal})")
        })
    }

    /// A warning if raw minutes are read, and have lost some of the range that the store has rollups for.
    pub(super) fn raw_minutes_warning(self, table: &Table, clock: &Clock) -> Option<String> {
        let rollup = Rollup::of(table).filter(|rollup| std::ptr::eq(rollup.raw_minutes, table))?;
        let start = clock.store.first_second(rollup)?.max(self.lower.unwrap_or(0));
        let first = first_stored(table, clock);
        let is_cut = start < first && first_stored(rollup.minutes, clock) < first;
        Self { lower: Some(start), ..self }.expiry_note(table, clock).filter(|_| is_cut)
    }

    /// Takes the place of [`Self::expiry_note`] where hourly rollups have what a table of minutes has lost.
    pub(super) fn older_hours_notes(self, minutes: &Table, clock: &Clock) -> impl Iterator<Item = String> {
        let days = clock.store.retention.table_days(longest_kept(minutes)).unwrap_or(0);
        let unit = if days == 1 { "day" } else { "days" };
        let note = format!(
            "minutes older than {days} {unit} have expired (retention.minute_metrics), so that part of the \
             range includes only whole hours"
        );
        [note].into_iter().chain(Rollup::of(minutes).and_then(|it| self.expiry_note(it.hours, clock)))
    }

    /// See [`crate::Options::ends_ranges_now`].
    pub(super) fn implied_end(self, table: &Table, clock: &Clock) -> Option<Predicate> {
        let lower = self.lower.filter(|_| clock.options.ends_ranges_now && self.upper.is_none())?;
        let (now, is_coarse) = (i64::from(clock.now_seconds), table.interval.is_some_and(|it| it > 1));
        // The row of the current minute also has later seconds. A shorter range may have no other.
        let end = if is_coarse && now - lower >= 119 { (now + 1) / 60 * 60 } else { now + 1 };
        Some(field("time").compare(Operator::Less, end))
    }

    /// The seconds that a comparison of a timestamp allows, if they are a range.
    fn of(Relation { operator, values }: &Relation, clock: &Clock) -> Option<Self> {
        let [Expr { kind: ExprKind::Literal(literal), .. }] = values.as_slice() else { return None };
        let (ceil, floor) = seconds(clock.micros(literal)?);
        let (lower, upper) = match operator {
            Operator::Greater => (Some(floor + 1), None),
            Operator::GreaterEqual => (Some(ceil), None),
            Operator::Less => (None, Some(ceil - 1)),
            Operator::LessEqual => (None, Some(floor)),
            Operator::Equal => (Some(ceil), Some(floor)),
            _ => return None,
        };
        Some(Self { lower, upper })
    }

    fn within(self, other: Self) -> Self {
        Self { lower: self.lower.max(other.lower), upper: self.upper.into_iter().chain(other.upper).min() }
    }

    /// Whether a full disk has cost a table the start of this range.
    fn was_dropped(self, table: &Table, clock: &Clock) -> bool {
        self.lower.is_some_and(|start| dropped_until(table, start, clock).is_some())
    }

    /// Records that a table is read for `read`, which is a part of this range, and how much of that a full
    /// disk has cost it. As for expired rows, a range without a start is about whatever is stored.
    pub(super) fn record_drops(self, table: &Table, read: &Seconds, clock: &Clock, budget: &Budget) {
        let retained = Some(read.start.max(first_stored(table, clock))..read.end).filter(|it| !it.is_empty());
        if table.is_rollup() {
            budget.freshness().retained.merge(Retained { raw: None, rollups: retained });
        } else if table.ttl_days.is_some() && !std::ptr::eq(table, &MANIFEST) {
            budget.freshness().retained.merge(Retained { raw: retained, rollups: None });
        }
        // PromQL searches `series` for any metric. Those that are stored there lose their samples first.
        let signal = Signal::of(table).filter(|_| !std::ptr::eq(table, &SERIES));
        let Some((start, signal)) = self.start(clock).or(self.upper).zip(signal) else { return };
        let start = start.max(read.start).max(first_stored(table, clock));
        if let Some(until) = dropped_until(table, start, clock).filter(|_| start < read.end) {
            budget.record_dropped(until.min(read.end), signal);
        }
    }

    /// Its length in seconds, if it has both bounds and one of them is within a minute.
    fn length_if_unaligned(self) -> Option<i64> {
        let (start, end) = (self.lower?, self.upper? + 1);
        (start < end && (start % 60 != 0 || end % 60 != 0)).then_some(end - start)
    }

    /// The seconds that the rows in the range cover, each `interval` seconds long.
    pub(super) fn rows(&self, interval: i64) -> Seconds {
        let floor = |second: i64| second.div_euclid(interval) * interval;
        floor(self.lower.unwrap_or(0) + interval - 1)
            ..self.upper.map_or(END, |it| END.min(floor(it) + interval))
    }

    /// Seconds covered by the rows in the range that are before `until`, given the intervals of the first and
    /// the last. `None` without a lower bound.
    pub(crate) fn covered(&self, [first, last]: [i64; 2], until: i64) -> Option<i64> {
        self.lower.map(|_| (self.rows(last).end.min(until) - self.rows(first).start).max(1))
    }
}

/// A table reference, resolved except for the interval.
pub(crate) struct Source {
    pub(crate) family: &'static LogicalTable,
    /// Set if the name includes an interval.
    pub(super) table: Option<&'static Table>,
}

/// Resolves a table name.
pub(crate) fn source(table: &Name, request: &Request<'_>) -> Result<Source, Error> {
    let mut text = table.text.as_str();
    // `flow_tag` holds the tag values of all tables, so it does not narrow the choice.
    let mut database = request.database.filter(|database| !database.is_empty() && *database != "flow_tag");
    for family in catalog::logical_tables() {
        if let Some(rest) = text.strip_prefix(family.database).and_then(|rest| rest.strip_prefix('.')) {
            (text, database) = (rest, Some(family.database));
            break;
        }
    }
    let found = resolve(text);
    match found {
        Some(source) if database.is_none_or(|database| database == source.family.database) => Ok(source),
        Some(source) => {
            let message =
                format!("unknown table {} in database {}", clip(text), clip(database.unwrap_or_default()));
            Err(Error::at(table.position, message)
                .hint(format!("it is in database {}", source.family.database)))
        }
        None => {
            let names = catalog::logical_tables().iter().map(|family| family.name);
            let hint = nearest(text, names, "SHOW TABLES lists the tables");
            Err(Error::at(table.position, format!("unknown table {}", clip(&table.text))).hint(hint))
        }
    }
}

pub(super) fn resolve(text: &str) -> Option<Source> {
    if let Some(family) = catalog::family(text) {
        return Some(Source { family, table: None });
    }
    let (base, interval) = text.rsplit_once('.')?;
    let family = catalog::family(base)?;
    // `application.1s` is served from `application_map.1s`.
    let table = family
        .tables
        .iter()
        .find(|table| table.name.rsplit_once('.').is_some_and(|(_, own)| own == interval))?;
    Some(Source { family, table: Some(table) })
}

impl Source {
    /// What the choice of a table has cost: the range's exact bounds, or without any, the latest rows.
    pub(crate) fn note(&self, range: Range, has_buckets: bool, table: &Table) -> Option<String> {
        if self.table.is_none() && table.interval == Some(3_600) {
            let note =
                "the range starts before the retention of per-minute rows, so it is rounded to whole hours";
            return Some(note.to_owned());
        }
        if self.table.is_some() || table.interval != Some(60) || has_buckets {
            return None;
        }
        if range.length_if_unaligned().is_some() {
            return Some("the range is rounded to the minutes that start in it".to_owned());
        }
        // Per-minute rows are written in parts of up to 20 seconds.
        (range == Range::default()).then(|| {
            "the last 20 seconds may be missing; add time > now() - 3600 to get the latest data".to_owned()
        })
    }

    /// Picks the table to read: the [`Self::written_table`], or its hourly rollup if it has lost the start of
    /// the range, or all of it.
    pub(super) fn table(&self, range: Range, bucket_micros: Option<u64>, clock: &Clock) -> &'static Table {
        let is_exact = range.length_if_unaligned().is_some_and(|it| it <= EXACT_SECONDS_MAX);
        let resolution_micros = bucket_micros.or_else(|| is_exact.then_some(1_000_000));
        let mut table = self.written_table(range, resolution_micros, clock);
        if self.table.is_none() && table.interval == Some(1) && range.was_dropped(table, clock) {
            table = self.written_table(range, None, clock);
        }
        let first = first_stored(longest_kept(table), clock);
        let is_lost = range.start(clock).or(range.upper).is_some_and(|it| it < first);
        let hours = self.family.tables.iter().copied().find(|table| table.interval == Some(3_600));
        hours.filter(|_| is_lost && self.table.is_none()).unwrap_or(table)
    }

    /// The table named explicitly, otherwise the per-minute table unless seconds are needed. A bucket that is
    /// not a whole number of minutes needs the per-second table for as long as its retention allows. Without
    /// a bucket, that table is used for recent ranges.
    pub(crate) fn written_table(
        &self,
        range: Range,
        bucket_micros: Option<u64>,
        clock: &Clock,
    ) -> &'static Table {
        if let Some(table) = self.table {
            return table;
        }
        let of = |interval| self.family.tables.iter().find(|table| table.interval == Some(interval)).copied();
        let (Some(seconds), Some(minutes)) = (of(1), of(60)) else { return self.family.tables[0] };
        let age_max = match bucket_micros {
            Some(micros) if micros % 60_000_000 == 0 => return minutes,
            Some(_) => i64::from(clock.store.retention.table_days(seconds).unwrap_or(u32::MAX)) * DAY,
            None => SECONDS_TABLE_AGE_MAX,
        };
        let has_all = range.lower.is_some_and(|lower| lower >= i64::from(clock.now_seconds) - age_max);
        if has_all { seconds } else { minutes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table_of(
        text: &str,
        database: Option<&str>,
        lower: Option<i64>,
        bucket_seconds: Option<u64>,
    ) -> String {
        let name = Name::from(text);
        let request = Request { database, now_seconds: 100_000, timezone: None, is_distributed: false };
        match source(&name, &request) {
            Ok(source) => {
                let (range, clock) = (Range { lower, upper: None }, Clock::new(&request).unwrap());
                source.table(range, bucket_seconds.map(|seconds| seconds * 1_000_000), &clock).name.to_owned()
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn table_choice_depends_on_bucket_and_age() {
        for (text, lower, bucket, expected) in [
            ("application", Some(99_700), None, "application_map.1s"),
            ("application", Some(99_700), Some(10), "application_map.1s"),
            ("application", Some(99_700), Some(120), "application_map.1m"),
            ("application", Some(96_400), None, "application_map.1s"),
            ("application", Some(96_399), None, "application_map.1m"),
            // Sub-minute buckets over several hours.
            ("application", Some(92_800), Some(10), "application_map.1s"),
            ("application", Some(92_800), Some(90), "application_map.1s"),
            ("application", Some(92_800), Some(60), "application_map.1m"),
            ("application", Some(13_599), Some(10), "application_map.1m"),
            ("application", None, Some(1), "application_map.1m"),
            ("application.1s", None, Some(60), "application_map.1s"),
            ("flow_metrics.application.1m", Some(99_700), None, "application_map.1m"),
            ("vtap_app_edge_port.1s", None, None, "application_map.1s"),
            ("vtap_flow_port", Some(99_999), None, "network_map.1s"),
            ("l7_flow_log", None, Some(60), "l7_flow_log"),
            // Beyond the retention of minutes.
            ("application", Some(100_000 - 30 * DAY), Some(3_600), "application_map.1m"),
            ("application", Some(100_000 - 31 * DAY), Some(60), "application.1h"),
            ("application", Some(100_000 - 4_000 * DAY), None, "application_map.1m"),
            ("application.1m", Some(100_000 - 31 * DAY), None, "application_map.1m"),
            ("network.1h", Some(99_999), None, "network.1h"),
            ("l7_flow_log", Some(100_000 - 31 * DAY), None, "l7_flow_log"),
        ] {
            assert_eq!(table_of(text, None, lower, bucket), expected, "{text} {lower:?} {bucket:?}");
        }
    }

    #[test]
    fn an_old_range_that_splits_a_minute_is_exact_or_has_a_note() {
        let request = Request::at(100_000);
        let (source, clock) = (resolve("application").unwrap(), Clock::new(&request).unwrap());
        for (lower, upper, interval, has_note) in [
            (90_010, 90_049, 1, false),
            (90_000, 93_600, 1, false),
            (90_000, 90_599, 60, false),
            (90_010, 97_199, 60, true),
            // Beyond the retention of seconds.
            (10_010, 10_049, 60, true),
        ] {
            let range = Range { lower: Some(lower), upper: Some(upper) };
            let table = source.table(range, None, &clock);
            let found = (table.interval, source.note(range, false, table).is_some());
            assert_eq!(found, (Some(interval), has_note), "{range:?}");
        }
    }

    #[test]
    fn a_rules_range_ends_with_the_last_whole_row_before_now() {
        let request = Request::at(6_030);
        let options = crate::Options { ends_ranges_now: true, ..Default::default() };
        let clock = Clock::new(&request).unwrap().with_options(options);
        for (name, lower, upper, expected) in [
            ("application.1s", Some(5_731), None, Some(6_030)),
            ("application.1m", Some(5_731), None, Some(5_999)),
            ("application.1m", Some(5_971), None, Some(6_030)),
            ("application.1s", Some(5_731), Some(7_000), None),
            ("application.1s", None, None, None),
        ] {
            let end = Range { lower, upper }.implied_end(resolve(name).unwrap().table.unwrap(), &clock);
            assert_eq!(bounds(&end, &clock).upper, expected, "{name} {lower:?} {upper:?}");
        }
    }

    #[test]
    fn a_table_of_another_database_is_refused() {
        for (text, database, expected) in [
            ("l7_flow_log", "flow_log", "l7_flow_log"),
            ("l7_flow_log", "flow_tag", "l7_flow_log"),
            ("flow_log.l7_flow_log", "flow_metrics", "l7_flow_log"),
            (
                "l7_flow_log",
                "flow_metrics",
                "unknown table l7_flow_log in database flow_metrics; it is in database \
                 flow_log",
            ),
        ] {
            assert_eq!(table_of(text, Some(database), None, None), expected, "{text} in {database}");
        }
    }

    #[test]
    fn a_range_covers_whole_intervals() {
        for (lower, upper, interval, expected) in [
            (Some(60), Some(180), 60, Some(180)),
            (Some(61), Some(180), 60, Some(120)),
            (Some(701), None, 1, Some(300)),
            // The last minute is incomplete, and no row is in the future.
            (Some(900), None, 60, Some(101)),
            (Some(901), Some(5_000), 1, Some(100)),
            (Some(900), Some(100), 1, Some(1)),
            (None, Some(100), 1, None),
        ] {
            assert_eq!(
                Range { lower, upper }.covered([interval; 2], 1_001),
                expected,
                "{lower:?} {upper:?} {interval}"
            );
        }
    }
}
