//! Computes and publishes a batch of minutes.
//!
//! New rows can change the sides of the minutes around them, so those are compared again, too, and are
//! rewritten if their departures differ.

use std::{collections::BTreeMap, ops::Range};

use anyhow::Result;
use metaflow_schema::{
    Table,
    enums::ObservationPoint,
    retention::KEPT_SECONDS,
    rollup::{COUNTED_TABLES, INPUT_TABLES, ROLLUPS, Rollup},
    tables::{
        SPANS,
        rollup::{APPLICATION_1M, DEPARTURES, MANIFEST},
        sides::BOUNDARY_SECONDS,
    },
};
use serde::Deserialize;

use super::{
    Inputs, MINUTE, aliases,
    comparison::{Comparer, Departures},
    findings, index, progress, rows_disappeared,
    schedule::{self, Published},
};
use crate::{
    choice::{
        aliases::Alias,
        observations,
        sides::{APART_SECONDS, Departure, LATE_SECONDS},
    },
    rules::{findings::Findings, stand_ins::StandIns},
    sql::{start_of_minute, table_name, within},
    store::{Reach, Row, Store, row, rows},
    sums::{Sources, add_up_minutes, unreachable},
};

const _: () = assert!(
    schedule::BATCH_SECONDS_MAX + 3 * APART_SECONDS + LATE_SECONDS <= observations::RANGE_SECONDS_MAX,
    "a batch is compared with the minutes around it"
);

/// What the store has of one minute.
#[derive(Debug, Default)]
struct Minute {
    inputs: Inputs,
    /// See [`observations::volume`].
    volumes: Inputs,
    departures: Departures,
    /// The spans of the adjacent minutes that may be the callers or servers of this minute's.
    adjacent_spans: u64,
    aliases: Vec<Alias>,
    /// They describe all minutes that were added up together.
    findings: Findings,
}

/// The rows of one of [`INPUT_TABLES`] in a minute.
#[derive(Row, Deserialize)]
struct Stored {
    source: u8,
    minute: u32,
    rows: u64,
    volume: u64,
}

/// Returns the number of minutes that were published. Those from `until` on are still open.
pub(super) async fn compute(store: &impl Store, revised: Range<u32>, until: u32) -> Result<usize> {
    // Taken before anything is read, so that a higher generation has seen at least as much.
    let (generation, _) = progress::next_generation(store).await?;
    let mut minutes = stored_minutes(store, &revised, &compared(&revised, until)).await?;
    let mut comparer = Comparer::new(store, compared(&revised, until)).await?;
    let extended = comparer.with_skewed_minutes(revised.clone(), until).await?;
    if extended != revised {
        minutes = stored_minutes(store, &extended, &compared(&extended, until)).await?;
        comparer = Comparer::new(store, compared(&extended, until)).await?;
    }
    let revised = extended;
    let departures = compare(&comparer, &minutes).await?;
    minutes.retain(|start, _| revised.contains(start));
    for (table, departure) in departures {
        if let Some(minute) = minutes.get_mut(&departure.minute()) {
            minute.departures.push((table, departure));
        }
    }
    count_adjacent_spans(store, &revised, &mut minutes).await?;
    let published = schedule::published(store, &revised).await?;
    minutes.retain(|start, minute| {
        published.get(start).is_none_or(|known| minute.replaces(known, store.shards().missed))
    });
    find_aliases(store, &mut minutes).await?;
    let lines = minutes.iter().flat_map(|(start, minute)| {
        let departures = aliases::departures(*start, &minute.departures, &minute.aliases);
        departures.into_iter().map(|it| departure_line(&it, generation))
    });
    let lines = String::from_iter(lines);
    store.insert(&DEPARTURES, &lines).await?;
    for rollup in &ROLLUPS {
        for (source, range) in sources(rollup, &minutes) {
            let found = add_up(store, rollup, source, &range, generation).await?;
            minutes.range_mut(range).for_each(|(_, minute)| minute.findings.merge(&found));
        }
    }
    add_up_failed_connections(store, &revised, generation).await?;
    ensure_still_stored(store, &minutes, until).await?;
    let missing = store.shards().missed;
    let line = |(start, minute): (&u32, &Minute)| {
        let (Minute { inputs, findings, .. }, digest) = (minute, minute.digest());
        format!("{start}\t{MINUTE}\t{generation}\t{inputs:?}\t{digest}\t{missing}\t{findings}\n")
    };
    let lines = String::from_iter(minutes.iter().map(line));
    store.insert(&MANIFEST, &lines).await?;
    Ok(minutes.len())
}

fn compared(revised: &Range<u32>, until: u32) -> Range<u32> {
    revised.start.saturating_sub(APART_SECONDS)..revised.end.saturating_add(APART_SECONDS).min(until)
}

