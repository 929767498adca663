//! A generated fleet: a store that is filled by `INSERT ... SELECT`, and a real node in front of it.
//!
//! Agents and ingestion are left out, because they would need the machine for themselves. What remains is
//! what the cost of queries depends on: `names` after months of pod churn, a `history` of rollups, and
//! `traffic` and `telemetry` that continue in real time. [`pages`] loads the UI's pages and the
//! dashboards, and measures them.

mod history;
mod names;
pub mod pages;
mod spans;
mod sql;
mod telemetry;
mod traffic;
mod usage;

use std::{convert::Infallible, ops::Range, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use metaflow_counting::sql::table_name;
use metaflow_schema::{ddl::record_shared_names, tables::rollup::PROGRESS};
use metaflow_testkit::{Node, Store, cluster, free_port, tail, wait_for};
use tokio::time::Instant;

use history::PATTERN_SECONDS;
pub use sql::Client;

/// A fleet that has started has raw rows for at least this long.
pub const RAW_SECONDS: u32 = 900;
/// Raw rows and rollups take about this many times as long to generate as names, logs and samples.
const REMAINING_TIME_FACTOR: u32 = 5;
/// A node under load inserts about this often.
const INSERT_INTERVAL: Duration = Duration::from_secs(5);
/// Agents send a second's rows after it has ended.
const DELAY_SECONDS: u32 = 2;
/// Bounds the memory of an insert. A link has a row per second and table, so this is a minute of the
/// reference fleet.
const CHUNK_ROWS: u32 = 1_200_000;
/// Rows and rollups that are further behind have not caught up.
const BEHIND_SECONDS_MAX: u32 = 30;
const ROLLUP_TIMEOUT: Duration = Duration::from_secs(900);
/// Merges of new rows take less.
const MERGE_SECONDS_MAX: u64 = 20;
/// Also enough for the detector's first round, before which each page runs its own.
const QUIET_PERIOD: Duration = Duration::from_secs(80);
/// Leaves time for the measurements before the store is full.
const SETTLING_TIMEOUT: Duration = Duration::from_secs(600);
const STORE_BYTES_MAX: u64 = 10_000_000_000;

/// The dimensions of a fleet. Each service has four client services, so each pod has four links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    pub services: u32,
    pub pods_per_service: u32,
    pub hosts: u32,
    pub log_lines_per_second: u32,
    /// Each has a store server and a node, and the rows of an equal number of hosts.
    pub shards: u32,
}

impl Size {
    /// 5,000 pods, 20,000 links, and four million log lines per hour.
    pub const REFERENCE: Self =
        Self { services: 500, pods_per_service: 10, hosts: 600, log_lines_per_second: 1_111, shards: 1 };
    /// The same services and edges with a tenth of the pods.
    pub const SMALL: Self =
        Self { pods_per_service: 1, hosts: 60, log_lines_per_second: 111, ..Self::REFERENCE };
    pub const TINY: Self =
        Self { services: 25, pods_per_service: 2, hosts: 6, log_lines_per_second: 11, shards: 1 };

    pub fn from_name(name: &str) -> Option<Self> {
        let all = [("reference", Self::REFERENCE), ("small", Self::SMALL), ("tiny", Self::TINY)];
        all.into_iter().find(|(known, _)| *known == name).map(|(_, size)| size)
    }

    pub fn pods(self) -> u32 {
        self.services * self.pods_per_service
    }

    pub fn links(self) -> u32 {
        self.pods() * traffic::CLIENTS_PER_SERVICE
    }
}

/// A running fleet. Dropping this kills its nodes and its stores.
pub struct Fleet {
    /// The node and the client of the first shard.
    pub node: Node,
    pub client: Client,
    others: Vec<(Node, Client)>,
    size: Size,
    /// The Unix second of the first raw row, which starts a minute.
    pub first_second: u32,
    /// The end of the rows that [`Self::start`] generated.
    pub filled_until: u32,
    _stores: Vec<Store>,
}

