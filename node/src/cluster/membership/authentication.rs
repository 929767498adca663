//! Authenticates gossip datagrams with the cluster secret and rejects replays. It does no IO.
//!
//! A datagram is `kind, sender, receiver, sequence, payload, HMAC-SHA256`. The HMAC also covers the cluster
//! name. Nothing is parsed or answered before it has been verified. The payload is not encrypted.
//!
//! Replay protection uses no clock, because the clocks of nodes may be wrong. Each start of gossip has a
//! random ID. A node only accepts datagrams that name its current ID and have a higher sequence number than
//! the sender's previous one. A sender that does not know the ID yet receives it in a challenge and
//! retransmits. So a recorded datagram is useless against other nodes, later starts, and the same node.

use std::{
    collections::{HashMap, VecDeque},
    net::SocketAddr,
};

use anyhow::Context as _;

use crate::auth::cluster_secret::{Purpose, Secret};

/// Largest payload of a UDP datagram, and so the largest message of the gossip library.
pub(super) const DATAGRAM_BYTES_MAX: usize = 65_507;
const HEADER_BYTES: usize = 1 + 3 * 8;
const TAG_BYTES: usize = 32;
const PAYLOAD_BYTES_MAX: usize = DATAGRAM_BYTES_MAX - HEADER_BYTES - TAG_BYTES;
/// Peers that are remembered: four times the largest cluster.
const PEERS_MAX: usize = 4_096;
/// Messages that are kept for retransmission. Enough to greet all seeds at once.
const RECENT_MAX: usize = 128;

/// Datagram kinds. A message too large to fit with the header and tag is split into a head and a tail.
const WHOLE: u8 = 0;
const HEAD: u8 = 1;
const TAIL: u8 = 2;
const CHALLENGE: u8 = 3;

/// Why a datagram was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The sender has another secret or cluster name, or is not a node.
    Unauthenticated,
    /// It is a duplicate, or a later one has overtaken it.
    Replayed,
    /// It is authentic, but incomplete or in an unknown format.
    Undecodable,
}

impl Refusal {
    pub(super) const ALL: [Self; 3] = [Self::Unauthenticated, Self::Replayed, Self::Undecodable];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Unauthenticated => "unauthenticated",
            Self::Replayed => "replayed",
            Self::Undecodable => "undecodable",
        }
    }
}

/// What to do after a datagram has arrived.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Pass this message to the gossip library.
    Deliver(Vec<u8>),
    /// Send these datagrams.
    Send(SocketAddr, Vec<Vec<u8>>),
    Nothing,
}

/// Signs and verifies the datagrams of one start of gossip.
pub(super) struct Authenticator {
    secret: Secret,
    cluster: String,
    /// Never 0, which stands for an unknown receiver.
    id: u64,
    sequence: u64,
    /// The ID that was last seen at each address.
    receivers: HashMap<SocketAddr, u64>,
    senders: HashMap<u64, Sender>,
    /// Number of accepted datagrams; orders senders by their last activity.
    accepted: u64,
    /// Sequence number, destination and content of the latest messages.
    recent: VecDeque<(u64, SocketAddr, Vec<u8>)>,
}

#[derive(Default)]
struct Sender {
    sequence: u64,
    last_accepted: u64,
    /// The payload of the previous datagram, if that was a head.
    head: Option<Vec<u8>>,
}

impl Authenticator {
    pub(super) fn new(secret: Secret, cluster: String) -> anyhow::Result<Self> {
        let random = ring::rand::generate(&ring::rand::SystemRandom::new()).ok();
        let id = u64::from_be_bytes(random.context("failed to get random bytes")?.expose()).max(1);
        let (receivers, senders, recent) = Default::default();
        Ok(Self { secret, cluster, id, sequence: 0, receivers, senders, accepted: 0, recent })
    }

