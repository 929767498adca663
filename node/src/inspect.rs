//! Cluster introspection for operators, through any node: why an agent is connected to its node, where a
//! batch is, whether the dictionaries agree, whether a machine has problems, and what happened recently.
//!
//! A [`Topic`] is something that a node can report about itself. The serving node handles the topic locally,
//! queries the others over `NodeService` with a timeout, and merges the responses. Nodes that did not respond
//! are listed with the reason. The response types are in `metaflow_api`, and travel between nodes as JSON.
//! Access is controlled by `http/authorization` and the cluster secret.

mod agent;
mod balance;
mod batch;
mod dictionary;
mod dictionary_check;
mod doctor;
mod log;
mod queries;
mod shard;
mod status;
mod vitals;
mod wal;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use metaflow_actors::controller::Controller;
use metaflow_actors::ingester::Ingester;
use metaflow_actors::metadata::dictionary::Dictionary;
use metaflow_actors::querier::Querier;
use metaflow_actors::runtime::demand::Demand;
use metaflow_actors::runtime::memory::Memory;
use metaflow_actors::runtime::rows::BatchId;
use metaflow_actors::store::{self, Store};
use metaflow_actors::{labeler, writer};
use metaflow_api::cluster::{KnownAgent, MemberState, Status};
use metaflow_api::dictionary::{LookupParams, ResolveParams, VerifyParams};
use metaflow_api::inspect::EventKind;
use metaflow_api::{NodeResult, PerNode, Unresponsive};
use metaflow_schema::TABLES;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::cluster::agent_sessions::Sessions;
use crate::cluster::client::ClusterClient;
use crate::cluster::drain::LocalStatus;
use crate::cluster::fleet::Fleet;
use crate::cluster::membership::Member;
use crate::config::Config;
use crate::lifecycle::{Deferred, Lifecycle};
use crate::maintenance::Maintenance;
use crate::monitoring::events::Events;
use crate::monitoring::metrics::Metrics;

pub(crate) use balance::balance;
pub(crate) use batch::trace;
pub(crate) use dictionary::{lookup, resolve};
pub(crate) use dictionary_check::verify;
pub(crate) use doctor::{NO_SANDBOX, NO_SANDBOX_ADVICE, check_cluster};
pub(crate) use queries::kill;
pub(crate) use shard::explain;
pub(crate) use vitals::Vitals;

/// Timeout for another node's response. It may have to read its whole dictionary or query ClickHouse.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a small ClickHouse query. If ClickHouse hangs, the node still responds with its local state.
const STORE_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for the other nodes' agent lists. A node that hangs must not delay a health check for long.
const AGENT_LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum length of a parameter.
const PARAMETER_BYTES_MAX: usize = 4_096;

/// The node state that diagnostics inspect. Each report receives only the parts that it reads.
pub(crate) struct Inspector {
    pub(crate) config: Config,
    pub(crate) cluster: ClusterClient,
    pub(crate) events: Events,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    /// Whether the kernel can confine the embedded engine.
    pub(crate) has_sandbox: bool,
    pub(crate) components: Deferred<Components>,
    /// Returns [`Vitals::failing_rules`].
    pub(crate) failing_rules: Box<dyn Fn() -> BTreeSet<String> + Send + Sync>,
}

/// The inspected components that only exist after startup.
pub(crate) struct Components {
    pub(crate) store: Store,
    pub(crate) controller: Controller,
    pub(crate) dictionary: Dictionary,
    pub(crate) pipeline: Pipeline,
    pub(crate) fleet: Fleet,
    pub(crate) intake: Arc<metaflow_intake::Intake>,
    pub(crate) querier: Querier<Store>,
    pub(crate) sessions: Sessions,
    /// Returns the number of open ingest streams.
    pub(crate) open_streams: Box<dyn Fn() -> u64 + Send + Sync>,
}

/// The stages that a batch passes through.
pub(crate) struct Pipeline {
    pub(crate) ingester: Ingester,
    pub(crate) demand: Demand,
    pub(crate) labeler: Arc<labeler::Counters>,
    pub(crate) writer: Arc<writer::Metrics>,
    pub(crate) memory: Memory,
    pub(crate) maintenance: Maintenance,
    pub(crate) exporters: Vec<Arc<metaflow_exporters::Status>>,
}

