//! `metaflow top`: a live view of the services that are handling requests.
//!
//! Each refresh runs five queries: rates and errors from the metrics, latencies from the request log (where
//! percentiles are exact), callers from the service map, pending requests, and, from the flows, services
//! whose traffic is encrypted and cannot be parsed.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use clap::Args;
use serde_json::Value;

use super::{Client, Failure, QueryResult, arguments::repeat, print, table};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Print the table once and exit. Exits with 3 if no named service had requests.
    #[arg(long)]
    once: bool,
    /// Refresh interval.
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    interval: Duration,
    /// Time window of the statistics, in seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(2..=3600))]
    seconds: u32,
}

const HEADER: [&str; 8] = ["SERVICE", "PROTOCOL", "REQ/S", "ERRORS", "PENDING", "P50", "P95", "CALLERS"];
/// Number of rows that fit on a typical terminal.
const ROWS_MAX: usize = 40;
/// Number of callers listed by name. The rest are only counted.
const CALLERS_NAMED: usize = 3;

/// Pending requests are counted at each minute boundary, and those rows arrive a little later.
const PENDING_SECONDS: u32 = 70;

/// The protocol of flows whose requests cannot be parsed.
const ENCRYPTED_PROTOCOL: &str = "TLS";

/// Service and protocol.
type Key = (String, String);

/// Statistics for one service.
#[derive(Debug, Clone, Default, PartialEq)]
struct ServiceStats {
    requests: f64,
    errors: f64,
    /// Requests that have been in flight for a while.
    pending: f64,
    /// Median latency in microseconds.
    p50: Option<f64>,
    p95: Option<f64>,
    callers: BTreeSet<String>,
    /// The service has encrypted connections, and none of its requests can be parsed.
    is_unparsed: bool,
}

/// Prints the table, once or repeatedly.
pub(super) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { once, interval, seconds } = arguments;
    if !once {
        return repeat(interval, async || Ok(render(&fetch(client, seconds).await?, seconds, true))).await;
    }
    let services = fetch(client, seconds).await?;
    print(&render(&services, seconds, false))?;
    let named = services.iter().any(|((name, _), service)| is_named(name) && service.requests > 0.0);
    if named {
        return Ok(());
    }
    Err(Failure::Degraded(format!("no named service had requests in the last {seconds} s")))
}

async fn fetch(client: &Client, seconds: u32) -> Result<BTreeMap<Key, ServiceStats>, Failure> {
    let [rates, latencies, callers, pending, encrypted] = statements(seconds);
    let (rates, latencies, callers, pending, encrypted) = tokio::try_join!(
        client.query(&rates, Some("flow_metrics")),
        client.query(&latencies, Some("flow_log")),
        client.query(&callers, Some("flow_metrics")),
        client.query(&pending, Some("flow_metrics")),
        client.query(&encrypted, Some("flow_metrics")),
    )?;
    let mut services = join(&rates, &latencies, &callers);
    add_pending(&mut services, &pending);
    add_unparsed(&mut services, &encrypted);
    Ok(services)
}

fn statements(seconds: u32) -> [String; 5] {
    let service = "auto_service_1, Enum(l7_protocol)";
    let range = format!("time > now() - {seconds}");
    [
        format!(
            "SELECT {service}, Sum(request), Sum(error), Sum(timeout) FROM `application_map.1s` \
             WHERE {range} GROUP BY {service} LIMIT 10000"
        ),
        format!(
            "SELECT {service}, Percentile(rrt, 0.5), Percentile(rrt, 0.95) FROM l7_flow_log WHERE \
             {range} GROUP BY {service} LIMIT 10000"
        ),
        format!(
            "SELECT {service}, auto_service_0, Sum(request) FROM `application_map.1s` WHERE {range} \
             GROUP BY {service}, auto_service_0 LIMIT 10000"
        ),
        format!(
            "SELECT {service}, Max(pending) AS most FROM `application_map.1s` WHERE time > now() - {} \
             GROUP BY {service} HAVING most > 0 LIMIT 10000",
            seconds.max(PENDING_SECONDS)
        ),
        format!(
            "SELECT auto_service_1, auto_service_0, Sum(byte) FROM `network_map.1s` WHERE {range} AND \
             Enum(l7_protocol) = '{ENCRYPTED_PROTOCOL}' GROUP BY auto_service_1, auto_service_0 LIMIT 10000"
        ),
    ]
}

/// Adds pending requests, which may be all that a hung service has.
fn add_pending(services: &mut BTreeMap<Key, ServiceStats>, pending: &QueryResult) {
    for row in &pending.values {
        let [Some(Value::String(name)), Some(Value::String(protocol)), Some(most)] =
            [0, 1, 2].map(|at| row.get(at))
        else {
            continue;
        };
        let service = services.entry((name.clone(), protocol.clone())).or_default();
        service.pending = most.as_f64().unwrap_or(0.0);
    }
}