/// Fails if a minute has lost rows since they were counted, as when their partition expires or is dropped to
/// free disk space. Its new generation may lack them, and would not be computed again.
async fn ensure_still_stored(store: &impl Store, minutes: &BTreeMap<u32, Minute>, until: u32) -> Result<()> {
    let old = || minutes.range(..until.saturating_sub(KEPT_SECONDS));
    let Some(((first, _), (last, _))) = old().next().zip(old().next_back()) else { return Ok(()) };
    let range = *first..last + MINUTE;
    let stored = schedule::rows_by_minute(store, &INPUT_TABLES.map(|_| vec![range.clone()])).await?;
    let has_shrunk = |(start, minute): (&u32, &Minute)| {
        let inputs = stored.get(start).copied().unwrap_or_default();
        inputs.iter().zip(minute.inputs).any(|(now, then)| *now < then)
    };
    if old().any(has_shrunk) { Err(rows_disappeared()) } else { Ok(()) }
}

async fn compare(comparer: &Comparer<'_, impl Store>, minutes: &BTreeMap<u32, Minute>) -> Result<Departures> {
    let has_rows = |table: &Table| minutes.values().any(|minute| minute.inputs[index(table)] > 0);
    let mut tables = Vec::from_iter(COUNTED_TABLES.into_iter().filter(|table| has_rows(table)));
    let mut departures = vec![];
    for rollup in &ROLLUPS {
        if has_rows(rollup.raw_seconds) && minutes.values().all(|it| it.is_complete(rollup)) {
            departures.extend(comparer.departures_of_both(rollup).await?);
            tables.retain(|it| it.family != rollup.raw_seconds.family);
        }
    }
    for table in tables {
        departures.extend(comparer.departures(table).await?);
    }
    Ok(departures)
}

/// Adds up one of a rollup's raw tables, and returns what it has found in the rows.
async fn add_up(
    store: &impl Store,
    rollup: &Rollup,
    table: &'static Table,
    range: &Range<u32>,
    generation: u64,
) -> Result<Findings> {
    let findings = findings::find(store, table, range).await?;
    let mut spans_from = 0;
    if findings.need_join() {
        spans_from = row::<i64>(store, Reach::Shards, &StandIns::dropped_until(table)).await?;
    }
    let sources = Sources {
        table,
        range: range.clone(),
        across_shards: &store.across_shards(),
        is_distributed: store.shards().is_distributed(),
        findings: &findings,
        spans_from,
    };
    let sql = add_up_minutes(rollup, &table_name(rollup.minutes), &sources, generation);
    let sql = store.across_region()(&sql);
    store.execute(&sql).await?;
    Ok(findings)
}

impl Minute {
    fn digest(&self) -> u64 {
        let digests =
            self.departures.iter().map(|(table, it)| it.digest().wrapping_mul(u64::from(2 * table + 1)));
        digests.fold(self.adjacent_spans, u64::wrapping_add)
    }

    /// Whether the result would differ from the published one, for another reason than lost sources.
    fn replaces(&self, published: &Published, missing_regions: usize) -> bool {
        // Deleting duplicates leaves at least one row.
        let is_deduplicated = |table| {
            published.has_duplicates
                && missing_regions <= usize::from(published.missing_regions)
                && self.inputs[index(table)] > 0
        };
        let has_shrunk =
            |table| self.inputs[index(table)] < published.inputs[index(table)] && !is_deduplicated(table);
        let is_gone = |table| has_shrunk(table) || published.inputs[index(table)] == 0;
        let has_lost = |Rollup { raw_seconds, raw_minutes, .. }: &Rollup| {
            [raw_seconds, raw_minutes].into_iter().any(|it| has_shrunk(it))
                && [raw_seconds, raw_minutes].into_iter().all(|it| is_gone(it))
        };
        let has_grown = self.inputs.iter().zip(published.inputs).any(|(now, then)| *now > then);
        let has_grown = has_grown
            || missing_regions < usize::from(published.missing_regions)
            || COUNTED_TABLES.into_iter().any(is_deduplicated);
        let is_intact = !COUNTED_TABLES.into_iter().any(has_shrunk);
        !ROLLUPS.iter().any(has_lost) && (has_grown || is_intact && self.digest() != published.digest)
    }

    /// Whether both raw tables have the same traffic.
    fn is_complete(&self, rollup: &Rollup) -> bool {
        let [seconds, minutes] = [rollup.raw_seconds, rollup.raw_minutes].map(index);
        (self.inputs[seconds] > 0) == (self.inputs[minutes] > 0)
            && self.volumes[seconds] == self.volumes[minutes]
    }

