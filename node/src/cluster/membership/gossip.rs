//! Runs the gossip library. This is the only file that uses it.
//!
//! It translates the library's data to our own types and stands between the library and the network, so that
//! every datagram is verified first. The library can only decode what its own socket receives. So accepted
//! datagrams are sent to that socket over loopback, and what the library sends takes the same way back.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::Context as _;
use chitchat::{
    ChitchatConfig, ChitchatEnvelope, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState,
    ProtocolVersion, spawn_chitchat,
    transport::{ChannelTransport, RecvOutcome, SendOutcome, Socket, Transport, UdpSocket as Codec},
};
use futures::FutureExt as _;
use tokio::{net::UdpSocket, sync::watch, time::Instant};

use super::{
    authentication::{Action, Authenticator, DATAGRAM_BYTES_MAX, Refusal},
    loopback,
    stats::{Stats, add, raise},
    timing::Timing,
};
use crate::auth::cluster_secret::Secret;

/// Loopback delivery is immediate, so if nothing arrives within this time, the library dropped the datagram.
const LOOPBACK_TIMEOUT: Duration = Duration::from_millis(100);
/// Backoff after an error, so that a broken socket does not spin a CPU.
const ERROR_BACKOFF: Duration = Duration::from_millis(50);
/// Shortest time between two warnings about unauthenticated datagrams, which anybody can send.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Identifies one start of a node's gossip at one address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Identity {
    pub(super) node: Box<str>,
    pub(super) generation: u64,
    pub(super) address: SocketAddr,
}

/// An in-memory network for testing many nodes in one process.
#[derive(Clone, Default)]
pub struct Network(ChannelTransport);

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Network")
    }
}

/// The transport for datagrams.
#[derive(Debug, Clone)]
pub(super) enum Wire {
    /// The socket stays open across gossip restarts.
    Udp(Arc<UdpSocket>, Secret),
    Memory(Network),
}

/// Settings for one gossip session.
pub(super) struct Settings {
    pub(super) cluster: String,
    pub(super) own: Identity,
    pub(super) timing: Timing,
    pub(super) phi_threshold: f64,
    pub(super) dead_grace: Duration,
}

/// A running instance of the library. Dropping it stops gossip without notifying the others.
pub(super) struct Gossip {
    handle: ChitchatHandle,
    changes: watch::Receiver<BTreeMap<ChitchatId, NodeState>>,
}

/// A member as seen by gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GossipMember {
    pub(super) identity: Identity,
    /// Increases while the member is running.
    pub(super) heartbeat: u64,
    /// Increases whenever the member's values change.
    pub(super) version: u64,
    pub(super) live: bool,
    /// `None` if the caller already has this version.
    pub(super) values: Option<Vec<(String, String)>>,
}

impl Gossip {
    pub(super) async fn start(
        settings: Settings,
        wire: &Wire,
        stats: Arc<Stats>,
        values: Vec<(String, String)>,
    ) -> anyhow::Result<Self> {
        let Settings { cluster, own, timing, phi_threshold, dead_grace } = settings;
        let config = ChitchatConfig {
            chitchat_id: ChitchatId::new(&*own.node, own.generation, own.address),
            cluster_id: cluster.clone(),
            gossip_interval: timing.interval,
            listen_addr: own.address,
            // `seeds` resolves the names instead, more often and without delaying startup.
            seed_nodes: vec![],
            failure_detector_config: FailureDetectorConfig {
                phi_threshold,
                sampling_window_size: timing.samples,
                max_interval: timing.sample_max,
                initial_interval: timing.expected,
                dead_node_grace_period: dead_grace,
            },
            // Irrelevant, because keys are never deleted.
            marked_for_deletion_grace_period: dead_grace,
            catchup_callback: None,
            extra_liveness_predicate: None,
            protocol_version: ProtocolVersion::V1,
        };
        let handle = match wire {
            Wire::Udp(external, secret) => {
                let relay =
                    RelayTransport { external: Arc::clone(external), secret: secret.clone(), cluster, stats };
                spawn_chitchat(config, values, &relay).await?
            }
            Wire::Memory(network) => spawn_chitchat(config, values, &network.0).await?,
        };
        let changes = handle.chitchat().lock().await.live_nodes_watcher();
        Ok(Self { handle, changes })
    }

    /// Starts a gossip exchange with an address. Getting no response is not an error.
    pub(super) fn contact(&self, address: SocketAddr) {
        if self.handle.gossip(address).is_err() {
            tracing::debug!(%address, "gossip has stopped");
        }
    }

    /// Publishes this node's values. Unchanged values cost nothing.
    pub(super) async fn publish(&self, values: Vec<(String, String)>) {
        let chitchat = self.handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        for (key, value) in values {
            chitchat.self_node_state().set(key, value);
        }
    }

