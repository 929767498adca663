//! One chaos run: a cluster starts, runs without faults, then under the faults of a plan, and recovers. The
//! invariants are checked throughout.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Error, Result, bail, ensure};
use metaflow_agent::delivery::sender;
use metaflow_cluster_tests::ledger::LedgerAgent;
use metaflow_testkit::{Node, wait_for};
use rustix::process::Signal;
use tokio::{
    runtime::Handle,
    task::JoinHandle,
    time::{Instant, interval, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use crate::{
    agent::Agent,
    checks::{Ledgers, Observer, check_connection, check_end, check_memory_released},
    now_seconds,
    plan::Plan,
    test_cluster::{Namespaces, TestCluster},
};

/// Generous, because the machine may be busy.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long no agent may move while there are no faults.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
const ROWS_PER_BATCH: u32 = 10;
/// Interval between each agent's batches.
const APPEND_INTERVAL: Duration = Duration::from_millis(300);
/// How often a short-lived agent starts. It soon leaves permanently along with its spool, so only the batches
/// that nodes acknowledged can be checked.
const SHORT_LIVED_INTERVAL: Duration = Duration::from_millis(1_500);
const SHORT_LIVED_LIFETIME: Duration = Duration::from_millis(2_500);
const SHORT_LIVED_BATCHES: u32 = 30;
const SUPERVISE_INTERVAL: Duration = Duration::from_millis(200);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The time limit for I8.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The results of a run.
#[derive(Debug)]
pub struct Report {
    pub batches: u32,
    /// Agents that have left permanently, with the batches that nodes acknowledged to them.
    pub departed: Vec<LedgerAgent>,
    /// For each kind of fault that left agents unserved, the milliseconds from the start of the fault until
    /// all agents were served again.
    pub served_ms: BTreeMap<&'static str, Vec<u64>>,
    /// The longest time during the faults in which an agent had none of its batches committed.
    pub longest_stall: Duration,
    /// Milliseconds from the end of the last fault until all agents were served.
    pub healed_ms: u64,
    /// Number of placements and dictionaries compared during the faults.
    pub compared: usize,
    /// Number of restarts of nodes that exited because their disk was full.
    pub restarts: usize,
}

/// Runs a plan. The error names the violated invariant; the caller should print the plan too.
pub fn run(plan: &Plan) -> Result<Report> {
    in_namespaces(plan, run_cluster)
}

/// Creates the network and the directory of a run, and runs `test` in them.
pub(crate) fn in_namespaces<T: Send>(
    plan: &Plan,
    test: impl AsyncFnOnce(&Plan, &Namespaces, &Path) -> Result<T> + Send,
) -> Result<T> {
    let dir = tempfile::tempdir()?;
    let namespaces = Namespaces::make(plan)?;
    // Use a dedicated thread to enter the namespace that can reach everything.
    let result = std::thread::scope(|scope| {
        let running = scope.spawn(|| {
            namespaces.network.enter("watch")?;
            namespaces.watch.block_on(Box::pin(test(plan, &namespaces, dir.path())))
        });
        running.join().unwrap_or_else(|_| Err(Error::msg("the run panicked")))
    });
    if let Err(error) = &result
        && std::env::var_os("METAFLOW_CHAOS_KEEP").is_some()
    {
        eprintln!("{error:#}\nlogs are kept in {}", dir.keep().display());
    }
    result
}

type Agents = Arc<Mutex<Vec<Agent>>>;

fn lock(agents: &Agents) -> MutexGuard<'_, Vec<Agent>> {
    agents.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A background task that is aborted on drop.
pub(crate) struct Task<T> {
    handle: JoinHandle<T>,
    stop: CancellationToken,
}

impl<T: Send + 'static> Task<T> {
    pub(crate) fn start<F: Future<Output = T> + Send + 'static>(
        work: impl FnOnce(CancellationToken) -> F,
    ) -> Self {
        let stop = CancellationToken::new();
        Self { handle: tokio::spawn(work(stop.clone())), stop }
    }

    pub(crate) async fn finish(mut self) -> Result<T> {
        self.stop.cancel();
        Ok((&mut self.handle).await?)
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// Starts the cluster and waits until all nodes take agents.
pub(crate) async fn start_cluster<'a>(
    plan: &'a Plan,
    namespaces: &'a Namespaces,
    dir: &Path,
) -> Result<TestCluster<'a>> {
    let cluster = TestCluster::start(plan, namespaces, dir).await?;
    let observer = Observer::new(&cluster.nodes, Duration::from_secs(3))?;
    wait_for("the nodes to see each other", WAIT_TIMEOUT, async || {
        for node in 0..plan.nodes {
            let page = observer.page(node, "/v1/cluster/members").await?.to_string();
            ensure!(page.matches("\"eligible\":true").count() == plan.nodes, "{page}");
        }
        anyhow::Ok(())
    })
    .await?;
    Ok(cluster)
}

