//! Checks the invariants of a cluster. Some must hold at all times, and all must hold some time after the
//! last fault.
//!
//! * I1: an ID maps to one string, on every node and in ClickHouse.
//! * I2: after healing, each string has one canonical ID.
//! * I3: every ID in ClickHouse resolves.
//! * I5: no batch is missing that a node acknowledged or an agent still had.
//! * I6: no batch is stored twice.
//! * I7: nodes that see the same members assign agents to the same nodes.
//! * I11: query results match what the agents sent, whichever node is queried.
//!
//! `run` checks I8 (agents are served in time) and I10 (no agent moves without a fault). `test_cluster`
//! checks I9 (memory), and `traffic` I12 to I19.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use metaflow_cluster_tests::ledger::LedgerAgent;
use metaflow_testkit::{Node, tail, wait_for};
use serde_json::Value;

use crate::{agent::Agent, check_ledger};

/// Much longer than it takes to store the backlog and sync the dictionaries.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of tag values whose IDs are looked up on every node.
const NAMES_MAX: usize = 60;
/// Number of tag values that are used as query filters.
const FILTERS_MAX: usize = 20;
/// Number of agents whose placement is checked, a few per node.
const PLACEMENT_SAMPLES: u32 = 24;
const REQUEST_LOG: (&str, &str) = ("flow_log", "l7_flow_log");

/// Queries the nodes over HTTP. Some of them may not respond.
#[derive(Debug, Clone)]
pub struct Observer {
    http: reqwest::Client,
    urls: Vec<String>,
}

impl Observer {
    pub fn new(nodes: &[Node], timeout: Duration) -> Result<Self> {
        // Use a new connection for each request, because an old one may be stuck after a network cut.
        let http = nodes[0].http_builder()?.timeout(timeout).pool_max_idle_per_host(0).build()?;
        Ok(Self { http, urls: nodes.iter().map(Node::http_url).collect() })
    }

    pub async fn page(&self, node: usize, path: &str) -> Result<Value> {
        Self::send(self.http.get(format!("{}{path}", self.urls[node])), node, path).await
    }

    /// Runs an SQL query and returns the whole response.
    pub async fn query(&self, node: usize, sql: &str) -> Result<Value> {
        let request = self.http.post(format!("{}/v1/query/", self.urls[node]));
        Self::send(request.form(&[("db", REQUEST_LOG.0), ("sql", sql)]), node, sql).await
    }

