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
use crate::grpc::Secret;

/// Loopback delivers at once. If nothing has arrived after this time, the library has dropped the datagram.
const LOOPBACK_WITHIN: Duration = Duration::from_millis(100);
/// Pause after an error, so that a broken socket does not keep a CPU busy.
const ERROR_PAUSE: Duration = Duration::from_millis(50);
/// Shortest time between two warnings about unauthenticated datagrams, which anybody can send.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Identifies one start of a node's gossip at one address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Identity {
    pub(super) node: Box<str>,
    pub(super) generation: u64,
    pub(super) address: SocketAddr,
}

/// A network in memory, to test many nodes in one process.
#[derive(Clone, Default)]
pub struct Network(ChannelTransport);

impl Network {
    /// Number of bytes and datagrams that all members have sent so far.
    pub fn sent(&self) -> (u64, u64) {
        let statistics = self.0.statistics();
        (statistics.num_bytes_total, statistics.num_messages_total)
    }
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Network")
    }
}

/// How datagrams are sent.
#[derive(Debug, Clone)]
pub(super) enum Wire {
    /// The socket stays open when gossip is restarted.
    Udp(Arc<UdpSocket>, Secret),
    Memory(Network),
}

/// Settings for one start of gossip.
pub(super) struct Settings {
    pub(super) cluster: String,
    pub(super) own: Identity,
    pub(super) timing: Timing,
    pub(super) phi_threshold: f64,
    pub(super) dead_grace: Duration,
}

/// A running instance of the library. If it is dropped, it ends without telling the others.
pub(super) struct Gossip {
    handle: ChitchatHandle,
    changes: watch::Receiver<BTreeMap<ChitchatId, NodeState>>,
}

/// One member as gossip sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) identity: Identity,
    /// Grows while the member runs.
    pub(super) heartbeat: u64,
    /// Grows with each change of the member's values.
    pub(super) version: u64,
    pub(super) live: bool,
    /// None if the caller already knows this version.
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
            // `seeds` resolves the names instead. It does so more often and without delaying the start.
            seed_nodes: vec![],
            failure_detector_config: FailureDetectorConfig {
                phi_threshold,
                sampling_window_size: timing.samples,
                max_interval: timing.sample_max,
                initial_interval: timing.expected,
                dead_node_grace_period: dead_grace,
            },
            // Has no effect on keys, because none is ever deleted.
            marked_for_deletion_grace_period: dead_grace,
            catchup_callback: None,
            extra_liveness_predicate: None,
            protocol_version: ProtocolVersion::V1,
        };
        let handle = match wire {
            Wire::Udp(outside, secret) => {
                let door = Doors { outside: Arc::clone(outside), secret: secret.clone(), cluster, stats };
                spawn_chitchat(config, values, &door).await?
            }
            Wire::Memory(network) => spawn_chitchat(config, values, &network.0).await?,
        };
        let changes = handle.chitchat().lock().await.live_nodes_watcher();
        Ok(Self { handle, changes })
    }

    /// Sends a greeting to an address. There is no error if nobody answers.
    pub(super) fn greet(&self, address: SocketAddr) {
        if self.handle.gossip(address).is_err() {
            tracing::debug!(%address, "gossip has ended");
        }
    }

    /// Publishes values of this node. Unchanged values cost nothing.
    pub(super) async fn publish(&self, values: Vec<(String, String)>) {
        let chitchat = self.handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        for (key, value) in values {
            chitchat.self_node_state().set(key, value);
        }
    }

    /// Returns all known members, including this node. `known` returns the version that the caller already
    /// has; the values of such members are not read again.
    pub(super) async fn observe(&self, known: impl Fn(&Identity) -> Option<u64>) -> Vec<Seen> {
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
                Seen {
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
            // The library's task has ended, which `ended` reports.
            std::future::pending::<()>().await;
        }
    }

    /// Resolves when the library ends unexpectedly.
    pub(super) fn ended(&self) -> impl Future<Output = anyhow::Result<()>> + use<> {
        self.handle.termination_watcher()
    }
}

/// Opens the library's connection to a socket that is already bound.
struct Doors {
    outside: Arc<UdpSocket>,
    secret: Secret,
    cluster: String,
    stats: Arc<Stats>,
}

impl Doors {
    async fn door(&self) -> anyhow::Result<Door> {
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let codec = Codec::open(loopback).await?;
        let pipe = UdpSocket::bind(loopback).await.context("failed to open a socket on loopback")?;
        // Because the socket is connected, the kernel drops datagrams from other programs on this machine.
        pipe.connect(codec.local_addr()?).await.context("failed to connect on loopback")?;
        loopback::restrict(codec.local_addr()?, pipe.local_addr()?)
            .context("failed to restrict the gossip library's loopback socket")?;
        Ok(Door {
            pipe_address: pipe.local_addr()?,
            codec,
            pipe,
            outside: Arc::clone(&self.outside),
            authenticator: Authenticator::new(self.secret.clone(), self.cluster.clone())?,
            warned: None,
            stats: Arc::clone(&self.stats),
            passed: None,
            buffer: vec![0; DATAGRAM_BYTES_MAX],
        })
    }
}

#[tonic::async_trait]
impl Transport for Doors {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(self.door().await?))
    }
}

/// Connects the library with the network and authenticates datagrams.
struct Door {
    outside: Arc<UdpSocket>,
    /// The library's own socket, which only uses loopback.
    codec: Codec,
    /// The other end of the library's socket.
    pipe: UdpSocket,
    pipe_address: SocketAddr,
    authenticator: Authenticator,
    /// When an unauthenticated datagram was last logged.
    warned: Option<Instant>,
    stats: Arc<Stats>,
    /// The sender of the datagram that is on its way to the library, and the time at which we stop waiting
    /// for it.
    passed: Option<(SocketAddr, Instant)>,
    buffer: Vec<u8>,
}

