//! Measures the cost of a very large number of agents: real nodes with ClickHouse, real TCP and gRPC streams
//! over loopback, heartbeats, and finally `kill -9` of one node.
//!
//! `./dev bench agents` runs three nodes and 100,000 agents; `./dev bench agents --sessions 10000 --nodes 3`
//! is smaller. Because of the open file limit (`ulimit -Hn`), the agents are split across processes, and more
//! nodes are started if one would exceed the limit. Both are reported. The agents are
//! `metaflow_cluster_tests::virtual_agents`: they use the real agent's decision logic, but their memory use
//! is not representative.
// bench: agents.txt

use std::{
    fmt::Write as _,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use metaflow_cluster_tests::{
    synthetic_traces::deliver,
    virtual_agents::{
        Config, Count, host_address,
        processes::{self, AgentProcesses},
    },
};
use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_testkit::{Node, StoreServer, binary, cluster::Cluster, wait_for};
use metaflow_wire::{Columns, encode_batch};
use tokio::{process::Command, task::JoinSet};

/// Kernel clock ticks per second (`getconf CLK_TCK`).
const TICKS_PER_SECOND: f64 = 100.0;
/// Maximum node load that placement allows, relative to the mean.
const SPREAD_MAX: f64 = 1.05;
const KNOWN_OPTIONS: &str = "--sessions, --nodes, --heartbeat-ms, --starts (per second), --batches, --push, \
     --encryption (true or false)";
const HEARTBEATS_PER_MS: u32 = 5;
const IDLE_PERIOD: Duration = Duration::from_secs(15);
const TEST_TIMEOUT: Duration = Duration::from_secs(240);
/// Agent connections per second, multiplied by the number of nodes. Here all nodes share the same two
/// cores.
const CONNECT_RATE_BUDGET: u32 = 3_000;
/// Number of sessions for comparing plaintext with TLS.
const TLS_SESSIONS: u32 = 3_000;
/// The number of rows that agents put in a batch.
const BATCH_ROWS: usize = 8_192;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

struct Options {
    sessions: u32,
    nodes: u16,
    heartbeat: Duration,
    starts_per_second: u32,
    batches: bool,
    push: bool,
    encryption: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let Some(("work", rest)) = arguments.split_first().map(|(first, rest)| (first.as_str(), rest)) {
        return processes::work(rest).await;
    }
    let mut options = options(&arguments)?;
    let mut text = String::new();
    fit_file_limit(&mut options, &mut text)?;
    if options.starts_per_second == 0 {
        options.starts_per_second = CONNECT_RATE_BUDGET / u32::from(options.nodes);
    }
    let mut result = run(&options, &mut text).await;
    if options.encryption && result.is_ok() {
        result = encryption(&mut text).await;
    }
    // Print what was measured even if the run failed.
    #[expect(clippy::print_stdout, reason = "a benchmark prints its result")]
    {
        print!("{text}");
    }
    result
}

fn options(arguments: &[String]) -> Result<Options> {
    let mut options = Options {
        sessions: 100_000,
        nodes: 3,
        heartbeat: Duration::ZERO,
        starts_per_second: 0,
        batches: true,
        push: true,
        encryption: true,
    };
    for pair in arguments.chunks(2) {
        let [name, value] = pair else { bail!("{} requires a value", pair[0]) };
        match name.as_str() {
            "--sessions" => options.sessions = value.parse().context("--sessions")?,
            "--nodes" => options.nodes = value.parse().context("--nodes")?,
            "--heartbeat-ms" => {
                options.heartbeat = Duration::from_millis(value.parse().context("--heartbeat-ms")?)
            }
            "--starts" => options.starts_per_second = value.parse().context("--starts")?,
            "--batches" => options.batches = value.parse().context("--batches")?,
            "--push" => options.push = value.parse().context("--push")?,
            "--encryption" => options.encryption = value.parse().context("--encryption")?,
            _ => bail!("unknown option {name}, expected one of {KNOWN_OPTIONS}"),
        }
    }
    if options.heartbeat.is_zero() {
        // One heartbeat per second, like real agents, unless two cores cannot sustain that for both sides.
        options.heartbeat = Duration::from_millis(u64::from(options.sessions / HEARTBEATS_PER_MS).max(1_000));
    }
    ensure!(options.nodes >= 2 && options.sessions > 0, "at least two nodes and one session are required");
    Ok(options)
}

/// Adds nodes if, after losing one, a node could not open enough files for its share of the agents.
fn fit_file_limit(options: &mut Options, text: &mut String) -> Result<()> {
    let capacity = f64::from(processes::connections_max());
    let wanted = options.nodes;
    let share = |nodes: u16| f64::from(options.sessions) / f64::from(nodes - 1) * SPREAD_MAX;
    while share(options.nodes) > capacity && options.nodes < 100 {
        options.nodes += 1;
    }
    let Options { sessions, nodes, heartbeat, .. } = options;
    writeln!(text, "{sessions} agents, {nodes} nodes, a heartbeat every {heartbeat:?}")?;
    if *nodes != wanted {
        writeln!(
            text,
            "{nodes} nodes instead of {wanted}: the open file limit allows {capacity} agent connections per \
             process (ulimit -Hn, or LimitNOFILE in a systemd unit)"
        )?;
    }
    Ok(())
}

async fn run(options: &Options, text: &mut String) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let grpc = format!("grpc.connections_max = {}\n", options.sessions + 1_000);
    let mut cluster = Cluster::start(dir.path(), options.nodes, &grpc).await?;
    let servers = cluster.servers();
    let nodes: Vec<u32> = cluster.nodes.iter().filter_map(pid).collect();
    // Let the nodes finish starting, then measure their baseline memory.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let before = sum(&nodes, resident)?;
    let mut config = Config::new(options.sessions, servers.clone());
    config.starts_per_second = options.starts_per_second;
    config.batches = options.batches;
    config.sender.heartbeat = options.heartbeat;
    config.sender.idle_timeout = options.heartbeat * 2;
    let processes = AgentProcesses::start(&config, processes::connections_max(), None, &["work"])?;
    let begin = Instant::now();
    // Wait until the last agent has had time to connect.
    tokio::time::sleep(Duration::from_secs((options.sessions / options.starts_per_second).into())).await;
    until(&processes, "all agents to be served", |count| count.total() == options.sessions).await?;
    let all_after = begin.elapsed();
    until(&processes, "agents to be balanced", |count| {
        count.total() == options.sessions && count.spread(&servers) <= SPREAD_MAX + 0.005
    })
    .await?;
    // Wait until redirected agents have had time to move.
    tokio::time::sleep(config.sender.move_jitter + Duration::from_secs(1)).await;
    let sessions = f64::from(options.sessions);
    let settled = processes.count();
    writeln!(
        text,
        "all served {:.1} s after the first connected ({} per second); max/mean {:.3} (bound {SPREAD_MAX}); \
         {} broken connections so far",
        all_after.as_secs_f64(),
        options.starts_per_second,
        settled.spread(&servers),
        settled.all_breaks(),
    )?;
    rest(&processes, &nodes, text).await?;
    let node_bytes = sum(&nodes, resident)?.saturating_sub(before) as f64 / sessions;
    let agent_bytes = sum(&processes.pids(), resident)? as f64 / sessions;
    writeln!(
        text,
        "memory per session: {:.1} KB in the node (target 50), {:.1} KB in the agent simulator; kernel: {}",
        node_bytes / 1e3,
        agent_bytes / 1e3,
        socket_buffer_memory(sessions)?,
    )?;
    if options.push {
        push(&cluster.nodes[0], dir.path(), &processes, options, text).await?;
    }
    fail_over(&mut cluster, &processes, &servers, options, text).await?;
    check_labeling(&cluster.nodes[1..], options.sessions, text).await
}