    /// Sends telemetry. An error means that it may or may not be stored.
    pub async fn post(
        &self,
        node: usize,
        path: &str,
        kind: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<()> {
        let request = self.http.post(format!("{}{path}", self.urls[node])).header("content-type", kind);
        request.body(body.to_owned()).timeout(timeout).send().await?.error_for_status()?;
        Ok(())
    }

    /// Runs an SQL query whose result must not be partial.
    pub async fn rows(&self, node: usize, sql: &str) -> Result<Vec<Vec<String>>> {
        let response = self.query(node, sql).await?;
        ensure!(response["partial"].is_null(), "node {node}: {sql}: {}", response["partial"]);
        Ok(text_rows(&response))
    }

    async fn send(request: reqwest::RequestBuilder, node: usize, path: &str) -> Result<Value> {
        let response = request.send().await?;
        let status = response.status();
        let text = response.text().await?;
        ensure!(status.is_success(), "node {node} returned {status} for {path}: {text}");
        text.parse().with_context(|| format!("node {node} returned invalid JSON for {path}: {text}"))
    }

    /// The parts of a node's view of the cluster that placement depends on.
    async fn view(&self, node: usize) -> Result<Vec<String>> {
        let page = self.page(node, "/v1/cluster/members").await?;
        let members = page["members"].as_array().context("no members")?;
        Ok(members.iter().map(|it| format!("{} {} {}", it["node_id"], it["state"], it["eligible"])).collect())
    }

    /// Checks I7 at any time: nodes that saw the same members before and after the request must report the
    /// same placement. Returns the number of responses compared.
    pub async fn compare_placement(&self) -> Result<usize> {
        let mut responses: BTreeMap<Vec<String>, (usize, Vec<String>)> = BTreeMap::new();
        let mut compared = 0;
        for node in 0..self.urls.len() {
            let request = async {
                let before = self.view(node).await?;
                let page = self.page(node, "/v1/balance").await?;
                ensure!(before == self.view(node).await?, "the view changed during the request");
                let spread = if page["now"].is_null() { &page } else { &page["now"] };
                let nodes = spread["nodes"].as_array().with_context(|| format!("no nodes in {page}"))?;
                let shares =
                    nodes.iter().map(|it| format!("{} {} {}", it["node_id"], it["shards"], it["partitions"]));
                let shares: Vec<_> = shares.collect();
                // A member may have joined and left in between, so treat the nodes in the placement as part
                // of the view.
                let sharing = nodes.iter().map(|it| format!("{} shares", it["node_id"]));
                anyhow::Ok((before.into_iter().chain(sharing).collect(), shares))
            };
            // A node that does not respond, or whose view changed in the meantime, is retried next time.
            let Ok((view, shares)): Result<(Vec<String>, Vec<String>)> = request.await else { continue };
            match responses.get(&view) {
                None => drop(responses.insert(view, (node, shares))),
                Some((other, known)) => {
                    compared += 1;
                    ensure!(
                        shares == *known,
                        "I7: nodes {other} and {node} both see {view:?}, but compute the placements \
                         {known:?} and {shares:?}"
                    );
                }
            }
        }
        Ok(compared)
    }

    /// Checks I1 and I3 at any time, on the nodes that respond. Returns how many did.
    ///
    /// A query may read a row before it reads the tag values that were stored ahead of that row. So an ID
    /// only counts as unresolved if it is in two consecutive responses. `suspects` holds the unresolved IDs
    /// from the previous one.
    pub async fn check_names(&self, node: usize, suspects: &mut BTreeSet<String>) -> Result<usize> {
        // A node that is down is not an error here.
        let Ok(page) = self.page(node, "/v1/dictionary/verify?hours=24").await else { return Ok(0) };
        let mut unresolved = BTreeSet::new();
        let nodes = page["nodes"].as_array().context("no nodes")?;
        for response in nodes {
            let (store, name) = (&response["store"], &response["name"]);
            let compared = &store["compared"];
            ensure!(
                compared["ambiguous_ids"]["count"] == 0,
                "I1: {name} reports {}",
                compared["ambiguous_ids"]
            );
            ensure!(
                store["conflicts"] == 0,
                "I1: {name} received a conflicting tag value for an ID: {store}"
            );
            let examples = store["unresolved"]["examples"].as_array().into_iter().flatten();
            unresolved.extend(examples.map(|example| format!("{name}: {example}")));
            let examples = compared["missing"]["examples"].as_array().into_iter().flatten();
            unresolved.extend(examples.map(|example| format!("{name}: missing in ClickHouse: {example}")));
        }
        let both: Vec<_> = unresolved.intersection(suspects).collect();
        ensure!(both.is_empty(), "I3: IDs that do not resolve: {both:?}");
        *suspects = unresolved;
        Ok(nodes.len())
    }
}

/// The rows of a query's response, with each cell as text.
pub fn text_rows(response: &Value) -> Vec<Vec<String>> {
    let text = |cell: &Value| cell.as_str().map_or_else(|| cell.to_string(), str::to_owned);
    let rows = response["result"]["values"].as_array().into_iter().flatten();
    rows.map(|row| row.as_array().into_iter().flatten().map(text).collect()).collect()
}

/// What the agents sent, and what is known about its delivery.
pub struct Ledgers<'a> {
    pub agents: &'a [Agent],
    pub rows_per_batch: u32,
    /// Agents that have left permanently, with the batches that nodes acknowledged to them.
    pub departed: &'a [LedgerAgent],
}

