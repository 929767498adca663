//! Time buckets: their width, and filling empty ones.
//!
//! Buckets are aligned to the Unix epoch. Those of whole days start at midnight in the caller's time zone.

use metaflow_schema::Table;

use super::{context::Context, end::End, metric::row_seconds};
use crate::{
    clock::Clock,
    error::{Error, Position},
    render::{
        Sql,
        select::{Fill, Output},
    },
    selection::{self, ExprKind, Step},
};

/// Maximum number of filled buckets. A screen can only show a few thousand.
const FILLED_MAX: i128 = 100_000;
const DAY_MICROS: u64 = 86_400_000_000;

/// The requested bucket width in microseconds.
pub(super) fn width_micros(step: Step) -> Result<u64, Error> {
    let micros = u64::try_from(step.width.as_micros()).ok();
    micros.filter(|micros| *micros > 0 && step.width <= Step::WIDTH_MAX).ok_or_else(|| {
        Error::new(format!("invalid step {:?}", step.width)).hint("use a step from 1 microsecond to 366 days")
    })
}

/// Rounds a width up to a multiple of `table`'s row interval, with a note for the client if that changes it.
/// A bucket boundary inside a row would over- or undercount.
pub(super) fn align_to_rows(micros: u64, table: &Table) -> (u64, Option<String>) {
    let Some(seconds) = row_seconds(table) else { return (micros, None) };
    let aligned = micros.next_multiple_of(u64::from(seconds) * 1_000_000);
    let [actual, requested] = [aligned, micros].map(|micros| micros as f64 / 1e6);
    let note = (aligned != micros).then(|| {
        format!(
            "time buckets are {actual} s wide instead of {requested} s, because each row of {} aggregates \
         {seconds} s",
            table.name
        )
    });
    (aligned, note)
}

/// The width in days, if buckets must follow the time zone.
pub(super) fn local_days(micros: u64, clock: &Clock) -> Option<i64> {
    (micros.is_multiple_of(DAY_MICROS) && !clock.is_utc()).then_some((micros / DAY_MICROS) as i64)
}

/// The start of the bucket of `days` local days that contains a `DateTime`.
pub(super) fn start_of_days(time: Sql, days: i64, clock: &Clock) -> Sql {
    let (zone, days) = (Sql::text(clock.zone()), Sql::Integer(days.into()));
    let day = Sql::Call("toUInt16", vec![Sql::Call("toDate", vec![time, zone.clone()])]);
    let first = Sql::Infix("*", vec![Sql::Call("intDiv", vec![day, days.clone()]), days]);
    let date = Sql::Call("toDate", vec![Sql::Call("toUInt16", vec![first])]);
    Sql::Call("toUnixTimestamp", vec![Sql::Call("toDateTime", vec![date, zone])])
}

/// The seconds in such a bucket, which daylight saving time changes.
pub(super) fn length_of_days(start: Sql, days: i64, clock: &Clock) -> Sql {
    let local = Output::time(start.clone()).date_time(clock.zone());
    let end = Sql::Call("addDays", vec![local, Sql::Integer(days.into())]);
    Sql::Infix("-", vec![Sql::Call("toUnixTimestamp", vec![end]), start])
}

/// The start of the bucket that contains any timestamp, rather than a row's `time`.
pub(super) fn of_value(step: Step, time: Output, clock: &Clock, at: Position) -> Result<Output, Error> {
    if step.fill.is_some() {
        return Err(Error::at(at, "empty buckets cannot be filled here").hint("use ORDER BY ... WITH FILL"));
    }
    let (micros, time) = (width_micros(step)?, time.numeric(at)?);
    if let Some(days) = local_days(micros, clock) {
        return Ok(Output::time(start_of_days(time.date_time(clock.zone()), days, clock)));
    }
    let bucket = Sql::Call("intDiv", vec![time.micros(clock), Sql::Integer(micros.into())]);
    Ok(Output::time(match micros % 1_000_000 {
        0 => Sql::Infix("*", vec![bucket, Sql::Integer((micros / 1_000_000).into())]),
        _ => Sql::Infix("*", vec![bucket, Sql::Integer(micros.into())]).divided_by(Sql::Integer(1_000_000)),
    }))
}

/// Plans how empty buckets are filled.
pub(super) fn fill(context: &Context<'_>, early_end: End) -> Result<Option<Fill>, Error> {
    let fill = context.selection.step.and_then(|step| step.fill);
    let (Some(empty), Some(micros)) = (fill, context.bucket_micros) else { return Ok(None) };
    let is_bucket = |at: &usize| {
        let value = &context.selection.columns[*at].value;
        matches!(value.kind, ExprKind::Bucket) || value.step().is_some()
    };
    let bucket = (0..context.selection.columns.len()).find(is_bucket);
    let days = local_days(micros, context.clock);
    let Some(output) = bucket.filter(|_| context.grouped) else { return Ok(None) };
    let step = match (days, micros % 1_000_000) {
        (Some(days), _) => Sql::Call("toIntervalDay", vec![Sql::Integer(days.into())]),
        (None, 0) => Sql::Integer(i128::from(micros / 1_000_000)),
        (None, _) => Sql::Float(micros as f64 / 1e6),
    };
    let range = match (context.range.lower, micros % 1_000_000) {
        (Some(lower), 0) => {
            let (width, interval) =
                ((micros / 1_000_000) as i64, i64::from(context.table.interval.unwrap_or(1)));
            // A row's timestamp is the start of its interval, so a row that starts before the bound is
            // excluded.
            let first = (lower + interval - 1).div_euclid(interval) * interval;
            let end = context.range.upper.unwrap_or_else(|| i64::from(context.clock.now_seconds)) + 1;
            let end = early_end.cut(first..end).end.max(first);
            let local = days.and_then(|days| context.clock.start_of_days(first, days));
            Some((local.unwrap_or_else(|| first.div_euclid(width) * width), end))
        }
        _ => None,
    };
    if let Some((from, to)) = range
        && i128::from(to - from) * 1_000_000 / i128::from(micros) > FILLED_MAX
    {
        let at = context.selection.columns[output].value.position;
        return Err(Error::at(at, format!("more than {FILLED_MAX} buckets"))
            .hint("use wider buckets or a shorter time range"));
    }
    let zone = days.map(|_| context.clock.zone().to_owned());
    Ok(Some(Fill { output, step, range, null: empty == selection::Fill::Null, zone }))
}
