//! Counters that are computed from the agents' metric tables when a query reads them.
//!
//! Rows hold the events of their interval, so a counter is their running total from the earliest time that
//! the query reads. A sample at time T covers the intervals that end by T.

mod native;

use std::{collections::BTreeSet, time::Duration};

use metaflow_query::{
    ROWS_MAX, Selection,
    language::{
        Column, Each, Error, Labels, Matcher, NAME, Pattern, SearchGuard, tags, text, unexpected_row,
    },
    selection::{Aggregate, Expr, ExprKind, Predicate, Step, TimeRange, field},
    window_end,
};
use metaflow_schema::{
    enums::{Kind, SpanKind},
    retention::Retention,
    tables::{APPLICATION_MAP_1S, rollup::APPLICATION_1M},
};

use super::{
    Search, Store, Wanted, check_rows,
    families::{FAMILIES, Family, Output, SPAN_METRICS},
    seconds,
};
use crate::{Fetch, Needed, Series, syntax::function::Window};

const MINUTE: i64 = 60;
const HOUR: i64 = 3_600;
const DAY: i64 = 86_400;
/// The possible distances between samples, in seconds.
const WIDTHS: [i64; 17] =
    [DAY, 43_200, 21_600, 10_800, 7_200, HOUR, 1_800, 1_200, 900, 600, 300, 120, MINUTE, 30, 15, 5, 1];
/// All time zones are a multiple of this from UTC.
const ZONE_OFFSET_UNIT: i64 = 900;
/// The distance between samples if only those at the two ends are needed.
const WIDTH_OF_ENDS: i64 = 360 * DAY;
/// The start of a rate's range may move by one part in this many, if that lets it read coarser rows.
const ROUNDING_DIVISOR: i64 = 10;
/// How long rows may take to arrive. Counting an incomplete interval would show as a drop in every rate.
const MINUTE_ROWS_DELAY: i64 = 30;
const HOUR_ROWS_DELAY: i64 = 600;
/// A client's clock may be this much ahead.
const SKEW_MAX: i64 = 10;
/// Longer spans read per-minute rows if their samples are whole minutes apart.
const SECOND_ROWS_SPAN_MAX: i64 = 7_200;
/// A range of which only the last interval counts is divided into about this many, or into minutes.
const INTERVALS_FOR_LAST: i64 = DAY / MINUTE;
/// Maximum samples per series.
const SAMPLES_MAX: i64 = 200_000;
/// What a regular expression on a tag is charged for the subquery that searches the names.
const SEARCH_BYTES: usize = 500;

/// The part of a family that a selector covers.
pub(super) struct Scan<'a> {
    table: &'static str,
    matchers: &'a [Matcher],
    /// The labels that come from rows.
    columns: Vec<(&'a str, Expr)>,
    outputs: Vec<Output>,
    /// The services that are left out.
    excluded: Option<Predicate>,
}

/// The times of samples in Unix seconds: `from`, `to`, and the multiples of `width` between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Grid {
    from: i64,
    to: i64,
    width: i64,
    /// The suffix of the table to read.
    interval: &'static str,
    /// By how much later the samples are reported.
    shift: i64,
    /// By how much later again the first sample is reported.
    lead: i64,
}

/// The rows of one combination of labels.
struct Buckets {
    starts: Vec<i64>,
    /// For each output, the amount in each bucket.
    amounts: Vec<Vec<f64>>,
    /// If an output is a native histogram, the [`Aggregate::Distribution`] of each bucket.
    distributions: Vec<String>,
}

pub(crate) fn has_metric(name: &str) -> bool {
    FAMILIES.iter().any(|family| family.has_name(|own| own == name))
}

pub(crate) fn select(store: Store<'_>, fetch: &Fetch<'_>, each: Each<'_, Series>) -> Result<(), Error> {
    let Some(grid) = Grid::of(store, fetch) else { return Ok(()) };
    // Grouping by client also decides whose observations count.
    let is_needed = |label: &str| fetch.needed != Needed::Summed || label == "client";
    for family in &FAMILIES {
        let Some(scan) = Scan::new(family, fetch.matchers, fetch.named_labels, is_needed)? else { continue };
        if (grid.to - grid.from) / grid.width > SAMPLES_MAX {
            return Err(Error::TooLarge(format!("a series would have more than {SAMPLES_MAX} samples")));
        }
        let range = seconds(grid.from * 1_000, grid.to * 1_000);
        scan.without_reported(store, family, range)?.read(store, grid, each)?;
    }
    Ok(())
}

