//! Measures what a fleet's processes spend.
//!
//! The store's figures for some work come from its query log, so they leave out all other work and merges.

use std::{collections::HashMap, fs, ops::Range, time::Duration};

use anyhow::{Context as _, Result};
use metaflow_agent::runtime::limiter::cpu_time;
use rustix::process::Pid;

use super::{Fleet, clock, sql::COMMENT};

/// The statements of users and of alerting rules, as opposed to those of the node's own jobs. The rollup job
/// and the search for shared names also read as this user, but with their own timeouts. Probes have none.
const IS_QUERY: &str =
    "(user = 'metaflow_query' AND Settings['max_execution_time'] NOT IN ('600', '60', ''))";
/// Those of them that rules and the detector run.
const IS_RULE: &str = "mapContains(Settings, 'memory_overcommit_ratio_denominator')";

/// Who has sent a statement.
#[derive(Debug, Clone, Copy)]
pub enum Work {
    Pages,
    /// With the built-in rules.
    Detector,
    /// The rollup job, and the reading of its results for the planner.
    Job,
    /// This crate.
    Fixture,
}

/// Some time, and the CPU time of the first node in it, whatever that was for.
#[derive(Debug, Clone)]
pub struct Interval {
    micros: Range<u64>,
    node_cpu: Duration,
}

/// What the node and the store have spent on something.
#[derive(Debug, Clone, Default)]
pub struct Cost {
    pub node_cpu: Duration,
    /// By shard.
    pub servers_cpu: Vec<Duration>,
    pub elapsed: Duration,
    pub statements: u64,
    pub rows_read: u64,
    /// The most that one shard has read.
    pub shard_rows_read_max: u64,
    /// Of the statement that needed the most.
    pub peak_bytes: u64,
}

/// The CPU time of all processes of each kind.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    pub agents: Duration,
    pub nodes: Duration,
    pub stores: Duration,
}

impl Work {
    /// The condition on the query log.
    pub(super) fn condition(self) -> String {
        match self {
            Self::Pages => format!("{IS_QUERY} AND NOT {IS_RULE}"),
            Self::Detector => format!("{IS_QUERY} AND {IS_RULE}"),
            Self::Job => format!(
                "NOT {IS_QUERY} AND log_comment != '{COMMENT}' \
                 AND (Settings['max_execution_time'] = '600' OR has(databases, 'rollup'))"
            ),
            Self::Fixture => format!("log_comment = '{COMMENT}'"),
        }
    }
}

impl Interval {
    /// The time that `work` takes, and its result.
    pub async fn of<T>(fleet: &Fleet, work: impl Future<Output = Result<T>>) -> Result<(Self, T)> {
        let node = fleet.node.pid().context("the node is not running")?;
        let before = thread_nanos(node)?;
        let start = clock::micros();
        let result = work.await?;
        let micros = start..clock::micros();
        let after = thread_nanos(node)?;
        let spent = |(thread, nanos): (&u32, &u64)| nanos.saturating_sub(*before.get(thread).unwrap_or(&0));
        Ok((Self { micros, node_cpu: Duration::from_nanos(after.iter().map(spent).sum()) }, result))
    }

    /// The cost of the statements that have started in it, and have ended since.
    pub async fn cost(&self, fleet: &Fleet, work: Work) -> Result<Cost> {
        let Range { start, end } = self.micros;
        // The query of a dictionary runs on the threads of its statement, and reports their time once more.
        // A statement's rows include those that other shards have read for it.
        let sql = format!(
            "SELECT sum(ProfileEvents['UserTimeMicroseconds'] + ProfileEvents['SystemTimeMicroseconds']), \
             countIf(is_initial_query), sumIf(read_rows, is_initial_query), \
             sumIf(read_rows, NOT is_initial_query), max(memory_usage) FROM system.query_log \
             WHERE type != 'QueryStart' AND NOT is_internal AND {} \
             AND toUnixTimestamp64Micro(query_start_time_microseconds) BETWEEN {start} AND {end}",
            work.condition()
        );
        let elapsed = Duration::from_micros(end.saturating_sub(start));
        let mut cost = Cost { node_cpu: self.node_cpu, elapsed, ..Cost::default() };
        let mut remote_rows = 0;
        for client in fleet.clients() {
            client.execute("SYSTEM FLUSH LOGS").await?;
            let [micros, statements, rows_read, for_others, peak_bytes] = client.numbers(&sql).await?;
            cost.servers_cpu.push(Duration::from_micros(micros));
            cost.statements += statements;
            cost.rows_read += rows_read;
            cost.peak_bytes = cost.peak_bytes.max(peak_bytes);
            cost.shard_rows_read_max = cost.shard_rows_read_max.max(for_others);
            remote_rows += for_others;
        }
        cost.shard_rows_read_max = cost.shard_rows_read_max.max(cost.rows_read.saturating_sub(remote_rows));
        Ok(cost)
    }
}

impl Cost {
    pub fn cpu(&self) -> Duration {
        self.node_cpu + self.store_cpu()
    }

    pub fn store_cpu(&self) -> Duration {
        self.servers_cpu.iter().sum()
    }
}

impl Usage {
    /// Like [`Interval::of`], with what all processes have spent. None of them may restart meanwhile.
    pub async fn of<T>(fleet: &Fleet, work: impl Future<Output = Result<T>>) -> Result<(Self, Interval, T)> {
        let before = Self::total(fleet)?;
        let (interval, result) = Interval::of(fleet, work).await?;
        let after = Self::total(fleet)?;
        let usage = Self {
            agents: after.agents - before.agents,
            nodes: after.nodes - before.nodes,
            stores: after.stores - before.stores,
        };
        Ok((usage, interval, result))
    }

    fn total(fleet: &Fleet) -> Result<Self> {
        let mut total = Self::default();
        let cpu = |pid: Option<u32>| pid.and_then(cpu_time).context("a process of the fleet has exited");
        for agent in &fleet.agents {
            total.agents += cpu(agent.id())?;
        }
        for node in fleet.nodes() {
            total.nodes += cpu(node.pid().map(number))?;
        }
        for store in &fleet.stores {
            let engine = number(store.engine()?);
            total.stores += cpu(Some(engine))? + cpu(parent(engine))?;
        }
        Ok(total)
    }
}

/// The CPU time of each thread. That of a process has a resolution of 10 ms, which a page can take in all.
fn thread_nanos(process: Pid) -> Result<HashMap<u32, u64>> {
    let threads = fs::read_dir(format!("/proc/{}/task", number(process)))?;
    let read = |thread: fs::DirEntry| {
        let statistics = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some((thread.file_name().to_str()?.parse().ok()?, statistics.split(' ').next()?.parse().ok()?))
    };
    let nanos: HashMap<u32, u64> = threads.flatten().filter_map(read).collect();
    Some(nanos).filter(|nanos| !nanos.is_empty()).context("the kernel reports no schedstat for threads")
}

fn parent(pid: u32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok())
}

fn number(pid: Pid) -> u32 {
    pid.as_raw_nonzero().get().unsigned_abs()
}
