//! Recent statistics of the services that are handling requests.
//!
//! Joins four selections: rates, errors and latencies, callers, pending requests, and, from the flows,
//! services whose traffic is encrypted and cannot be parsed. All read metrics, so that rollups can serve
//! them: the request log is far larger, expires sooner, and may have had rows deleted.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::query::{ServiceStats, is_service_name};
use metaflow_query::selection::{Aggregate, Expr, ExprKind, Operator, Selection, TimeRange, field};

use super::{Error, Querier, QueryBackend, Rows};

/// Pending requests are counted at each minute boundary, and those rows arrive a little later.
const PENDING_SECONDS: u32 = 70;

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
    traffic: TimeRange,
    pending: TimeRange,
}

impl<S: QueryBackend> Querier<S> {
    /// The services that were active in the last `seconds`, or in those `until` a time.
    pub async fn top(&self, seconds: u32, until: Option<u32>, now_seconds: u32) -> Result<Top, Error> {
        let view = self.view(&self.needs("application_map", now_seconds)).await;
        let counted_until = u32::try_from(view.counted_until(now_seconds)).unwrap_or(u32::MAX);
        let last = until.unwrap_or(now_seconds).min(counted_until.saturating_sub(1));
        let ranges = Ranges::until(seconds, last);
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
    /// They end with the Unix second `last`.
    fn until(seconds: u32, last: u32) -> Self {
        let latest =
            |seconds: u32| TimeRange::between(u64::from(last.saturating_sub(seconds)) + 1, last.into());
        Self { traffic: latest(seconds), pending: latest(seconds.max(PENDING_SECONDS)) }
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
        by_service("application_map", ranges.traffic)
            .select(["request", "error", "timeout"].map(sum))
            .select([0.5, 0.95].map(latency))
            .select([ExprKind::Seconds]),
        by_service("application_map", ranges.traffic)
            .group_by([field("auto_service_0")])
            .select([sum("request")]),
        by_service("application_map", ranges.pending)
            .select([pending.clone()])
            .having(pending.compare(Operator::Greater, 0)),
        by_service("network_map", ranges.traffic)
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
    fn each_request_is_counted_once_and_only_in_metrics() {
        for selection in selections(&Ranges::until(60, 1_699_999_989)) {
            let statement = selection.compile(&crate::querier::request_at(1_700_000_000)).unwrap();
            let reads = statement.reads.concat();
            assert!(reads.contains("flow_metrics") && !reads.contains("l7_flow_log"), "{reads}");
        }
    }
}
