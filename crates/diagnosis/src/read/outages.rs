//! Reads failed connections, and finds the services that they were meant for.
//!
//! An address loses its name when its process ends, so it is matched with the requests that were served
//! there earlier. Addresses that never served one, such as those that a scanner tries, are ignored.
//!
//! These are the attempts of the metric `failed_connection`, but an incident cannot wait until they have
//! timed out and their minute has closed. So this counts the SYNs that have no SYN-ACK yet.

use std::{collections::BTreeMap, net::IpAddr};

use futures::try_join;
use metaflow_counting::sums::unreachable::{HOURS_SECONDS, MINUTES_SECONDS};
use metaflow_query::selection::{Aggregate, Expr, Operator, Predicate, Selection, field};
use serde::Deserialize;

use super::{Reader, SERIES_ROWS_MAX, difference, observed_by_agents, step, sum};
use crate::{Source, health::Unreachable, series::BUCKET_SECONDS};

/// A crash loop or a client with backoff fails only now and then.
const RECENT_SECONDS: u32 = 120;
const ADDRESSES_MAX: u64 = 500;
/// A busy server has handshakes in flight at the end of every bucket.
const FAILED_SHARE_MIN: f64 = 0.2;

/// An address of a service to which connections fail.
#[derive(Debug, Clone)]
pub(crate) struct Outage {
    pub(crate) service: String,
    pub(crate) unreachable: Unreachable,
    address: Address,
    /// The names that the failed connections are stored under.
    stored_as: Vec<String>,
}

/// The IP address and port, and the host's ID if the address is only valid there.
type Address = (String, u16, u32);

/// The handshakes with one address at one observation point.
#[derive(Debug, Deserialize)]
struct Handshakes<K> {
    ip: String,
    port: u16,
    host: u32,
    _observation_point: u8,
    attempted: f64,
    accepted: f64,
    reset: f64,
    key: K,
}

#[derive(Debug, Deserialize)]
struct Served {
    ip: String,
    port: u16,
    host: u32,
    service: String,
    responses: f64,
    last: u32,
}

impl<S: Source> Reader<'_, S> {
    pub(crate) async fn outages(&self) -> Result<Vec<Outage>, S::Error> {
        let failed = difference(attempted(), accepted());
        let selection = self
            .handshakes(self.end.saturating_sub(RECENT_SECONDS))
            // Other rows change no figure that is used here, and are nearly all.
            .filter(Predicate::Any(vec![
                difference(field("syn_count"), field("synack_count")).equals(0).negated(),
                field("retrans_syn").compare(Operator::Greater, 0),
                field("retrans_synack").compare(Operator::Greater, 0),
                field("server_reset").compare(Operator::Greater, 0),
            ]))
            .group_by([field("auto_service_1")])
            .having(failed.clone().compare(Operator::GreaterEqual, 2))
            .order_by_descending(failed)
            .limit(ADDRESSES_MAX);
        let mut failing: BTreeMap<Address, (Vec<String>, bool)> = BTreeMap::new();
        for row in self.source.select::<Handshakes<String>>(selection).await? {
            let (names, is_refused) = failing.entry(address(&row.ip, row.port, row.host)).or_default();
            *is_refused |= 2.0 * row.reset >= row.attempted - row.accepted;
            names.push(row.key);
        }
        if failing.is_empty() {
            return Ok(vec![]);
        }
        let served = |selection: Selection, seconds| {
            let selection = selection
                .range(self.since(self.end.saturating_sub(seconds)))
                .filter(is_among(failing.keys()))
                .group_by(["ip_1", "server_port", "host_id_1", "auto_service_1"].map(field))
                .select([sum("response"), Aggregate::Max("time".into())])
                .stored_tags();
            self.source.select::<Served>(selection)
        };
        let (minutes, hours) = try_join!(
            served(Selection::new("application_map.1m").filter(observed_by_agents()), MINUTES_SECONDS),
            served(Selection::new("application_map.1h"), HOURS_SECONDS)
        )?;
        let outage = |(at, (mut stored_as, is_refused)): (Address, (Vec<String>, bool))| {
            let Served { service, last, .. } = owner(&minutes, &at).or_else(|| owner(&hours, &at))?;
            let (ip, port, _) = &at;
            let text = if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") };
            let unreachable = Unreachable { address: text, is_refused, last_served: *last };
            stored_as.push(service.clone());
            Some(Outage { service: service.clone(), unreachable, address: at, stored_as })
        };
        Ok(failing.into_iter().filter_map(outage).collect())
    }

    /// The failed connections by bucket, for each outage.
    pub(super) async fn failed_connections(
        &self,
        outages: &[Outage],
    ) -> Result<Vec<BTreeMap<u32, f64>>, S::Error> {
        if outages.is_empty() {
            return Ok(vec![]);
        }
        let selection = self
            .handshakes(self.history_start())
            .step(step(BUCKET_SECONDS))
            // The name narrows the rows by primary key.
            .filter(field("auto_service_1").is_in(outages.iter().flat_map(|outage| &outage.stored_as)))
            .filter(is_among(outages.iter().map(|outage| &outage.address)))
            .having(difference(attempted(), accepted()).compare(Operator::Greater, 0))
            .limit(SERIES_ROWS_MAX);
        let mut failures: BTreeMap<Address, BTreeMap<u32, f64>> = BTreeMap::new();
        for row in self.all::<Handshakes<u32>>("failed connections", selection).await? {
            let failed = row.attempted - row.accepted;
            if failed >= FAILED_SHARE_MIN * row.attempted {
                let series = failures.entry(address(&row.ip, row.port, row.host)).or_default();
                // Each observation point has a row for the same connections.
                series.entry(row.key).and_modify(|count| *count = count.max(failed)).or_insert(failed);
            }
        }
        Ok(outages.iter().map(|outage| failures.remove(&outage.address).unwrap_or_default()).collect())
    }

    fn handshakes(&self, from: u32) -> Selection {
        Selection::new("network_map.1s")
            .range(self.since(from))
            .group_by(["ip_1", "server_port", "host_id_1", "observation_point"].map(field))
            .select([attempted(), accepted(), sum("server_reset").into()])
            .stored_tags()
    }
}

/// The service that responded most at an address, among those that did so last.
fn owner<'a>(served: &'a [Served], at: &Address) -> Option<&'a Served> {
    let there = || served.iter().filter(|it| it.responses > 0.0 && address(&it.ip, it.port, it.host) == *at);
    // A process's last requests may be stored without its name.
    let latest = there().map(|it| it.last).max()?;
    let recent = there().filter(|it| it.last + 120 >= latest && !it.service.is_empty());
    recent.max_by(|a, b| a.responses.total_cmp(&b.responses).then(a.service.cmp(&b.service)))
}

fn address(ip: &str, port: u16, host: u32) -> Address {
    let is_loopback = ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    (ip.to_owned(), port, if is_loopback { host } else { 0 })
}

/// A condition that holds at least for these addresses.
fn is_among<'a>(addresses: impl Iterator<Item = &'a Address> + Clone) -> Predicate {
    Predicate::All(vec![
        field("server_port").is_in(addresses.clone().map(|(_, port, _)| *port)),
        field("ip_1").is_in(addresses.map(|(ip, ..)| ip)),
    ])
}

fn attempted() -> Expr {
    difference(sum("syn_count").into(), sum("retrans_syn").into())
}

fn accepted() -> Expr {
    difference(sum("synack_count").into(), sum("retrans_synack").into())
}
