//! A chaos run under real traffic: hosts with real agents send numbered HTTP requests to each other, within
//! and across regions, while the faults of a plan happen. The clients' ledger is then compared with what
//! every region reports (`checks`).

mod checks;
pub(crate) mod hosts;
mod ledger;
mod sender;

use std::{collections::BTreeSet, fmt, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use metaflow_testkit::wait_for;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    checks::Observer,
    now_seconds,
    plan::Plan,
    run::{Task, apply_faults, start_cluster},
    test_cluster::{Namespaces, TestCluster},
};
pub(crate) use checks::check_region_alone;
use checks::{Judge, Verdict};
use hosts::{Hosts, WARM_UP_PORT};
pub use sender::Checked;

/// Generous, because TCP and agents back off during long faults, and the machine may be busy.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Each region computes all minutes of the faults again, with dozens of statements over all shards.
const ROLLUP_TIMEOUT: Duration = Duration::from_secs(300);
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between rounds of queries, which would otherwise take the CPU from ingestion.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long requests continue after the last fault, so that an agent that it restarted observes some.
const HEALED_PERIOD: Duration = Duration::from_secs(5);

/// The results of a run.
#[derive(Debug)]
pub struct Report {
    pub requests: usize,
    /// Requests during which the agents of both sides reported a gap.
    pub in_gaps: usize,
    /// How often a region was checked while the WAN was down.
    pub partial_results: usize,
    /// With mirrored servers: the spans and samples that a sender got acknowledged, and the results checked.
    pub sent: Option<(u64, Checked)>,
}

/// Runs a plan that has hosts. The error names the violated invariant; the caller should print the plan too.
pub fn run(plan: &Plan) -> Result<Report> {
    crate::run::in_namespaces(plan, run_cluster)
}

async fn run_cluster(plan: &Plan, namespaces: &Namespaces, dir: &Path) -> Result<Report> {
    let mut cluster = start_cluster(plan, namespaces, dir).await?;
    let observer = Observer::new(&cluster.nodes, QUERY_TIMEOUT)?;
    let since = now_seconds();
    cluster.hosts = Hosts::start(plan, &namespaces.network, &cluster.nodes, dir)?;
    warm_up(&mut cluster.hosts, &observer, plan).await?;

    cluster.hosts.start_clients()?;
    let watching = Task::start(|stop| watch(observer.clone(), plan.nodes, since, stop));
    let sending = plan.is_mirrored.then(|| {
        let (history, nodes) = (sender::History::default(), [0, 1].map(|it| plan.servers_of(it)).concat());
        let sending = Task::start(|stop| sender::send(observer.clone(), nodes, history.clone(), stop));
        (sending, Task::start(|stop| sender::watch(observer.clone(), plan.nodes, history, stop)))
    });
    apply_faults(&mut cluster, plan, Instant::now(), &watching).await?;
    watching.finish().await??;
    cluster.ready().await.context("after the last fault")?;
    let sent = match sending {
        Some((sending, checking)) => Some((sending.finish().await?, checking.finish().await??)),
        None => None,
    };
    sleep(HEALED_PERIOD).await;
    let requests = cluster.hosts.stop_clients(SETTLE_TIMEOUT).await?;

    let judge = Judge { observer: &observer, hosts: cluster.hosts.addresses(), requests: &requests, since };
    settle(async || judge.check_request_log(0).await).await?;
    // Agents that stop send all that they have, so no duplicate can arrive after the checks.
    cluster.hosts.stop_agents()?;
    wait_for_empty_wals(&cluster).await?;
    let mut in_gaps = 0;
    // The first nodes are one of each region.
    for node in 0..plan.regions {
        let checked = settle(async || judge.check_all(node).await).await;
        in_gaps = checked.with_context(|| format!("while querying node {node}"))?;
    }
    match &sent {
        Some((sent, _)) => sender::check_end(&cluster, &observer, *sent).await?,
        None => checks::check_affinity(&cluster, &observer).await?,
    }
    (0..plan.nodes).try_for_each(|node| cluster.check_memory(node))?;
    Ok(Report { requests: requests.len(), in_gaps, partial_results: cluster.partial_results, sent })
}

/// Waits until every agent captures and delivers. No request crosses regions yet, so that a region may first
/// see a remote peer while it cannot resolve it.
async fn warm_up(hosts: &mut Hosts, observer: &Observer, plan: &Plan) -> Result<()> {
    let sql =
        format!("SELECT agent, Count(row) FROM l7_flow_log WHERE server_port = {WARM_UP_PORT} GROUP BY 1");
    wait_for("rows from every agent", SETTLE_TIMEOUT, async || {
        hosts.send_warm_up_requests()?;
        sleep(CHECK_INTERVAL).await;
        let agents: BTreeSet<_> =
            observer.rows(0, &sql).await?.into_iter().map(|row| row[0].clone()).collect();
        ensure!(agents.len() == plan.hosts, "only {agents:?} have sent rows\n{}", hosts.logs());
        Ok(())
    })
    .await
}

/// Checks during the faults that no node reports a request twice.
async fn watch(observer: Observer, nodes: usize, since: u64, stop: CancellationToken) -> Result<()> {
    let mut last_check = Duration::ZERO;
    for node in (0..nodes).cycle() {
        let check = async {
            sleep(CHECK_INTERVAL.max(last_check)).await;
            let started = Instant::now();
            let checked = checks::check_no_duplicates(&observer, node, since).await;
            last_check = started.elapsed();
            checked
        };
        let Some(checked) = stop.run_until_cancelled(check).await else { break };
        checked?;
    }
    Ok(())
}

/// Repeats a check while data is missing. Wrong data fails at once.
async fn settle<T>(check: impl AsyncFn() -> Result<T, Verdict>) -> Result<T> {
    let deadline = Instant::now() + ROLLUP_TIMEOUT;
    loop {
        let started = Instant::now();
        match check().await {
            Ok(value) => return Ok(value),
            Err(Verdict::Incomplete(_)) if Instant::now() < deadline => {
                // The check must not take the CPU from the work that it waits for.
                sleep((started.elapsed() * 3).clamp(CHECK_INTERVAL, QUERY_TIMEOUT / 2)).await;
            }
            Err(Verdict::Incomplete(error)) => return Err(error.context(format!("after {ROLLUP_TIMEOUT:?}"))),
            Err(Verdict::Wrong(error)) => return Err(error),
        }
    }
}

async fn wait_for_empty_wals(cluster: &TestCluster<'_>) -> Result<()> {
    for node in &cluster.nodes {
        node.wait_for_empty_wal(SETTLE_TIMEOUT).await?;
    }
    Ok(())
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requests, in_gaps, partial_results, sent } = self;
        if let Some((sent, Checked { complete, partial, failed })) = sent {
            writeln!(
                f,
                "  {sent} spans and samples; {complete} complete results, {partial} partial, {failed} failed"
            )?;
        }
        writeln!(
            f,
            "  {requests} requests, {in_gaps} in reported gaps; {partial_results} partial results checked"
        )
    }
}
