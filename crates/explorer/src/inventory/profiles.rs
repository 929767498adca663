//! The time that profiled processes spend running or waiting. Their stacks are `querier::flame`'s.

use std::ops::Range;

use futures::future::try_join;
use metaflow_api::explore::inventory::{Profiled, ProfiledChart, ProfiledList, ProfiledRequest};
use metaflow_query::{
    Error,
    filter::{Filter, Scope, quoted},
};

use crate::{
    Reader, Store,
    reader::Count,
    selection::{checked_field, clauses, panel_sql, period::Period},
};

const TABLE: &str = "in_process";
const LISTED_MAX: usize = 1_000;
const BUCKETS: u32 = 90;
/// Rows add up five seconds of samples, so narrower buckets would have gaps.
const BUCKET_SECONDS_MIN: u32 = 10;
/// Rows reach the store within this time.
const DELAY_SECONDS: u32 = 7;
/// So that a single row does not make a spike.
const RATE_SECONDS_MIN: u32 = 60;

pub async fn list<S: Store>(reader: &Reader<S>, request: ProfiledRequest) -> Result<ProfiledList, S::Error> {
    let period = Period::new(&request.page, reader.now)?;
    let group = if request.group.is_empty() { "app_service" } else { checked_field(&request.group)? };
    let sql = format!(
        "SELECT {} AS name, Sum(profile_value) AS spent, Uniq(app_service) AS processes,\n  \
         Uniq(host) AS hosts\n{}\nGROUP BY name ORDER BY spent DESC LIMIT {LISTED_MAX}",
        Scope::Services.field(group),
        clauses(TABLE, [vec![period.condition()], conditions(&request)?].concat()),
    );
    let (rows, seconds) =
        try_join(reader.rows::<(String, Count, u64, u64)>(&sql), sampled_seconds(reader, &period, &request))
            .await?;
    reader.note_limit(rows.len(), LISTED_MAX, "busiest");
    let row = |(name, spent, processes, hosts)| Profiled {
        name,
        threads: threads(spent, seconds.max(1)),
        processes,
        hosts,
    };
    Ok(ProfiledList { rows: rows.into_iter().map(row).collect(), seconds, sql })
}

/// For how long agents were sampling. An idle process has no samples, so those of all processes tell.
async fn sampled_seconds<S: Store>(
    reader: &Reader<S>,
    period: &Period,
    ProfiledRequest { page, event, .. }: &ProfiledRequest,
) -> Result<u32, S::Error> {
    let all = ProfiledRequest { page: page.clone(), event: event.clone(), ..ProfiledRequest::default() };
    let sql = format!(
        "SELECT min(start_time), min(time), max(time), uniqExact(intDiv(time, 60)) {}",
        clauses(TABLE, [vec![period.condition()], conditions(&all)?].concat()),
    );
    let rows: Vec<[Count; 4]> = reader.rows(&sql).await?;
    let [start_micros, first, last, minutes] = rows.first().copied().unwrap_or_default().map(|it| it.0);
    if minutes == 0 {
        return Ok(0);
    }
    let empty_minutes = (last / 60 - first / 60 + 1).saturating_sub(minutes);
    let seconds = last.saturating_sub(start_micros / 1_000_000 + 60 * empty_minutes) as u32;
    Ok(seconds.max(RATE_SECONDS_MIN.min(period.range.len() as u32)))
}

pub async fn chart<S: Store>(
    reader: &Reader<S>,
    request: ProfiledRequest,
) -> Result<ProfiledChart, S::Error> {
    let period = Period::new(&request.page, reader.now)?;
    let width = period.bucket_seconds(BUCKETS).max(BUCKET_SECONDS_MIN);
    let conditions = conditions(&request)?;
    let sql = format!(
        "SELECT time(time, {width}, 1, 0) AS t, Sum(profile_value) AS spent\n{}\nGROUP BY t ORDER BY t",
        clauses(TABLE, [vec![period.condition()], conditions.clone()].concat()),
    );
    let stored = stored(&period, reader.now);
    let rows: Vec<(u32, Count)> = reader.rows(&sql).await?;
    let complete = rows
        .into_iter()
        .filter(|(time, _)| *time >= stored.start && time.saturating_add(width) <= stored.end);
    let (times, threads) = complete.map(|(time, spent)| (time, threads(spent, width))).unzip();
    let panel_sql = panel_sql("PerSecond(Sum(profile_value)) / 1000000 AS threads", TABLE, conditions);
    Ok(ProfiledChart { times, threads, sql, panel_sql })
}

fn conditions(
    ProfiledRequest { page, event, name, group: _ }: &ProfiledRequest,
) -> Result<Vec<String>, Error> {
    let mut conditions = vec![format!("profile_event_type = {}", quoted(event))];
    conditions.extend(
        (!name.is_empty()).then(|| format!("(app_service = {0} OR auto_service = {0})", quoted(name))),
    );
    conditions.extend(Filter::from_parameters(&page.filter, page.lenient, Scope::Services)?.conditions());
    Ok(conditions)
}

/// The part of a period whose rows have arrived.
fn stored(period: &Period, now: u32) -> Range<u32> {
    period.past(now.saturating_sub(DELAY_SECONDS))
}

fn threads(Count(micros): Count, seconds: u32) -> f64 {
    micros as f64 / 1e6 / f64::from(seconds)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::reader::tests::{reader, request, run};

    #[test]
    fn an_average_is_over_the_time_with_samples_but_at_least_a_minute() {
        let average = |(first, last, minutes): (u64, u64, u64)| {
            let store = reader(|sql| match sql.contains("GROUP BY") {
                true => json!([["a", 1.2e9, 1, 1]]),
                false => json!([[(first - 5) * 1_000_000, first, last, minutes]]),
            });
            let found = run(list(&store, request(json!({ "event": "on-cpu", "from": 0, "to": 2_000 }))));
            (found.seconds, found.rows[0].threads)
        };
        let cases = [(5, 1_200, 21), (1_085, 1_200, 3), (5, 1_200, 11), (999, 999, 1)];
        assert_eq!(cases.map(average), [(1_200, 1.0), (120, 10.0), (600, 2.0), (60, 20.0)]);
    }

    #[test]
    fn a_chart_has_only_complete_buckets() {
        let store = reader(|_| json!([[100, 1e6], [110, 5e6], [120, 1e6]]));
        let found =
            run(chart(&store, request(json!({ "event": "on-cpu", "name": "a", "from": 105, "to": 125 }))));
        assert_eq!((found.times, found.threads), (vec![110], vec![0.5]));
    }
}
