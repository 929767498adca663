//! A fleet of real agents, nodes and stores, with generated traffic.
//!
//! ```text
//! traffic --packets--> agents --rows--> node --> store <--SQL-- history
//!    |  '----spans---------------------> ^ |
//!    |       discovery ----pods----------' '--> pages, and their costs
//!    '-----> ledger <--counts--------------'
//! ```
//!
//! The agents first catch up on the last minutes, and then continue in real time. Only `history`, which would
//! take them days, is inserted into the store directly. [`disk`] measures what their rows take there.

mod agents;
pub mod clock;
pub mod costs;
mod discovery;
pub mod disk;
mod history;
mod ledger;
pub mod pages;
mod size;
mod spans;
mod sql;
mod traffic;

use std::{convert::Infallible, path::Path, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use metaflow_counting::{
    job::closed_until,
    sql::{table_name, within},
};
use metaflow_schema::{
    TABLES,
    ddl::RESOURCES,
    enums::Kind,
    tables::{
        APPLICATION_MAP_1M, APPLICATION_MAP_1S, L7_FLOW_LOG,
        rollup::{DATABASE, PROGRESS},
    },
};
use metaflow_testkit::{Node, Store, cluster, free_port, tail, wait_for};
use tokio::{
    process::Child,
    sync::{Mutex, watch},
    task::JoinSet,
    time::{Instant, sleep},
};

use costs::{Usage, Work};
pub use history::wide;
use history::{names, rollups, telemetry};
use ledger::Ledger;
pub use size::{Size, namespace_name, service_name};
pub use sql::Client;
use traffic::Traffic;

const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Agents hold back old packets for up to 15 seconds, and the first rows then wait for many new names.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);
const ROLLUP_TIMEOUT: Duration = Duration::from_secs(600);
/// The job finds late rows within a minute.
const LATE_ROWS_TIMEOUT: Duration = Duration::from_secs(90);
/// A node holds the detector back for its first minute.
const DETECTOR_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A running fleet. Dropping this kills its processes.
pub struct Fleet {
    /// The node and the client of the first shard.
    pub node: Node,
    pub client: Client,
    pub catch_up: CatchUp,
    others: Vec<(Node, Client)>,
    traffic: Traffic,
    agents: Vec<Child>,
    stores: Vec<Store>,
    /// They send the fleet's data, and end only by failing.
    senders: Mutex<JoinSet<Result<Infallible>>>,
}

/// What it has cost to store the agents' backlog.
#[derive(Debug, Clone, Copy, Default)]
pub struct CatchUp {
    pub requests: u64,
    /// That of the stores includes their merges so far, but not the job.
    pub usage: Usage,
}

impl Fleet {
    /// Returns when the job has closed the minutes of the backlog. `progress` receives the name of each step.
    pub async fn start(dir: &Path, size: Size, progress: impl Fn(&str)) -> Result<Self> {
        progress("starting the stores, nodes and agents");
        let (mut others, stores) = start_shards(dir, size.shards).await?;
        let servers = Vec::from_iter(others.iter().map(|(node, _)| node.grpc_address()));
        let mut agents = agents::start(dir, size, &servers)?;
        let inputs = Vec::from_iter(agents.iter_mut().filter_map(|agent| agent.stdin.take()));
        let (node, client) = others.remove(0);
        let traffic = Traffic { size, first_second: (clock::seconds() / 60 - size.minutes) * 60 };
        let (catch_up, senders) = (CatchUp::default(), Mutex::default());
        let mut fleet = Self { node, client, catch_up, others, traffic, agents, stores, senders };
        fleet.senders.get_mut().spawn(discovery::report(traffic, fleet.node.grpc_url()));
        fleet.wait_for_resources().await?;
        fleet.change_a_name().await?;

        progress("sending the packets of the backlog");
        fleet.senders.get_mut().spawn(agents::feed(traffic, inputs));
        fleet.catch_up = fleet.while_ingesting(fleet.measure_catch_up()).await?;

        progress("sending its spans");
        let (sent, mut sent_until) = watch::channel(0);
        fleet.senders.get_mut().spawn(spans::send(traffic, fleet.node.http_url(), sent));
        let spans = async {
            // Without a sender, its task has the error.
            if sent_until.wait_for(|until| *until >= traffic.backlog().end).await.is_err() {
                std::future::pending::<()>().await;
            }
            Ok(())
        };
        fleet.while_ingesting(spans).await?;

        // The job has computed most minutes repeatedly, which it does not on a fleet that has been running.
        progress("computing its rollups");
        let tables = TABLES.iter().filter(|table| table.database == DATABASE);
        let truncations = tables.map(|table| format!("TRUNCATE TABLE {}", table_name(table))).collect();
        fleet.rewrite_rollups(vec![truncations]).await?;
        Ok(fleet)
    }