impl Fleet {
    /// Generates a fleet up to now, and starts its node. `progress` receives the name of each step.
    pub async fn start(dir: &Path, size: Size, progress: impl Fn(&str)) -> Result<Self> {
        let (mut others, stores) = start_shards(dir, size.shards).await?;
        let (node, client) = others.remove(0);
        let started = client.now().await?;
        let first_second = (started - RAW_SECONDS) / 60 * 60;
        let filled_until = first_second;
        let mut fleet = Self { node, client, others, size, first_second, filled_until, _stores: stores };

        // One merge at the end takes the place of several rounds of them.
        fleet.execute_on_shards(|_| vec!["SYSTEM STOP MERGES".to_owned()]).await?;
        progress("names");
        fleet.execute_on_shards(|shard| names::statements(size, shard, started)).await?;
        progress("logs and samples");
        fleet.execute_on_shards(|shard| telemetry::history(size, shard, first_second)).await?;
        fleet.first_second = first_raw_second(started, fleet.client.now().await?);
        let rest = first_second..fleet.first_second;
        fleet.execute_on_shards(|shard| telemetry::statements(size, shard, &rest)).await?;
        fleet.execute_on_shards(|_| telemetry::summaries(first_second)).await?;
        fleet.execute_on_shards(|_| vec![record_shared_names(names::checked_version(started))]).await?;
        progress("30 days of rollups");
        fleet.filled_until = fleet.first_second + PATTERN_SECONDS;
        fleet.fill(fleet.first_second..fleet.filled_until).await?;
        fleet.age_rollups().await?;
        progress("requests and flows");
        // The clock has moved on after each pass.
        while fleet.client.now().await? > fleet.filled_until + BEHIND_SECONDS_MAX {
            fleet.filled_until = fleet.fill_from(fleet.filled_until).await?;
        }
        progress("their rollups");
        fleet.node.restart().await?;
        fleet.wait_for_rollups().await?;
        fleet.execute_on_shards(|_| vec!["SYSTEM START MERGES".to_owned()]).await?;
        for (node, _) in &mut fleet.others {
            node.restart().await?;
        }
        Ok(fleet)
    }

    /// Lets the node's job compute the first minutes, and repeats them.
    async fn age_rollups(&mut self) -> Result<()> {
        self.node.restart().await?;
        let sql = history::published_seconds(self.first_second);
        wait_for("the first rollups", ROLLUP_TIMEOUT, async || {
            let [seconds] = self.client.numbers(&sql).await?;
            ensure!(seconds == u64::from(PATTERN_SECONDS), "{seconds} s are published");
            Ok(())
        })
        .await?;
        self.node.terminate().await?;
        for stage in history::stages(self.size, self.first_second) {
            self.client.execute_all(stage).await?;
        }
        // The job has taken the minutes without rows for complete.
        self.client.execute(&format!("TRUNCATE TABLE {}", table_name(&PROGRESS))).await.map(drop)
    }

    /// Continues the rows until the job has worked off its backlog, for as long as that keeps shrinking.
    async fn wait_for_rollups(&mut self) -> Result<()> {
        let (mut least_backlog, mut deadline) = (u64::MAX, Instant::now());
        let sql = format!("SELECT argMax(minutes_until, version) FROM {}", table_name(&PROGRESS));
        loop {
            self.filled_until = self.fill_from(self.filled_until).await?;
            let [until] = self.client.numbers(&sql).await?;
            let backlog = u64::from(self.filled_until).saturating_sub(until);
            let is_filled = self.filled_until >= self.first_second + RAW_SECONDS;
            if is_filled && backlog <= 60 + u64::from(BEHIND_SECONDS_MAX) {
                return Ok(());
            }
            if backlog < least_backlog {
                (least_backlog, deadline) = (backlog, Instant::now() + ROLLUP_TIMEOUT);
            }
            ensure!(
                Instant::now() < deadline,
                "the rollups are not catching up; on a slow machine, use the size `small`:\n{}",
                tail(&self.node.log())
            );
            tokio::time::sleep(INSERT_INTERVAL).await;
        }
    }

    /// Waits until the generated rows are merged as on a fleet that has been running. Returns whether they
    /// are: a slow machine may never be without a large merge.
    pub async fn wait_until_settled(&self) -> Result<bool> {
        let merges = format!("SELECT count() FROM system.merges WHERE elapsed > {MERGE_SECONDS_MAX}");
        let (started, mut last_merge) = (Instant::now(), Instant::now());
        while last_merge.elapsed() < QUIET_PERIOD && started.elapsed() < SETTLING_TIMEOUT {
            tokio::time::sleep(INSERT_INTERVAL).await;
            if self.client.numbers(&merges).await? != [0] {
                last_merge = Instant::now();
            }
        }
        Ok(last_merge.elapsed() >= QUIET_PERIOD)
    }