    /// The raw table to add up, or `None` if there are no rows. Per-minute rows are fewer, but date a group's
    /// first and last traffic only to their part of the minute, and cannot fill gaps as short.
    fn source(&self, rollup: &Rollup) -> Option<&'static Table> {
        let [seconds, minutes] = [rollup.raw_seconds, rollup.raw_minutes].map(index);
        // An agent that was away for long only has per-minute rows.
        if self.inputs[seconds] == 0 || self.volumes[seconds] < self.volumes[minutes] {
            return findings::has_rows(rollup, &self.inputs).then_some(rollup.raw_minutes);
        }
        Some(rollup.raw_seconds)
    }
}

/// Joins the minutes into ranges with one source. A range may include other minutes, whose rows of this
/// generation are never published.
fn sources(rollup: &Rollup, minutes: &BTreeMap<u32, Minute>) -> Vec<(&'static Table, Range<u32>)> {
    let mut ranges = Vec::<(&'static Table, Range<u32>)>::new();
    for (&start, minute) in minutes {
        let Some(source) = minute.source(rollup) else { continue };
        match ranges.last_mut() {
            Some((known, range)) if known.number == source.number => range.end = start + MINUTE,
            _ => ranges.push((source, start..start + MINUTE)),
        }
    }
    ranges
}

/// The `revised` minutes that have rows in any region. The other `compared` ones get only their metrics.
async fn stored_minutes(
    store: &impl Store,
    revised: &Range<u32>,
    compared: &Range<u32>,
) -> Result<BTreeMap<u32, Minute>> {
    let counts = INPUT_TABLES.map(|table| {
        format!(
            "SELECT {} AS source, {} AS minute, count() AS rows, toUInt64(sum({})) AS volume FROM {} \
             WHERE {} GROUP BY minute",
            index(table),
            start_of_minute(table),
            observations::volume(table),
            table_name(table),
            within(if table.interval.is_some() { compared } else { revised }),
        )
    });
    let mut minutes = BTreeMap::<u32, Minute>::new();
    for stored in rows::<Stored>(store, Reach::Shards, &counts.join(" UNION ALL ")).await? {
        let minute = minutes.entry(stored.minute).or_default();
        minute.inputs[usize::from(stored.source)] = stored.rows;
        minute.volumes[usize::from(stored.source)] = stored.volume;
    }
    Ok(minutes)
}

/// An edge changes when the other span of a call arrives, which may have ended in another minute.
async fn count_adjacent_spans(
    store: &impl Store,
    range: &Range<u32>,
    minutes: &mut BTreeMap<u32, Minute>,
) -> Result<()> {
    let sql = format!(
        "WITH toInt64(toUInt32(toStartOfMinute(time))) AS own SELECT arrayJoin([if(toUnixTimestamp(\
         start_time) < own + {BOUNDARY_SECONDS}, own - {MINUTE}, 0), if(toUnixTimestamp(time) + \
         {BOUNDARY_SECONDS} >= own + {MINUTE}, own + {MINUTE}, 0)]) AS minute, count() FROM {} WHERE {} AND \
         observation_point != {} GROUP BY minute HAVING minute > 0",
        table_name(&SPANS),
        within(&(range.start.saturating_sub(MINUTE)..range.end.saturating_add(MINUTE))),
        ObservationPoint::App as u8,
    );
    for (start, spans) in rows::<(i64, u64)>(store, Reach::Shards, &sql).await? {
        if let Some(minute) = minutes.get_mut(&u32::try_from(start)?) {
            minute.adjacent_spans = spans;
        }
    }
    Ok(())
}

async fn find_aliases(store: &impl Store, minutes: &mut BTreeMap<u32, Minute>) -> Result<()> {
    let starts = || minutes.iter().filter(|(_, it)| it.inputs[index(&SPANS)] > 0).map(|(start, _)| *start);
    let Some((first, last)) = starts().min().zip(starts().max()) else { return Ok(()) };
    for (start, alias) in aliases::find(store, &(first..last + MINUTE)).await? {
        if let Some(minute) = minutes.get_mut(&start) {
            minute.aliases.push(alias);
        }
    }
    Ok(())
}

async fn add_up_failed_connections(store: &impl Store, range: &Range<u32>, generation: u64) -> Result<()> {
    if rows::<u8>(store, Reach::Server, &unreachable::any_failed(range, generation)).await?.is_empty() {
        return Ok(());
    }
    let target = table_name(&APPLICATION_1M);
    let sql = unreachable::add_up(&target, range, generation, &store.across_shards());
    store.execute(&sql).await
}

fn departure_line((table, departure): &(u32, Departure), generation: u64) -> String {
    let Departure { server, client, preferred, winner, ref seconds, is_idle: _ } = *departure;
    let (minute, preferred, winner) = (departure.minute(), preferred as u8, winner as u8);
    let (first, last) = (seconds.start - minute, seconds.end - 1 - minute);
    format!("{minute}\t{generation}\t{table}\t{preferred}\t{winner}\t{server}\t{client}\t{first}\t{last}\n")
}