async fn run_cluster(plan: &Plan, namespaces: &Namespaces, dir: &Path) -> Result<Report> {
    let mut cluster = start_cluster(plan, namespaces, dir).await?;
    let observer = Observer::new(&cluster.nodes, Duration::from_secs(3))?;
    let agents = start_agents(plan, namespaces, &cluster, dir).await?;
    settle(&observer, &agents).await?;
    let feeding = Task::start(|stop| send_batches(Arc::clone(&agents), plan.seed, stop));
    check_no_agent_moves(&agents).await?;
    let mut report = run_faults(&mut cluster, &observer, &agents, plan, namespaces).await?;
    feeding.finish().await??;
    end(&cluster, &agents, &mut report).await?;
    cluster.nodes.iter().try_for_each(|node| node.signal(Signal::TERM))?;
    for node in &mut cluster.nodes {
        node.ended().await.context("while all nodes stop at once")?;
    }
    Ok(report)
}

/// Runs all faults and waits until the cluster has recovered.
async fn run_faults(
    cluster: &mut TestCluster<'_>,
    observer: &Observer,
    agents: &Agents,
    plan: &Plan,
    namespaces: &Namespaces,
) -> Result<Report> {
    let start = Instant::now();
    let watching = Task::start(|stop| check_continuously(observer.clone(), plan.nodes, stop));
    let service = Task::start(|stop| record_outages(Arc::clone(agents), start, stop));
    let stalls = Task::start(|stop| longest_stall(Arc::clone(agents), stop));
    let urls = cluster.nodes.iter().map(Node::grpc_url).collect();
    let leaving = Task::start(|stop| {
        run_short_lived_agents(
            urls,
            cluster.agent_tls.clone(),
            plan.seed,
            namespaces.agents[0].handle().clone(),
            stop,
        )
    });
    apply_faults(cluster, plan, start, &watching).await?;
    if watching.handle.is_finished() {
        watching.finish().await??;
        bail!("the invariant checker exited early");
    }
    let served_ms = by_kind(plan, &service.finish().await?);
    let longest_stall = stalls.finish().await?;
    let departed = leaving.finish().await??;
    cluster.ready().await.context("after the last fault")?;
    cluster.wait_for_twins_to_exit().await?;
    let healed_ms = wait_until_healed(cluster, agents).await?;
    let compared = watching.finish().await??;
    let restarts = cluster.restarts.len();
    Ok(Report { batches: 0, departed, served_ms, longest_stall, healed_ms, compared, restarts })
}