impl Pipeline {
    /// How long the oldest batch has been waiting for the store, if that is more than `lag_max`.
    async fn excessive_lag(&self, lag_max: Duration) -> Option<Duration> {
        let buffering = self.demand.buffering();
        Some(buffering.lag(self.ingester.oldest_age().await?)).filter(|lag| *lag > lag_max)
    }

    /// Waits until the batches that have been accepted so far are stored.
    async fn store_accepted(&self) {
        let start = tokio::time::Instant::now();
        let _waiting = Vec::from_iter(TABLES.iter().map(|table| self.demand.wait_for(table.number)));
        loop {
            let waited = start.elapsed();
            if self.ingester.oldest_age().await.is_none_or(|age| age < waited) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// What a node can report about itself. Its JSON form is part of the node-to-node protocol.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Topic {
    /// Whether the agent with this ID, host name or machine ID is known and connected.
    Agent(String),
    /// The state of a batch.
    Batch {
        agent_id: u32,
        seq: u64,
    },
    /// Number of tag values by kind.
    DictionaryStats,
    /// Digests of all partitions, for comparison between nodes.
    DictionaryDigests,
    /// The IDs of a tag value.
    DictionaryName(LookupParams),
    /// The tag value of an ID.
    DictionaryId(ResolveParams),
    /// A comparison of the dictionary with ClickHouse.
    DictionaryStore(VerifyParams),
    Doctor,
    Events {
        kind: Option<EventKind>,
        limit: Option<usize>,
        after: Option<String>,
    },
    /// Makes the receivers forget what they have stored in the tables with these numbers.
    ForgetDeleted(Vec<u32>),
    Logs {
        limit: Option<usize>,
    },
    Metrics,
    Queries,
    /// Kills the query with this number, and reports it.
    KillQuery(u64),
    Settings,
    /// Responds once the rows that the node has accepted are stored.
    StoreAccepted,
    /// What alerting rules check.
    Vitals,
    Wal,
}

/// Why an inspection request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InspectError {
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The node or ClickHouse is currently unavailable.
    #[error("{0}")]
    Unavailable(String),
}

impl From<String> for InspectError {
    fn from(reason: String) -> Self {
        Self::Unavailable(reason)
    }
}

pub(crate) type InspectResult<T> = Result<T, InspectError>;

/// Checks the length of a required parameter.
fn check_length(name: &str, value: &str) -> InspectResult<()> {
    if (1..=PARAMETER_BYTES_MAX).contains(&value.len()) {
        return Ok(());
    }
    Err(InspectError::Invalid(format!("the parameter {name} must have 1 to {PARAMETER_BYTES_MAX} bytes")))
}

impl Inspector {
    /// Handles a topic for this node.
    pub(crate) async fn response(&self, topic: &Topic) -> InspectResult<Value> {
        let Self { config, cluster, events, metrics, lifecycle, has_sandbox, components, failing_rules } =
            self;
        let running = components.require();
        match topic {
            Topic::Agent(wanted) => {
                let Components { controller, sessions, pipeline, .. } = running?;
                to_json(agent::agent(controller, sessions, &pipeline.labeler, wanted).await?)
            }
            Topic::Batch { agent_id, seq } => {
                let id = BatchId { agent_id: *agent_id, seq: *seq };
                to_json(batch::batch(&running?.pipeline, None, id).await?)
            }
            Topic::DictionaryStats => to_json(dictionary::stats(&running?.dictionary)),
            Topic::DictionaryDigests => to_json(dictionary_check::digests(&running?.dictionary)),
            Topic::DictionaryName(params) => to_json(dictionary::name(&running?.dictionary, params).await?),
            Topic::DictionaryId(params) => {
                let Components { dictionary, store, .. } = running?;
                to_json(dictionary::id(dictionary, store, params).await?)
            }
            Topic::DictionaryStore(params) => {
                let Components { dictionary, store, .. } = running?;
                to_json(dictionary_check::store(dictionary, store, params).await?)
            }
            Topic::Doctor => {
                let (membership, uptime) = (&cluster.membership, lifecycle.uptime());
                to_json(doctor::run_checks(config, membership, *has_sandbox, metrics, uptime, running).await)
            }
            Topic::Events { kind, limit, after } => {
                to_json(log::events(events, config.node_id, *kind, *limit, after.as_deref())?)
            }
            Topic::ForgetDeleted(tables) => {
                // A node that is starting has stored nothing yet.
                if let Ok(Components { intake, pipeline, .. }) = running {
                    tables.iter().for_each(|table| intake.forget_deleted(*table));
                    pipeline.maintenance.purge_deleted().await.map_err(|error| format!("{error:#}"))?;
                }
                Ok(Value::Null)
            }
            Topic::Logs { limit } => to_json(log::lines(*limit)),
            Topic::Metrics => to_json(metrics.encode().map_err(|error| error.to_string())?),
            Topic::Queries => to_json(queries::list(config.node_id, running?)),
            Topic::KillQuery(id) => to_json(queries::kill_local(config.node_id, running?, *id)),
            Topic::Settings => to_json(log::settings(config)),
            Topic::StoreAccepted => {
                running?.pipeline.store_accepted().await;
                Ok(Value::Null)
            }
            Topic::Vitals => to_json(vitals::measure(config, running?, failing_rules()).await?),
            Topic::Wal => to_json(wal::status(&running?.pipeline).await),
        }
    }

