//! Connections to other nodes, and the requests that labeling waits for: IDs and record lookups.
//!
//! Their timeouts are short, and a node that misses one is skipped for a while. A tag value then gets its ID
//! from a replica or from this node, and a host is read from the other holders of its partition. The logic is
//! in `metaflow_actors::metadata`; this module is its transport.

mod calls;
mod connector;
mod replication;
#[cfg(test)]
mod tests;

use std::{
    collections::{HashMap, HashSet},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use metaflow_actors::metadata::dictionary::{Backoffs, NAMES_MAX, NodeId, Owners};
use metaflow_actors::metadata::placement::{self, PartitionId};
use metaflow_actors::metadata::records::Cluster;
use metaflow_schema::enums::Kind;
use metaflow_wire::{
    InspectRequest, LookupRequest, LookupResponse, MESSAGE_BYTES_MAX, Name, NameIdsRequest, PingRequest,
    fleet_service_client::FleetServiceClient, node_service_client::NodeServiceClient,
};
use serde_json::Value;
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

use crate::auth::cluster_secret::Secret;
use crate::cluster::placement::{PlacementSnapshot, PlacementWatch};
use connector::Connector;

/// Timeout for getting IDs from their owner; labeling waits for it.
const ID_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for agent IDs. It is longer, because an alias is pushed to all nodes just when many agents
/// connect.
const AGENT_ID_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a record lookup at a node that still responds to pings. Labeling waits for it: rows are
/// labeled only once, and they are safe in the WAL meanwhile.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Pings during a lookup distinguish a busy holder from an unreachable one.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for connecting, with up to two TLS handshakes. A call that times out earlier does not abort them.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) type Client = NodeServiceClient<Channel>;
type FleetClient = FleetServiceClient<Channel>;

/// The other nodes; clones share connections.
#[derive(Clone)]
pub(crate) struct Peers {
    inner: Arc<Inner>,
}

struct Inner {
    own: NodeId,
    placements: PlacementWatch,
    secret: Option<Secret>,
    tls: Option<metaflow_tls::Client>,
    runtime: tokio::runtime::Handle,
    /// [`ID_TIMEOUT`], except in tests.
    timeout_min: Duration,
    links: Mutex<HashMap<SocketAddr, Channel>>,
    backoffs: Mutex<Backoffs>,
    /// Tracked apart from `backoffs`: a node whose disk is slow to allocate IDs can still serve lookups.
    lookup_backoffs: Mutex<Backoffs>,
}

impl Peers {
    /// Must be called in the runtime that will make the requests.
    pub(crate) fn new(
        own: NodeId,
        placements: PlacementWatch,
        secret: Option<Secret>,
        tls: Option<metaflow_tls::Client>,
    ) -> Self {
        let inner = Inner {
            own,
            placements,
            secret,
            tls,
            runtime: tokio::runtime::Handle::current(),
            timeout_min: ID_TIMEOUT,
            links: Mutex::default(),
            backoffs: Mutex::default(),
            lookup_backoffs: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// The current placement.
    pub(crate) fn placement(&self) -> Arc<PlacementSnapshot> {
        Arc::clone(&self.inner.placements.borrow())
    }

    /// Extends the timeouts. Must be called before the first use.
    #[cfg(test)]
    fn patient(mut self) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.inner) {
            inner.timeout_min = Duration::from_secs(60);
        }
        self
    }

    /// The other live nodes in all regions, sorted by ID.
    pub(crate) fn others(&self) -> Vec<(NodeId, SocketAddr)> {
        self.placement().nodes().filter(|(node, _)| *node != self.inner.own).collect()
    }

    /// A client for a node's fleet service.
    pub(crate) fn fleet(&self, address: SocketAddr) -> Result<FleetClient, Status> {
        Ok(fleet_client(self.channel(address).ok_or_else(not_an_address)?))
    }

    /// Like `fleet`, on a dedicated connection for long-lived streams.
    pub(crate) fn fleet_of_its_own(&self, address: SocketAddr) -> Result<FleetClient, Status> {
        Ok(fleet_client(self.new_channel(address).ok_or_else(not_an_address)?))
    }

    /// A client for a node; `None` if its address is invalid.
    pub(crate) fn client(&self, address: SocketAddr) -> Option<Client> {
        Some(node_client(self.channel(address)?))
    }

    fn channel(&self, address: SocketAddr) -> Option<Channel> {
        let mut links = self.inner.links.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = links.get(&address) {
            return Some(channel.clone());
        }
        let channel = self.new_channel(address)?;
        links.insert(address, channel.clone());
        Some(channel)
    }

    fn new_channel(&self, address: SocketAddr) -> Option<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .ok()?
            .connect_timeout(self.inner.timeout_min.max(CONNECT_TIMEOUT));
        Some(match self.inner.secret.clone() {
            Some(secret) => endpoint.connect_with_connector_lazy(Connector {
                address,
                secret,
                tls: self.inner.tls.clone(),
            }),
            // A node without a secret has no peers, except in tests.
            None => endpoint.connect_lazy(),
        })
    }

    fn backoffs(&self) -> MutexGuard<'_, Backoffs> {
        self.inner.backoffs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the connections to nodes that are gone.
    fn forget(&self, placement: &PlacementSnapshot) {
        let known: HashSet<SocketAddr> = placement.nodes().map(|(_, address)| address).collect();
        let mut links = self.inner.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.retain(|address, _| known.contains(address));
    }

    /// Requests IDs from one owner; `None` if that fails.
    async fn name_ids(&self, node: NodeId, address: SocketAddr, names: Vec<Name>) -> Option<Vec<u32>> {
        let mut client = self.client(address)?;
        let count = names.len();
        let is_of_agents = names.iter().any(|name| name.kind == Kind::Agent as u32);
        let within = if is_of_agents { AGENT_ID_TIMEOUT } else { ID_TIMEOUT };
        let requested = client.name_ids(NameIdsRequest { names });
        let response = tokio::time::timeout(within.max(self.inner.timeout_min), requested).await;
        let ids = match response {
            Ok(Ok(response)) => Some(response.into_inner().ids).filter(|ids| ids.len() == count),
            Ok(Err(status)) => {
                tracing::debug!(%address, %status, "failed to get IDs from their owner");
                None
            }
            Err(_) => None,
        };
        self.backoffs().record(node, ids.is_some(), Instant::now());
        ids
    }

    /// Gets a node's diagnostics, or the reason for a failure.
    pub(crate) async fn inspect(
        &self,
        address: SocketAddr,
        topic_json: String,
        within: Duration,
    ) -> Result<Value, String> {
        let mut client = self.client(address).ok_or("its address cannot be used")?;
        let request = InspectRequest { topic: topic_json };
        let response = match tokio::time::timeout(within, client.inspect(request)).await {
            Ok(Ok(response)) => response.into_inner().json,
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                return Err("its release does not support this request".to_owned());
            }
            Ok(Err(status)) => return Err(calls::reason(&status)),
            Err(_) => return Err(format!("no response within {} s", within.as_secs())),
        };
        serde_json::from_slice(&response).map_err(|error| format!("its response is invalid: {error}"))
    }
}