    /// Continues the rows in real time, until that fails or the store is full.
    pub async fn ingest(&self) -> Result<Infallible> {
        let (mut filled_until, mut ticks) = (self.filled_until, tokio::time::interval(INSERT_INTERVAL));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            filled_until = self.fill_from(filled_until).await?;
            let bytes = self.store_bytes().await?;
            ensure!(bytes < STORE_BYTES_MAX, "the store has reached {} GB", bytes / 1_000_000_000);
        }
    }

    /// Runs `work` during [`Self::ingest`].
    pub async fn while_ingesting<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            Err(error) = self.ingest() => Err(error).context("failed to continue the fleet's rows"),
            result = work => result,
        }
    }

    pub async fn store_bytes(&self) -> Result<u64> {
        let mut total = 0;
        for (_, client) in self.shards() {
            total +=
                client.numbers::<1>("SELECT sum(bytes_on_disk) FROM system.parts WHERE active").await?[0];
        }
        Ok(total)
    }

    /// The number and the client of each shard.
    pub fn shards(&self) -> impl Iterator<Item = (u32, &Client)> {
        (0..).zip([&self.client].into_iter().chain(self.others.iter().map(|(_, client)| client)))
    }

    async fn execute_on_shards(&self, statements: impl Fn(u32) -> Vec<String>) -> Result<()> {
        try_join_all(self.shards().map(|(shard, client)| client.execute_all(statements(shard))))
            .await
            .map(drop)
    }

    /// Generates the rows from a second up to the present, and returns their end.
    async fn fill_from(&self, first: u32) -> Result<u32> {
        let end = (self.client.now().await? - DELAY_SECONDS).max(first);
        self.fill(first..end).await.map(|()| end)
    }

    async fn fill(&self, all: Range<u32>) -> Result<()> {
        let step = CHUNK_ROWS / self.size.links();
        let chunks = all.clone().step_by(step as usize).map(|from| from..all.end.min(from + step));
        self.execute_on_shards(|shard| {
            let traffic = |seconds| traffic::statements(self.size, shard, self.first_second, &seconds);
            chunks.clone().flat_map(traffic).chain(telemetry::statements(self.size, shard, &all)).collect()
        })
        .await
    }
}

/// Where the raw rows must begin, so that they span [`RAW_SECONDS`] once they have caught up with the clock.
fn first_raw_second(started: u32, now: u32) -> u32 {
    let remaining = now.saturating_sub(started) * REMAINING_TIME_FACTOR;
    (now - RAW_SECONDS.saturating_sub(remaining).max(PATTERN_SECONDS)) / 60 * 60
}

/// Has each shard's node create its tables and find the others. The nodes are then stopped, because their
/// jobs must not run on rows that are still being generated.
async fn start_shards(dir: &Path, count: u32) -> Result<(Vec<(Node, Client)>, Vec<Store>)> {
    let (password, ports) = (dir.join("password"), Vec::from_iter((0..count).map(|_| free_port())));
    std::fs::write(&password, cluster::SECRET.replace(' ', "-"))?;
    let file = password.display();
    let arguments =
        format!("--listen 127.0.0.1:0 --query-log --password-file {file} --query-password-file {file}");
    let (mut shards, mut stores) = (Vec::new(), Vec::new());
    for (shard, port) in (0..).zip(&ports) {
        let home = dir.join(format!("shard-{shard}"));
        let store = Store::start_with(&home, &arguments).await?;
        let mut settings = store.settings.clone();
        if count > 1 {
            settings += &format!("shard = {shard}\n{}region = \"eu\"\n", cluster::table(dir, *port, &ports)?);
        }
        let mut node = Node::configure_member(&home.join("node"), shard + 1, &settings)?;
        node.restart().await?;
        shards.push((node, Client::new(&store.settings, &password)?));
        stores.push(store);
    }
    for (node, _) in &shards {
        wait_for("all shards to be found", ROLLUP_TIMEOUT, async || {
            let servers = node.get("/v1/stores").await?;
            let complete = servers.as_array().into_iter().flatten().filter(|it| it["state"] == "complete");
            ensure!(complete.count() == count as usize, "{servers}");
            Ok(())
        })
        .await?;
    }
    for (node, _) in &mut shards {
        node.kill().await?;
    }
    Ok((shards, stores))
}