    /// Why the node is not ready. Empty if it is.
    pub(crate) fn problems(&self) -> Vec<String> {
        status::problems(&self.lifecycle, &self.cluster.view(), self.components.get())
    }

    pub(crate) async fn status(&self) -> Status {
        let lag_max = self.config.ingest.lag_max;
        status::status(&self.lifecycle, &self.cluster.view(), lag_max, self.components.get()).await
    }

    /// A sentence that names the cluster's silent agents, if there are any.
    pub(crate) async fn silent_agents(&self) -> Option<String> {
        let fleet = &self.components.get()?.fleet;
        let agents = fleet.agents_with_timeout(AGENT_LIST_TIMEOUT).await.ok()?;
        agents.describe_silent(
            &fleet.registry.groups(),
            self.lifecycle.uptime(),
            self.cluster.view().dead().next().is_some(),
        )
    }

    /// The agents that this node knows.
    pub(crate) async fn agents(&self) -> Result<Vec<KnownAgent>, String> {
        status::agents(&self.components.get().ok_or("the node is starting")?.controller).await
    }

    /// Local input for a drain plan; `None` until startup is complete.
    pub(crate) async fn drain_status(&self) -> Option<LocalStatus> {
        Some(status::for_drain(self.components.get()?).await)
    }
}

/// A node's response, or the reason why there is none.
struct NodeResponse<T> {
    node_id: u16,
    name: String,
    /// Whether this node has recently received gossip from it.
    is_live: bool,
    response: Result<T, String>,
}

fn to_json(report: impl Serialize) -> InspectResult<Value> {
    serde_json::to_value(report).map_err(|error| InspectError::Unavailable(error.to_string()))
}

/// The ID, name and response of each node that responded.
fn responded<T>(responses: &[NodeResponse<T>]) -> impl Iterator<Item = (u16, String, &T)> {
    responses.iter().filter_map(|node| Some((node.node_id, node.name.clone(), node.response.as_ref().ok()?)))
}

fn unresponsive_nodes<T>(responses: &[NodeResponse<T>]) -> Vec<Unresponsive> {
    let failed = responses.iter().filter_map(|node| {
        let reason = node.response.as_ref().err()?.clone();
        Some(Unresponsive { node_id: node.node_id, name: node.name.clone(), reason })
    });
    failed.collect()
}

fn per_node<T>(responses: Vec<NodeResponse<T>>) -> PerNode<T> {
    let nodes = responses.into_iter().map(|NodeResponse { node_id, name, is_live: _, response: reply }| {
        NodeResult { node_id, name, error: reply.as_ref().err().cloned(), response: reply.ok() }
    });
    PerNode { nodes: nodes.collect() }
}

/// The responses of all nodes, or of one if `node` is set.
pub(crate) async fn query_cluster<T: DeserializeOwned>(
    inspector: &Inspector,
    topic: &Topic,
    node: Option<&str>,
) -> InspectResult<PerNode<T>> {
    Ok(per_node(gather(inspector, topic, node).await?))
}

/// Makes all nodes store the deleted rows of these tables if they are sent again, instead of taking them for
/// retries. Returns the nodes that did not confirm that.
pub(crate) async fn forget_deleted(
    inspector: &Inspector,
    tables: Vec<u32>,
) -> InspectResult<Vec<Unresponsive>> {
    Ok(unresponsive_nodes(&gather::<()>(inspector, &Topic::ForgetDeleted(tables), None).await?))
}

/// Waits until every node has stored the rows that it has accepted. Returns those that did not confirm it.
pub(crate) async fn store_accepted(inspector: &Inspector) -> InspectResult<Vec<Unresponsive>> {
    Ok(unresponsive_nodes(&gather::<()>(inspector, &Topic::StoreAccepted, None).await?))
}

/// Queries all nodes, or the one with this name or ID. The result is sorted by node ID.
async fn gather<T: DeserializeOwned>(
    inspector: &Inspector,
    topic: &Topic,
    node: Option<&str>,
) -> InspectResult<Vec<NodeResponse<T>>> {
    let view = inspector.cluster.view();
    let wanted = node.filter(|node| !node.is_empty());
    let is_wanted = |member: &&Member| {
        wanted.is_none_or(|node| member.metadata.name == node || member.node_id.to_string() == node)
    };
    // Nodes that have left are no longer part of the cluster.
    let members: Vec<_> =
        view.members.iter().filter(is_wanted).filter(|member| member.state() != MemberState::Left).collect();
    if members.is_empty() {
        let names: Vec<_> = view.members.iter().map(|member| member.metadata.name.as_str()).collect();
        return Err(InspectError::Invalid(format!(
            "unknown node {:?}; the nodes are {}",
            wanted.unwrap_or_default(),
            names.join(", ")
        )));
    }
    let requests = members.into_iter().map(async |member| {
        let response = if member.node_id == view.own {
            let answering = tokio::time::timeout(RESPONSE_TIMEOUT, inspector.response(topic));
            let late = || format!("timed out after {} s", RESPONSE_TIMEOUT.as_secs());
            match answering.await {
                Ok(Ok(response)) => Ok(response),
                // A request that is invalid on one node is invalid on all.
                Ok(Err(invalid @ InspectError::Invalid(_))) => return Err(invalid),
                Ok(Err(failure)) => Err(failure.to_string()),
                Err(_) => Err(late()),
            }
        } else {
            query_member(&inspector.cluster, member, topic).await
        };
        let response = response.and_then(|json| {
            serde_json::from_value(json).map_err(|error| format!("its response is invalid: {error}"))
        });
        let Member { node_id, live, metadata, .. } = member;
        Ok(NodeResponse { node_id: *node_id, name: metadata.name.clone(), is_live: *live, response })
    });
    join_all(requests).await.into_iter().collect()
}

/// Queries another node.
async fn query_member(cluster: &ClusterClient, member: &Member, topic: &Topic) -> Result<Value, String> {
    if !member.live {
        return Err("it is dead or unreachable: no recent heartbeat".to_owned());
    }
    let address = member.metadata.grpc.ok_or("it has not advertised a gRPC address")?;
    let peers = cluster.peers.require()?;
    let topic = serde_json::to_string(topic).map_err(|error| error.to_string())?;
    peers.inspect(address, topic, RESPONSE_TIMEOUT).await
}

/// Runs a small query on this node's ClickHouse.
async fn query_store(store: &Store, sql: &str) -> Result<Vec<Vec<String>>, String> {
    with_store_timeout(store.rows(sql)).await.map_err(|error| error.to_string())
}

async fn with_store_timeout<T>(
    query: impl Future<Output = Result<T, store::Error>>,
) -> Result<T, store::Error> {
    let late = |_| store::Error::Unknown(format!("the query timed out after {} s", STORE_TIMEOUT.as_secs()));
    tokio::time::timeout(STORE_TIMEOUT, query).await.map_err(late)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn required_parameters_are_neither_empty_nor_too_long() {
        assert!(check_length("a", "1").is_ok());
        assert!(check_length("b", "").unwrap_err().to_string().contains("parameter b"));
        assert!(check_length("a", &"x".repeat(PARAMETER_BYTES_MAX + 1)).is_err());
    }
}
