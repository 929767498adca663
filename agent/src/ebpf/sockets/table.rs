//! The socket table. Each event looks up the same socket about ten times in a row, so the last result is
//! cached.

use rustc_hash::FxHashMap;

use super::Key;
use super::socket::Socket;
use crate::ebpf::correlation::{Connection, Link};
use crate::ebpf::overload::{SocketLoad, SocketTable};

#[derive(Default)]
pub(super) struct Table {
    slots: FxHashMap<Key, usize>,
    sockets: Vec<Option<(Key, Socket)>>,
    /// Free slots.
    free: Vec<usize>,
    /// The most recently used slot. It may hold a different socket by now, so its key is checked.
    last: usize,
    /// Number of entries that are peers of datagram sockets.
    datagram_peers: usize,
}

impl Table {
    pub(super) fn get(&self, key: &Key) -> Option<&Socket> {
        let slot = self.slot(key)?;
        self.sockets.get(slot)?.as_ref().map(|(_, socket)| socket)
    }

    pub(super) fn get_mut(&mut self, key: &Key) -> Option<&mut Socket> {
        self.last = self.slot(key)?;
        self.sockets.get_mut(self.last)?.as_mut().map(|(_, socket)| socket)
    }

    pub(super) fn connection(&mut self, key: Key) -> Option<Connection<'_>> {
        Some(self.get_mut(&key)?.connection(key.socket))
    }

    pub(super) fn contains_key(&self, key: &Key) -> bool {
        self.slot(key).is_some()
    }

    pub(super) fn insert(&mut self, key: Key, socket: Socket) {
        let slot = self.slot(&key).or_else(|| self.free.pop()).unwrap_or(self.sockets.len());
        match self.sockets.get_mut(slot) {
            Some(free) => *free = Some((key, socket)),
            None => self.sockets.push(Some((key, socket))),
        }
        let is_new = self.slots.insert(key, slot).is_none();
        self.datagram_peers += usize::from(is_new && key.peer.is_some());
        self.last = slot;
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<Socket> {
        let slot = self.slots.remove(key)?;
        self.free.push(slot);
        self.datagram_peers -= usize::from(key.peer.is_some());
        self.sockets.get_mut(slot)?.take().map(|(_, socket)| socket)
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.slots.keys()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (Key, &mut Socket)> {
        self.sockets.iter_mut().flatten().map(|(key, socket)| (*key, socket))
    }

    pub(super) fn datagram_peers(&self) -> usize {
        self.datagram_peers
    }

    /// The links of the requests that a process is serving.
    pub(super) fn pending_requests(&self, pid: u32) -> impl Iterator<Item = Link> {
        let sockets = self.sockets.iter().flatten().map(|(_, socket)| socket);
        sockets
            .filter(move |socket| socket.pid == pid && socket.awaits_response() && !socket.is_client_now())
            .map(|socket| socket.links.current())
    }

    fn slot(&self, key: &Key) -> Option<usize> {
        match self.sockets.get(self.last) {
            Some(Some((known, _))) if known == key => Some(self.last),
            _ => self.slots.get(key).copied(),
        }
    }
}

impl SocketTable for Table {
    fn loads(&mut self) -> impl Iterator<Item = SocketLoad<'_>> {
        self.iter_mut().map(|(key, socket)| socket.load(key.socket))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ebpf::events::SocketEndpoints;
    use crate::ebpf::sockets::Moment;
    use metaflow_protocols::Transport;

    #[test]
    fn lookup_is_correct_regardless_of_cached_slot() {
        let address = "127.0.0.1:1".parse().expect("an address");
        let endpoints = SocketEndpoints { transport: Transport::Tcp, local: address, remote: address };
        let key = |socket| Key { socket, peer: None };
        let made = |flow| Socket::new(endpoints, true, flow, Moment { monotonic_ns: 0, wall_us: 0 });
        let mut table = Table::default();
        table.insert(key(1), made(1));
        table.insert(key(2), made(2));
        let flow = |table: &mut Table, socket| table.get_mut(&key(socket)).map(|socket| socket.flow_id);
        assert_eq!([1, 1, 2, 1].map(|socket| flow(&mut table, socket)), [1, 1, 2, 1].map(Some));
        assert_eq!(table.remove(&key(1)).map(|socket| socket.flow_id), Some(1));
        assert!(
            flow(&mut table, 1).is_none() && table.get(&key(1)).is_none() && !table.contains_key(&key(1))
        );
        table.insert(key(3), made(3));
        assert_eq!((flow(&mut table, 3), flow(&mut table, 1), table.len()), (Some(3), None, 2));
        table.insert(key(3), made(4));
        assert_eq!((flow(&mut table, 3), table.len(), table.sockets.len()), (Some(4), 2, 2));
        let mut keys: Vec<_> = table.iter_mut().map(|(key, _)| key.socket).collect();
        keys.sort_unstable();
        assert_eq!(keys, [2, 3]);
    }
}