/// Sends each node one request row per host, and counts the hosts that get labeled with their host and
/// service names.
async fn check_labeling(nodes: &[Node], hosts: u32, text: &mut String) -> Result<()> {
    let addresses: Vec<_> = (0..hosts).map(|index| host_address(index).octets().to_vec()).collect();
    let (mut named, begin) = (Vec::new(), Instant::now());
    for (at, node) in nodes.iter().enumerate() {
        let mut clients = JoinSet::new();
        for (part, servers) in addresses.chunks(BATCH_ROWS).enumerate() {
            let (url, rows) = (node.grpc_url(), servers.len() as u32);
            let columns = requests_to(servers, metaflow_agent::clock::now());
            let batch = move |agent_id, seq| encode_batch(agent_id, seq, &L7_FLOW_LOG, rows, &columns);
            clients.spawn(async move { deliver(&url, &format!("client-{at}-{part}"), batch).await });
        }
        clients.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
        let rows = format!("FROM l7_flow_log WHERE agent LIKE 'client-{at}-%'");
        let is_named = "(host_1 LIKE 'host-%.example' AND auto_service_1 LIKE 'service-%')";
        let sql = format!("SELECT UniqExact(host_1) {rows} AND {is_named}");
        named.push(node.number("flow_log", &sql).await?.to_string());
        let sql = format!("SELECT ip_1, host_1, host_id_1, auto_service_1 {rows} AND NOT {is_named} LIMIT 5");
        for row in node.sql("flow_log", &sql).await? {
            writeln!(text, "unlabeled: {row:?}")?;
        }
    }
    let (named, seconds) = (named.join(", "), begin.elapsed().as_secs());
    writeln!(text, "hosts labeled with host and service name, per node: {named} (in {seconds} s)")?;
    Ok(())
}