/// Starts and ends each fault on schedule, and restarts exited nodes in between.
pub(crate) async fn apply_faults<T: Send + 'static>(
    cluster: &mut TestCluster<'_>,
    plan: &Plan,
    mut start: Instant,
    watching: &Task<Result<T>>,
) -> Result<()> {
    let ends = plan.steps.iter().enumerate().map(|(index, step)| (step.end_ms, index, false));
    let mut transitions: Vec<(u64, usize, bool)> =
        plan.steps.iter().enumerate().map(|(index, step)| (step.start_ms, index, true)).chain(ends).collect();
    transitions.sort_unstable();
    for (at_ms, step, is_begin) in transitions {
        let at = start + Duration::from_millis(at_ms);
        while Instant::now() < at && !watching.handle.is_finished() {
            cluster.supervise()?;
            (0..plan.nodes).try_for_each(|node| cluster.check_memory(node))?;
            sleep_until(at.min(Instant::now() + SUPERVISE_INTERVAL)).await;
        }
        // If the invariant checker has exited early, `finish` returns its error.
        if watching.handle.is_finished() {
            return Ok(());
        }
        let done = if is_begin { cluster.begin(step).await } else { cluster.end(step).await };
        done.with_context(|| format!("{:?}, {}", plan.steps[step], if is_begin { "begin" } else { "end" }))?;
        if plan.hosts > 0 || plan.is_mirrored {
            // Checking a partition or stopping an agent takes a while, which must not shorten later faults.
            start += at.elapsed();
        }
    }
    cluster.supervise()
}

async fn end(cluster: &TestCluster<'_>, agents: &Agents, report: &mut Report) -> Result<()> {
    let agents = std::mem::take(&mut *lock(agents));
    report.batches = agents.iter().map(|agent| agent.batches).sum();
    (0..cluster.nodes.len()).try_for_each(|node| cluster.check_memory(node))?;
    let ledgers = Ledgers { agents: &agents, rows_per_batch: ROWS_PER_BATCH, departed: &report.departed };
    if cluster.plan.is_pair() {
        check_mirrors(cluster).await?;
    }
    check_end(&cluster.nodes, &ledgers).await?;
    check_memory_released(&cluster.nodes[0], cluster.nodes.len()).await?;
    (0..cluster.nodes.len()).try_for_each(|node| cluster.check_memory(node))
}

/// Checks I19: both servers become complete and have the same batches, and nothing is reported as lost.
async fn check_mirrors(cluster: &TestCluster<'_>) -> Result<()> {
    const BATCHES: &str = "SELECT count(), sum(cityHash64(agent_id, batch_seq)) FROM flow_log.l7_flow_log";
    wait_for("I19: both servers to be complete and equal", WAIT_TIMEOUT, async || {
        for node in &cluster.nodes {
            let servers = node.get("/v1/stores").await?;
            ensure!(
                servers.as_array().into_iter().flatten().all(|it| it["state"] == "complete"),
                "{servers}"
            );
        }
        let (one, other) = (cluster.stores[0].sql(BATCHES).await?, cluster.stores[1].sql(BATCHES).await?);
        ensure!(one == other, "{one:?} differs from {other:?}");
        Ok(())
    })
    .await?;
    let losses = cluster.nodes[0].get("/v1/losses").await?;
    ensure!(losses.as_array().is_some_and(Vec::is_empty), "I19: {losses}");
    Ok(())
}

async fn start_agents(
    plan: &Plan,
    namespaces: &Namespaces,
    cluster: &TestCluster<'_>,
    dir: &Path,
) -> Result<Agents> {
    let servers: Vec<String> = cluster.nodes.iter().map(|node| node.grpc_address()).collect();
    let mut agents = Vec::new();
    for number in 0..plan.agents {
        let config = sender::Config {
            insecure: true,
            tls: cluster.agent_tls.clone(),
            ..sender::Config::new(servers.clone())
        };
        let dir = dir.to_owned();
        let runtime = &namespaces.agents[number as usize % namespaces.agents.len()];
        agents.push(runtime.spawn(async move { Agent::start(&dir, number, config) }).await??);
    }
    Ok(Arc::new(Mutex::new(agents)))
}