/// What a fetch lacks because it starts before the retention of minutes.
pub(super) fn caveats(store: Store<'_>, fetch: &Fetch<'_>) -> Vec<String> {
    let (now, retention) = (store.now_ms / 1_000, store.backend.retention());
    let matches =
        |it: &&_| matches!(Scan::new(it, fetch.matchers, fetch.named_labels, |_| true), Ok(Some(_)));
    let families = FAMILIES.iter().filter(matches);
    let is_old = |grid: &Grid| grid.interval != "1s" && grid.from < first_minute(retention, now);
    let Some(grid) = Grid::of(store, fetch).filter(is_old) else { return vec![] };
    let rounding = match (grid.lead / MINUTE, ((fetch.end_ms / 1_000).min(now) - grid.to) / MINUTE) {
        (..=0, ..=0) => "read by whole hours".to_owned(),
        (minutes, ..=0) => format!("read by whole hours, with {minutes} min before its start"),
        (_, minutes) => format!("read by whole hours, without its last {minutes} min"),
    };
    let lacks = |family: &Family| match (family.shape.table, grid.interval) {
        (SPAN_METRICS, "1h") => format!("the metrics of spans lack that time, and are {rounding}"),
        (SPAN_METRICS, _) => "the metrics of spans lack that time".to_owned(),
        (_, "1h") => format!("the agents' metrics are {rounding}"),
        _ => "the agents' metrics lack that time; ranges of two hours or more read hourly rollups".to_owned(),
    };
    families.map(|it| format!("the query starts before the retention of minutes, so {}", lacks(it))).collect()
}

pub(super) fn search(store: Store<'_>, search: &Search<'_>, each: Each<'_, Labels>) -> Result<(), Error> {
    let (is_series, mut listed) = (search.wanted == Wanted::Series, vec![]);
    let range = seconds(search.start_ms - MINUTE * 1_000, search.end_ms);
    for family in &FAMILIES {
        let Some(scan) = Scan::new(family, search.matchers, search.named_labels, |_| is_series)? else {
            continue;
        };
        if let Wanted::Values(name) = search.wanted {
            let is_column = family.shape.column(name).is_some();
            let is_constant = scan.outputs.iter().any(|it| !it.labels.get(name).is_empty());
            // Most families have the same rows, and so the same values.
            let rows = (scan.table, scan.columns.clone());
            if !is_column && !is_constant || is_column && listed.contains(&rows) {
                continue;
            }
            listed.extend((is_column && !family.stands_in_for_spans()).then_some(rows));
        }
        let scan = if scan.columns.is_empty() { scan } else { scan.without_reported(store, family, range)? };
        let mut found = |values: &[String]| {
            let suggested = family.shape.labels().filter(|_| search.wanted == Wanted::Names);
            let suggested: Labels = suggested.map(|name| (name, "?")).collect();
            scan.series(store, values)?
                .iter()
                .try_for_each(|(_, it)| each(suggested.iter().chain(it.iter()).collect()))
        };
        if scan.columns.is_empty() {
            // Metric names and constant labels are listed whether or not there is traffic.
            found(&[])?;
        } else {
            let selection = scan.selection("1m", range).group_by(scan.keys());
            store.rows(selection, &mut |row| found(&row.into_iter().map(text).collect::<Vec<_>>()))?;
        }
    }
    Ok(())
}