    /// Returns all known members, including this node. `known` returns the version that the caller already
    /// has, and values at that version are not read again.
    pub(super) async fn observe(&self, known: impl Fn(&Identity) -> Option<u64>) -> Vec<GossipMember> {
        let chitchat = self.handle.chitchat();
        let chitchat = chitchat.lock().await;
        let live: std::collections::HashSet<&ChitchatId> = chitchat.live_nodes().collect();
        let states = chitchat.node_states().iter();
        states
            .map(|(id, state)| {
                let identity = Identity {
                    node: (*id.node_id).into(),
                    generation: id.generation_id,
                    address: id.gossip_advertise_addr,
                };
                let version = state.max_version();
                let is_known = known(&identity) == Some(version);
                let values = || state.key_values().map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
                GossipMember {
                    heartbeat: state.heartbeat().into(),
                    version,
                    live: live.contains(id),
                    values: (!is_known).then(values),
                    identity,
                }
            })
            .collect()
    }

    /// Waits until a member joins, dies or changes. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        if self.changes.changed().await.is_err() {
            // The library's task has exited, which `ended` reports.
            std::future::pending::<()>().await;
        }
    }

    /// Resolves if the library stops unexpectedly.
    pub(super) fn ended(&self) -> impl Future<Output = anyhow::Result<()>> + use<> {
        self.handle.termination_watcher()
    }
}

/// A transport that connects the library to an already bound socket.
struct RelayTransport {
    external: Arc<UdpSocket>,
    secret: Secret,
    cluster: String,
    stats: Arc<Stats>,
}

impl RelayTransport {
    async fn relay(&self) -> anyhow::Result<RelaySocket> {
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let codec = Codec::open(loopback).await?;
        let pipe = UdpSocket::bind(loopback).await.context("failed to open a loopback socket")?;
        // Connecting makes the kernel drop datagrams from other local programs.
        pipe.connect(codec.local_addr()?).await.context("failed to connect the loopback socket")?;
        loopback::restrict(codec.local_addr()?, pipe.local_addr()?)
            .context("failed to restrict the gossip library's loopback socket")?;
        Ok(RelaySocket {
            pipe_address: pipe.local_addr()?,
            codec,
            pipe,
            external: Arc::clone(&self.external),
            authenticator: Authenticator::new(self.secret.clone(), self.cluster.clone())?,
            warned: None,
            stats: Arc::clone(&self.stats),
            in_flight: None,
            buffer: vec![0; DATAGRAM_BYTES_MAX],
        })
    }
}

#[tonic::async_trait]
impl Transport for RelayTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(self.relay().await?))
    }
}

/// Connects the library with the network and authenticates datagrams.
struct RelaySocket {
    external: Arc<UdpSocket>,
    /// The library's own socket, which only uses loopback.
    codec: Codec,
    /// The peer of the library's socket.
    pipe: UdpSocket,
    pipe_address: SocketAddr,
    authenticator: Authenticator,
    /// When an unauthenticated datagram was last logged.
    warned: Option<Instant>,
    stats: Arc<Stats>,
    /// The sender of the datagram being relayed to the library, and the deadline for its arrival.
    in_flight: Option<(SocketAddr, Instant)>,
    buffer: Vec<u8>,
}

#[tonic::async_trait]
impl Socket for RelaySocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.external.local_addr()?)
    }

    /// A datagram that cannot be sent counts as lost, never as an error.
    async fn send(&mut self, to: SocketAddr, envelope: ChitchatEnvelope) -> anyhow::Result<SendOutcome> {
        while self.pipe.try_recv(&mut self.buffer).is_ok() {
            // Discard a stale datagram that arrived late.
        }
        let encoded = async {
            self.codec.send(self.pipe_address, envelope).await?;
            anyhow::Ok(self.pipe.recv(&mut self.buffer).await?)
        };
        match tokio::time::timeout(LOOPBACK_TIMEOUT, encoded)
            .await
            .context("no datagram on loopback")
            .flatten()
        {
            Ok(length) => {
                let datagrams = self.authenticator.seal(to, &self.buffer[..length]);
                Ok(SendOutcome { num_bytes_sent: self.transmit(to, datagrams).await })
            }
            Err(error) => {
                add(&self.stats.socket_errors, 1);
                tracing::debug!(%error, %to, "a gossip message was not encoded");
                Ok(SendOutcome { num_bytes_sent: 0 })
            }
        }
    }

    /// Cancel-safe, because `in_flight` tracks the datagram in flight.
    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        loop {
            if let Some((from, until)) = self.in_flight {
                match self.arrived(until).await {
                    Some(Ok(outcome)) => {
                        self.in_flight = None;
                        return Ok(RecvOutcome { from_addr: from, ..outcome });
                    }
                    Some(Err(error)) => return Err(error),
                    None => {
                        self.in_flight = None;
                        self.stats.refuse(Refusal::Undecodable);
                    }
                }
            } else {
                self.admit().await;
            }
        }
    }
}

