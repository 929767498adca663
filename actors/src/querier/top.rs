//! Recent statistics of the services that are handling requests.
//!
//! Joins four selections: rates, errors and latencies, callers, pending requests, and, from the flows,
//! services whose traffic is encrypted and cannot be parsed. All read metrics, so that rollups can serve
//! them: the request log is far larger, expires sooner, and may have had rows deleted. On a large fleet, the
//! ranges are rounded so that only the open minutes come from raw rows.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::query::{ServiceStats, TopRequest, is_service_name};
use metaflow_query::selection::{Aggregate, Expr, ExprKind, Operator, Selection, TimeRange, field};

use super::{Error, Querier, QueryBackend, Rows};

/// Pending requests are counted at each minute boundary, and those rows arrive a little later.
const PENDING_SECONDS: u32 = 70;

/// Rows reach the store this much later than their requests end. Rates leave those seconds out.
const DELAY_SECONDS: u32 = metaflow_schema::rows::BUFFER_SECONDS + 2;

/// How far the rollups may be behind for names to come from them alone.
const LAG_SECONDS_MAX: u64 = 120;

/// The protocol of flows whose requests cannot be parsed.
const ENCRYPTED_PROTOCOL: &str = "TLS";

/// A selection's rows: service, protocol, and the remaining columns.
type Rates = Vec<(String, String, u64, u64, u64, Option<f64>, Option<f64>, u32)>;
type Callers = Vec<(String, String, String, u64)>;
type Pending = Vec<(String, String, u64)>;

/// The active services, busiest first.
#[derive(Debug)]
pub struct Top {
    pub services: Vec<ServiceStats>,
    /// The time that their counts cover, which can differ from the time that was asked for.
    pub seconds: u32,
    pub notes: Vec<String>,
}

/// The time that each selection covers.
#[derive(Debug, PartialEq)]
struct Ranges {
    rates: TimeRange,
    callers: TimeRange,
    pending: TimeRange,
    encrypted: TimeRange,
}

impl<S: QueryBackend> Querier<S> {
    /// The services that were active in the last `seconds`, or in those `until` a time.
    pub async fn top(&self, seconds: u32, until: Option<u32>, now_seconds: u32) -> Result<Top, Error> {
        let large = self.source.rollup_progress().await.filter(|it| it.is_large);
        let ranges = match large.filter(|_| until.is_none() && seconds >= 60) {
            Some(progress) => Ranges::rounded(seconds, progress.minutes_until, now_seconds),
            None => Ranges::exact(seconds, until, now_seconds),
        };
        let [rates, callers, pending, encrypted] = selections(&ranges);
        let with_notes = async {
            let mut rows: Rows<(_, _, _, _, _, _, _, u32)> = self.select(rates, now_seconds).await?;
            Ok((rows.collect().await?, rows.notes))
        };
        let ((rates, notes), callers, pending, encrypted) = tokio::try_join!(
            with_notes,
            self.select_all(callers, now_seconds),
            self.select_all(pending, now_seconds),
            self.select_all(encrypted, now_seconds),
        )?;
        let seconds = rates.first().map_or(seconds, |(.., covered)| *covered);
        Ok(Top { services: join(rates, callers, pending, encrypted), seconds, notes })
    }
}

impl Ranges {
    fn exact(seconds: u32, until: Option<u32>, now: u32) -> Self {
        let stored_until = now.saturating_sub(DELAY_SECONDS);
        let end = until.map_or(stored_until, |until| until.min(stored_until));
        let window = TimeRange::between(u64::from(end.saturating_sub(seconds)) + 1, end.into());
        let latest = |seconds: u32| TimeRange {
            from: Some(u64::from(until.unwrap_or(now).saturating_sub(seconds)) + 1),
            to: until.map(u64::from),
        };
        let pending = latest(seconds.max(PENDING_SECONDS));
        Self { rates: window, callers: window, pending, encrypted: latest(seconds) }
    }

    /// Starts with a whole minute. Names come from the last minutes before `closed_until`, unless the job is
    /// behind.
    fn rounded(seconds: u32, closed_until: u32, now: u32) -> Self {
        let Self { rates, pending, .. } = Self::exact(seconds, None, now);
        // The planner would read an earlier start by the minute, and miss the last seconds.
        let earliest = u64::from(now.saturating_sub(TopRequest::SECONDS_MAX)).next_multiple_of(60);
        let rates = TimeRange { from: rates.from.map(|it| earliest.max(it / 60 * 60)), ..rates };
        // No minute boundary is left out. With an end, it shares the preflights of the rates.
        let pending =
            TimeRange { from: pending.from.map(|it| it.next_multiple_of(60)), to: Some(now.into()) };
        let closed_until = u64::from(closed_until);
        let names =
            match rates.from.filter(|_| closed_until >= 60 && closed_until + LAG_SECONDS_MAX >= now.into()) {
                Some(from) => TimeRange::between(from.min(closed_until - 60), closed_until - 1),
                None => rates,
            };
        Self { rates, callers: names, pending, encrypted: names }
    }
}

fn selections(ranges: &Ranges) -> [Selection; 4] {
    let protocol = || field("l7_protocol").enum_name();
    let by_service = |table: &str, range: TimeRange| {
        Selection::new(table).range(range).group_by([field("auto_service_1"), protocol()])
    };
    let sum = |metric: &str| Aggregate::Sum(metric.into());
    let latency = |level| Aggregate::Quantile { metric: "rrt".into(), level };
    let pending = Expr::from(Aggregate::Max("pending".into()));
    [
        by_service("application_map", ranges.rates)
            .select(["request", "error", "timeout"].map(sum))
            .select([0.5, 0.95].map(latency))
            .select([ExprKind::Seconds]),
        by_service("application_map", ranges.callers)
            .group_by([field("auto_service_0")])
            .select([sum("request")]),
        by_service("application_map", ranges.pending)
            .select([pending.clone()])
            .having(pending.compare(Operator::Greater, 0)),
        by_service("network_map", ranges.encrypted)
            .filter(protocol().equals(ENCRYPTED_PROTOCOL))
            .group_by([field("auto_service_0")])
            .select([sum("byte")]),
    ]
}

