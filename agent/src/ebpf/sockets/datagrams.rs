//! Infers a datagram's sender from the response to it.
//!
//! On an unconnected socket, the kernel reports a received datagram before it fills in the sender's address.
//! The response has an address, though, and query and response share a transaction ID
//! (`metaflow_protocols::transaction_id`). A received query is therefore held until its socket responds, and
//! a received response is attributed to the peer that was queried. Datagrams that match several peers, or
//! none in time, are dropped here; packet capture still sees them.
//!
//! The kernel temporarily ignores sockets that carry no known protocol, because a flood on one of them would
//! crowd out the records of others.

use std::collections::VecDeque;
use std::net::SocketAddr;

use metaflow_protocols::transaction_id;
use rustc_hash::FxHashMap;

use crate::ebpf::events::{Data, IoDirection, Task};
use crate::ebpf::verdict::{SocketVerdict, VerdictTarget, Verdicts};

/// Maximum number of held datagrams and of pending queries per socket, and maximum number of sockets.
const PER_SOCKET_MAX: usize = 64;
const SOCKETS_MAX: usize = 4_096;
/// How long a datagram or query waits for its response. By then the client has given up.
const TIMEOUT_NS: u64 = 10_000_000_000;
/// After this many consecutive datagrams with no known protocol, the kernel ignores the socket for
/// [`TIMEOUT_NS`].
const UNKNOWN_MAX: u32 = 64;

/// A received datagram awaiting its response.
#[derive(Debug)]
pub(super) struct HeldDatagram {
    pub(super) time: u64,
    task: Task,
    length: u32,
    payload: Vec<u8>,
    transaction: u64,
}

impl HeldDatagram {
    pub(super) fn data(&self) -> Data<'_> {
        Data { io_direction: IoDirection::In, task: self.task, length: self.length, payload: &self.payload }
    }
}

#[derive(Debug)]
struct SentQuery {
    time: u64,
    transaction: u64,
    peer: SocketAddr,
}

#[derive(Debug, Default)]
struct Entry {
    held: VecDeque<HeldDatagram>,
    queries: VecDeque<SentQuery>,
    used: u64,
    /// Datagrams with no known protocol since the last recognized one, and the identity of their socket.
    unknown: u32,
    identity: u32,
    /// Whether the kernel has a verdict to clear.
    has_verdict: bool,
}

#[derive(Debug, Default)]
pub(super) struct Datagrams(FxHashMap<u64, Entry>);

impl Datagrams {
    /// Returns a datagram's sender if it responds to one of the socket's earlier queries. Otherwise, holds
    /// the datagram until the socket responds.
    pub(super) fn received(&mut self, time: u64, socket: u64, data: &Data<'_>) -> Option<SocketAddr> {
        let transaction = transaction_id(data.payload)?;
        let entry = self.entry(time, socket)?;
        let fits = |queries: &SentQuery| {
            queries.transaction == transaction && queries.time.saturating_add(TIMEOUT_NS) > time
        };
        if let Some(queries) = remove_unique(&mut entry.queries, fits) {
            return Some(queries.peer);
        }
        let Data { io_direction: _, task, length, payload } = *data;
        push(&mut entry.held, HeldDatagram { time, task, length, payload: payload.to_vec(), transaction });
        None
    }

    /// Returns the held datagram that this outgoing one responds to. If there is none, records the outgoing
    /// one as a query.
    pub(super) fn sent(
        &mut self,
        time: u64,
        socket: u64,
        peer: SocketAddr,
        payload: &[u8],
    ) -> Option<HeldDatagram> {
        let transaction = transaction_id(payload)?;
        let entry = self.entry(time, socket)?;
        let fits = |held: &HeldDatagram| {
            held.transaction == transaction && held.time.saturating_add(TIMEOUT_NS) > time
        };
        let held = remove_unique(&mut entry.held, fits);
        if held.is_none() {
            push(&mut entry.queries, SentQuery { time, transaction, peer });
        }
        held
    }