fn not_an_address() -> Status {
    Status::internal("the node's address cannot be used")
}

fn node_client(channel: Channel) -> Client {
    NodeServiceClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn fleet_client(channel: Channel) -> FleetClient {
    FleetServiceClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Applies a timeout to a call.
async fn within<T>(timeout: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(timeout, call)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out")))
}

/// Waits for a lookup until the node fails to respond to a ping.
async fn lookup_while_responsive(
    mut client: Client,
    request: LookupRequest,
) -> Result<LookupResponse, Status> {
    let mut probe = client.clone();
    let probing = async {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            within(PROBE_TIMEOUT, probe.ping(PingRequest {})).await?;
        }
    };
    tokio::select! {
        biased;
        response = client.lookup(request) => Ok(response?.into_inner()),
        failure = probing => failure,
    }
}

impl Cluster for Peers {
    fn holders(&self, partitions: &[PartitionId]) -> Vec<placement::Owners> {
        let placement = self.placement();
        partitions.iter().map(|partition| placement.owners(*partition)).collect()
    }

    fn lookup(&self, requests: Vec<(NodeId, LookupRequest)>) -> Vec<Option<LookupResponse>> {
        let placement = self.placement();
        let failed = || self.inner.lookup_backoffs.lock().unwrap_or_else(PoisonError::into_inner);
        let calls = requests.into_iter().map(async |(node, request)| {
            let is_skipped = failed().is_backing_off(node, Instant::now());
            let client = self.client(placement.address(node).filter(|_| !is_skipped)?)?;
            let response = within(LOOKUP_TIMEOUT, lookup_while_responsive(client, request)).await;
            failed().record(node, response.is_ok(), Instant::now());
            let log = |status: &Status| tracing::debug!(node = node.get(), %status, "a record lookup failed");
            response.inspect_err(log).ok()
        });
        self.inner.runtime.block_on(futures::future::join_all(calls))
    }

    fn is_live(&self, node: NodeId) -> bool {
        self.placement().is_in_region(node)
    }
}

impl Owners for Peers {
    fn request_ids(&self, names: &[(Kind, &str)]) -> Vec<Option<u32>> {
        let mut resolved = vec![None; names.len()];
        let placement = self.placement();
        let addresses: HashMap<NodeId, SocketAddr> = placement.nodes().collect();
        let owners = |partition: PartitionId| placement.owners(partition);
        let requested = self.backoffs().requests(self.inner.own, names, owners, Instant::now());
        let requests = requested.into_iter().map(async |(node, mut positions)| {
            positions.truncate(NAMES_MAX);
            let wanted = positions.iter().map(|at| {
                let (kind, name) = names[*at];
                Name { kind: kind as u32, name: name.to_owned(), id: 0 }
            });
            let ids = match addresses.get(&node) {
                Some(address) => self.name_ids(node, *address, wanted.collect()).await,
                None => None,
            };
            (ids.unwrap_or_default(), positions)
        });
        for (ids, positions) in self.inner.runtime.block_on(futures::future::join_all(requests)) {
            for (at, id) in positions.iter().zip(ids) {
                resolved[*at] = Some(id).filter(|id| *id != 0);
            }
        }
        resolved
    }
}