/// What tells why a node does not store its batches.
async fn ingestion(nodes: &[Node]) -> String {
    let mut text = String::new();
    for node in nodes {
        let names =
            ["ingest_credit", "wal_batches", "wal_write_errors", "writer_failures", "writer_rows_waiting"];
        let metrics = node.metrics().await.unwrap_or_default();
        let wanted = metrics.lines().filter(|line| {
            line.strip_prefix("metaflow_").is_some_and(|it| names.iter().any(|name| it.starts_with(name)))
                && (line.contains("credit") || !line.ends_with(" 0"))
        });
        text +=
            &format!("{}: {}\n{}\n", node.http_url(), Vec::from_iter(wanted).join(", "), tail(&node.log()));
    }
    text
}

/// Waits until all rows are stored, then checks all invariants. All nodes must be running.
pub async fn check_end(nodes: &[Node], ledgers: &Ledgers<'_>) -> Result<()> {
    let observer = Observer::new(nodes, Duration::from_secs(30))?;
    wait_for("every batch to be stored", SETTLE_TIMEOUT, async || {
        let left: Vec<_> =
            ledgers.agents.iter().filter(|agent| !agent.is_done()).map(|agent| &agent.name).collect();
        ensure!(left.is_empty(), "I5: the spools of {left:?} are not empty\n{}", ingestion(nodes).await);
        for node in nodes {
            let left = node.metric("metaflow_wal_batches").await?;
            ensure!(left == 0.0, "I5: {left} batches are still in the WAL of {}", node.http_url());
        }
        Ok(())
    })
    .await?;
    for node in nodes {
        check_rows(node, &observer, ledgers)
            .await
            .with_context(|| format!("while querying {}", node.http_url()))?;
    }
    wait_for("tag values to agree", SETTLE_TIMEOUT, async || {
        let page = observer.page(0, "/v1/dictionary/verify?hours=24").await?;
        ensure!(page["is_consistent"] == true, "I1, I2, I3: {page}");
        anyhow::Ok(())
    })
    .await?;
    wait_for("one canonical ID per tag value", SETTLE_TIMEOUT, async || check_ids(&observer, ledgers).await)
        .await?;
    // Each node excludes the peers that it saw fail, so views differ for a while after the last fault.
    wait_for("nodes to agree on agent placement", SETTLE_TIMEOUT, async || {
        check_placement(&observer, nodes.len()).await
    })
    .await
}

/// Checks I9 once the agents have stopped sending: the nodes release all memory.
pub async fn check_memory_released(node: &Node, nodes: usize) -> Result<()> {
    wait_for("I9: nodes to release all memory", SETTLE_TIMEOUT, async || {
        let status = node.get("/v1/cluster/status").await?;
        let statuses = status["nodes"].as_array().into_iter().flatten().map(|node| &node["status"]);
        let released = statuses.filter(|own| own["memory_used_bytes"] == 0 && own["wal_bytes"] == 0);
        ensure!(released.count() == nodes, "{status}");
        Ok(())
    })
    .await
}

/// Number of stored rows for each batch of an agent.
async fn batches_of(node: &Node, agent: &str) -> Result<BTreeMap<u64, u64>> {
    let sql = format!(
        "SELECT batch_seq, Count(row) AS stored FROM `{}` WHERE agent LIKE '{agent}~%' GROUP BY batch_seq, \
         observation_point LIMIT 1000000",
        REQUEST_LOG.1
    );
    let rows = node.sql(REQUEST_LOG.0, &sql).await?;
    rows.iter().map(|row| Ok((parse_u64(row.first())?, parse_u64(row.get(1))?))).collect()
}

