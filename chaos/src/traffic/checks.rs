//! Compares query results with the clients' ledger.
//!
//! * I12: no request is counted twice, at any time.
//! * I13: after healing, a request is missing only in a reported gap, and only if its other side has one
//!   nearby.
//! * I14: no side of a row has a wrong name. After healing none is a bare address, because every host's agent
//!   has reported its addresses before the first request.
//! * I15: while the WAN is down, each region ingests, labels and responds by itself, with partial results.
//! * I16: the rows of an agent without failover are stored in its region only.

use std::{collections::BTreeMap, net::Ipv4Addr};

use anyhow::{Context as _, Result, anyhow, ensure};
use metaflow_testkit::wait_for;
use serde_json::Value;

pub(super) use super::ledger::Verdict;
use super::{
    CHECK_INTERVAL, QUERY_TIMEOUT, SETTLE_TIMEOUT,
    hosts::{PORT, has_failover, host_name},
    ledger::{Gap, Request, compare},
};
use crate::{
    checks::{Observer, text_rows},
    now_seconds,
    plan::REGIONS,
    test_cluster::TestCluster,
};

const REQUEST_LOG: &str = "flow_log.requests";
const OBSERVATIONS: &str = "flow_log.l7_flow_log";
const EDGE_TABLES: [&str; 3] =
    [REQUEST_LOG, "flow_metrics.application_map.1s", "flow_metrics.application_map.1m"];
const SERVICE_TABLES: [&str; 2] = ["flow_metrics.application.1s", "flow_metrics.application.1m"];
const SERVER: &str = "nginx";

/// A query for the ledger's requests by `keys`. The range includes the whole first minute.
fn count_by(keys: &str, table: &str, since: u64, having: &str) -> String {
    format!(
        "SELECT {keys}, Sum(request) AS requests FROM {table} WHERE server_port = {PORT} AND time >= {} \
         GROUP BY {keys} {having} LIMIT 1000000",
        since - 60
    )
}

/// Checks I12 at any time. A node that does not respond is not an error here.
pub(super) async fn check_no_duplicates(observer: &Observer, node: usize, since: u64) -> Result<()> {
    let sql = count_by("x_request_id_0", REQUEST_LOG, since, "HAVING requests > 1");
    let rows = observer.query(node, &sql).await.map(|response| text_rows(&response)).unwrap_or_default();
    ensure!(rows.is_empty(), "I12: node {node} counts {} requests twice, such as {:?}", rows.len(), rows[0]);
    Ok(())
}

/// The checks after healing.
pub(super) struct Judge<'a> {
    pub(super) observer: &'a Observer,
    pub(super) hosts: Vec<Ipv4Addr>,
    pub(super) requests: &'a [Request],
    /// When the agents started, in Unix seconds.
    pub(super) since: u64,
}