fn join(rates: Rates, callers: Callers, pending: Pending, encrypted: Callers) -> Vec<ServiceStats> {
    let mut services: BTreeMap<(String, String), ServiceStats> = BTreeMap::new();
    for (service, protocol, requests, errors, timeouts, p50, p95, _) in rates {
        let stats = services.entry((service, protocol)).or_default();
        (stats.requests, stats.errors) = (requests, errors.saturating_add(timeouts));
        (stats.p50_us, stats.p95_us) = (p50, p95);
    }
    // Callers and flows may be from an earlier time than the rates.
    let mut parsed = BTreeSet::new();
    for (service, protocol, caller, _) in callers {
        parsed.insert(service.clone());
        services.entry((service, protocol)).and_modify(|stats| stats.callers.extend([caller]));
    }
    // Pending requests may be all that a hung service has.
    for (service, protocol, pending) in pending {
        services.entry((service, protocol)).or_default().pending = pending;
    }
    parsed.extend(services.keys().map(|(service, _)| service.clone()));
    for (service, protocol, caller, _) in encrypted {
        if is_service_name(&service) && !parsed.contains(&service) {
            let stats = services.entry((service, protocol)).or_default();
            stats.is_unparsed = true;
            stats.callers.insert(caller);
        }
    }
    let mut active: Vec<ServiceStats> = (services.into_iter())
        .filter(|(_, stats)| stats.requests > 0 || stats.pending > 0 || stats.is_unparsed)
        .map(|((service, protocol), mut stats)| {
            stats.callers.remove("");
            ServiceStats { service, protocol, ..stats }
        })
        .collect();
    active.sort_by_key(|stats| std::cmp::Reverse(stats.requests));
    active
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn results_are_joined_sorted_and_without_idle_services() {
        let services = join(
            from_value(json!([
                ["redis", "Redis", 30, 0, 0, null, null, 60],
                ["web", "HTTP", 120, 4, 2, 250, 2500.5, 60],
                ["idle", "HTTP", 0, 0, 0, null, null, 60]
            ]))
            .unwrap(),
            from_value(json!([["web", "HTTP", "curl", 5], ["redis", "Redis", "", 5]])).unwrap(),
            from_value(json!([["web", "HTTP", 12], ["hung", "MySQL", 7]])).unwrap(),
            from_value(json!([["shop", "TLS", "curl", 9], ["web", "TLS", "a", 9], ["::1", "TLS", "a", 9]]))
                .unwrap(),
        );
        let named = |service: &str, protocol: &str| ServiceStats {
            service: service.into(),
            protocol: protocol.into(),
            ..ServiceStats::default()
        };
        let callers = || BTreeSet::from(["curl".to_owned()]);
        let (p50_us, p95_us) = (Some(250.0), Some(2500.5));
        let expected = [
            ServiceStats {
                requests: 120,
                errors: 6,
                pending: 12,
                p50_us,
                p95_us,
                callers: callers(),
                ..named("web", "HTTP")
            },
            ServiceStats { requests: 30, ..named("redis", "Redis") },
            ServiceStats { pending: 7, ..named("hung", "MySQL") },
            ServiceStats { is_unparsed: true, callers: callers(), ..named("shop", "TLS") },
        ];
        assert_eq!(services, expected);
    }

    #[test]
    fn a_service_that_has_just_gone_idle_is_not_taken_for_encrypted() {
        let row = |protocol: &str| vec![("web".to_owned(), protocol.to_owned(), "curl".to_owned(), 5)];
        assert_eq!(join(vec![], row("HTTP"), vec![], row(ENCRYPTED_PROTOCOL)), []);
    }

    #[test]
    fn rates_leave_out_the_seconds_that_are_not_stored_yet() {
        assert_eq!(Ranges::exact(10, None, 1_000).rates, TimeRange::between(984, 993));
        assert_eq!(Ranges::exact(10, Some(500), 1_000).rates, TimeRange::between(491, 500));
    }

    #[test]
    fn rounded_ranges_keep_the_latest_requests_and_every_count_of_pending_ones() {
        let range = TimeRange::between;
        let (rates, pending) = (range(900, 993), range(960, 1_000));
        // The job is on time, about to close a minute, and behind.
        for (closed_until, names) in [(960, range(900, 959)), (900, range(840, 899)), (840, rates)] {
            let expected = Ranges { rates, callers: names, pending, encrypted: names };
            assert_eq!(Ranges::rounded(60, closed_until, 1_000), expected);
        }
        assert_eq!(Ranges::rounded(3_600, 4_560, 4_600).rates, range(1_020, 4_593));
        assert_eq!(Ranges::rounded(3_600, 3_000, 4_600).callers, range(1_020, 4_593));
        // The count of the boundary that has just passed may not be stored yet.
        assert_eq!(Ranges::rounded(60, 900, 965).pending, range(900, 965));
    }

    #[test]
    fn each_request_is_counted_once_and_only_in_metrics() {
        for selection in selections(&Ranges::exact(60, None, 1_700_000_000)) {
            let statement = selection.compile(&crate::querier::request_at(1_700_000_000)).unwrap();
            let reads = statement.reads.concat();
            assert!(reads.contains("flow_metrics") && !reads.contains("l7_flow_log"), "{reads}");
        }
    }
}
