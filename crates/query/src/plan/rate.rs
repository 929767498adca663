//! What a rate is divided by, and the notes on that.

use metaflow_counting::rules::Side;
use metaflow_schema::rollup::Rollup;

use super::{
    bucket,
    context::Context,
    counting::utc,
    end::counted_until,
    keys,
    metric::plain,
    needs::Needs,
    range::{self, Range, first_stored, longest_kept},
    tag,
};
use crate::{
    error::Position,
    render::{Registry, Sql},
    selection::{Expr, Predicate},
    statement::Coverage,
};

/// The seconds that a group covers: its part of its bucket or of its rows' interval, else the query's
/// time range, else the time between its first and last row.
pub(super) fn seconds(context: &Context<'_>, registry: &mut Registry, needs: &mut Needs) -> Sql {
    needs.has_duration = true;
    if let Some(micros) = context.bucket_micros {
        return match micros % 1_000_000 {
            0 => seconds_of_bucket(context, registry, (micros / 1_000_000).cast_signed()),
            _ => Sql::Float(micros as f64 / 1e6),
        };
    }
    let is_time = |key: &Expr| key.as_field().is_some_and(|name| name.text == "time");
    if context.selection.group_by.iter().any(is_time) {
        return seconds_of_row(context, registry);
    }
    needs.has_rate = true;
    if let Some(seconds) = seconds_of_range(context) {
        return Sql::Integer(i128::from(seconds));
    }
    let second = Sql::Call("toUnixTimestamp", vec![Sql::Column("time")]);
    // Elapsed time does not depend on the condition of an `If` function.
    let condition = registry.condition.take();
    let last = registry.aggregate(plain("max", vec![second.clone()]));
    let first = registry.aggregate(plain("min", vec![second]));
    registry.condition = condition;
    let end = Sql::Infix("+", vec![last, Sql::Integer(context.unit().into())]);
    seconds_between(context, first, end)
}

/// The seconds of the range that can have rows. `None` if it has no start.
fn seconds_of_range(context: &Context<'_>) -> Option<i64> {
    let units = [context.unit(), context.end_unit()];
    let Some(first) = first_second(context) else {
        return context.range.covered(units, last_end(context));
    };
    // The row of that second may start earlier.
    let early = first % context.unit();
    let covered = Range { lower: Some(first - early), ..context.range }.covered(units, last_end(context))?;
    // The range leaves out a row that starts before it.
    Some((covered - early).max(1).min(context.range.covered(units, last_end(context))?))
}

/// `None` if the range has no start.
pub(super) fn coverage(context: &Context<'_>, needs: &Needs) -> Option<Coverage> {
    let start = u32::try_from(context.range.rows(context.unit()).start).ok()?;
    let end = u32::try_from(last_end(context)).ok()?.max(start);
    let finest = range::resolve(context.family.name)?.table(context.range, Some(1_000_000), context.clock);
    Some(Coverage {
        seconds: start..end,
        since: end.saturating_sub(u32::try_from(seconds_of_range(context)?).ok()?),
        step: context.bucket_micros.and_then(|micros| u32::try_from(micros / 1_000_000).ok()),
        resolution: finest.interval.unwrap_or(1),
        is_client_side: context.preferred == Some(Side::Client),
        has_level: needs.has_level,
    })
}

/// The seconds of a row's bucket that can have rows. The first and the last bucket may have fewer than
/// `width`.
fn seconds_of_bucket(context: &Context<'_>, registry: &mut Registry, width: i64) -> Sql {
    let days = context.bucket_micros.and_then(|micros| bucket::local_days(micros, context.clock));
    // In a narrow bucket, the store's first request would be a spike.
    let first = first_second_of_store(context).filter(|_| width > 60);
    let start = context.range.rows(context.unit()).start.max(first.unwrap_or(0));
    let is_whole = days.is_none() && start % width == 0 && last_end(context) % width == 0;
    let Some(key) = context.bucket_key().filter(|_| !is_whole) else { return Sql::Integer(width.into()) };
    let key = registry.key(key);
    let length = match days {
        Some(days) => bucket::length_of_days(key.clone(), days, context.clock),
        None => Sql::Integer(width.into()),
    };
    let end = Sql::Infix("+", vec![key.clone(), length]);
    seconds_between(context, Sql::Call("greatest", vec![key, Sql::Integer(start.into())]), end)
}