/// Waits until every agent is connected to its primary node.
async fn settle(observer: &Observer, agents: &Agents) -> Result<()> {
    let names: Vec<String> = lock(agents).iter().map(|agent| agent.name.clone()).collect();
    wait_for("agents to connect to their primary nodes", WAIT_TIMEOUT, async || {
        for name in &names {
            let page = observer.page(0, &format!("/v1/shard?agent={name}")).await?;
            let mut candidates = page["candidates"].as_array().into_iter().flatten();
            let primary = candidates.find(|it| it["verdict"] == "primary").map(|it| &it["name"]);
            ensure!(primary.is_some() && page["connected_to"].get(0) == primary, "{page}");
        }
        anyhow::Ok(())
    })
    .await
}

/// Checks I10: agents eventually stop moving. Some may move at first, since the start of ingestion takes CPU
/// time from the nodes.
async fn check_no_agent_moves(agents: &Agents) -> Result<()> {
    let connections = || lock(agents).iter().map(Agent::connections).collect::<Vec<_>>();
    let mut before = connections();
    wait_for("I10: agents to stop moving while there are no faults", WAIT_TIMEOUT, async || {
        sleep(QUIET_PERIOD).await;
        let after = connections();
        let had = std::mem::replace(&mut before, after.clone());
        ensure!(had == after, "connection counts changed from {had:?} to {after:?}");
        Ok(())
    })
    .await
}

/// Has each agent send batches with domains that are new every second, so that all nodes must assign IDs
/// concurrently.
async fn send_batches(agents: Agents, seed: u64, stop: CancellationToken) -> Result<()> {
    let (mut ticks, started) = (interval(APPEND_INTERVAL), Instant::now());
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let shop = format!("s{}.r{seed}.example", started.elapsed().as_secs());
        for agent in lock(&agents).iter_mut() {
            agent.append(ROWS_PER_BATCH, &shop)?;
        }
    }
    Ok(())
}

/// Starts agents that send briefly and then leave permanently, along with any unsent data.
async fn run_short_lived_agents(
    urls: Vec<String>,
    tls: Option<metaflow_tls::Client>,
    seed: u64,
    runtime: Handle,
    stop: CancellationToken,
) -> Result<Vec<LedgerAgent>> {
    let mut departed = Vec::new();
    while !stop.is_cancelled() {
        let number = departed.len();
        let name = format!("gone-{seed}-{number}");
        let mut agent = LedgerAgent::new(&name, 1, SHORT_LIVED_BATCHES, ROWS_PER_BATCH, now_seconds());
        agent.tls.clone_from(&tls);
        agent.response_timeout = Duration::from_secs(1);
        let (urls, turn) = (urls.clone(), AtomicUsize::new(number));
        let sending = runtime.spawn(async move {
            let next = || urls[turn.fetch_add(1, Ordering::Relaxed) % urls.len()].clone();
            // Timeouts are expected here.
            agent.run(next, SHORT_LIVED_LIFETIME).await.ok();
            agent
        });
        departed.push(sending.await?);
        stop.run_until_cancelled(sleep(SHORT_LIVED_INTERVAL)).await;
    }
    Ok(departed)
}

/// Continuously checks the invariants that must always hold, until stopped. Returns the number of responses
/// compared.
async fn check_continuously(observer: Observer, nodes: usize, stop: CancellationToken) -> Result<usize> {
    let (mut compared, mut node, mut suspects) = (0, 0, BTreeSet::new());
    while !stop.is_cancelled() {
        compared += observer.compare_placement().await?;
        compared += observer.check_names(node, &mut suspects).await?;
        node = (node + 1) % nodes;
        stop.run_until_cancelled(sleep(CHECK_INTERVAL)).await;
    }
    Ok(compared)
}

/// Returns the periods in which at least one agent was not served, in milliseconds.
async fn record_outages(agents: Agents, start: Instant, stop: CancellationToken) -> Vec<(u64, u64)> {
    let now = || u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
    let (mut gaps, mut since) = (Vec::new(), None);
    let mut ticks = interval(SAMPLE_INTERVAL);
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let are_connected = lock(&agents).iter().all(Agent::is_connected);
        match since {
            None if !are_connected => since = Some(now()),
            Some(started) if are_connected => {
                gaps.push((started, now()));
                since = None;
            }
            _ => {}
        }
    }
    gaps
}

