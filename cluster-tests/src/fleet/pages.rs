//! Loads pages from a fleet's node, and measures what that costs.
//!
//! `ui/tests/load-pages.js` sends the requests, with the UI's own code. The store's figures come from its
//! query log, so they leave out the generator's inserts and all merges.

use std::{
    path::Path,
    process::{Output, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use metaflow_agent::runtime::limiter::cpu_time;
use metaflow_testkit::{binary, wait_for};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
};

use super::{Fleet, names, sql::COMMENT};

/// The statements of users and of alerting rules, as opposed to those of the node's own jobs. The rollup job
/// also reads as this user, but with its own timeout.
/// Probes of other shards have none.
const IS_QUERY: &str = "(user = 'metaflow_query' AND Settings['max_execution_time'] NOT IN ('600', ''))";
/// Those of them that rules and the detector run.
const IS_RULE: &str = "mapContains(Settings, 'memory_overcommit_ratio_denominator')";
/// A node holds the detector back for its first minute.
const DETECTOR_TIMEOUT: Duration = Duration::from_secs(300);
/// The commands that are measured like pages, and whether they take the range.
const COMMANDS: [(&str, bool); 3] = [("top", false), ("requests", true), ("logs", true)];

/// Sends the requests of pages. Dropping this kills its process.
pub struct Loader<'a> {
    fleet: &'a Fleet,
    /// The UI's pages, the dashboards, the commands as `cli/NAME`, and `diagnosis` for a round of the
    /// detector without its caches.
    pub pages: Vec<String>,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _process: Child,
}

/// What the node and the store have spent on something.
#[derive(Debug, Clone, Default)]
pub struct Cost {
    pub node_cpu: Duration,
    pub store_cpu: Duration,
    pub elapsed: Duration,
    pub statements: u64,
    pub rows_read: u64,
    /// The most that one shard has read.
    pub shard_rows_read_max: u64,
    /// Of the statement that needed the most.
    pub peak_bytes: u64,
}

/// A point in time, with the node's CPU time until then.
struct Mark {
    micros: u64,
    node_cpu: Duration,
}

impl Cost {
    pub fn cpu(&self) -> Duration {
        self.node_cpu + self.store_cpu
    }
}

impl<'a> Loader<'a> {
    /// Its pages search for a log line and a trace that are recent now.
    pub async fn start(fleet: &'a Fleet) -> Result<Self> {
        wait_for_detector(fleet).await?;
        let [latest] = fleet.client.numbers("SELECT toUnixTimestamp(max(time)) FROM telemetry.logs").await?;
        // Only even seconds have traces.
        let second = (latest - 10) / 2 * 2;
        // With whole seconds as bounds, ClickHouse would skip a part that starts within the last one.
        let recent = format!("WHERE toUnixTimestamp(time) = {second}");
        let subjects = format!(
            "SELECT {}, (SELECT max(trace_id) FROM flow_log.l7_flow_log {recent}), \
             (SELECT max(extract(body, 'request_id=(.*)')) FROM telemetry.logs {recent})",
            names::service_name("7"),
        );
        let subjects = fleet.client.execute(&subjects).await?;
        let mut process =
            Command::new(std::env::var_os("METAFLOW_TEST_NODE").unwrap_or_else(|| "node".into()))
                .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ui"))
                .args(["tests/load-pages.js", &fleet.node.http_url()])
                .args(subjects.split('\t'))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .kill_on_drop(true)
                .spawn()
                .context("failed to start Node.js")?;
        let (input, output) = process.stdin.take().zip(process.stdout.take()).context("no pipes")?;
        let mut output = BufReader::new(output).lines();
        let pages =
            output.next_line().await?.context("the loader has failed; `./dev ui true` installs it")?;
        let commands = COMMANDS.map(|(name, _)| format!("cli/{name}"));
        let pages = pages.split(' ').map(str::to_owned).chain(commands).collect();
        Ok(Self { fleet, pages, input, output, _process: process })
    }

    /// Loads a page for the last `seconds`. The second result is the first error that the page would show.
    pub async fn load(&mut self, page: &str, seconds: u32) -> Result<(Cost, Option<String>)> {
        let start = Mark::now(self.fleet).await?;
        let error = if let Some(command) = page.strip_prefix("cli/") {
            self.run_command(command, seconds).await?
        } else {
            self.input.write_all(format!("{page} {seconds}\n").as_bytes()).await?;
            self.output.next_line().await?.context("the loader has exited")?
        };
        let end = Mark::now(self.fleet).await?;
        let is_page = format!("{IS_QUERY} AND NOT {IS_RULE}");
        Ok((start.cost_until(&end, self.fleet, &is_page).await?, Some(error).filter(|text| !text.is_empty())))
    }

