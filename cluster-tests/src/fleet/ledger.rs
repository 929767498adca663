//! Counts the requests that the fleet has sent, and compares a node's SQL and pages with that.

use std::{collections::BTreeMap, ops::Range};

use anyhow::{Context as _, Result, ensure};
use metaflow_query::ROWS_MAX;
use metaflow_testkit::{Node, number};
use serde_json::Value;

use super::{
    size::service_name,
    traffic::{Outcome, SECOND_US, Traffic},
};

const KEYS: [&str; 2] = ["auto_service_1", "endpoint"];
/// A condition on clients makes a query prefer their observations.
const EDGES: &str = " AND auto_service_id_0 >= 0";
/// The tables that are compared, each with a further condition and the number of [`KEYS`] to group by.
const QUERIES: [(&str, &str, usize); 6] = [
    ("application", "", 0),
    ("application", "", 1),
    ("application", "", 2),
    ("application_map", EDGES, 1),
    ("requests", "", 2),
    ("requests", EDGES, 1),
];
/// The services whose own pages are compared: one of each protocol, and one without an agent.
const SERVICES: [u32; 6] = [1, 2, 3, 4, 7, 25];

/// Requests, client errors and server errors, by some of the [`KEYS`].
#[derive(Debug, Default)]
struct Counts(BTreeMap<Vec<String>, [u64; 3]>);

/// The requests that have ended in some Unix seconds.
pub(super) struct Ledger {
    seconds: Range<u32>,
    by_endpoint: Counts,
    /// How many rows agents have for them in the request log.
    pub(super) observations: u64,
}

impl Ledger {
    pub(super) fn new(traffic: Traffic, seconds: Range<u32>) -> Self {
        let (mut by_endpoint, mut observations) = (Counts::default(), 0);
        let starts = traffic.first_second.max(seconds.start - 1)..seconds.end;
        let requests = starts.flat_map(|second| traffic.requests(second));
        for request in requests.filter(|request| seconds.contains(&((request.end_us / SECOND_US) as u32))) {
            observations += request.observers.iter().flatten().count() as u64;
            let is = |outcome: Outcome| u64::from(request.outcome == outcome);
            let keys = vec![service_name(request.service), request.endpoint_name()];
            by_endpoint.add(keys, [1, is(Outcome::ClientError), is(Outcome::ServerError)]);
            if let Some(pod) = request.consumer_pod() {
                let consumer = service_name(traffic.size.service_of(pod));
                by_endpoint.add(vec![consumer, request.consumer_endpoint_name()], [1, 0, 0]);
            }
        }
        Self { seconds, by_endpoint, observations }
    }

    /// Its requests, including the consumed messages.
    pub(super) fn requests(&self) -> u64 {
        self.by_endpoint.0.values().map(|[requests, ..]| requests).sum()
    }

    /// Fails unless all counts are exact.
    pub(super) async fn check(&self, node: &Node) -> Result<()> {
        self.check_sql(node).await?;
        self.check_pages(node).await
    }

    async fn check_sql(&self, node: &Node) -> Result<()> {
        let Range { start, end } = self.seconds;
        for (table, condition, keys) in QUERIES {
            let columns =
                [&KEYS[..keys], &["Sum(request)", "Sum(client_error)", "Sum(server_error)"]].concat();
            let groups =
                if keys == 0 { String::new() } else { format!(" GROUP BY {}", KEYS[..keys].join(", ")) };
            let sql = format!(
                "SELECT {} FROM {table} WHERE time >= {start} AND time < {end}{condition}{groups} \
                 LIMIT {ROWS_MAX}",
                columns.join(", ")
            );
            let mut found = Counts::default();
            for row in node.sql("", &sql).await? {
                let counts = [0, 1, 2].map(|at| number(row.get(keys + at)).unwrap_or(0.0) as u64);
                found.add(row[..keys].iter().map(text).collect(), counts);
            }
            self.by_endpoint.grouped(keys).compare(&found).context(sql)?;
        }
        Ok(())
    }

    async fn check_pages(&self, node: &Node) -> Result<()> {
        let range = format!("from={}&to={}", self.seconds.start, self.seconds.end);
        let path = format!("/v1/services?{range}");
        let found = Counts::of_page(&node.get(&path).await?["services"], |row| vec![text(&row["name"])]);
        self.by_endpoint.grouped(1).compare(&found).context(path)?;

        let path = format!("/v1/map?group=namespace&{range}");
        let found = Counts::of_page(&node.get(&path).await?["calls"], |_| vec![]);
        self.by_endpoint.grouped(0).compare(&found).context(path)?;

        for name in SERVICES.map(service_name) {
            let path = format!("/v1/service/details?name={name}&by=endpoint&{range}");
            let keys = |row: &Value| vec![name.clone(), text(&row["tags"]["endpoint"])];
            let found = Counts::of_page(&node.get(&path).await?["rows"], keys);
            let mut own = self.by_endpoint.grouped(2);
            own.0.retain(|keys, _| keys[0] == name);
            own.compare(&found).context(path)?;
        }
        Ok(())
    }
}

impl Counts {
    fn of_page(rows: &Value, keys: impl Fn(&Value) -> Vec<String>) -> Self {
        let mut counts = Self::default();
        for row in rows.as_array().into_iter().flatten() {
            let figure = |name: &str| row["figures"][name].as_u64().unwrap_or(0);
            counts.add(keys(row), ["requests", "client_errors", "server_errors"].map(figure));
        }
        counts
    }

    fn add(&mut self, keys: Vec<String>, counts: [u64; 3]) {
        for (sum, count) in self.0.entry(keys).or_default().iter_mut().zip(counts) {
            *sum += count;
        }
    }

    /// The sums by the first keys.
    fn grouped(&self, length: usize) -> Self {
        let mut sums = Self::default();
        for (keys, counts) in &self.0 {
            sums.add(keys[..length].to_vec(), *counts);
        }
        sums
    }

    fn compare(&self, found: &Self) -> Result<()> {
        let unexpected = found.0.keys().filter(|keys| !self.0.contains_key(*keys));
        let differences: Vec<String> = (self.0.keys().chain(unexpected))
            .filter(|keys| self.0.get(*keys) != found.0.get(*keys))
            .map(|keys| format!("{keys:?}: {:?} instead of {:?}", found.0.get(keys), self.0.get(keys)))
            .collect();
        ensure!(
            differences.is_empty(),
            "the requests, client errors and server errors of {} groups differ from the ledger: {}",
            differences.len(),
            differences[..differences.len().min(5)].join("; ")
        );
        Ok(())
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