    /// Returns the datagrams that carry a message.
    pub(super) fn seal(&mut self, to: SocketAddr, message: &[u8]) -> Vec<Vec<u8>> {
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((self.sequence + 1, to, message.to_vec()));
        self.datagrams(self.receivers.get(&to).copied().unwrap_or(0), message)
    }

    /// Verifies a datagram.
    pub(super) fn open(&mut self, from: SocketAddr, datagram: &[u8]) -> Result<Action, Refusal> {
        let (signed, tag) = datagram.split_last_chunk::<TAG_BYTES>().ok_or(Refusal::Unauthenticated)?;
        if !self.secret.verify(Purpose::Gossip, &self.with_cluster(signed), tag) {
            return Err(Refusal::Unauthenticated);
        }
        let (header, payload) = signed.split_first_chunk::<HEADER_BYTES>().ok_or(Refusal::Undecodable)?;
        let (kind, numbers) = (header[0], header[1..].as_chunks().0);
        let [sender, receiver, sequence] = [0, 1, 2].map(|at| u64::from_be_bytes(numbers[at]));
        if receiver != self.id {
            if kind == CHALLENGE {
                return Err(Refusal::Replayed);
            }
            return Ok(Action::Send(from, vec![self.datagram(CHALLENGE, sender, &sequence.to_be_bytes())]));
        }
        let head = self.advance(sender, sequence, (kind == HEAD).then(|| payload.to_vec()))?;
        self.learn(from, sender);
        match (kind, head) {
            (WHOLE, _) => Ok(Action::Deliver(payload.to_vec())),
            (HEAD, _) => Ok(Action::Nothing),
            (TAIL, Some(head)) => Ok(Action::Deliver([&head, payload].concat())),
            (CHALLENGE, _) => Ok(self.retransmit(sender, payload)),
            _ => Err(Refusal::Undecodable),
        }
    }

    /// Records a sender's sequence number. Returns the head that directly precedes it, if any.
    fn advance(&mut self, id: u64, sequence: u64, head: Option<Vec<u8>>) -> Result<Option<Vec<u8>>, Refusal> {
        if self.senders.len() == PEERS_MAX && !self.senders.contains_key(&id) {
            let oldest = self.senders.values().map(|sender| sender.last_accepted).min();
            self.senders.retain(|_, sender| Some(sender.last_accepted) != oldest);
        }
        let sender = self.senders.entry(id).or_default();
        if sequence <= sender.sequence {
            return Err(Refusal::Replayed);
        }
        self.accepted += 1;
        let previous = std::mem::replace(sender, Sender { sequence, last_accepted: self.accepted, head });
        Ok(previous.head.filter(|_| previous.sequence + 1 == sequence))
    }

    fn learn(&mut self, address: SocketAddr, id: u64) {
        if self.receivers.len() == PEERS_MAX {
            // Challenges restore the entries that are still needed.
            self.receivers.clear();
        }
        self.receivers.insert(address, id);
    }

    /// Retransmits a challenged message, once. The challenge identifies it by sequence number, because a node
    /// may respond from a different address than it was contacted at.
    fn retransmit(&mut self, receiver: u64, challenged: &[u8]) -> Action {
        let position = self.recent.iter().position(|(sequence, ..)| sequence.to_be_bytes() == challenged);
        let Some((_, to, message)) = position.and_then(|at| self.recent.remove(at)) else {
            return Action::Nothing;
        };
        self.learn(to, receiver);
        Action::Send(to, self.datagrams(receiver, &message))
    }

    fn datagrams(&mut self, receiver: u64, message: &[u8]) -> Vec<Vec<u8>> {
        if message.len() <= PAYLOAD_BYTES_MAX {
            return vec![self.datagram(WHOLE, receiver, message)];
        }
        let (head, tail) = message.split_at(PAYLOAD_BYTES_MAX);
        vec![self.datagram(HEAD, receiver, head), self.datagram(TAIL, receiver, tail)]
    }