fn requests_to(servers: &[Vec<u8>], time: u64) -> Columns {
    let all = |value: u64| vec![value; servers.len()];
    Columns {
        addresses: servers.to_vec(),
        strings: vec![String::new()],
        elements: vec![],
        cells: L7_FLOW_LOG.cells([
            ("server_ip", (0..servers.len() as u64).collect()),
            ("server_port", all(8_080)),
            ("protocol", all(6)),
            ("start_time", all(time)),
            ("time", all(time)),
        ]),
    }
}

/// Changes the configuration of all agents with one command to one node.
async fn push(
    node: &Node,
    dir: &Path,
    processes: &AgentProcesses,
    options: &Options,
    text: &mut String,
) -> Result<()> {
    let file = dir.join("agents.toml");
    std::fs::write(&file, "[limits]\ncpu_percent_max = 50\n")?;
    let before = processes.count().versions;
    let begin = Instant::now();
    let command = async {
        let url = node.http_url();
        ctl(&["--url", &url, "agent", "config", "set", "default", "-f"], &[&file]).await?;
        anyhow::Ok(begin.elapsed())
    };
    let agents = async {
        let all = |count: &Count| {
            let mut new = count.versions.iter().filter(|(version, _)| !before.contains_key(version));
            new.any(|(_, agents)| *agents == options.sessions)
        };
        until(processes, "all agents to receive the configuration", all).await?;
        anyhow::Ok(begin.elapsed())
    };
    let (command, agents) = tokio::try_join!(command, agents)?;
    writeln!(
        text,
        "configuration change: {:.1} s from the command on one node to the last agent (target 10); the \
         command, which also counts the agents, took {:.1} s",
        agents.as_secs_f64(),
        command.as_secs_f64(),
    )?;
    Ok(())
}

async fn ctl(arguments: &[&str], files: &[&Path]) -> Result<()> {
    let output = Command::new(binary("metaflow")).arg("ctl").args(arguments).args(files).output().await?;
    let printed = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "metaflow ctl {arguments:?}: {}", String::from_utf8_lossy(&printed));
    Ok(())
}