/// Parses a sequence number. These exceed 2^53, so they arrive as strings or exact integers and must not be
/// converted to floats.
fn parse_u64(cell: Option<&Value>) -> Result<u64> {
    let cell = cell.context("missing number")?;
    cell.as_u64().or_else(|| cell.as_str()?.parse().ok()).with_context(|| format!("{cell} is not a number"))
}

/// Describes where a batch is, for error messages.
async fn locate_batch(observer: &Observer, agent: &str, seq: u64) -> String {
    let request = async {
        let found = observer.page(0, &format!("/v1/cluster/agents/{agent}")).await?;
        let identity =
            found["agents"][0]["machine_id"].as_str().with_context(|| format!("no agent in {found}"))?;
        let page = observer.page(0, &format!("/v1/dictionary/lookup?kind=agent&name={identity}")).await?;
        let ids = &page["nodes"][0]["ids"];
        let id = ids[0]["id"].as_u64().with_context(|| format!("no ID in {page}"))?;
        let trace = observer.page(0, &format!("/v1/ingest/trace?agent={id}&seq={seq}")).await?;
        anyhow::Ok(format!(
            "IDs of {agent}: {ids}; batch {seq:#x}: {} {}",
            trace["conclusion"], trace["nodes"]
        ))
    };
    request.await.unwrap_or_else(|error| format!("batch {seq:#x}: {error:#}"))
}

/// Checks I5, I6 and I11.
async fn check_rows(node: &Node, observer: &Observer, ledgers: &Ledgers<'_>) -> Result<()> {
    let mut domains: BTreeMap<String, u64> = BTreeMap::new();
    for agent in ledgers.agents {
        let (stored, name) = (batches_of(node, &agent.name).await?, &agent.name);
        check_no_duplicates(name, &stored, observer, ledgers).await?;
        let (found, made) = (stored.len(), agent.batches as usize);
        if found != made {
            let missing = agent.seqs().find(|seq| !stored.contains_key(seq)).unwrap_or_default();
            let location = locate_batch(observer, name, missing).await;
            bail!("I5: {found} of {made} batches of {name} are stored; {location}");
        }
        for (domain, count) in &agent.domains {
            *domains.entry(domain.clone()).or_default() += count;
        }
    }
    for departed in ledgers.departed {
        let name = departed.machine_id();
        let stored = batches_of(node, name).await?;
        check_no_duplicates(name, &stored, observer, ledgers).await?;
        check_ledger(departed, &stored, u64::from(ledgers.rows_per_batch))
            .with_context(|| format!("I5: {name}"))?;
    }
    let sql = "SELECT request_domain, Count(row) AS n FROM l7_flow_log GROUP BY request_domain LIMIT 100000";
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for row in node.sql(REQUEST_LOG.0, sql).await? {
        let name = row[0].as_str().context("domain is not a string")?.to_owned();
        ensure!(!name.is_empty(), "I3: rows whose domain does not resolve: {row:?}");
        let count = parse_u64(row.get(1))?;
        ensure!(counts.insert(name.clone(), count).is_none(), "I2: {name} appears in two groups");
    }
    // It is unknown how much was stored for agents that have left.
    counts.retain(|name, _| domains.contains_key(name));
    let is_right = |(name, count): &(&String, &u64)| counts.get(*name) == Some(*count);
    let differ: Vec<_> = domains.iter().filter(|known| !is_right(known)).take(5).collect();
    ensure!(
        differ.is_empty(),
        "I11: counts by domain differ: expected {differ:?} (of {} domains)",
        domains.len()
    );
    check_filters(node, &counts).await
}

/// Checks I6.
async fn check_no_duplicates(
    agent: &str,
    stored: &BTreeMap<u64, u64>,
    observer: &Observer,
    ledgers: &Ledgers<'_>,
) -> Result<()> {
    let rows = u64::from(ledgers.rows_per_batch);
    let Some((seq, found)) = stored.iter().find(|(_, found)| **found != rows) else { return Ok(()) };
    let location = locate_batch(observer, agent, *seq).await;
    bail!("I6: batch {seq:#x} of {agent} has {found} rows in ClickHouse instead of {rows}; {location}")
}

