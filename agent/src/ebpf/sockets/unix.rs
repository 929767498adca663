//! Unix sockets: pairs the two sides of a connection and assigns synthetic sequence numbers to their bytes.
//!
//! A side is identified by its kernel address, which may be reused once both sides are gone. The kernel does
//! not report when a side is closed. That is inferred when the peer reads end-of-stream, when the address is
//! reused, or from an idle timeout.
//!
//! Bytes are counted from the first observed transfer. Both sides start at the same number so that their rows
//! can be matched. If one side's transfer is missed, the numbers diverge from then on and the rows are not
//! matched.

use std::collections::VecDeque;

use metaflow_protocols::{BoxedRequestRecord, Text};
use rustc_hash::FxHashMap;

use crate::ebpf::events::{IoDirection, SocketEndpoints, UnixSocketInfo};

/// A socket idle for this long is assumed closed. If it is used again, it counts as new.
pub(super) const IDLE_NS: u64 = 60_000_000_000;
/// Idle timeout while the table is full.
const IDLE_WHEN_FULL_NS: u64 = 2_000_000_000;
/// How long a side that has finished sending may wait for the response.
const ENDED_LINGER_NS: u64 = 2_000_000_000;
/// Unix sockets may use a quarter of the capacity, so that they do not crowd out network connections.
const CAPACITY_DIVISOR: usize = 4;
/// Maximum number of paths awaiting their socket's first transfer.
const NAMES_MAX: usize = 1_024;
/// Distance between the initial sequence numbers of consecutive connections: the golden ratio, which spreads
/// them evenly.
const SPREAD: u32 = 0x9e37_79b9;

/// One side of a connection.
struct UnixSide {
    endpoints: SocketEndpoints,
    reported: UnixSocketInfo,
    path: Box<str>,
    /// The connection's initial sequence number.
    first: u32,
    /// The peer socket, once it has been seen.
    peer: Option<u64>,
    /// Bytes seen so far: sent, received.
    seen: [u32; 2],
    used: u64,
    /// Set once the stream has ended: the time at which the socket is removed.
    ended: Option<u64>,
}

pub(super) struct Unix {
    known: FxHashMap<u64, UnixSide>,
    by_address: FxHashMap<SocketEndpoints, u64>,
    names: FxHashMap<u64, Box<str>>,
    /// Sockets whose streams have ended, with their removal time and the direction in which the closing side
    /// sends.
    ended: VecDeque<(u64, u64, IoDirection)>,
    next: u32,
    /// When idle sockets were last evicted to free capacity.
    cleared: u64,
}

impl Unix {
    pub(super) fn new(base: u64) -> Self {
        Self {
            known: FxHashMap::default(),
            by_address: FxHashMap::default(),
            names: FxHashMap::default(),
            ended: VecDeque::new(),
            next: base as u32,
            cleared: 0,
        }
    }

    pub(super) fn named(&mut self, socket: u64, path: &[u8]) {
        if self.names.len() >= NAMES_MAX {
            self.names.clear();
        }
        self.names.insert(socket, display_path(path));
    }

    /// Schedules both sockets for removal unless more transfers follow.
    pub(super) fn ended(&mut self, time: u64, socket: u64) {
        let due = time.saturating_add(ENDED_LINGER_NS);
        let peer = self.known.get(&socket).and_then(|end| end.peer);
        for (socket, by) in [(Some(socket), IoDirection::In), (peer, IoDirection::Out)] {
            if let Some(socket) = socket
                && let Some(end) = self.known.get_mut(&socket)
            {
                end.ended = Some(due);
                self.ended.push_back((due, socket, by));
            }
        }
    }

    pub(super) fn peer_pid(&self, socket: u64) -> u32 {
        self.known.get(&socket).map_or(0, |end| end.reported.peer_pid)
    }

    pub(super) fn inode(&self, socket: u64) -> u64 {
        self.known.get(&socket).map_or(0, |end| end.reported.inode)
    }

    /// The well-known TCP port of this kind of server, as a hint for protocol detection. `None` if this is
    /// not a Unix socket.
    pub(super) fn well_known_port(&self, socket: u64) -> Option<u16> {
        self.known.get(&socket).map(|end| well_known_port(&end.path))
    }

    /// Adds the socket's path to its request records.
    pub(super) fn name(&self, socket: u64, records: &mut [BoxedRequestRecord]) {
        let Some(end) = self.known.get(&socket) else { return };
        for record in records {
            record.texts.set(Text::SocketPath, &end.path);
        }
    }

    /// Removes a socket and returns whether it was tracked.
    pub(super) fn remove(&mut self, socket: u64) -> bool {
        let Some(end) = self.known.remove(&socket) else { return false };
        if self.by_address.get(&end.endpoints) == Some(&socket) {
            self.by_address.remove(&end.endpoints);
        }
        true
    }