impl<'a> Scan<'a> {
    /// `None` if no series of the family can match. `is_needed` selects among the labels that all series
    /// have.
    pub(super) fn new(
        family: &Family,
        matchers: &'a [Matcher],
        named_labels: &'a BTreeSet<String>,
        is_needed: impl Fn(&str) -> bool,
    ) -> Result<Option<Self>, Error> {
        if !family.has_name(|name| matchers.iter().all(|it| it.name != NAME || it.accepts(name))) {
            return Ok(None);
        }
        let mut labels: BTreeSet<&str> = named_labels.iter().map(String::as_str).collect();
        for label in family.shape.default_labels().filter(|label| is_needed(label)) {
            labels.insert(label);
        }
        let columns: Vec<_> =
            labels.into_iter().filter_map(|it| Some((it, family.shape.column(it)?))).collect();
        tags::check_count(columns.len())?;
        let mut outputs = family.outputs();
        for matcher in matchers.iter().filter(|it| columns.iter().all(|(label, _)| *label != it.name)) {
            outputs.retain(|output| matcher.accepts(output.labels.get(&matcher.name)));
        }
        Ok((!outputs.is_empty()).then_some(Self {
            table: family.shape.table,
            matchers,
            columns,
            outputs,
            excluded: None,
        }))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Expr> {
        self.columns.iter().map(|(_, column)| column.clone())
    }

    /// Leaves out the services whose own spans provide the family's series.
    fn without_reported(self, store: Store<'_>, family: &Family, range: TimeRange) -> Result<Self, Error> {
        if !family.stands_in_for_spans() {
            return Ok(self);
        }
        let reporting = Selection::new(format!("{SPAN_METRICS}.1m").as_str())
            .range(TimeRange { from: range.from.map(|from| from / 60 * 60), ..range })
            .filter(field("span_kind").is_in([SpanKind::Server as u8, SpanKind::Consumer as u8]))
            .filter(field("auto_service_type").equals(Kind::AppService as u8).negated())
            .group_by(["auto_service_type", "auto_service_id"].map(field));
        let mut ids = std::collections::BTreeMap::<u8, Vec<u32>>::new();
        store.rows(reporting, &mut |row| {
            let (kind, id) = serde_json::from_value(row.into()).map_err(|_| unexpected_row())?;
            ids.entry(kind).or_default().push(id);
            Ok(())
        })?;
        let is_kind = |kind: u8| field("auto_service_type_1").equals(kind);
        let services = ids
            .into_iter()
            .map(|(kind, ids)| Predicate::All(vec![is_kind(kind), field("auto_service_id_1").is_in(ids)]));
        let excluded = Predicate::Any(services.chain([is_kind(Kind::AppService as u8)]).collect());
        Ok(Self { excluded: Some(excluded), ..self })
    }

    fn selection(&self, interval: &str, range: TimeRange) -> Selection {
        let interval = if (self.table, interval) == (SPAN_METRICS, "1h") { "1m" } else { interval };
        let rows = self.filter(Selection::new(format!("{}.{interval}", self.table).as_str()).range(range));
        self.excluded.clone().map(Predicate::negated).into_iter().fold(rows, Selection::filter)
    }

    /// Pushes the matchers down.
    pub(super) fn filter(&self, selection: Selection) -> Selection {
        // A statement on these tables repeats its filter many times.
        let (mut count, mut bytes) = (0, 0);
        let narrow = |matcher: &Matcher| {
            let column = self.column(matcher)?;
            let searches = matches!(matcher.pattern, Pattern::Regex(_)) && matcher.text != ".+";
            let total = bytes + matcher.text.len() + if searches { SEARCH_BYTES } else { 0 };
            if count == tags::MATCHERS_MAX || total > tags::MATCHER_BYTES_MAX {
                return tags::narrow(matcher, column.clone());
            }
            // The `.*` that dashboards send for "All" needs no condition, and so costs nothing.
            let condition = tags::narrow_tag(matcher, column.clone())?;
            (count, bytes) = (count + 1, total);
            Some(condition)
        };
        self.matchers.iter().filter_map(narrow).fold(selection, Selection::filter)
    }

    fn column(&self, matcher: &Matcher) -> Option<&Expr> {
        self.columns.iter().find(|(label, _)| *label == matcher.name).map(|(_, column)| column)
    }

    fn has_native(&self) -> bool {
        self.outputs.iter().any(|output| output.is_native)
    }

    /// Selects the labels, the bucket, the outputs and any distribution, ordered so that each series arrives
    /// in one piece.
    fn samples(&self, grid: Grid) -> Selection {
        let selection = self
            .selection(grid.interval, seconds(grid.from * 1_000, (grid.to - 1) * 1_000))
            .group_by(self.keys())
            .step(Step { width: Duration::from_secs(grid.width.unsigned_abs()), fill: None })
            .select(self.outputs.iter().map(|output| output.value.clone()))
            .select(self.has_native().then(|| Aggregate::Distribution("rrt".into())))
            .limit(ROWS_MAX);
        (0..=self.columns.len()).map(ExprKind::Column).fold(selection, Selection::order_by)
    }

    /// The matching series for one row's label values, with the index of their output.
    pub(super) fn series(&self, store: Store<'_>, values: &[String]) -> Result<Vec<(usize, Labels)>, Error> {
        let pairs = || self.columns.iter().zip(values).map(|((label, _), value)| (*label, value.as_str()));
        let all = self.outputs.iter().map(move |output| pairs().chain(output.labels.iter()).collect());
        SearchGuard::run(
            || store.backend.check_canceled(),
            |guard| {
                let matches = |matcher: &Matcher, value: &str| match self.column(matcher).map(|it| &it.kind) {
                    Some(ExprKind::Field(tag)) => matcher.matches_tag(tag, value, guard),
                    _ => matcher.matches(value, guard),
                };
                let is_selected =
                    |labels: &Labels| self.matchers.iter().all(|it| matches(it, labels.get(&it.name)));
                all.enumerate().filter(|(_, labels)| is_selected(labels)).collect()
            },
        )
    }

    fn read(&self, store: Store<'_>, grid: Grid, each: Each<'_, Series>) -> Result<(), Error> {
        let empty =
            || Buckets { starts: vec![], amounts: vec![vec![]; self.outputs.len()], distributions: vec![] };
        let (mut current, mut buckets, mut count) = (vec![String::new(); self.columns.len()], empty(), 0);
        store.blocks(self.samples(grid), &mut |mut block| {
            let last = if self.has_native() { block.pop() } else { None };
            let distributions = last.as_ref().map(Column::texts).transpose()?;
            if block.len() != self.columns.len() + 1 + self.outputs.len() {
                return Err(unexpected_row());
            }
            let amounts = block.drain(self.columns.len() + 1..).map(Column::into_floats);
            let amounts = amounts.collect::<Result<Vec<_>, _>>()?;
            let keys =
                block[..self.columns.len()].iter().map(Column::texts).collect::<Result<Vec<_>, _>>()?;
            let (starts, mut first) = (block[self.columns.len()].integers()?, 0);
            count += starts.len();
            check_rows(count)?;
            loop {
                let differs = |row: &usize| keys.iter().zip(&current).any(|(key, it)| key[*row] != *it);
                let end = (first..starts.len()).find(differs).unwrap_or(starts.len());
                buckets.starts.extend(&starts[first..end]);
                buckets.amounts.iter_mut().zip(&amounts).for_each(|(all, new)| all.extend(&new[first..end]));
                buckets.distributions.extend_from_slice(distributions.map_or(&[], |all| &all[first..end]));
                if end == starts.len() {
                    return Ok(());
                }
                self.emit(store, &current, &buckets, grid, each)?;
                (current, buckets, first) = (keys.iter().map(|key| key[end].clone()).collect(), empty(), end);
            }
        })?;
        self.emit(store, &current, &buckets, grid, each)
    }

    fn emit(
        &self,
        store: Store<'_>,
        values: &[String],
        buckets: &Buckets,
        grid: Grid,
        each: Each<'_, Series>,
    ) -> Result<(), Error> {
        if buckets.starts.is_empty() {
            return Ok(());
        }
        // Each sample's time, and the number of buckets that it includes.
        let (mut time, mut times_ms, mut ends) =
            (grid.from, vec![(grid.from + grid.shift + grid.lead) * 1_000], vec![0]);
        let mut end = 0;
        while time < grid.to {
            time = (floor(time, grid.width) + grid.width).min(grid.to);
            end += buckets.starts[end..].iter().take_while(|start| **start < time).count();
            times_ms.push((time + grid.shift) * 1_000);
            ends.push(end);
        }
        for (output, labels) in self.series(store, values)? {
            let (amounts, divisor) = (buckets.amounts[output].as_slice(), self.outputs[output].divisor);
            let (mut total, mut added) = (0.0, 0);
            let value = |end: &usize| {
                while added < *end {
                    total += amounts[added].max(0.0);
                    added += 1;
                }
                total / divisor
            };
            let (times_ms, values) = (times_ms.clone(), ends.iter().map(value).collect());
            let mut series = Series { labels, times_ms, values, is_exact: true, ..Series::default() };
            if self.outputs[output].is_native {
                native::set_histograms(&mut series, &buckets.distributions, &ends)?;
            }
            each(series)?;
        }
        Ok(())
    }
}

impl Grid {
    fn of(store: Store<'_>, fetch: &Fetch<'_>) -> Option<Self> {
        Self::new(fetch, store.now_ms / 1_000, store.backend.retention())
    }