/// See [`Report::longest_stall`].
async fn longest_stall(agents: Agents, stop: CancellationToken) -> Duration {
    let mut latest = vec![(0, Instant::now()); lock(&agents).len()];
    let (mut longest, mut ticks) = (Duration::ZERO, interval(SAMPLE_INTERVAL));
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        for (agent, (committed, since)) in lock(&agents).iter().zip(&mut latest) {
            longest = longest.max(since.elapsed());
            if agent.committed() != *committed {
                (*committed, *since) = (agent.committed(), Instant::now());
            }
        }
    }
    longest
}

/// Attributes each period to the last fault that started before it, and measures from that fault's start.
fn by_kind(plan: &Plan, gaps: &[(u64, u64)]) -> BTreeMap<&'static str, Vec<u64>> {
    let mut served: BTreeMap<&'static str, Vec<u64>> = BTreeMap::new();
    for (from, to) in gaps {
        if let Some(step) = plan.steps.iter().rfind(|step| step.start_ms <= *from) {
            served.entry(step.fault.kind()).or_default().push(to - step.start_ms);
        }
    }
    served
}

/// Checks I8 after the last fault. Returns how long it took until all agents were served.
async fn wait_until_healed(cluster: &TestCluster<'_>, agents: &Agents) -> Result<u64> {
    let healed = Instant::now();
    let observer = Observer::new(&cluster.nodes, WAIT_TIMEOUT / 2)?;
    let names: Vec<String> = lock(agents).iter().map(|agent| agent.name.clone()).collect();
    let connections = || lock(agents).iter().map(Agent::connections).collect::<Vec<_>>();
    let are_served = async || {
        let missing: Vec<_> = lock(agents)
            .iter()
            .filter(|agent| !agent.is_connected())
            .map(|agent| agent.name.clone())
            .collect();
        ensure!(missing.is_empty(), "{missing:?} are not connected");
        for name in &names {
            check_connection(&observer, name).await?;
        }
        Ok(())
    };
    let mut last = Err(Error::msg("no node responded"));
    while healed.elapsed() < RECOVERY_TIMEOUT {
        last = tokio::time::timeout_at(healed + RECOVERY_TIMEOUT, are_served()).await.unwrap_or(last);
        if last.is_ok() {
            return Ok(u64::try_from(healed.elapsed().as_millis()).unwrap_or(u64::MAX));
        }
        sleep(SAMPLE_INTERVAL).await;
    }
    // Nodes may take longer to report where agents are than the agents take to move. So a late report is fine
    // as long as no agent has moved in the meantime.
    let before = connections();
    are_served().await.with_context(|| format!("I8: timed out, last result was {last:?}"))?;
    ensure!(
        before == connections(),
        "I8: agents were still moving {RECOVERY_TIMEOUT:?} after healing; until then: {last:?}"
    );
    Ok(u64::try_from(RECOVERY_TIMEOUT.as_millis()).unwrap_or(u64::MAX))
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { batches, departed, served_ms, longest_stall: _, healed_ms, compared, restarts } = self;
        let acknowledged: usize = departed.iter().map(|agent| agent.received.len()).sum();
        writeln!(
            f,
            "  {batches} batches, plus {acknowledged} acknowledged from {} departed agents; {compared} \
             comparisons; {restarts} restarts; all served {:.1} s after healing",
            departed.len(),
            *healed_ms as f64 / 1e3
        )?;
        for (kind, times) in served_ms {
            let times: Vec<String> = times.iter().map(|ms| format!("{:.1}", *ms as f64 / 1e3)).collect();
            writeln!(f, "  {kind}: all served again after {} s", times.join(", "))?;
        }
        Ok(())
    }
}