    /// Counts datagrams with no known protocol. At the limit, the eBPF programs are set to ignore the socket.
    pub(super) fn record(&mut self, time: u64, target: VerdictTarget, is_known: bool, out: &mut Verdicts) {
        if is_known {
            if let Some(entry) = self.0.get_mut(&target.socket) {
                entry.unknown = 0;
            }
            return;
        }
        let Some(entry) = self.entry(time, target.socket) else { return };
        let before = if entry.identity == target.identity { entry.unknown } else { 0 };
        (entry.unknown, entry.identity) = (before.saturating_add(1), target.identity);
        if entry.unknown == UNKNOWN_MAX {
            entry.has_verdict = true;
            out.push((target, SocketVerdict::Ignore));
        }
    }

    /// Removes idle sockets and clears the kernel's verdict on those that it ignores.
    pub(super) fn sweep(&mut self, now: u64, out: &mut Verdicts) {
        self.0.retain(|socket, entry| {
            let is_kept = now.saturating_sub(entry.used) < TIMEOUT_NS;
            if !is_kept && entry.has_verdict {
                out.push((VerdictTarget { socket: *socket, identity: entry.identity }, SocketVerdict::Clear));
            }
            is_kept
        });
    }

    /// Resets the state after the kernel has lost its verdicts and no longer ignores any socket.
    pub(super) fn repeat_verdicts(&mut self) {
        for entry in self.0.values_mut() {
            entry.unknown = 0;
        }
    }

    fn entry(&mut self, time: u64, socket: u64) -> Option<&mut Entry> {
        if self.0.len() >= SOCKETS_MAX && !self.0.contains_key(&socket) {
            return None;
        }
        let entry = self.0.entry(socket).or_default();
        entry.used = time;
        Some(entry)
    }
}

/// Removes and returns the matching item if there is exactly one.
fn remove_unique<T>(queue: &mut VecDeque<T>, fits: impl Fn(&T) -> bool) -> Option<T> {
    let mut found = queue.iter().enumerate().filter(|(_, item)| fits(item)).map(|(at, _)| at);
    let (Some(at), None) = (found.next(), found.next()) else { return None };
    queue.remove(at)
}

fn push<T>(queue: &mut VecDeque<T>, item: T) {
    if queue.len() >= PER_SOCKET_MAX {
        queue.pop_front();
    }
    queue.push_back(item);
}

#[cfg(test)]
mod tests {
    use super::super::{Config, Sockets};
    use super::*;
    use crate::ebpf::events::{Event, SocketEndpoints};

    fn message(id: u8, is_answer: bool, name: u8) -> Vec<u8> {
        let flags = if is_answer { 0x81 } else { 1 };
        [&[0, id, flags, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, name, 0, 0, 1, 0, 1][..]].concat()
    }

    fn received(datagrams: &mut Datagrams, time: u64, payload: &[u8]) -> Option<SocketAddr> {
        let data = Data {
            io_direction: IoDirection::In,
            task: Task { pid: 1, thread: 1, coroutine: 0 },
            length: payload.len() as u32,
            payload,
        };
        datagrams.received(time, 7, &data)
    }

    #[test]
    fn peer_is_inferred_from_transaction_id() {
        let peer: SocketAddr = "10.0.0.1:4000".parse().unwrap();
        let mut datagrams = Datagrams::default();
        assert_eq!(received(&mut datagrams, 1, &message(1, false, b'a')), None);
        assert_eq!(received(&mut datagrams, 2, &message(2, false, b'a')), None);
        let held = datagrams.sent(3, 7, peer, &message(2, true, b'a')).unwrap();
        assert_eq!((held.time, held.payload), (2, message(2, false, b'a')));
        assert!(datagrams.sent(4, 7, peer, &message(1, true, b'b')).is_none(), "another question");
        assert!(datagrams.sent(5, 8, peer, &message(1, true, b'a')).is_none(), "another socket");
        assert!(datagrams.sent(6, 7, peer, &message(9, false, b'c')).is_none());
        assert_eq!(received(&mut datagrams, 7, &message(9, true, b'c')), Some(peer));
        assert_eq!(received(&mut datagrams, 8, &message(9, true, b'c')), None, "answered already");
    }