/// The same for groups by `time`.
fn seconds_of_row(context: &Context<'_>, registry: &mut Registry) -> Sql {
    let interval = Sql::Integer(context.unit().into());
    if last_end(context) % context.unit() == 0 {
        return interval;
    }
    let Ok(Some(time)) = tag::find(context.family, "time", Position::NONE) else { return interval };
    let start = keys::tag(registry, time);
    seconds_between(context, start.sql.clone(), Sql::Infix("+", vec![start.sql, interval]))
}

/// The seconds from `start` to `end` or to the end of the rows, and at least one.
fn seconds_between(context: &Context<'_>, start: Sql, end: Sql) -> Sql {
    let end = Sql::Call("least", vec![end, Sql::Integer(last_end(context).into())]);
    Sql::Call("greatest", vec![Sql::Infix("-", vec![end, start]), Sql::Integer(1)])
}

/// The Unix second at which the last row ends.
fn last_end(context: &Context<'_>) -> i64 {
    context
        .range
        .rows(context.end_unit())
        .end
        .min(counted_until(context))
        .min(i64::from(context.clock.now_seconds) + 1)
}

pub(super) fn notes(context: &Context<'_>, needs: &Needs, filters: &[&Predicate]) -> Vec<String> {
    if !needs.has_rate {
        return vec![];
    }
    let mut notes = vec![];
    if filters.iter().any(|filter| has_gaps(filter, true)) {
        let note = "rates are per second of one continuous range, with any gaps that the filter on time \
                    leaves: query each range separately, or group by time(time, seconds)";
        notes.push(note.to_owned());
    }
    let since = |first| format!("rates are per second since {} UTC, when the data starts", utc(first));
    let first = first_second_of_store(context).and_then(|_| first_second(context));
    notes.extend(first.map(since));
    notes
}

/// Where the rows start, if that is within the range.
fn first_second(context: &Context<'_>) -> Option<i64> {
    first_second_of_store(context).max(first_second_of_minutes(context))
}

/// Where the rows start of a query that is older than they are, but that hourly rows do not serve.
fn first_second_of_minutes(context: &Context<'_>) -> Option<i64> {
    let table =
        if context.sources.has_only_raw_minutes { context.table } else { longest_kept(context.table) };
    let (first, now) = (first_stored(table, context.clock), context.clock.now_seconds.into());
    let is_by_minute = Rollup::of(context.table).is_some() && context.table.interval == Some(60);
    let is_cut = context.range.lower? < first && first <= context.range.upper.unwrap_or(now);
    (is_by_minute && is_cut && !context.sources.has_older_hours).then_some(first)
}

/// When the store's traffic starts, if that is within the range.
fn first_second_of_store(context: &Context<'_>) -> Option<i64> {
    let lower = context.range.lower?;
    let first = context.clock.store.first_second(Rollup::of(context.table)?)?;
    let progress = context.clock.store.rollups.unwrap_or_default();
    // Late rows that the job has yet to see may be even earlier.
    let late = progress.late_since.into_iter().chain((progress.stale != (0, 0)).then_some(progress.stale.0));
    let first = late.map(i64::from).filter(|it| *it < first / 60 * 60).fold(first, i64::min);
    Some(first).filter(|first| lower < *first && *first < last_end(context))
}

/// Whether a filter may leave gaps in the range, as an `OR` of two ranges does.
fn has_gaps(predicate: &Predicate, is_required: bool) -> bool {
    match predicate {
        Predicate::All(terms) => terms.iter().any(|term| has_gaps(term, is_required)),
        Predicate::Any(terms) => terms.iter().any(|term| has_gaps(term, false)),
        Predicate::Not(term) => has_gaps(term, false),
        _ => range::relations_of("time", predicate)
            .is_some_and(|all| !is_required || all.iter().any(|relation| relation.values.len() > 1)),
    }
}