/// Compares memory per session on one node, in plaintext and with TLS. Few sessions are used, because this
/// does not measure handshakes.
async fn encryption(text: &mut String) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let certificates = dir.path().join("tls");
    ctl(&["cert", "bootstrap", "--node", "n1,127.0.0.1", "--agents", "--directory"], &[&certificates])
        .await?;
    let encrypted = format!(
        "[tls]\ncertificate = {0:?}\nkey = {1:?}\nclient_ca = {2:?}\n",
        certificates.join("n1.crt"),
        certificates.join("n1.key"),
        certificates.join("ca.crt")
    );
    let mut store = StoreServer::configure(&dir.path().join("store"))?;
    store.start().await?;
    let mut figures = Vec::new();
    for (name, tls, configuration) in [("plain", None, ""), ("tls", Some(&*certificates), &*encrypted)] {
        let configuration = format!("{}{configuration}", store.node_configuration());
        let mut node = Node::configure(&dir.path().join(name), &configuration)?;
        node.spawn()?;
        wait_for("the node to be ready", TEST_TIMEOUT, async || {
            let log = std::fs::read_to_string(node.log())?;
            ensure!(log.contains("the node is ready"), "{log}");
            Ok(())
        })
        .await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let pid = pid(&node).context("the node has exited")?;
        let before = resident(pid)?;
        let mut config = Config::new(TLS_SESSIONS, vec![node.grpc_address()]);
        config.starts_per_second = 500;
        let processes = AgentProcesses::start(&config, TLS_SESSIONS, tls, &["work"])?;
        until(&processes, "all agents to be served", |count| count.total() == TLS_SESSIONS).await?;
        tokio::time::sleep(Duration::from_secs(5)).await;
        figures.push((resident(pid)? - before) as f64 / f64::from(TLS_SESSIONS) / 1e3);
        drop(processes);
        node.kill().await?;
    }
    writeln!(
        text,
        "memory per session with {TLS_SESSIONS} on one node: {:.1} KB in plaintext, {:.1} KB with TLS",
        figures[0], figures[1]
    )?;
    Ok(())
}

/// Measures CPU usage and heartbeats while the cluster is idle.
async fn rest(processes: &AgentProcesses, nodes: &[u32], text: &mut String) -> Result<()> {
    let begin = Instant::now();
    let (count, cpu_nodes, cpu_agents) = (processes.count(), sum(nodes, cpu)?, sum(&processes.pids(), cpu)?);
    tokio::time::sleep(IDLE_PERIOD).await;
    let seconds = begin.elapsed().as_secs_f64();
    let now = processes.count();
    let of_nodes = (sum(nodes, cpu)? - cpu_nodes) as f64 / TICKS_PER_SECOND;
    let of_agents = (sum(&processes.pids(), cpu)? - cpu_agents) as f64 / TICKS_PER_SECOND;
    let heartbeats = (now.replies - count.replies) as f64;
    writeln!(
        text,
        "idle: {:.0} heartbeats answered per second; {:.2} cores in all nodes (target 2), {:.1} us per \
         heartbeat; {:.2} cores in agents; {} broken connections, {} of them timeouts",
        heartbeats / seconds,
        of_nodes / seconds,
        of_nodes / heartbeats * 1e6,
        of_agents / seconds,
        now.all_breaks() - count.all_breaks(),
        now.silences - count.silences,
    )?;
    Ok(())
}