    #[test]
    fn ambiguous_or_late_matches_are_dropped_and_queue_is_bounded() {
        let peer: SocketAddr = "10.0.0.1:4000".parse().unwrap();
        let mut datagrams = Datagrams::default();
        for time in [1, 2] {
            assert_eq!(received(&mut datagrams, time, &message(1, false, b'a')), None);
        }
        assert!(datagrams.sent(3, 7, peer, &message(1, true, b'a')).is_none());
        received(&mut datagrams, 4, &message(3, false, b'a'));
        assert!(datagrams.sent(5 + TIMEOUT_NS, 7, peer, &message(3, true, b'a')).is_none());
        for id in 0..200 {
            received(&mut datagrams, 6 + TIMEOUT_NS, &message(id, false, b'z'));
        }
        assert_eq!(datagrams.0[&7].held.len(), PER_SOCKET_MAX);
        assert_eq!(received(&mut datagrams, 7, b"no message of DNS"), None);
        datagrams.sweep(7 + 2 * TIMEOUT_NS, &mut Vec::new());
        assert!(datagrams.0.is_empty());
    }

    fn carry(sockets: &mut Sockets, time: u64, socket: u64, count: u32, payload: &[u8]) -> Verdicts {
        let endpoints = SocketEndpoints {
            transport: metaflow_protocols::Transport::Udp,
            local: "10.0.0.2:4000".parse().unwrap(),
            remote: "10.0.0.1:53".parse().unwrap(),
        };
        let task = Task { pid: 1, thread: 1, coroutine: 0 };
        for _ in 0..count {
            let data = Data { io_direction: IoDirection::Out, task, length: payload.len() as u32, payload };
            let event = Event::Transfer { time, socket, endpoints, tcp_seq: 0, data };
            sockets.event(&event, &mut Vec::new());
        }
        sockets.tick(Some(time), &mut Vec::new());
        sockets.take_verdicts()
    }

    #[test]
    fn socket_with_unknown_protocol_is_temporarily_ignored() {
        const SECOND: u64 = 1_000_000_000;
        let config = Config {
            sockets_max: 100,
            parser_config: std::sync::Arc::default(),
            tls: true,
            correlation_id_base: 0,
        };
        let sockets = &mut Sockets::new(config);
        let target = VerdictTarget { socket: 7, identity: 4000 << 16 };
        let ignored = [(target, SocketVerdict::Ignore)];
        assert!(carry(sockets, SECOND, 7, UNKNOWN_MAX - 1, &[0xfe; 300]).is_empty());
        assert_eq!(carry(sockets, SECOND, 7, 10, &[0xfe; 300]), ignored);
        sockets.resend_verdicts();
        assert_eq!(carry(sockets, 3 * SECOND, 7, UNKNOWN_MAX + 10, &[0xfe; 300]), ignored);
        // A known datagram that was reported before the verdict arrived must not make it permanent.
        assert!(carry(sockets, 3 * SECOND, 7, 1, &message(1, false, b'a')).is_empty());
        assert!(carry(sockets, 12 * SECOND, 8, 2 * UNKNOWN_MAX, &message(1, false, b'a')).is_empty());
        assert_eq!(carry(sockets, 13 * SECOND, 8, 1, &[0xfe; 300]), [(target, SocketVerdict::Clear)]);
        assert_eq!(carry(sockets, 14 * SECOND, 7, UNKNOWN_MAX, &[0xfe; 300]), ignored);
        // A known protocol resets the count.
        assert!(carry(sockets, 15 * SECOND, 9, UNKNOWN_MAX - 1, &[0xfe; 300]).is_empty());
        assert!(carry(sockets, 16 * SECOND, 9, 1, &message(1, false, b'a')).is_empty());
        assert!(carry(sockets, 16 * SECOND, 9, UNKNOWN_MAX, &[0xfe; 300]).is_empty());
    }
}