#[tonic::async_trait]
impl Socket for Door {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.outside.local_addr()?)
    }

    /// A datagram that cannot be sent counts as lost and is never an error.
    async fn send(&mut self, to: SocketAddr, envelope: ChitchatEnvelope) -> anyhow::Result<SendOutcome> {
        while self.pipe.try_recv(&mut self.buffer).is_ok() {
            // Drop an old datagram that arrived too late.
        }
        let encoded = async {
            self.codec.send(self.pipe_address, envelope).await?;
            anyhow::Ok(self.pipe.recv(&mut self.buffer).await?)
        };
        match tokio::time::timeout(LOOPBACK_WITHIN, encoded)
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

    /// Cancel-safe, because `passed` remembers the datagram that is on its way.
    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        loop {
            if let Some((from, until)) = self.passed {
                match self.arrived(until).await {
                    Some(Ok(outcome)) => {
                        self.passed = None;
                        return Ok(RecvOutcome { from_addr: from, ..outcome });
                    }
                    Some(Err(error)) => return Err(error),
                    None => {
                        self.passed = None;
                        self.stats.refuse(Refusal::Undecodable);
                    }
                }
            } else {
                self.admit().await;
            }
        }
    }
}

impl Door {
    /// Sends datagrams to the network. Returns the number of bytes sent.
    async fn transmit(&self, to: SocketAddr, datagrams: Vec<Vec<u8>>) -> usize {
        let mut total = 0;
        for datagram in datagrams {
            match self.outside.send_to(&datagram, to).await {
                Ok(bytes) => {
                    add(&self.stats.datagrams_out, 1);
                    add(&self.stats.bytes_out, bytes as u64);
                    raise(&self.stats.largest_out, bytes as u64);
                    total += bytes;
                }
                Err(error) => {
                    add(&self.stats.socket_errors, 1);
                    tracing::debug!(%error, %to, "a gossip datagram was not sent");
                }
            }
        }
        total
    }

    fn refuse(&mut self, from: SocketAddr, refusal: Refusal) {
        self.stats.refuse(refusal);
        tracing::debug!(%from, reason = refusal.name(), "a gossip datagram was refused");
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

    /// The datagram that the library has decoded. None if the library dropped it.
    async fn arrived(&mut self, until: Instant) -> Option<anyhow::Result<RecvOutcome>> {
        if let Ok(arrived) = tokio::time::timeout_at(until, self.codec.recv()).await {
            return Some(arrived);
        }
        // If the process had no CPU for so long, the time is over before it sees what has arrived, so check
        // once more. Otherwise this datagram would be mistaken for the next one, and so on for all later
        // ones.
        tokio::task::yield_now().await;
        self.codec.recv().now_or_never()
    }

    /// Receives one datagram from the network, checks it, and passes it to the library.
    async fn admit(&mut self) {
        let (length, from) = match self.outside.recv_from(&mut self.buffer).await {
            Ok(received) => received,
            Err(error) => {
                add(&self.stats.socket_errors, 1);
                tracing::debug!(%error, "a gossip datagram was not received");
                return tokio::time::sleep(ERROR_PAUSE).await;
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
            Ok(_) => self.passed = Some((from, Instant::now() + LOOPBACK_WITHIN)),
            Err(error) => {
                add(&self.stats.socket_errors, 1);
                tracing::debug!(%error, "a gossip datagram could not be sent over loopback");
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

    async fn door() -> Door {
        let outside = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let doors =
            Doors { outside, secret: Secret::of(&["1"]), cluster: "c".to_owned(), stats: Arc::default() };
        doors.door().await.unwrap()
    }

    fn syn(cluster_id: &str) -> ChitchatEnvelope {
        let message = ChitchatMessage::Syn { cluster_id: cluster_id.to_owned(), digest: Default::default() };
        ChitchatEnvelope { version: ProtocolVersion::V1, message }
    }

    /// Sends a first message and completes the challenge, so that the message waits at the receiver's socket.
    async fn first_contact(sender: &mut Door, receiver: &mut Door, cluster_id: &str) {
        sender.send(receiver.local_addr().unwrap(), syn(cluster_id)).await.unwrap();
        receiver.admit().await;
        sender.admit().await;
    }

    #[tokio::test]
    async fn local_programs_cannot_bypass_authentication_through_the_loopback_socket() {
        let (mut sender, mut door) = (door().await, door().await);
        let mut local = Codec::open("127.0.0.1:0".parse().unwrap()).await.unwrap();
        local.send(door.codec.local_addr().unwrap(), syn("forged")).await.unwrap();
        first_contact(&mut sender, &mut door, "genuine").await;
        door.admit().await;
        assert_eq!(door.codec.recv().await.unwrap().envelope, syn("genuine"));
    }

    #[tokio::test]
    async fn a_datagram_is_its_senders_however_late_the_process_looks() {
        let (mut senders, mut door) = ([door().await, door().await], door().await);
        for sender in &mut senders {
            first_contact(sender, &mut door, "c").await;
            door.recv().await.unwrap();
        }
        let names = ["first", "second"];
        for (sender, name) in senders.iter_mut().zip(names) {
            sender.send(door.local_addr().unwrap(), syn(name)).await.unwrap();
        }
        door.admit().await;
        // The time for the way through loopback is over before anybody has looked.
        let (from, _) = door.passed.unwrap();
        door.passed = Some((from, Instant::now()));
        for (sender, name) in senders.iter().zip(names) {
            let received = door.recv().await.unwrap();
            assert_eq!((received.from_addr, received.envelope), (sender.local_addr().unwrap(), syn(name)));
        }
    }
}
