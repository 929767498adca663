//! What this node asks and tells other nodes about names: ids from their owners, what it named itself, and,
//! round by round, what either does not know.
//!
//! Nothing waits for others for long: an owner that does not answer within a moment is left alone for a
//! while. Then those who stand in for it are asked, and names of that moment get an id of this node, an
//! alias, which all hear of. What is asked and told is decided in `metaflow_actors::metadata::dictionary`;
//! this file performs it.

mod calls;
mod connector;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use metaflow_actors::metadata::dictionary::{
    Comparison, Dictionary, NAMES_MAX, NodeId, Owners, Silent, comparisons,
};
use metaflow_actors::metadata::placement::PartitionId;
use metaflow_schema::enums::Kind;
use metaflow_wire::{
    InspectRequest, LearnRequest, MESSAGE_BYTES_MAX, Name, NameIdsRequest,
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

/// Time for an owner to answer; labelling waits for it.
const ASK_WITHIN: Duration = Duration::from_millis(300);
/// The same for names of agents, which have more time: a second id of theirs is news for all nodes, at a time
/// when many come.
const ASK_OF_AGENTS_WITHIN: Duration = Duration::from_secs(1);
/// Time for the answers that nothing waits for.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Time to connect, with up to two TLS handshakes. A call that times out earlier does not abort them.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time to hear of news.
const TELL_WITHIN: Duration = Duration::from_secs(2);
/// Between two rounds of comparing.
const ROUND: Duration = Duration::from_secs(1);
/// The pause grows with what a round took, up to this.
const ROUND_REST: u32 = 4;
const ROUND_MAX: Duration = Duration::from_secs(15);
/// When a node is lost, others get copies of what it held, for which all read the whole dictionary. Its
/// agents come first.
const ROUND_AFTER_LOSS: Duration = Duration::from_secs(10);
/// News wait so long for others to go with them.
const GATHER: Duration = Duration::from_millis(100);
/// What differs is looked at so often, with such pauses, before it is compared: by then news have arrived.
const GLANCES: u32 = 3;
const GLANCE_AGAIN: Duration = Duration::from_millis(200);

/// A connection to another node.
pub(crate) type Way = Channel;
pub(crate) type Client = NodeServiceClient<Way>;
type FleetClient = FleetServiceClient<Way>;

/// Maps a node's advertised address to the address to actually connect to.
pub type Route = Arc<dyn Fn(SocketAddr) -> SocketAddr + Send + Sync>;

/// The other nodes; clones share connections.
#[derive(Clone)]
pub(crate) struct Peers {
    inner: Arc<Inner>,
}

struct Inner {
    own: NodeId,
    guides: PlacementWatch,
    secret: Option<Secret>,
    tls: Option<metaflow_tls::Client>,
    route: Route,
    runtime: tokio::runtime::Handle,
    /// [`ASK_WITHIN`], but for tests.
    request_within: Duration,
    links: Mutex<HashMap<SocketAddr, Way>>,
    silent: Mutex<Silent>,
}

impl Peers {
    /// To be called within the runtime that calls are made in.
    pub(crate) fn new(
        own: NodeId,
        guides: PlacementWatch,
        secret: Option<Secret>,
        tls: Option<metaflow_tls::Client>,
    ) -> Self {
        let inner = Inner {
            own,
            guides,
            secret,
            tls,
            route: Arc::new(|address| address),
            runtime: tokio::runtime::Handle::current(),
            request_within: ASK_WITHIN,
            links: Mutex::default(),
            silent: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// The current placement.
    pub(crate) fn placement(&self) -> Arc<PlacementSnapshot> {
        Arc::clone(&self.inner.guides.borrow())
    }

    /// The same over other ways; to be called before the first use.
    pub(crate) fn over(mut self, route: Route) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.inner) {
            inner.route = route;
        }
        self
    }

    /// Waits for owners as long as it takes; to be called before the first use.
    #[cfg(test)]
    fn patient(mut self) -> Self {
        if let Some(inner) = Arc::get_mut(&mut self.inner) {
            inner.request_within = ANSWER_WITHIN * 6;
        }
        self
    }

    fn guide(&self) -> Arc<PlacementSnapshot> {
        self.inner.guides.borrow().clone()
    }

    /// The other nodes that can be called, by their ids.
    pub(crate) fn others(&self) -> Vec<(NodeId, SocketAddr)> {
        self.guide().nodes().filter(|(node, _)| *node != self.inner.own).collect()
    }

    /// Asks a node about agents.
    pub(crate) fn fleet(&self, address: SocketAddr) -> Result<FleetClient, Status> {
        Ok(fleet_client(self.any_way(address).ok_or_else(not_an_address)?))
    }

    /// The same over a connection of its own, for streams that last.
    pub(crate) fn fleet_of_its_own(&self, address: SocketAddr) -> Result<FleetClient, Status> {
        Ok(fleet_client(self.new_way(address).ok_or_else(not_an_address)?))
    }

    /// A client of a node; none when its address makes no sense.
    pub(crate) fn client(&self, address: SocketAddr) -> Option<Client> {
        Some(node_client(self.any_way(address)?))
    }

    fn any_way(&self, address: SocketAddr) -> Option<Way> {
        let mut links = self.inner.links.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(way) = links.get(&address) {
            return Some(way.clone());
        }
        let way = self.new_way(address)?;
        links.insert(address, way.clone());
        Some(way)
    }

    fn new_way(&self, address: SocketAddr) -> Option<Way> {
        let address = (self.inner.route)(address);
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .ok()?
            .connect_timeout(self.inner.request_within.max(CONNECT_TIMEOUT));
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

    fn silent(&self) -> MutexGuard<'_, Silent> {
        self.inner.silent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets the connections of nodes that are gone.
    fn forget(&self, guide: &PlacementSnapshot) {
        let known: HashSet<SocketAddr> = guide.nodes().map(|(_, address)| address).collect();
        let mut links = self.inner.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.retain(|address, _| known.contains(address));
    }

    /// Asks one owner; none when it does not answer as it should.
    async fn name_ids(&self, node: NodeId, address: SocketAddr, names: Vec<Name>) -> Option<Vec<u32>> {
        let mut client = self.client(address)?;
        let count = names.len();
        let is_of_agents = names.iter().any(|name| name.kind == Kind::Agent as u32);
        let within = if is_of_agents { ASK_OF_AGENTS_WITHIN } else { ASK_WITHIN };
        let asked = client.name_ids(NameIdsRequest { names });
        let response = tokio::time::timeout(within.max(self.inner.request_within), asked).await;
        let ids = match response {
            Ok(Ok(response)) => Some(response.into_inner().ids).filter(|ids| ids.len() == count),
            Ok(Err(status)) => {
                tracing::debug!(%address, %status, "the owner of names did not name them");
                None
            }
            Err(_) => None,
        };
        self.silent().note(node, ids.is_some(), Instant::now());
        ids
    }

    /// Asks a node about itself; says why there is no answer.
    pub(crate) async fn inspect(
        &self,
        address: SocketAddr,
        topic: &str,
        arguments: &BTreeMap<String, String>,
        within: Duration,
    ) -> Result<Value, String> {
        let mut client = self.client(address).ok_or("its address cannot be used")?;
        let request = InspectRequest {
            topic: topic.to_owned(),
            arguments: arguments.iter().map(|(name, value)| (name.clone(), value.clone())).collect(),
        };
        let response = match tokio::time::timeout(within, client.inspect(request)).await {
            Ok(Ok(response)) => response.into_inner().json,
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                return Err("its release does not know this question".to_owned());
            }
            Ok(Err(status)) => return Err(calls::reason(&status)),
            Err(_) => return Err(format!("no answer came within {} s", within.as_secs())),
        };
        serde_json::from_slice(&response).map_err(|error| format!("its answer is not readable: {error}"))
    }

    /// Tells news and compares what is known, until it is aborted.
    pub(crate) async fn keep_alike(self, dictionary: Dictionary) {
        tokio::join!(self.tell(&dictionary), self.compare_in_rounds(&dictionary));
    }

    async fn tell(&self, dictionary: &Dictionary) {
        loop {
            dictionary.news().await;
            tokio::time::sleep(GATHER).await;
            self.tell_news(dictionary).await;
        }
    }

    async fn compare_in_rounds(&self, dictionary: &Dictionary) {
        let (mut met, mut known) = (HashSet::new(), HashSet::new());
        let mut lost = None;
        let mut pause = ROUND;
        for round in 0_usize.. {
            tokio::time::sleep(pause).await;
            let begin = Instant::now();
            let nodes: HashSet<NodeId> = self.guide().nodes().map(|(node, _)| node).collect();
            if !known.is_subset(&nodes) {
                lost = Some(begin);
            } else if nodes.len() > known.len() {
                // Who comes back is to know the same as soon as can be.
                lost = None;
            }
            known = nodes;
            if lost.is_some_and(|lost| begin.duration_since(lost) < ROUND_AFTER_LOSS) {
                pause = ROUND;
                continue;
            }
            tokio::select! {
                () = self.round(round, &mut met, dictionary) => {}
                () = self.loses_one_of(&known) => {}
            }
            // Where nodes differ, a round reads the whole dictionary: agents come first.
            let took = begin.elapsed().saturating_sub(GLANCE_AGAIN * (GLANCES - 1));
            pause = ROUND.max(took * ROUND_REST).min(ROUND_MAX);
        }
    }

    /// Waits until one of these nodes is lost.
    async fn loses_one_of(&self, known: &HashSet<NodeId>) {
        let mut guides = self.inner.guides.clone();
        let has_all = |guide: &Arc<PlacementSnapshot>| {
            guide.nodes().filter(|(node, _)| known.contains(node)).count() == known.len()
        };
        // Without membership nothing changes any more.
        if guides.wait_for(|guide| !has_all(guide)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Compares with one of the others; `met` are those with whom that was done to the end.
    async fn round(&self, round: usize, met: &mut HashSet<NodeId>, dictionary: &Dictionary) {
        let guide = self.guide();
        self.forget(&guide);
        let others: Vec<_> = guide.nodes().filter(|(node, _)| *node != self.inner.own).collect();
        let Some((node, address)) = others.get(round % others.len().max(1)) else { return };
        let owners = |partition: PartitionId| guide.owners(partition);
        let is_first = !met.contains(node);
        let comparisons = comparisons(self.inner.own, *node, owners, is_first);
        match self.compare_all(*address, comparisons, is_first, dictionary).await {
            Ok(()) => {
                met.insert(*node);
            }
            Err(status) => {
                tracing::debug!(%address, %status, "names could not be compared");
                self.silent().note(*node, false, Instant::now());
            }
        }
    }

    async fn compare_all(
        &self,
        address: SocketAddr,
        mut comparisons: Vec<Comparison>,
        is_first: bool,
        dictionary: &Dictionary,
    ) -> Result<(), Status> {
        if !is_first {
            self.leave_out_news(address, &mut comparisons, dictionary).await?;
        }
        for comparison in comparisons {
            self.compare(address, comparison, dictionary).await?;
        }
        Ok(())
    }

    /// Names that are on their way make partitions differ for a moment. To say what is in one, both nodes
    /// read the whole dictionary, so only those are compared that differ each time.
    async fn leave_out_news(
        &self,
        address: SocketAddr,
        comparisons: &mut [Comparison],
        dictionary: &Dictionary,
    ) -> Result<(), Status> {
        for glance in 0..GLANCES {
            if glance > 0 {
                tokio::time::sleep(GLANCE_AGAIN).await;
            }
            let mut is_any_left = false;
            for comparison in comparisons.iter_mut() {
                let Some(request) = comparison.glance(dictionary) else { continue };
                let Some(mut client) = self.client(address) else { return Ok(()) };
                is_any_left |= comparison.narrow(&timely(client.compare(request)).await?.into_inner());
            }
            if !is_any_left {
                break;
            }
        }
        Ok(())
    }

    /// Makes both ends know what either knew.
    async fn compare(
        &self,
        address: SocketAddr,
        mut comparison: Comparison,
        dictionary: &Dictionary,
    ) -> Result<(), Status> {
        while let Some(request) = comparison.request(dictionary) {
            let Some(mut client) = self.client(address) else { return Ok(()) };
            let response = timely(client.compare(request)).await?.into_inner();
            let names = dictionary.clone();
            let learning = tokio::task::spawn_blocking(move || {
                let lacking = comparison.answered(&names, response);
                (comparison, lacking)
            });
            let (next, lacking) = learning.await.map_err(|error| Status::internal(error.to_string()))?;
            comparison = next;
            for learn in lacking.map_err(|error| Status::unavailable(error.to_string()))? {
                timely(client.learn(learn)).await?;
            }
        }
        Ok(())
    }

    /// Tells all at a time who is to hear of something. Who does not answer hears of it in a round.
    async fn tell_news(&self, dictionary: &Dictionary) {
        let guide = self.guide();
        let addresses: BTreeMap<NodeId, SocketAddr> =
            guide.nodes().filter(|(node, _)| *node != self.inner.own).collect();
        let now = Instant::now();
        let others: Vec<NodeId> =
            addresses.keys().copied().filter(|node| !self.silent().is_left_alone(*node, now)).collect();
        let news = dictionary.take_news(&others, |partition| guide.owners(partition));
        let telling = news.into_iter().filter_map(|(node, requests)| {
            let address = *addresses.get(&node)?;
            Some(self.report_one(node, address, requests))
        });
        futures::future::join_all(telling).await;
    }

    async fn report_one(&self, node: NodeId, address: SocketAddr, requests: Vec<LearnRequest>) {
        let Some(mut client) = self.client(address) else { return };
        for request in requests {
            let told = tokio::time::timeout(TELL_WITHIN, client.learn(request)).await;
            if !matches!(told, Ok(Ok(_))) {
                tracing::debug!(%address, "a node did not hear of new names now");
                self.silent().note(node, false, Instant::now());
                return;
            }
        }
    }
}

fn not_an_address() -> Status {
    Status::internal("the node's address cannot be used")
}

fn node_client(way: Way) -> Client {
    NodeServiceClient::new(way)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn fleet_client(way: Way) -> FleetClient {
    FleetServiceClient::new(way)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

async fn timely<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(ANSWER_WITHIN, call)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer came in time")))
}

impl Owners for Peers {
    fn request_ids(&self, names: &[(Kind, &str)]) -> Vec<Option<u32>> {
        let mut told = vec![None; names.len()];
        let guide = self.guide();
        let addresses: HashMap<NodeId, SocketAddr> = guide.nodes().collect();
        let owners = |partition: PartitionId| guide.owners(partition);
        let asked = self.silent().questions(self.inner.own, names, owners, Instant::now());
        let questions = asked.into_iter().map(async |(node, mut places)| {
            places.truncate(NAMES_MAX);
            let wanted = places.iter().map(|at| {
                let (kind, name) = names[*at];
                Name { kind: kind as u32, name: name.to_owned(), id: 0 }
            });
            let ids = match addresses.get(&node) {
                Some(address) => self.name_ids(node, *address, wanted.collect()).await,
                None => None,
            };
            (ids.unwrap_or_default(), places)
        });
        for (ids, places) in self.inner.runtime.block_on(futures::future::join_all(questions)) {
            for (at, id) in places.iter().zip(ids) {
                told[*at] = Some(id).filter(|id| *id != 0);
            }
        }
        told
    }
}