    fn datagram(&mut self, kind: u8, receiver: u64, payload: &[u8]) -> Vec<u8> {
        self.sequence += 1;
        let numbers = [self.id, receiver, self.sequence].map(u64::to_be_bytes);
        let mut datagram = [&[kind], numbers.as_flattened(), payload].concat();
        let tag = self.secret.sign(Purpose::Gossip, &self.with_cluster(&datagram));
        datagram.extend(tag.as_ref());
        datagram
    }

    /// Cluster names contain no NUL.
    fn with_cluster(&self, bytes: &[u8]) -> Vec<u8> {
        [self.cluster.as_bytes(), &[0], bytes].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

    fn node(secret: &str, cluster: &str) -> Authenticator {
        Authenticator::new(Secret::of(&[secret]), cluster.to_owned()).unwrap()
    }

    fn response(node: &mut Authenticator, datagram: &[u8]) -> Vec<u8> {
        let Ok(Action::Send(_, mut datagrams)) = node.open(ADDRESS, datagram) else { panic!("no answer") };
        datagrams.remove(0)
    }

    /// A sender and a receiver after their first message.
    fn pair() -> (Authenticator, Authenticator) {
        let (mut sender, mut receiver) = (node("1", "c"), node("1", "c"));
        let challenge = response(&mut receiver, &sender.seal(ADDRESS, b"first")[0]);
        let again = response(&mut sender, &challenge);
        assert_eq!(receiver.open(ADDRESS, &again), Ok(Action::Deliver(b"first".to_vec())));
        assert_eq!(sender.open(ADDRESS, &challenge), Err(Refusal::Replayed));
        (sender, receiver)
    }

    #[test]
    fn forged_and_altered_datagrams_are_refused() {
        let (mut sender, mut receiver) = pair();
        let genuine = sender.seal(ADDRESS, b"message").remove(0);
        let mut forged = [node("2", "c"), node("1", "d")].map(|mut other| other.seal(ADDRESS, b"x")).concat();
        for at in 0..genuine.len() {
            let mut altered = genuine.clone();
            altered[at] ^= 1;
            forged.extend([altered, genuine[..at].to_vec()]);
        }
        for datagram in forged {
            assert_eq!(receiver.open(ADDRESS, &datagram), Err(Refusal::Unauthenticated));
        }
        assert_eq!(receiver.open(ADDRESS, &genuine), Ok(Action::Deliver(b"message".to_vec())));
    }

    #[test]
    fn a_recorded_datagram_is_not_delivered_again_anywhere() {
        let (mut sender, mut receiver) = pair();
        let recorded = sender.seal(ADDRESS, b"message").remove(0);
        receiver.open(ADDRESS, &recorded).unwrap();
        assert_eq!(receiver.open(ADDRESS, &recorded), Err(Refusal::Replayed));
        // Another node, or the same one after a restart, only responds with a challenge.
        let mut other = node("1", "c");
        for _ in 0..2 {
            assert_eq!(response(&mut other, &recorded)[0], CHALLENGE);
        }
    }

    #[test]
    fn the_largest_message_arrives_in_two_datagrams() {
        let (mut sender, mut receiver) = pair();
        let message: Vec<u8> = (0..DATAGRAM_BYTES_MAX).map(|at| at as u8).collect();
        let [first, second] = [(); 2].map(|()| sender.seal(ADDRESS, &message));
        assert!(first.iter().all(|datagram| datagram.len() <= DATAGRAM_BYTES_MAX));
        assert_eq!(receiver.open(ADDRESS, &first[0]), Ok(Action::Nothing));
        assert_eq!(receiver.open(ADDRESS, &second[1]), Err(Refusal::Undecodable), "its head was lost");
        let third = sender.seal(ADDRESS, &message);
        assert_eq!(receiver.open(ADDRESS, &third[0]), Ok(Action::Nothing));
        assert_eq!(receiver.open(ADDRESS, &third[1]), Ok(Action::Deliver(message)));
    }
}
