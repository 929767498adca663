//! The records that a server keeps about itself and the store, as a probe returns them.

use std::collections::BTreeMap;

use metaflow_counting::store::{Deduplicated, Row};
use metaflow_engine::regions::Shard;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::history::{DELETIONS_RUN, History, LostRange};
use crate::store::{Error, quoted};

/// A repair whose node has not reported for this long is taken over by another.
const REPAIR_TIMEOUT_SECONDS: u64 = 15;

/// A server's entry in the list of members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub shard: Shard,
    pub role: Role,
    /// The version with which it joined.
    pub since: u64,
    /// 0 if it joined because a node lists it. Changes by an operator have the time in Unix milliseconds.
    pub version: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    Active,
    /// Its shard takes only resent batches.
    Draining,
    /// It is used until the other servers of its shard are complete.
    Leaving,
    /// It is no longer used, but may still have rows that must be copied.
    Retired,
    Removed,
}

impl Role {
    pub(in crate::store) fn is_serving(self) -> bool {
        matches!(self, Self::Active | Self::Draining | Self::Leaving)
    }
}

/// Identifies a shard's data across the replacement of its servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The ID of the shard's first server.
    pub(in crate::store) id: String,
    /// The member that the server was when it got the data.
    pub(in crate::store) url: String,
    pub(in crate::store) since: u64,
    /// The server's epoch at that time.
    #[serde(default)]
    pub(in crate::store) epoch: u64,
    /// What the first server had lost when the data got this ID.
    #[serde(default)]
    pub loss: Option<LostRange>,
}

/// `server` lacks rows that `source` has.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Debt {
    pub server: String,
    pub source: String,
    pub source_id: String,
    /// Whether it is recorded on `server` rather than on `source`.
    pub is_notice: bool,
}

impl Debt {
    pub(in crate::store) fn notice(&self) -> Self {
        Self { is_notice: true, ..self.clone() }
    }
}

/// An operator's last decision about a node. The greater of two is the later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Removal {
    pub version: u64,
    /// False once the node has been readmitted.
    pub is_removed: bool,
}

/// By node ID.
pub type Removals = BTreeMap<u16, Removal>;

/// The open gaps of one debt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::store) struct Gaps {
    pub(in crate::store) debt: Debt,
    /// When the first was recorded, in Unix seconds.
    pub(in crate::store) oldest: u64,
}

/// How far one node has got with the repair of a server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairProgress {
    /// Steps, each of which is at most one partition of a table.
    pub done: usize,
    pub total: usize,
    pub is_running: bool,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// How far a shard has compared its pushed rows with those of the earlier shards. Times are Unix seconds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::store) struct Comparison {
    /// When it last reached the newest rows.
    pub(in crate::store) time: u32,
    /// Older rows are not compared again.
    pub(in crate::store) settled_until: u32,
    pub(in crate::store) deduplicated: Vec<Deduplicated>,
}

/// A row of [`SERVER_STATE`](metaflow_schema::ddl::SERVER_STATE).
#[derive(Debug, Row, Deserialize)]
pub struct StateRow {
    pub kind: String,
    pub key: String,
    pub value: String,
    pub version: u64,
}

/// What a probe returns. Only what decides completeness is kept across a node's restart.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct State {
    /// Changes when the tables are created again, and with each epoch.
    pub id: String,
    pub(in crate::store) origin: Option<Origin>,
    /// When it last ran a deletion, in Unix milliseconds, or 0.
    #[serde(default)]
    pub(in crate::store) deleted_ms: u64,
    #[serde(skip)]
    pub(in crate::store) history: History,
    /// The server's clock, in Unix seconds.
    #[serde(skip)]
    pub(in crate::store) now: u64,
    #[serde(skip)]
    pub(in crate::store) uptime_seconds: u64,
    /// Whether any node has run on it.
    #[serde(skip)]
    pub(in crate::store) has_data: bool,
    #[serde(skip)]
    pub(in crate::store) members: BTreeMap<String, Member>,
    #[serde(skip)]
    pub(in crate::store) gaps: Vec<Gaps>,
    /// By node ID, with the time of the report in Unix milliseconds.
    #[serde(skip)]
    repairs: BTreeMap<u32, (RepairProgress, u64)>,
    /// By the ID of each server that it was repaired from, a time at which that one had no gaps for it, in
    /// Unix seconds of that one's clock.
    #[serde(skip)]
    pub(in crate::store) repaired: BTreeMap<String, u64>,
    /// When a node last reported work on a backlog of rollups, in Unix milliseconds, and its ID.
    #[serde(skip)]
    pub(in crate::store) rollup_turn: Option<(u64, u32)>,
    /// By node ID, the time of its report in Unix milliseconds, and the first minute of its late rows.
    #[serde(skip)]
    pub(in crate::store) late_rows: BTreeMap<u32, (u64, Option<u32>)>,
    #[serde(skip)]
    pub(in crate::store) removals: Removals,
    #[serde(skip)]
    pub(in crate::store) comparison: Option<Comparison>,
    /// The hash of the damaged parts that have been dealt with.
    #[serde(skip)]
    pub(in crate::store) damage: u64,
    /// How far ClickHouse's own replication is behind; `None` if it has stopped.
    #[serde(skip)]
    pub(in crate::store) delay_seconds: Option<u64>,
}