    /// The statements of pages that have read the most in the last `period`, to explain a failure.
    pub async fn largest_statements(&self, period: Duration) -> Result<String> {
        let sql = format!(
            "SELECT read_rows, type, query_start_time, substring(query, 1, 2000) FROM system.query_log WHERE \
             type != 'QueryStart' AND {IS_QUERY} AND NOT {IS_RULE} AND query_start_time >= now() - {} \
             ORDER BY read_rows DESC LIMIT 8",
            period.as_secs() + 2
        );
        self.fleet.client.execute(&sql).await
    }

    /// Returns its error, which is empty if it has printed some rows.
    async fn run_command(&self, name: &str, seconds: u32) -> Result<String> {
        let mut command = Command::new(binary("metaflow"));
        command.arg(name).env("METAFLOW_URL", self.fleet.node.http_url());
        if COMMANDS.contains(&(name, true)) {
            command.arg(format!("--since={seconds}s"));
        }
        let Output { status, stdout, stderr } = command.output().await?;
        let has_rows = status.success() && String::from_utf8_lossy(&stdout).lines().count() > 1;
        Ok(if has_rows { String::new() } else { format!("no rows: {}", String::from_utf8_lossy(&stderr)) })
    }
}

/// Until the detector's first round, each page runs its own, which reads more than most pages do.
async fn wait_for_detector(fleet: &Fleet) -> Result<()> {
    wait_for("the detector's first round", DETECTOR_TIMEOUT, async || {
        let from = fleet.client.now().await? - 10;
        let incidents = fleet.node.get(&format!("/v1/incidents?from={from}")).await?;
        ensure!(incidents["unchecked"].as_array().is_some_and(Vec::is_empty), "{incidents}");
        Ok(())
    })
    .await
}

/// Waits for a period without users. Returns the cost of the detector and that of the node's jobs, such
/// as rollups. The node's own CPU time counts for the jobs.
pub async fn background(fleet: &Fleet, period: Duration) -> Result<[Cost; 2]> {
    let start = Mark::now(fleet).await?;
    tokio::time::sleep(period).await;
    let end = Mark::now(fleet).await?;
    let alerts = Cost { node_cpu: Duration::ZERO, ..start.cost_until(&end, fleet, IS_QUERY).await? };
    let is_job = format!("NOT {IS_QUERY} AND log_comment != '{COMMENT}'");
    Ok([alerts, start.cost_until(&end, fleet, &is_job).await?])
}

impl Mark {
    async fn now(fleet: &Fleet) -> Result<Self> {
        let [micros] = fleet.client.numbers("SELECT toUnixTimestamp64Micro(now64(6))").await?;
        let pid = fleet.node.pid().context("the node is not running")?.as_raw_nonzero().get();
        let node_cpu = cpu_time(pid.unsigned_abs()).context("failed to read the node's CPU time")?;
        Ok(Self { micros, node_cpu })
    }

    /// The cost of the statements that meet a condition, started in between, and have ended.
    async fn cost_until(&self, end: &Self, fleet: &Fleet, condition: &str) -> Result<Cost> {
        // The query of a dictionary runs on the threads of its statement, and reports their time once more.
        // A statement's rows include those that other shards have read for it.
        let sql = format!(
            "SELECT sum(ProfileEvents['UserTimeMicroseconds'] + ProfileEvents['SystemTimeMicroseconds']), \
             countIf(is_initial_query), sumIf(read_rows, is_initial_query), \
             sumIf(read_rows, NOT is_initial_query), max(memory_usage) FROM system.query_log \
             WHERE type != 'QueryStart' AND NOT is_internal AND {condition} \
             AND toUnixTimestamp64Micro(query_start_time_microseconds) BETWEEN {} AND {}",
            self.micros, end.micros
        );
        let mut cost = Cost {
            node_cpu: end.node_cpu.saturating_sub(self.node_cpu),
            elapsed: Duration::from_micros(end.micros.saturating_sub(self.micros)),
            ..Cost::default()
        };
        let mut remote_rows = 0;
        for (_, client) in fleet.shards() {
            client.execute("SYSTEM FLUSH LOGS").await?;
            let [micros, statements, rows_read, for_others, peak_bytes] = client.numbers(&sql).await?;
            cost.store_cpu += Duration::from_micros(micros);
            (cost.statements, cost.rows_read) = (cost.statements + statements, cost.rows_read + rows_read);
            cost.peak_bytes = cost.peak_bytes.max(peak_bytes);
            cost.shard_rows_read_max = cost.shard_rows_read_max.max(for_others);
            remote_rows += for_others;
        }
        cost.shard_rows_read_max = cost.shard_rows_read_max.max(cost.rows_read.saturating_sub(remote_rows));
        Ok(cost)
    }
}