    /// Gives the fleet old names, rollups, logs and samples, which most pages need.
    pub async fn add_history(&mut self, progress: impl Fn(&str)) -> Result<()> {
        let (Traffic { size, first_second }, now) = (self.traffic, clock::seconds());
        ensure!(size.minutes * 60 > rollups::PATTERN_SECONDS, "a history needs 5 minutes of requests");
        progress("generating names, logs and samples");
        self.execute_on_shards(|shard| {
            [names::statements(size, shard, first_second), telemetry::history(size, shard, now)].concat()
        })
        .await?;
        self.execute_on_shards(|_| telemetry::summaries(now)).await?;
        let shards = self.clients().cloned().collect();
        self.senders.get_mut().spawn(history::continue_telemetry(size, shards, now));

        progress("generating 30 days of rollups");
        let mut stages = rollups::stages(self.traffic);
        // The job has taken the hours before the first request for complete.
        stages.push(vec![format!("TRUNCATE TABLE {}", table_name(&PROGRESS))]);
        self.rewrite_rollups(stages).await
    }

    /// Runs `work`, unless the fleet's data stops meanwhile.
    pub async fn while_ingesting<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            Some(ended) = async { self.senders.lock().await.join_next().await } => {
                let Err(error) = ended?;
                Err(error.context("failed to continue the fleet's data"))
            }
            result = work => result,
        }
    }

    /// Fails unless SQL and pages count exactly the requests of all closed minutes. Returns their number.
    pub async fn check_ledger(&self) -> Result<u64> {
        let ledger = Ledger::new(self.traffic, self.first_second()..self.closed_until().await?);
        wait_for("the counts of the ledger", LATE_ROWS_TIMEOUT, async || ledger.check(&self.node).await)
            .await?;
        Ok(ledger.requests())
    }

    /// Until the detector's first round, each page runs its own, which reads more than most pages do.
    pub async fn wait_for_detector(&self) -> Result<()> {
        self.nodes().try_for_each(Node::end_warm_up)?;
        wait_for("the detector's first round", DETECTOR_TIMEOUT, async || {
            let incidents = self.node.get(&format!("/v1/incidents?from={}", clock::seconds() - 10)).await?;
            ensure!(incidents["unchecked"].as_array().is_some_and(Vec::is_empty), "{incidents}");
            Ok(())
        })
        .await
    }

    /// From the next window on, nodes then use nothing that they have cached for pages.
    pub async fn change_a_name(&self) -> Result<()> {
        let (kind, version) = (Kind::PodNs as u8, clock::micros() / 1_000);
        let sql = format!(
            "INSERT INTO {RESOURCES} (kind, key, name, version) SELECT {kind}, 'unused', 'unused-{version}', \
             {version}"
        );
        self.execute_on_shards(|_| vec![sql.clone()]).await
    }

    /// The Unix second of the first request, which starts a minute.
    pub fn first_second(&self) -> u32 {
        self.traffic.first_second
    }

    pub async fn store_bytes(&self) -> Result<u64> {
        sql::store_bytes(&Vec::from_iter(self.clients().cloned())).await
    }

    /// One for each shard.
    pub fn clients(&self) -> impl Iterator<Item = &Client> {
        [&self.client].into_iter().chain(self.others.iter().map(|(_, client)| client))
    }

    fn nodes(&self) -> impl Iterator<Item = &Node> {
        [&self.node].into_iter().chain(self.others.iter().map(|(node, _)| node))
    }

    /// The end of the minutes that the job has computed.
    async fn closed_until(&self) -> Result<u32> {
        let sql = format!("SELECT argMax(minutes_until, version) FROM {}", table_name(&PROGRESS));
        let [until] = self.client.numbers(&sql).await?;
        Ok(until.try_into()?)
    }

    async fn execute_on_shards(&self, statements: impl Fn(u32) -> Vec<String>) -> Result<()> {
        let shards = (0..).zip(self.clients());
        try_join_all(shards.map(|(shard, client)| client.execute_all(statements(shard)))).await.map(drop)
    }

    /// Rows that arrived before their pods and hosts would have only addresses.
    async fn wait_for_resources(&self) -> Result<()> {
        let (size, provider) = (self.traffic.size, discovery::PROVIDER);
        let expected = discovery::resource_count(size);
        let sql = format!(
            "SELECT countIf(kind = {} AND attributes['ip'] != ''), \
             countIf(source = '{provider}' AND until = 0) FROM {RESOURCES} FINAL",
            Kind::Host as u8
        );
        wait_for("the hosts and pods to be known", START_TIMEOUT, async || {
            for node in self.nodes() {
                let known = node.metric(&format!("metaflow_resources{{source=\"{provider}\"}}")).await?;
                ensure!(known >= f64::from(expected), "a node has {known} of {expected} resources");
            }
            let [hosts, stored] = self.client.numbers(&sql).await?;
            ensure!(hosts == u64::from(size.hosts), "{hosts} of {} hosts are stored", size.hosts);
            ensure!(stored >= u64::from(expected), "{stored} of {expected} resources are stored");
            Ok(())
        })
        .await
        .with_context(|| tail(&self.node.log()))
    }

    async fn measure_catch_up(&self) -> Result<CatchUp> {
        let (mut usage, interval, ()) = Usage::of(self, self.wait_for_backlog()).await?;
        let seconds = clock::seconds() - self.first_second();
        for work in [Work::Job, Work::Detector, Work::Fixture] {
            usage.stores = usage.stores.saturating_sub(interval.cost(self, work).await?.store_cpu());
        }
        Ok(CatchUp { requests: u64::from(seconds) * u64::from(self.traffic.size.requests_per_second), usage })
    }

    /// Waits until the request log and both tables of request metrics have all observations of the backlog.
    async fn wait_for_backlog(&self) -> Result<()> {
        let backlog = self.traffic.backlog();
        let counts =
            [(&L7_FLOW_LOG, "1"), (&APPLICATION_MAP_1S, "request"), (&APPLICATION_MAP_1M, "request")].map(
                |(table, each)| {
                    format!("(SELECT sum({each}) FROM {} WHERE {})", table_name(table), within(&backlog))
                },
            );
        let sql = format!("SELECT {}", counts.join(", "));
        let expected = Ledger::new(self.traffic, backlog).observations;
        let (mut stored, mut changed) = ([0; 3], Instant::now());
        while stored != [expected; 3] {
            sleep(POLL_INTERVAL).await;
            let before = std::mem::take(&mut stored);
            for client in self.clients() {
                let own = client.numbers::<3>(&sql).await?;
                stored = std::array::from_fn(|table| stored[table] + own[table]);
            }
            if stored != before {
                changed = Instant::now();
            }
            if changed.elapsed() > STALL_TIMEOUT || stored.iter().any(|count| *count > expected) {
                bail!(
                    "the tables have {stored:?} observations instead of {expected}:\n{}",
                    tail(&self.node.log())
                );
            }
        }
        Ok(())
    }

    /// Runs each stage of statements while the job's node is stopped. Once that has started again, it
    /// searches all minutes for rows that the rollups lack. Agents spool theirs meanwhile.
    async fn rewrite_rollups(&mut self, stages: Vec<Vec<String>>) -> Result<()> {
        self.node.terminate().await?;
        for stage in stages {
            self.client.execute_all(stage).await?;
        }
        self.node.restart().await?;
        let (due_until, _) = closed_until(clock::seconds());
        let closed = wait_for("the job to catch up", ROLLUP_TIMEOUT, async || {
            let until = self.closed_until().await?;
            ensure!(until >= due_until, "it has reached {until} of {due_until}:\n{}", tail(&self.node.log()));
            Ok(())
        });
        self.while_ingesting(closed).await
    }
}

/// Starts a store and a node for each shard, and waits until the nodes have found all stores.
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
            let table = cluster::table(dir, *port, &ports)?;
            settings += &format!("shard = {shard}\n{table}{}region = \"eu\"\n", cluster::TOLERATE_STALLS);
        }
        let mut node = Node::configure_member(&home.join("node"), shard + 1, &settings)?;
        node.restart().await?;
        shards.push((node, Client::new(&store.settings, &password)?));
        stores.push(store);
    }
    for (node, _) in &shards {
        wait_for("all shards to be found", START_TIMEOUT, async || {
            let servers = node.get("/v1/stores").await?;
            let complete = servers.as_array().into_iter().flatten().filter(|it| it["state"] == "complete");
            ensure!(complete.count() == count as usize, "{servers}");
            Ok(())
        })
        .await?;
    }
    Ok((shards, stores))
}
