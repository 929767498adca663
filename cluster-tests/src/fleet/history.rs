//! Ages the rollups by repeating what the job has computed for the fleet's first minutes.
//!
//! Hours reach back 30 days, and minutes one day: a month of them would take the reference fleet 700 million
//! rows. A query that needs older minutes therefore reads less here than on a real fleet.

use metaflow_counting::{sql::table_name, sums::add_up_period};
use metaflow_schema::{
    Table,
    rollup::{COUNTED_TABLES, Period, ROLLUPS},
    tables::rollup::MANIFEST,
};

use super::{Size, names::CONTAINERS_PER_POD, sql::Insert};

/// The length of the pattern that is repeated. It ends before an agent's gap.
pub(super) const PATTERN_SECONDS: u32 = 240;
const HOUR: u32 = 3_600;
const DAY: u32 = 24 * HOUR;
const DAYS: u32 = 30;
/// Lower than those of the job, which adds up an hour again only if its minutes' generations have changed.
const GENERATION: u64 = 1;

/// A query for the number of seconds of the pattern that the job has published.
pub(super) fn published_seconds(first_second: u32) -> String {
    format!(
        "SELECT 60 * uniqExact(time) FROM {} WHERE width = 60 AND time < {}",
        table_name(&MANIFEST),
        first_second + PATTERN_SECONDS
    )
}

/// The statements that fill the time before the pattern, which starts at `first_second`. Each stage reads
/// what the previous one has written.
pub(super) fn stages(size: Size, first_second: u32) -> Vec<Vec<String>> {
    let manifest = table_name(&MANIFEST);
    let hours_until = first_second / HOUR * HOUR;
    let (minutes_since, since) = (hours_until - DAY - HOUR, (first_second / DAY - DAYS) * DAY);
    let publish = |width: u32, since: u32, until: u32, digest: u64| {
        format!(
            "INSERT INTO {manifest} (time, width, generation, digest, inputs) \
             SELECT {since} + number * {width}, {width}, {GENERATION}, {digest}, {:?} FROM numbers({})",
            [0; COUNTED_TABLES.len()],
            (until - since) / width
        )
    };
    let pattern = format!(
        "(time, generation) IN (SELECT time, max(generation) FROM {manifest} WHERE width = 60 AND \
         time >= {first_second} AND time < {} GROUP BY time)",
        first_second + PATTERN_SECONDS
    );
    let mut statements = vec![publish(60, minutes_since, first_second, 0)];
    for rollup in &ROLLUPS {
        let copies = (first_second - minutes_since).div_ceil(PATTERN_SECONDS);
        let shifts = format!("SELECT (number + 1) * {PATTERN_SECONDS} AS shift FROM numbers({copies})");
        let minutes = repeat(size, first_second, rollup.minutes, &pattern, &shifts);
        statements.push(format!("{minutes} WHERE time - shift >= {minutes_since}"));
    }
    let mut stages = vec![statements];
    for period in [Period::Hour, Period::Day] {
        let width = period.seconds();
        let last = first_second / width * width - width;
        let shifts = format!("SELECT number * {width} AS shift FROM numbers(1, {})", (last - since) / width);
        let digest = u64::from(width / period.source_seconds()) * GENERATION;
        let (mut sums, mut copies) = (vec![], vec![publish(width, since, last + width, digest)]);
        for rollup in &ROLLUPS {
            let table = period.table(rollup);
            sums.push(add_up_period(rollup, period, last, &table_name(table), GENERATION));
            copies.push(repeat(size, first_second, table, &format!("time = {last}"), &shifts));
        }
        stages.extend([sums, copies]);
    }
    stages
}

/// Copies the rows that meet a condition into the past, by each number of seconds in `shifts`, with the pods
/// of that day.
fn repeat(size: Size, first_second: u32, table: &Table, condition: &str, shifts: &str) -> String {
    let earlier = |id: &str, pods: u32| format!("{id} + (pod_id_1 != 0) * age * {pods}");
    let insert = table.columns().iter().fold(Insert::default(), |insert, column| {
        let value = match column.name.as_str() {
            "generation" => GENERATION.to_string(),
            name @ ("time" | "first_time" | "last_time") => format!("{name} - shift"),
            name @ ("pod_id_1" | "auto_instance_id_1") => earlier(name, size.pods()),
            name @ "container_id_1" => earlier(name, size.pods() * CONTAINERS_PER_POD),
            name => name.to_owned(),
        };
        insert.set(&column.name, value)
    });
    let name = table_name(table);
    insert.into_sql(
        &name,
        &format!("intDiv({first_second} + shift - toUInt32(time), {DAY}) AS age"),
        &format!("({shifts}) AS shifts CROSS JOIN (SELECT * FROM {name} WHERE {condition}) AS pattern"),
    )
}