/// Adds services with encrypted connections, unless some of their requests are parsed.
fn add_unparsed(services: &mut BTreeMap<Key, ServiceStats>, encrypted: &QueryResult) {
    let read: BTreeSet<String> = services.keys().map(|(name, _)| name.clone()).collect();
    for row in &encrypted.values {
        let [Some(name), caller] = [0, 1].map(|at| row.get(at).and_then(Value::as_str)) else { continue };
        if is_named(name) && !read.contains(name) {
            let service = services.entry((name.to_owned(), ENCRYPTED_PROTOCOL.to_owned())).or_default();
            service.is_unparsed = true;
            service.callers.extend(caller.filter(|caller| !caller.is_empty()).map(str::to_owned));
        }
    }
}

/// Joins the three query results by service and protocol.
fn join(rates: &QueryResult, latencies: &QueryResult, callers: &QueryResult) -> BTreeMap<Key, ServiceStats> {
    let mut services = BTreeMap::new();
    for (key, sums) in rates.values.iter().filter_map(|row| split_row(row)) {
        let [requests, errors, timeouts] = sums.map(|sum| sum.unwrap_or(0.0));
        services.insert(key, ServiceStats { requests, errors: errors + timeouts, ..ServiceStats::default() });
    }
    for (key, [p50, p95]) in latencies.values.iter().filter_map(|row| split_row(row)) {
        if let Some(service) = services.get_mut(&key) {
            (service.p50, service.p95) = (p50, p95);
        }
    }
    for row in &callers.values {
        let Some(service) = split_row(row).and_then(|(key, [])| services.get_mut(&key)) else { continue };
        let caller = row.get(2).and_then(Value::as_str).filter(|caller| !caller.is_empty());
        service.callers.extend(caller.map(str::to_owned));
    }
    services
}

/// Splits a row into its key and numeric values.
fn split_row<const N: usize>(row: &[Value]) -> Option<(Key, [Option<f64>; N])> {
    let [service, protocol, rest @ ..] = row else { return None };
    let key = (service.as_str()?.to_owned(), protocol.as_str()?.to_owned());
    Some((key, std::array::from_fn(|at| rest.get(at).and_then(Value::as_f64))))
}

/// Whether the service has a name rather than just an address.
fn is_named(name: &str) -> bool {
    !name.is_empty() && name.parse::<std::net::IpAddr>().is_err()
}

fn render(services: &BTreeMap<Key, ServiceStats>, seconds: u32, with_title: bool) -> String {
    let is_shown = |service: &ServiceStats| service.requests + service.pending > 0.0 || service.is_unparsed;
    let mut busiest: Vec<_> = services.iter().filter(|(_, service)| is_shown(service)).collect();
    busiest.sort_by(|a, b| b.1.requests.total_cmp(&a.1.requests).then_with(|| a.0.cmp(b.0)));
    let hidden = busiest.len().saturating_sub(ROWS_MAX);
    let rows: Vec<Vec<String>> = busiest
        .into_iter()
        .take(ROWS_MAX)
        .map(|((name, protocol), service)| {
            vec![
                if name.is_empty() { "(unknown)".to_owned() } else { name.clone() },
                protocol.clone(),
                if service.is_unparsed {
                    "-".to_owned()
                } else {
                    format!("{:.1}", service.requests / f64::from(seconds))
                },
                errors(service),
                if service.is_unparsed { "-".to_owned() } else { format!("{:.0}", service.pending) },
                format_latency(service.p50),
                format_latency(service.p95),
                callers(&service.callers),
            ]
        })
        .collect();
    let mut out = String::new();
    if with_title {
        out.push_str(&format!("MetaFlow: services in the last {seconds} s\n\n"));
    }
    out.push_str(&table::aligned(&HEADER, &rows));
    if rows.is_empty() {
        out.push_str("(no requests yet)\n");
    }
    if hidden > 0 {
        out.push_str(&format!("... and {hidden} more\n"));
    }
    out
}

fn errors(service: &ServiceStats) -> String {
    if service.errors > 0.0 {
        format!("{:.1}% ({:.0})", service.errors * 100.0 / service.requests, service.errors)
    } else {
        if service.is_unparsed { "-" } else { "0" }.to_owned()
    }
}

fn format_latency(micros: Option<f64>) -> String {
    match micros {
        None => "-".to_owned(),
        Some(micros) if micros < 1_000.0 => format!("{micros:.0}us"),
        Some(micros) if micros < 1_000_000.0 => format!("{:.1}ms", micros / 1e3),
        Some(micros) => format!("{:.2}s", micros / 1e6),
    }
}

fn callers(names: &BTreeSet<String>) -> String {
    let mut text: Vec<String> = names.iter().take(CALLERS_NAMED).cloned().collect();
    if names.len() > CALLERS_NAMED {
        text.push(format!("+{}", names.len() - CALLERS_NAMED));
    }
    if text.is_empty() { "-".to_owned() } else { text.join(", ") }
}