    /// The coarsest grid that serves the fetch. `None` if it covers no complete interval.
    fn new(fetch: &Fetch<'_>, now: i64, retention: Retention) -> Option<Self> {
        // These counters never fall, so their `delta` is their `increase`.
        let as_increase = Fetch { function: Some(Window::Increase), origin_ms: None, ..*fetch };
        let fetch = if fetch.function == Some(Window::Delta) { &as_increase } else { fetch };
        let [start, end, range] =
            [fetch.start_ms, fetch.end_ms, fetch.range_ms].map(|ms| ms.div_euclid(1_000));
        let from = fetch.origin_ms.map_or(start, |ms| floor(ms.div_euclid(1_000), MINUTE)).max(0);
        // Part of a minute would have to be read from raw rows.
        let from = if slack_of(fetch) >= MINUTE { floor(from, MINUTE) } else { from };
        let width = width_of(fetch);
        // The margin is for partitions that expire while the query runs.
        let has_seconds = from >= retention.first_second(&APPLICATION_MAP_1S, now) + MINUTE;
        let has_minutes = from >= first_minute(retention, now);
        let needs_seconds = width < MINUTE || end - from <= SECOND_ROWS_SPAN_MAX;
        let (interval, unit, delay) = if needs_seconds && has_seconds {
            ("1s", 1, now - i64::from(window_end(u32::try_from(now).unwrap_or(0))))
        } else if !has_minutes && (width.min(range) >= HOUR || range >= 2 * HOUR) {
            // A shorter range would contain too few hourly samples.
            ("1h", HOUR, HOUR_ROWS_DELAY)
        } else {
            ("1m", MINUTE, MINUTE_ROWS_DELAY)
        };
        let is_total = width == WIDTH_OF_ENDS && fetch.function == Some(Window::Increase);
        let grid = Self {
            from: floor(from, unit),
            to: end.min(now),
            width: width.max(unit),
            interval,
            shift: 0,
            lead: 0,
        };
        let grid = if unit == HOUR && end >= now - MINUTE_ROWS_DELAY {
            // The planner completes the current hour from finer rows. Its last seconds hardly matter here.
            Self { lead: if is_total { from - grid.from } else { 0 }, ..grid }
        } else {
            // An increase up to now is that of the latest complete range: extrapolation inflates a burst.
            let complete = floor(now - delay, unit);
            let is_current = (complete..=now + SKEW_MAX).contains(&end);
            // So is a rate of whose range nothing is complete.
            let is_moved = is_total || from >= complete;
            let shift = if is_moved && is_current { end - complete } else { 0 };
            Self {
                from: floor((from - shift).max(0), unit),
                to: floor(end, unit).min(complete),
                shift,
                ..grid
            }
        };
        (grid.from + grid.lead < grid.to).then_some(grid)
    }
}

/// The first Unix second that still has per-minute rows. A partition is kept until its last row expires.
fn first_minute(retention: Retention, now: i64) -> i64 {
    floor(retention.first_second(&APPLICATION_1M, now), DAY)
}

/// By how many seconds the start of a range may move.
fn slack_of(fetch: &Fetch<'_>) -> i64 {
    if fetch.function == Some(Window::Rate) { fetch.range_ms / 1_000 / ROUNDING_DIVISOR } else { 0 }
}

/// The longest distance between samples that serves the fetch, in seconds.
fn width_of(fetch: &Fetch<'_>) -> i64 {
    let [end, range] = [fetch.end_ms, fetch.range_ms].map(|ms| ms.div_euclid(1_000));
    let (step, slack) = (fetch.step_ms.map(|ms| ms / 1_000), slack_of(fetch));
    // Grafana's `$__rate_interval` is a little more than the step.
    let is_aligned =
        |width: i64| step.is_none_or(|step| end % width == 0 && step % width == 0 && range % width <= slack);
    let widest = |width_max: i64| {
        // If the ends of the ranges fall between samples, closer samples keep the shift small.
        let fits = |width: &i64| *width <= if is_aligned(*width) { width_max } else { width_max / 4 };
        let width = WIDTHS.into_iter().find(fits).unwrap_or(1);
        // Counts by local day or hour are worth the closer samples that make them exact.
        let is_exact = |it: &i64| (ZONE_OFFSET_UNIT..=width).contains(it) && is_aligned(*it);
        let is_count = fetch.function == Some(Window::Increase);
        WIDTHS.into_iter().find(is_exact).filter(|_| is_count).unwrap_or(width)
    };
    match (fetch.origin_ms, step) {
        (None, None) => WIDTH_OF_ENDS,
        (None, Some(step)) => widest(step.min(range)),
        (Some(_), None) if matches!(fetch.function, Some(Window::Irate | Window::Idelta)) => {
            widest((range / INTERVALS_FOR_LAST).max(MINUTE).min(range / 4))
        }
        (Some(_), step) => widest(step.unwrap_or(range).min(range / 4)),
    }
}

fn floor(time: i64, width: i64) -> i64 {
    time.div_euclid(width) * width
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 100 * DAY;

    /// Times are in seconds before now.
    fn grid(first: i64, last: i64, step: Option<i64>, range: i64, is_increase: bool) -> Option<Grid> {
        grid_of(if is_increase { Window::Rate } else { Window::Last }, [first, last], step, range)
    }

    fn grid_of(function: Window, [first, last]: [i64; 2], step: Option<i64>, range: i64) -> Option<Grid> {
        let start_ms = (NOW - first - range) * 1_000;
        let fetch = Fetch {
            needed: Needed::All,
            matchers: &[],
            start_ms,
            end_ms: (NOW - last) * 1_000,
            named_labels: &BTreeSet::new(),
            step_ms: step.map(|step| step * 1_000),
            range_ms: range * 1_000,
            origin_ms: matches!(function, Window::Last | Window::Irate).then_some(start_ms),
            function: Some(function),
        };
        Grid::new(&fetch, NOW, Retention::default()).map(|grid| Grid {
            from: NOW - grid.from,
            to: NOW - grid.to,
            ..grid
        })
    }

    #[test]
    fn the_grid_is_as_coarse_as_the_query_allows() {
        let expected =
            |from, to, width, interval| Some(Grid { from, to, width, interval, shift: 0, lead: 0 });
        assert_eq!(grid(0, 0, None, 300, true), expected(300, 10, WIDTH_OF_ENDS, "1s"));
        assert_eq!(grid(7, 7, None, 21_600, true), expected(21_660, 60, WIDTH_OF_ENDS, "1m"));
        assert_eq!(grid(3_600, 0, Some(15), 60, true), expected(3_660, 10, 15, "1s"));
        assert_eq!(grid(21_600, 0, Some(300), 600, true), expected(22_200, 60, 300, "1m"));
        // Long ranges are rounded so that rollups can serve them, and short ones are not.
        assert_eq!(grid(7, 7, None, 900, true), expected(960, 10, WIDTH_OF_ENDS, "1s"));
        assert_eq!(grid(7, 7, None, 300, true), expected(307, 10, WIDTH_OF_ENDS, "1s"));
        assert_eq!(grid(DAY, 0, Some(HOUR), 3_615, true), expected(DAY + 3_660, 60, HOUR, "1m"));
        assert_eq!(grid(DAY, 0, Some(300), 360, true), expected(DAY + 360, 60, 60, "1m"));
        // Steps that are not aligned to any width.
        assert_eq!(grid(3_607, 7, Some(60), 60, true), expected(3_667, 10, 15, "1s"));
        // The per-second rows have expired.
        assert_eq!(grid(9 * DAY, 8 * DAY, Some(15), 60, true), expected(9 * DAY + 60, 8 * DAY, 60, "1m"));
        // So have the per-minute rows.
        assert_eq!(grid(60 * DAY, 0, Some(DAY), DAY, true), expected(61 * DAY, 0, DAY, "1h"));
        assert_eq!(grid(7, 7, None, 45 * DAY, true), expected(45 * DAY + HOUR, 7, WIDTH_OF_ENDS, "1h"));
        assert_eq!(grid(60, 60, None, 45 * DAY, true), expected(45 * DAY + HOUR, HOUR, WIDTH_OF_ENDS, "1h"));
        assert_eq!(grid(60 * DAY, 0, Some(DAY), 300, true), expected(60 * DAY + 300, 60, 300, "1m"));
        assert_eq!(grid(45 * DAY, 45 * DAY, None, 300, true).map(|it| it.interval), Some("1m"));
        assert_eq!(grid_of(Window::Irate, [0, 0], None, DAY), expected(DAY, 60, 60, "1m"));
        assert_eq!(grid(20, 20, None, 300, false), expected(360, 20, 60, "1s"));
        assert_eq!(grid(-600, -600, None, 300, true), None);
        assert_eq!(grid(NOW - 4, NOW - 4, None, 300, false), None);
    }

    #[test]
    fn increases_by_local_day_or_week_have_samples_at_their_ends() {
        for (step, ago, width) in [(DAY, 2 * HOUR, 2 * HOUR), (DAY, 20_700, 900), (7 * DAY, HOUR, HOUR)] {
            let grid = grid_of(Window::Increase, [step + ago, ago], Some(step), step).unwrap();
            assert_eq!((grid.from, grid.to, grid.width), (2 * step + ago, ago, width));
        }
    }
}