impl State {
    /// Parses the rows of the server with this URL.
    pub fn parse(url: &str, rows: Vec<StateRow>) -> Result<Self, Error> {
        let mut state = Self::default();
        for StateRow { kind, key, value, version } in rows {
            match kind.as_str() {
                "id" => (state.id, state.uptime_seconds, state.now) = (key, json(&value)?, version),
                "checkpoint" => drop(state.history.checkpoints.insert(json(&key)?, version)),
                "census" => (state.history.census, state.history.census_version) = (json(&value)?, version),
                "loss" => (state.history.loss, state.history.epoch) = (Some(json(&value)?), version),
                "ranges" => state.has_data = version > 0,
                "origin" => state.origin = Some(json(&value)?),
                "member" => drop(state.members.insert(key, json(&value)?)),
                "repair" => drop(state.repairs.insert(json(&key)?, (json(&value)?, version))),
                "repaired" => drop(state.repaired.insert(key, version)),
                "rollup" => state.rollup_turn = Some((version, json(&value)?)),
                "late" => drop(state.late_rows.insert(json(&key)?, (version, json(&value)?))),
                "removal" => drop(state.removals.insert(json(&key)?, json(&value)?)),
                "comparison" => state.comparison = Some(json(&value)?),
                "damage" => state.damage = json(&value)?,
                "delay" => state.delay_seconds = (value == "0").then_some(version),
                "gaps" => {
                    let names = <[String; 3]>::try_from(Vec::from_iter(key.split(' ').map(str::to_owned)));
                    let invalid = |_| Error::Unknown(format!("a server has invalid gaps: {key}"));
                    let [server, source, source_id] = names.map_err(invalid)?;
                    let debt = Debt { is_notice: server == url, server, source, source_id };
                    state.gaps.push(Gaps { debt, oldest: version });
                }
                // A later release may record other kinds.
                _ => {}
            }
        }
        let epoch = state.history.epoch;
        state.history.tables_id = state.id.clone();
        state.deleted_ms = state.history.checkpoints.get(&DELETIONS_RUN).copied().unwrap_or(0);
        if epoch > 0 {
            state.id = format!("{}.{epoch}", state.id);
        }
        // What an earlier epoch has recorded about the server's rows no longer holds.
        state.origin = state.origin.filter(|origin| origin.epoch == epoch);
        state.gaps.retain(|it| it.debt.is_notice || it.debt.source_id == state.id);
        Ok(state)
    }

    pub(super) fn last_repair(&self) -> Option<RepairProgress> {
        let reports = self.repairs.values().max_by_key(|(_, time_ms)| *time_ms);
        reports.map(|(it, _)| it.clone()).filter(|it| it.is_running || it.error.is_some())
    }

    /// The nodes that are repairing the server, in order.
    pub(in crate::store) fn repairers(&self) -> impl Iterator<Item = u32> {
        let is_recent = |time_ms: u64| time_ms / 1_000 + REPAIR_TIMEOUT_SECONDS > self.now;
        self.repairs
            .iter()
            .filter(move |(_, (it, time))| it.is_running && is_recent(*time))
            .map(|(node, _)| *node)
    }
}

/// A row of [`SERVER_RECORDS`](metaflow_schema::ddl::SERVER_RECORDS), for `VALUES`. Without a version, it has
/// the server's time.
pub(in crate::store) fn record(
    kind: &str,
    key: &str,
    value: &impl Serialize,
    version: Option<u64>,
) -> String {
    let value = serde_json::to_string(value).expect("records have only strings as keys");
    let version = version.map_or_else(|| "toUnixTimestamp64Milli(now64(3))".to_owned(), |it| it.to_string());
    format!("('{kind}', {}, {}, {version})", quoted(key), quoted(&value))
}

fn json<T: DeserializeOwned>(cell: &str) -> Result<T, Error> {
    serde_json::from_str(cell)
        .map_err(|error| Error::Unknown(format!("a server has an invalid record: {error}")))
}