/// Kills the first node and measures how quickly its agents fail over.
async fn fail_over(
    cluster: &mut Cluster,
    processes: &AgentProcesses,
    servers: &[String],
    options: &Options,
    text: &mut String,
) -> Result<()> {
    let victim = servers.first().context("no nodes")?.clone();
    let orphans = processes.count().served.get(&victim).copied().unwrap_or(0);
    ensure!(orphans > 0, "the first node serves no agents");
    let survivors: Vec<u32> = cluster.nodes[1..].iter().filter_map(pid).collect();
    let (breaks_before, cpu_before) = (processes.count().all_breaks(), sum(&survivors, cpu)?);
    let (all_before, stolen_before) = total_and_steal_ticks()?;
    cluster.nodes[0].kill().await?;
    let begin = Instant::now();
    let mut marks = vec![(0.5, None), (0.99, None), (1.0, None)];
    while marks.iter().any(|(_, at)| at.is_none()) {
        let count = processes.count();
        let waiting = count.lost + count.served.get(&victim).copied().unwrap_or(0);
        let again = 1.0 - f64::from(waiting.min(orphans)) / f64::from(orphans);
        for (share, at) in &mut marks {
            if again >= *share && at.is_none() {
                *at = Some(begin.elapsed().as_secs_f64());
            }
        }
        ensure!(
            begin.elapsed() < TEST_TIMEOUT,
            "only a fraction {again} of the agents has failed over: {count:?}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let times: Vec<String> = marks
        .iter()
        .map(|(share, at)| format!("{:.0} % {:.1} s", share * 100.0, at.unwrap_or(0.0)))
        .collect();
    let (all, stolen) = total_and_steal_ticks()?;
    let stolen = (stolen - stolen_before) as f64 / (all - all_before).max(1) as f64;
    let busy = (sum(&survivors, cpu)? - cpu_before) as f64 / TICKS_PER_SECOND;
    let retries = (processes.count().all_breaks() - breaks_before).saturating_sub(orphans.into());
    let left = &servers[1..];
    let at_once = processes.count().spread(left);
    let moving = Instant::now();
    until(processes, "agents to be balanced", |count| {
        count.total() == options.sessions && count.spread(left) <= SPREAD_MAX + 0.005
    })
    .await?;
    writeln!(
        text,
        "kill -9 of a node with {orphans} agents; failed over: {} (targets: 99 % 6 s, 100 % 10 s), with \
         {:.0} % CPU steal; max/mean then {at_once:.3}, {:.3} after {:.1} s more (bound {SPREAD_MAX})",
        times.join(", "),
        stolen * 100.0,
        processes.count().spread(left),
        moving.elapsed().as_secs_f64(),
    )?;
    writeln!(text, "until then: {retries} failed attempts; {busy:.1} s of CPU in the other nodes")?;
    Ok(())
}

async fn until(processes: &AgentProcesses, what: &str, condition: impl Fn(&Count) -> bool) -> Result<()> {
    let begin = Instant::now();
    loop {
        let count = processes.count();
        if condition(&count) {
            return Ok(());
        }
        ensure!(begin.elapsed() < TEST_TIMEOUT, "waited {TEST_TIMEOUT:?} for {what}: {count:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn pid(node: &Node) -> Option<u32> {
    node.pid().and_then(|pid| u32::try_from(pid.as_raw_nonzero().get()).ok())
}

fn sum(pids: &[u32], figure: impl Fn(u32) -> Result<u64>) -> Result<u64> {
    pids.iter().map(|pid| figure(*pid)).sum()
}

/// User and system time of a process, in ticks.
fn cpu(pid: u32) -> Result<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let after_name = stat.rsplit_once(')').context("no process name")?.1;
    let fields: Vec<_> = after_name.split_whitespace().collect();
    Ok(fields[11].parse::<u64>()? + fields[12].parse::<u64>()?)
}

/// Total CPU ticks of all CPUs since boot, and how many of them were steal time.
fn total_and_steal_ticks() -> Result<(u64, u64)> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let line = stat.lines().next().context("/proc/stat is empty")?;
    let ticks: Vec<u64> = line.split_whitespace().skip(1).map_while(|field| field.parse().ok()).collect();
    // The remaining fields are guest time, which is already included in user time.
    Ok((ticks.iter().take(8).sum(), ticks.get(7).copied().unwrap_or(0)))
}

/// Private memory of a process, in bytes.
fn resident(pid: u32) -> Result<u64> {
    let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    let own = |line: &str| line.starts_with("Private_Dirty:") || line.starts_with("Private_Clean:");
    let kib = |line: &str| line.split_whitespace().nth(1).and_then(|figure| figure.parse::<u64>().ok());
    rollup
        .lines()
        .filter(|line| own(line))
        .map(|line| kib(line).context("missing value"))
        .sum::<Result<u64>>()
        .map(|kib| kib * 1024)
}

/// Kernel memory for socket buffers per session, counting both sides.
fn socket_buffer_memory(sessions: f64) -> Result<String> {
    let text = std::fs::read_to_string("/proc/net/sockstat")?;
    let line = text.lines().find(|line| line.starts_with("TCP:")).context("no TCP line")?;
    let pages: f64 = line.rsplit(' ').next().context("missing value")?.parse()?;
    Ok(format!("{:.1} KB of buffers for both sides", pages * 4096.0 / sessions / 1e3))
}
