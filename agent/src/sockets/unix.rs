//! Unix sockets: finds the two ends of a connection, and numbers their bytes, since they have no TCP sequence
//! numbers.
//!
//! An end is identified by its address in the kernel, which another socket may get once both ends are gone.
//! The kernel does not report when an end is closed. That shows when the other end reads the end of the
//! stream, when the address is used again, or by silence.
//!
//! Bytes are counted from the first transfer seen. Both ends of a connection begin with the same number, so
//! that their rows can be matched. If a transfer of one end is missed, the numbers differ from there on, and
//! the rows are not matched.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use super::socket::ClosedBy;
use super::{Call, Key, Sockets};
use crate::events::{Data, SocketEnds, UnixEnd, Way};
use crate::session::{SessionBox, Text};

/// A socket that was silent for this long is taken for closed. If it speaks again, it counts as new.
pub(super) const IDLE_NS: u64 = 60_000_000_000;
/// The same while there is no room for another socket.
const IDLE_WHEN_FULL_NS: u64 = 2_000_000_000;
/// A side that has finished sending may wait this long for the answer.
const ENDED_KEPT_NS: u64 = 2_000_000_000;
/// Unix sockets may take a quarter of the room, so that network connections are not crowded out.
const PART: usize = 4;
/// Most paths that may wait for the first transfer of their socket.
const NAMES_MAX: usize = 1_024;
/// Distance between the first numbers of two connections: the golden ratio, which spreads them evenly.
const SPREAD: u32 = 0x9e37_79b9;

/// One end of a connection.
struct End {
    ends: SocketEnds,
    said: UnixEnd,
    path: Box<str>,
    /// The number of the connection's first byte.
    first: u32,
    /// The socket at the other end, once it was seen.
    peer: Option<u64>,
    /// Bytes seen so far: sent, received.
    seen: [u32; 2],
    used: u64,
    /// Set when the stream has ended: the time at which the socket is forgotten.
    ended: Option<u64>,
}

pub(super) struct Unix {
    known: FxHashMap<u64, End>,
    places: FxHashMap<SocketEnds, u64>,
    names: FxHashMap<u64, Box<str>>,
    /// Sockets whose streams have ended, with the time at which they are forgotten, and which way the side
    /// spoke that ended them.
    ended: VecDeque<(u64, u64, Way)>,
    next: u32,
    /// When silent sockets were last removed to make room.
    cleared: u64,
}

impl Unix {
    pub(super) fn new(base: u64) -> Self {
        Self {
            known: FxHashMap::default(),
            places: FxHashMap::default(),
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
        self.names.insert(socket, text(path));
    }

    /// Ends both sockets soon, unless more transfers follow.
    pub(super) fn ended(&mut self, time: u64, socket: u64) {
        let due = time.saturating_add(ENDED_KEPT_NS);
        let peer = self.known.get(&socket).and_then(|end| end.peer);
        for (socket, by) in [(Some(socket), Way::In), (peer, Way::Out)] {
            if let Some(socket) = socket
                && let Some(end) = self.known.get_mut(&socket)
            {
                end.ended = Some(due);
                self.ended.push_back((due, socket, by));
            }
        }
    }

    pub(super) fn peer_pid(&self, socket: u64) -> u32 {
        self.known.get(&socket).map_or(0, |end| end.said.peer_pid)
    }

    /// The TCP port on which the same server usually listens, to guess the protocol; none if this is no Unix
    /// socket.
    pub(super) fn usual_port(&self, socket: u64) -> Option<u16> {
        self.known.get(&socket).map(|end| usual_port(&end.path))
    }

    /// Adds the socket's path to its sessions.
    pub(super) fn name(&self, socket: u64, sessions: &mut [SessionBox]) {
        let Some(end) = self.known.get(&socket) else { return };
        for session in sessions {
            session.texts.set(Text::SocketPath, &end.path);
        }
    }

    /// True if the socket was known.
    pub(super) fn forget(&mut self, socket: u64) -> bool {
        let Some(end) = self.known.remove(&socket) else { return false };
        if self.places.get(&end.ends) == Some(&socket) {
            self.places.remove(&end.ends);
        }
        true
    }

    /// Counts the bytes of a transfer and returns the number of the first.
    fn count(&mut self, time: u64, socket: u64, way: Way, length: u32) -> u32 {
        let Some(end) = self.known.get_mut(&socket) else { return 0 };
        (end.used, end.ended) = (time, None);
        let seen = &mut end.seen[usize::from(way == Way::In)];
        let before = *seen;
        *seen = before.wrapping_add(length);
        // Both ends agree on which of them has the lower address, so they number each direction alike.
        let is_from_lower = (way == Way::Out) == (end.ends.local < end.ends.remote);
        let first = if is_from_lower { end.first } else { end.first ^ 1 << 31 };
        // 0 means none.
        first.wrapping_add(before).max(1)
    }

    /// Sockets whose addresses are in use again, so that they must be gone: one with this socket's address,
    /// and one at the other end that belonged to another partner.
    fn outdated(&self, socket: u64, ends: &SocketEnds) -> [Option<u64>; 2] {
        let own = self.places.get(ends).copied().filter(|other| *other != socket);
        let peer = self.places.get(&mirrored(ends)).copied().filter(|other| {
            self.known.get(other).is_some_and(|end| end.peer.is_some_and(|peer| peer != socket))
        });
        [own, peer]
    }

    fn begin(&mut self, socket: u64, ends: SocketEnds, said: UnixEnd) {
        let peer = self.places.get(&mirrored(&ends)).copied();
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
        let end = End { ends, said, path, first, peer, seen: [0; 2], used: 0, ended: None };
        self.places.insert(ends, socket);
        self.known.insert(socket, end);
    }

    /// Sockets that were silent since this time.
    fn silent(&self, since: u64) -> Vec<u64> {
        self.known.iter().filter(|(_, end)| end.used < since).map(|(socket, _)| *socket).collect()
    }
}

impl Sockets {
    pub(super) fn unix_transfer(
        &mut self,
        time: u64,
        socket: u64,
        ends: SocketEnds,
        said: UnixEnd,
        data: &Data<'_>,
        out: &mut Vec<Call>,
    ) {
        let key = Key { socket, partner: None };
        let known = self.unix.known.get(&socket);
        let known = known.filter(|end| {
            let is_same_peer = end.ends == ends || ends.remote.ip().is_unspecified();
            end.said.inode == said.inode && is_same_peer
        });
        let ends = match known {
            Some(end) => end.ends,
            None => {
                self.end(key, out);
                for gone in self.unix.outdated(socket, &ends).into_iter().flatten() {
                    self.end(Key { socket: gone, partner: None }, out);
                }
                if !self.has_room_for_unix(time, out) {
                    self.counters.excess += 1;
                    return;
                }
                self.unix.begin(socket, ends, said);
                ends
            }
        };
        let number = self.unix.count(time, socket, data.way, data.length);
        let is_client = said.is_client.unwrap_or(data.way == Way::Out);
        self.carry(time, key, ends, number, Some(is_client), data, out);
        if !self.sockets.contains_key(&key) {
            self.unix.forget(socket);
        }
    }

