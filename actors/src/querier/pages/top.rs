//! Recent statistics of the services that are handling requests, by protocol.
//!
//! It joins their figures, their callers, their pending requests and, from the flows, the services whose
//! traffic is encrypted and cannot be parsed.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::query::{ServiceStats, TopRequest, is_service_name};

use super::{Error, Querier, QueryBackend, keys};
use crate::querier::cells::{
    Breakdown, CLIENT, Cell, Cells, Measure, PROTOCOL, Period, Reader, SERVER, UNFILTERED,
};

/// Pending requests are counted at each minute boundary, and those rows arrive a little later.
const PENDING_SECONDS: u32 = 70;
/// The protocol of flows whose requests cannot be parsed.
const ENCRYPTED_PROTOCOL: &str = "TLS";
const ROWS_MAX: usize = 200_000;

/// A server, its client, and their bytes.
type Flow = (String, String, u64);

/// The active services, busiest first.
#[derive(Debug)]
pub struct Top {
    pub services: Vec<ServiceStats>,
    /// The time that their counts cover, which can differ from the time that was asked for.
    pub seconds: u32,
    /// The Unix second at which that ends.
    pub until: u32,
    pub notes: Vec<String>,
}

/// The services that were active in the last seconds, or in those up to a time.
pub async fn read<S: QueryBackend>(
    querier: &Querier<S>,
    request: &TopRequest,
    now: u32,
) -> Result<Top, Error> {
    let reader = Reader::new(querier, now).await?;
    let end = request.until.unwrap_or(now).saturating_add(1).min(reader.counted_until());
    let breakdown = |seconds: u32, keys: &[&str], measure| {
        Breakdown::new(&Period::new(end.saturating_sub(seconds)..end), &UNFILTERED, ROWS_MAX)
            .by(keys, measure)
    };
    let figures = breakdown(request.seconds, &[SERVER, PROTOCOL], Measure::All);
    let callers = breakdown(request.seconds, &[SERVER, PROTOCOL, CLIENT], Measure::Requests);
    let pending = breakdown(request.seconds.max(PENDING_SECONDS), &[SERVER, PROTOCOL], Measure::Requests);
    // The longer range comes first, since it has the windows of the shorter one.
    let pending = Box::pin(peaks(&reader, pending)).await?;
    let (Cells { cells, plan }, callers, encrypted) = tokio::try_join!(
        Box::pin(reader.cells(&figures)),
        Box::pin(reader.cells(&callers)),
        Box::pin(encrypted_flows(&reader, &figures.period)),
    )?;
    Ok(Top {
        services: join(&cells, &callers.cells, &pending, encrypted),
        seconds: plan.coverage.rate_seconds(),
        until: plan.coverage.seconds.end,
        notes: reader.report(&plan),
    })
}

/// The windows only tell whether there are any pending requests.
async fn peaks<S: QueryBackend>(reader: &Reader<S>, sums: Breakdown) -> Result<Vec<Cell>, Error> {
    if reader.cells(&sums).await?.cells.iter().all(|cell| cell.figures.pending == 0) {
        return Ok(vec![]);
    }
    Ok(reader.cells(&Breakdown { measure: Measure::Pending, ..sums }).await?.cells)
}

async fn encrypted_flows<S: QueryBackend>(reader: &Reader<S>, period: &Period) -> Result<Vec<Flow>, Error> {
    let sql = |range: &str| {
        format!(
            "SELECT {SERVER}, {CLIENT}, Sum(byte) FROM network_map WHERE {range} AND \
             {PROTOCOL} = '{ENCRYPTED_PROTOCOL}' GROUP BY ALL LIMIT {ROWS_MAX}"
        )
    };
    reader.rows(&reader.plan(period, sql).await?.sql).await
}

fn join(figures: &[Cell], callers: &[Cell], pending: &[Cell], encrypted: Vec<Flow>) -> Vec<ServiceStats> {
    let mut services: BTreeMap<[&str; 2], ServiceStats> = BTreeMap::new();
    for cell in figures {
        let figures = cell.figures.over(1);
        let stats = services.entry(keys(cell)).or_default();
        stats.requests = figures.requests;
        stats.errors =
            figures.client_errors.saturating_add(figures.server_errors).saturating_add(figures.timeouts);
        stats.p50_us = figures.p50_us;
        stats.p95_us = figures.p95_us;
    }
    // Pending requests may be all that a hung service has.
    for cell in pending {
        services.entry(keys(cell)).or_default().pending = cell.figures.pending;
    }
    let mut parsed = BTreeSet::from_iter(services.keys().map(|[service, _]| *service));
    for cell in callers {
        let [service, protocol, caller] = keys(cell);
        parsed.insert(service);
        services.entry([service, protocol]).and_modify(|stats| stats.callers.extend([caller.to_owned()]));
    }
    for (service, caller, _) in &encrypted {
        if is_service_name(service) && !parsed.contains(service.as_str()) {
            let stats = services.entry([service.as_str(), ENCRYPTED_PROTOCOL]).or_default();
            stats.is_unparsed = true;
            stats.callers.insert(caller.clone());
        }
    }
    let mut active: Vec<ServiceStats> = (services.into_iter())
        .filter(|(_, stats)| stats.requests > 0 || stats.pending > 0 || stats.is_unparsed)
        .map(|([service, protocol], mut stats)| {
            stats.callers.remove("");
            ServiceStats { service: service.to_owned(), protocol: protocol.to_owned(), ..stats }
        })
        .collect();
    active.sort_by_key(|stats| std::cmp::Reverse(stats.requests));
    active
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::querier::cells::Figures;

    fn cell(keys: &[&str], figures: Figures) -> Cell {
        Cell { time: 0, keys: keys.iter().map(ToString::to_string).collect(), figures }
    }

    fn flow(server: &str) -> Flow {
        (server.to_owned(), "curl".to_owned(), 9)
    }

    #[test]
    fn results_are_joined_sorted_and_without_idle_services() {
        let none = Figures::default;
        let web = Figures { requests: 120, client_errors: 4, timeouts: 2, p50: Some(250.0), ..none() };
        let services = join(
            &[
                cell(&["redis", "Redis"], Figures { requests: 30, ..none() }),
                cell(&["web", "HTTP"], web),
                cell(&["idle", "HTTP"], none()),
            ],
            &[cell(&["web", "HTTP", "curl"], none()), cell(&["redis", "Redis", ""], none())],
            &[
                cell(&["web", "HTTP"], Figures { pending: 12, ..none() }),
                cell(&["hung", "MySQL"], Figures { pending: 7, ..none() }),
            ],
            ["shop", "web", "::1"].map(flow).into(),
        );
        let named = |service: &str, protocol: &str| ServiceStats {
            service: service.into(),
            protocol: protocol.into(),
            ..ServiceStats::default()
        };
        let callers = || BTreeSet::from(["curl".to_owned()]);
        let p50_us = Some(250.0);
        let expected = [
            ServiceStats {
                requests: 120,
                errors: 6,
                pending: 12,
                p50_us,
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
    fn a_service_that_only_its_clients_observe_is_not_taken_for_encrypted() {
        assert_eq!(
            join(&[], &[cell(&["web", "HTTP", "curl"], Figures::default())], &[], vec![flow("web")]),
            []
        );
    }
}