impl Judge<'_> {
    /// Checks I12 and I13 for each request in the request log, as its server and as its client report it.
    pub(super) async fn check_request_log(&self, node: usize) -> Result<(), Verdict> {
        let gaps = self.gaps(node).await?;
        self.check_counts(node, REQUEST_LOG, "x_request_id_0", &gaps, |it| it.id.clone()).await?;
        let with_client = |it: &Request| format!("{} {}", it.id, self.hosts[it.client]);
        self.check_counts(node, REQUEST_LOG, "x_request_id_0, ip_0", &gaps, with_client).await
    }

    /// Checks I12 to I14 in all tables. Returns the number of requests in gaps.
    pub(super) async fn check_all(&self, node: usize) -> Result<usize, Verdict> {
        self.check_request_log(node).await?;
        let gaps = self.gaps(node).await?;
        for table in EDGE_TABLES {
            let observations = if table == REQUEST_LOG { OBSERVATIONS } else { table };
            self.check_names(node, observations).await?;
            let edge = |it: &Request| format!("{} {}", host_name(it.client), host_name(it.server));
            self.check_counts(node, table, "host_0, host_1", &gaps, edge).await?;
        }
        for table in SERVICE_TABLES {
            self.check_counts(node, table, "host", &gaps, |it| host_name(it.server)).await?;
            self.check_counts(node, table, "auto_service", &gaps, |_| SERVER.to_owned()).await?;
        }
        Ok(self.requests.iter().filter(|request| request.is_in(&gaps)).count())
    }

    async fn check_counts(
        &self,
        node: usize,
        table: &str,
        keys: &str,
        gaps: &[Gap],
        key: impl Fn(&Request) -> String,
    ) -> Result<(), Verdict> {
        let sql = count_by(keys, table, self.since, "");
        let mut counts = BTreeMap::new();
        for mut row in self.observer.rows(node, &sql).await? {
            let count: u64 = row.pop().and_then(|count| count.parse().ok()).context("invalid count")?;
            // An agent that starts during a request sees only the response, which counts as no request.
            if count > 0 && counts.insert(row.join(" "), count).is_some() {
                return Err(Verdict::Wrong(anyhow!("I2: {sql}: {row:?} appears in two groups")));
            }
        }
        compare(&counts, self.requests, gaps, key).map_err(|verdict| match verdict {
            Verdict::Wrong(error) => Verdict::Wrong(error.context(sql)),
            Verdict::Incomplete(error) => Verdict::Incomplete(error.context(sql)),
        })
    }

    /// Checks I14 for all observations. A side may have its host's name, since packets do not show processes.
    async fn check_names(&self, node: usize, table: &str) -> Result<(), Verdict> {
        let keys = "ip_0, host_0, auto_service_0, ip_1, host_1, auto_service_1, agent";
        let mut unnamed = Vec::new();
        for row in self.observer.rows(node, &count_by(keys, table, self.since, "")).await? {
            for ([ip, host, service], is_client) in row.as_chunks().0.iter().zip([true, false]) {
                let name = self.hosts.iter().position(|address| address.to_string() == *ip).map(host_name);
                let name = name.as_deref().unwrap_or_default();
                // A script with a common name is qualified by its directory.
                let program = if is_client { &format!("{name}/client.py") } else { SERVER };
                if ![name, ""].contains(&host.as_str()) || ![program, name, ip].contains(&service.as_str()) {
                    return Err(Verdict::Wrong(anyhow!("I14: wrong name in {table}: {row:?}")));
                }
                if host.is_empty() || service == ip {
                    unnamed.push(row.join(" "));
                }
            }
        }
        if unnamed.is_empty() {
            Ok(())
        } else {
            Err(anyhow!("I14: bare addresses in {table}: {unnamed:#?}").into())
        }
    }

    /// The gaps that the agents have reported.
    async fn gaps(&self, node: usize) -> Result<Vec<Gap>> {
        let sql = "SELECT host, time, duration FROM event.process_event WHERE event_type LIKE 'agent_%'";
        let parse = |row: &Vec<String>| {
            let host = (0..self.hosts.len()).find(|host| host_name(*host) == row[0])?;
            let (end, microseconds): (f64, f64) = (row[1].parse().ok()?, row[2].parse().ok()?);
            // `time` is rounded down to seconds.
            Some(Gap { host, start: end - microseconds / 1e6, end: end + 1.0 })
        };
        let rows = self.observer.rows(node, sql).await?;
        rows.iter().map(|row| parse(row).with_context(|| format!("invalid gap {row:?}"))).collect()
    }
}

/// Checks I15 for a region whose WAN link has been down since `since`, in Unix seconds.
pub(crate) async fn check_region_alone(cluster: &TestCluster<'_>, region: usize, since: u64) -> Result<()> {
    let observer = Observer::new(&cluster.nodes, QUERY_TIMEOUT)?;
    let sql = format!(
        "SELECT host_0, host_1, Sum(request) FROM {REQUEST_LOG} WHERE server_port = {PORT} AND time > \
         {since} GROUP BY host_0, host_1"
    );
    let edge = [region, region + REGIONS.len()].map(host_name);
    let missing = Value::from(vec![REGIONS[1 - region]]);
    let check = async || {
        let response = observer.query(region, &sql).await?;
        let is_marked = response["partial"]["missing_regions"] == missing;
        if is_marked && !text_rows(&response).iter().any(|row| row.starts_with(&edge)) {
            tokio::time::sleep(CHECK_INTERVAL).await;
            return Err(anyhow!(
                "no requests of {edge:?} in the {} s since the cut: {response}",
                now_seconds() - since
            ));
        }
        Ok((is_marked, response))
    };
    let what = format!("I15: region {} to work by itself", REGIONS[region]);
    let (is_marked, response) = wait_for(&what, SETTLE_TIMEOUT, check).await?;
    ensure!(is_marked, "I15: the result of region {} is not marked as partial: {response}", REGIONS[region]);
    Ok(())
}

/// Checks I16.
pub(super) async fn check_affinity(cluster: &TestCluster<'_>, observer: &Observer) -> Result<()> {
    let sql = format!("SELECT agent, agent_id, Count(row) FROM {OBSERVATIONS} GROUP BY agent, agent_id");
    let agents = observer.rows(0, &sql).await?;
    for (region, store) in cluster.stores.iter().enumerate().filter(|_| cluster.stores.len() > 1) {
        let stored = store.sql(format!("SELECT DISTINCT agent_id FROM {OBSERVATIONS}")).await?;
        for host in (0..REGIONS.len()).filter(|host| !has_failover(*host)) {
            let prefix = format!("m-{}~", host_name(host));
            let is_here = agents.iter().any(|row| row[0].starts_with(&prefix) && stored.contains(&row[1]));
            ensure!(is_here == (host == region), "I16: {} has {stored:?} of {agents:?}", REGIONS[region]);
        }
    }
    Ok(())
}