/// Checks that filtering by a tag value finds as many rows as grouping did.
async fn check_filters(node: &Node, counts: &BTreeMap<String, u64>) -> Result<()> {
    for (name, count) in counts.iter().step_by(counts.len().div_ceil(FILTERS_MAX).max(1)) {
        // The rows have one observation point. Grouping by it makes the query several times cheaper to plan.
        let sql = format!(
            "SELECT Count(row) FROM l7_flow_log WHERE request_domain = '{name}' GROUP BY observation_point"
        );
        let rows = node.sql(REQUEST_LOG.0, &sql).await?;
        let found = parse_u64(rows.first().and_then(|row| row.first()))?;
        ensure!(found == *count, "I11: filtering by {name} finds {found} rows instead of {count}");
    }
    Ok(())
}

/// Checks I2 for each tag value and I1 for each ID.
async fn check_ids(observer: &Observer, ledgers: &Ledgers<'_>) -> Result<()> {
    let names: BTreeSet<&String> = ledgers.agents.iter().flat_map(|agent| agent.domains.keys()).collect();
    let step = names.len().div_ceil(NAMES_MAX).max(1);
    for name in names.into_iter().step_by(step) {
        let page =
            observer.page(0, &format!("/v1/dictionary/lookup?kind=request_domain&name={name}")).await?;
        let nodes = page["nodes"].as_array().context("no nodes")?;
        ensure!(page["unresponsive"].as_array().is_some_and(Vec::is_empty), "{page}");
        let ids = |node: &Value| -> Vec<u64> {
            node["ids"].as_array().into_iter().flatten().filter_map(|id| id["id"].as_u64()).collect()
        };
        let canonical: BTreeSet<u64> = nodes.iter().filter_map(|node| ids(node).first().copied()).collect();
        ensure!(canonical.len() == 1, "I2: {name} has several canonical IDs, or none: {page}");
        for id in nodes.iter().flat_map(ids).collect::<BTreeSet<u64>>() {
            let page =
                observer.page(0, &format!("/v1/dictionary/resolve?kind=request_domain&id={id}")).await?;
            ensure!(page["names"] == Value::from(vec![name.as_str()]), "I1: ID {id} of {name}: {page}");
        }
    }
    Ok(())
}

/// Checks I7 for each agent.
async fn check_placement(observer: &Observer, nodes: usize) -> Result<()> {
    for agent in 1..=PLACEMENT_SAMPLES {
        let mut first = None;
        for node in 0..nodes {
            let page = observer.page(node, &format!("/v1/shard?agent={agent}")).await?;
            let candidates = page["candidates"].as_array().context("no candidates")?;
            let order: Vec<_> =
                candidates.iter().map(|it| format!("{} {}", it["node_id"], it["verdict"])).collect();
            let known = first.get_or_insert_with(|| order.clone());
            ensure!(
                order == *known,
                "I7: agent {agent}: node 0 reports {known:?}, but node {node} reports {order:?}"
            );
        }
    }
    Ok(())
}

/// Checks I8: the agent is connected to one of its assigned nodes.
pub async fn check_connection(observer: &Observer, agent: &str) -> Result<()> {
    let page = observer.page(0, &format!("/v1/shard?agent={agent}")).await?;
    let of_list = |verdict: &Value| ["primary", "fallback", "last resort"].iter().any(|word| verdict == word);
    let candidates = page["candidates"].as_array().context("no candidates")?;
    let list: Vec<_> = candidates.iter().filter(|it| of_list(&it["verdict"])).map(|it| &it["name"]).collect();
    let connected = page["connected_to"].as_array().context("no connections")?;
    ensure!(
        connected.iter().any(|node| list.contains(&node)),
        "{agent} is connected to {connected:?}, but assigned to {list:?}"
    );
    Ok(())
}