    /// Counts a transfer's bytes and returns the sequence number of the first.
    pub(super) fn count(&mut self, time: u64, socket: u64, io_direction: IoDirection, length: u32) -> u32 {
        let Some(end) = self.known.get_mut(&socket) else { return 0 };
        (end.used, end.ended) = (time, None);
        let seen = &mut end.seen[usize::from(io_direction == IoDirection::In)];
        let before = *seen;
        *seen = before.wrapping_add(length);
        // Both sides agree on which has the lower address, so they number each direction identically.
        let is_from_lower =
            (io_direction == IoDirection::Out) == (end.endpoints.local < end.endpoints.remote);
        let first = if is_from_lower { end.first } else { end.first ^ 1 << 31 };
        // 0 means none.
        first.wrapping_add(before).max(1)
    }

    /// Returns the sockets that must be gone because their addresses have been reused: one with this socket's
    /// address, and one at the peer's address that was paired with a different socket.
    pub(super) fn outdated(&self, socket: u64, endpoints: &SocketEndpoints) -> [Option<u64>; 2] {
        let own = self.by_address.get(endpoints).copied().filter(|other| *other != socket);
        let peer = self.by_address.get(&mirrored(endpoints)).copied().filter(|other| {
            self.known.get(other).is_some_and(|end| end.peer.is_some_and(|peer| peer != socket))
        });
        [own, peer]
    }

    pub(super) fn begin(&mut self, socket: u64, endpoints: SocketEndpoints, reported: UnixSocketInfo) {
        let peer = self.by_address.get(&mirrored(&endpoints)).copied();
        let first = match peer.and_then(|peer| self.known.get_mut(&peer)) {
            Some(other) => {
                other.peer = Some(socket);
                other.first
            }
            None => {
                self.next = self.next.wrapping_add(SPREAD);
                self.next
            }
        };
        let path = self.names.remove(&socket).unwrap_or_default();
        let end = UnixSide { endpoints, reported, path, first, peer, seen: [0; 2], used: 0, ended: None };
        self.by_address.insert(endpoints, socket);
        self.known.insert(socket, end);
    }

    /// The endpoints of a tracked socket, unless its address now belongs to another one.
    pub(super) fn endpoints(
        &self,
        socket: u64,
        endpoints: &SocketEndpoints,
        reported: &UnixSocketInfo,
    ) -> Option<SocketEndpoints> {
        let end = self.known.get(&socket)?;
        let is_same_peer = end.endpoints == *endpoints || endpoints.remote.ip().is_unspecified();
        (end.reported.inode == reported.inode && is_same_peer).then_some(end.endpoints)
    }

    pub(super) fn is_full(&self, sockets_max: usize) -> bool {
        self.known.len() >= sockets_max / CAPACITY_DIVISOR
    }

    /// Returns the idle sockets to evict from a full table, or none if that was done recently.
    pub(super) fn evictable(&mut self, time: u64) -> Vec<u64> {
        if time < self.cleared.saturating_add(IDLE_WHEN_FULL_NS) {
            return Vec::new();
        }
        self.cleared = time;
        let since = time.saturating_sub(IDLE_WHEN_FULL_NS);
        self.known.iter().filter(|(_, end)| end.used < since).map(|(socket, _)| *socket).collect()
    }

    /// Returns the next socket that is due for removal, the time at which its stream ended, and the direction
    /// in which the closing side sends.
    pub(super) fn next_ended(&mut self, now_ns: u64) -> Option<(u64, u64, IoDirection)> {
        loop {
            let (due, socket, by) = self.ended.pop_front_if(|(due, ..)| *due <= now_ns)?;
            if self.known.get(&socket).is_some_and(|end| end.ended == Some(due)) {
                return Some((socket, due.saturating_sub(ENDED_LINGER_NS), by));
            }
        }
    }
}

fn mirrored(endpoints: &SocketEndpoints) -> SocketEndpoints {
    SocketEndpoints { transport: endpoints.transport, local: endpoints.remote, remote: endpoints.local }
}

/// Formats a path as programs display it: abstract paths start with `@`.
fn display_path(path: &[u8]) -> Box<str> {
    match path {
        [0, name @ ..] => format!("@{}", String::from_utf8_lossy(name).trim_end_matches('\0')),
        path => {
            String::from_utf8_lossy(path.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
        }
    }
    .into()
}

/// Guesses the port from the conventional names of server sockets; 0 for any other.
fn well_known_port(path: &str) -> u16 {
    let name = path.rsplit('/').next().unwrap_or_default();
    if let Some(port) = name.strip_prefix(".s.PGSQL.") {
        return port.parse().unwrap_or(0);
    }
    let known = [("mysql", 3_306), ("mariadb", 3_306), ("redis", 6_379), ("valkey", 6_379)];
    known.into_iter().find(|(part, _)| name.contains(part)).map_or(0, |(_, port)| port)
}

#[cfg(test)]
mod tests;