    fn has_room_for_unix(&mut self, time: u64, out: &mut Vec<Call>) -> bool {
        let room = self.config.sockets_max / PART;
        if self.unix.known.len() >= room && time >= self.unix.cleared.saturating_add(IDLE_WHEN_FULL_NS) {
            self.unix.cleared = time;
            for socket in self.unix.silent(time.saturating_sub(IDLE_WHEN_FULL_NS)) {
                self.end(Key { socket, partner: None }, out);
            }
        }
        self.unix.known.len() < room
    }

    /// Ends the sockets whose streams have ended.
    pub(super) fn end_unix(&mut self, now_ns: u64, out: &mut Vec<Call>) {
        while let Some((due, socket, by)) =
            self.unix.ended.front().copied().filter(|(due, ..)| *due <= now_ns)
        {
            self.unix.ended.pop_front();
            if self.unix.known.get(&socket).is_some_and(|end| end.ended == Some(due)) {
                let key = Key { socket, partner: None };
                let closed_at = self.moment(due.saturating_sub(ENDED_KEPT_NS)).wall_us;
                if let Some(known) = self.sockets.get_mut(&key) {
                    known.closed_by = Some(ClosedBy { way: by, time_us: closed_at, tcp_seq: 0 });
                    self.threads.answered(known.asker, socket);
                }
                self.end(key, out);
            }
        }
    }
}

fn mirrored(ends: &SocketEnds) -> SocketEnds {
    SocketEnds { transport: ends.transport, local: ends.remote, remote: ends.local }
}

/// The path as programs show it: abstract ones begin with `@`.
fn text(path: &[u8]) -> Box<str> {
    match path {
        [0, name @ ..] => format!("@{}", String::from_utf8_lossy(name).trim_end_matches('\0')),
        path => {
            String::from_utf8_lossy(path.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
        }
    }
    .into()
}

/// Guesses the port by the usual names of servers' sockets; 0 for all others.
fn usual_port(path: &str) -> u16 {
    let name = path.rsplit('/').next().unwrap_or_default();
    if let Some(port) = name.strip_prefix(".s.PGSQL.") {
        return port.parse().unwrap_or(0);
    }
    let known = [("mysql", 3_306), ("mariadb", 3_306), ("redis", 6_379), ("valkey", 6_379)];
    known.into_iter().find(|(part, _)| name.contains(part)).map_or(0, |(_, port)| port)
}

#[cfg(test)]
mod tests;