impl RelaySocket {
    /// Sends datagrams to the network. Returns the number of bytes sent.
    async fn transmit(&self, to: SocketAddr, datagrams: Vec<Vec<u8>>) -> usize {
        let mut total = 0;
        for datagram in datagrams {
            match self.external.send_to(&datagram, to).await {
                Ok(bytes) => {
                    add(&self.stats.datagrams_out, 1);
                    add(&self.stats.bytes_out, bytes as u64);
                    raise(&self.stats.largest_out, bytes as u64);
                    total += bytes;
                }
                Err(error) => {
                    add(&self.stats.socket_errors, 1);
                    tracing::debug!(%error, %to, "failed to send a gossip datagram");
                }
            }
        }
        total
    }

    fn refuse(&mut self, from: SocketAddr, refusal: Refusal) {
        self.stats.refuse(refusal);
        tracing::debug!(%from, reason = refusal.name(), "rejected a gossip datagram");
        if refusal == Refusal::Unauthenticated
            && self.warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            self.warned = Some(Instant::now());
            tracing::warn!(
                %from,
                "dropped unauthenticated gossip: if the sender is a node, give it the same cluster.name and \
                 cluster.secret_file"
            );
        }
    }

    /// The datagram as decoded by the library, or `None` if the library dropped it.
    async fn arrived(&mut self, until: Instant) -> Option<anyhow::Result<RecvOutcome>> {
        if let Ok(arrived) = tokio::time::timeout_at(until, self.codec.recv()).await {
            return Some(arrived);
        }
        // If the process was starved of CPU, the deadline can pass before it sees what has arrived, so check
        // once more. Otherwise this datagram would be mistaken for the next one, and so would all later ones.
        tokio::task::yield_now().await;
        self.codec.recv().now_or_never()
    }

    /// Receives one datagram from the network, validates it and relays it to the library.
    async fn admit(&mut self) {
        let (length, from) = match self.external.recv_from(&mut self.buffer).await {
            Ok(received) => received,
            Err(error) => {
                add(&self.stats.socket_errors, 1);
                tracing::debug!(%error, "failed to receive a gossip datagram");
                return tokio::time::sleep(ERROR_BACKOFF).await;
            }
        };
        add(&self.stats.datagrams_in, 1);
        add(&self.stats.bytes_in, length as u64);
        let message = match self.authenticator.open(from, &self.buffer[..length]) {
            Ok(Action::Deliver(message)) => message,
            Ok(Action::Send(to, datagrams)) => {
                self.transmit(to, datagrams).await;
                return;
            }
            Ok(Action::Nothing) => return,
            Err(refusal) => return self.refuse(from, refusal),
        };
        match self.pipe.send(&message).await {
            Ok(_) => self.in_flight = Some((from, Instant::now() + LOOPBACK_TIMEOUT)),
            Err(error) => {
                add(&self.stats.socket_errors, 1);
                tracing::debug!(%error, "failed to relay a gossip datagram over loopback");
            }
        }
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use chitchat::ChitchatMessage;

    use super::*;

    async fn relay() -> RelaySocket {
        let external = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let doors = RelayTransport {
            external,
            secret: Secret::of(&["1"]),
            cluster: "c".to_owned(),
            stats: Arc::default(),
        };
        doors.relay().await.unwrap()
    }

    fn syn(cluster_id: &str) -> ChitchatEnvelope {
        let message = ChitchatMessage::Syn { cluster_id: cluster_id.to_owned(), digest: Default::default() };
        ChitchatEnvelope { version: ProtocolVersion::V1, message }
    }

    /// Sends a first message and completes the challenge, so that the message waits at the receiver's socket.
    async fn first_contact(sender: &mut RelaySocket, receiver: &mut RelaySocket, cluster_id: &str) {
        sender.send(receiver.local_addr().unwrap(), syn(cluster_id)).await.unwrap();
        receiver.admit().await;
        sender.admit().await;
    }

    #[tokio::test]
    async fn local_programs_cannot_bypass_authentication_through_the_loopback_socket() {
        let (mut sender, mut receiver) = (relay().await, relay().await);
        let mut local = Codec::open("127.0.0.1:0".parse().unwrap()).await.unwrap();
        local.send(receiver.codec.local_addr().unwrap(), syn("forged")).await.unwrap();
        first_contact(&mut sender, &mut receiver, "genuine").await;
        receiver.admit().await;
        assert_eq!(receiver.codec.recv().await.unwrap().envelope, syn("genuine"));
    }

    #[tokio::test]
    async fn datagram_keeps_its_sender_when_polled_late() {
        let (mut senders, mut receiver) = ([relay().await, relay().await], relay().await);
        for sender in &mut senders {
            first_contact(sender, &mut receiver, "c").await;
            receiver.recv().await.unwrap();
        }
        let names = ["first", "second"];
        for (sender, name) in senders.iter_mut().zip(names) {
            sender.send(receiver.local_addr().unwrap(), syn(name)).await.unwrap();
        }
        receiver.admit().await;
        // Simulate the loopback deadline passing before the socket is polled.
        let (from, _) = receiver.in_flight.unwrap();
        receiver.in_flight = Some((from, Instant::now()));
        for (sender, name) in senders.iter().zip(names) {
            let received = receiver.recv().await.unwrap();
            assert_eq!((received.from_addr, received.envelope), (sender.local_addr().unwrap(), syn(name)));
        }
    }
}
