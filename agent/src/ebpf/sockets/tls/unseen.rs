//! Counts TLS connections whose plaintext no probe reports, because the program's TLS library is unsupported
//! or has no symbols.
//!
//! The processes are reported so that operators know what is missing. A connection that fails during the
//! handshake is not counted. One that sends no request after the handshake is counted, because the server's
//! session tickets look like a response.

use rustc_hash::FxHashMap;

use crate::ebpf::events::IoDirection;
use crate::ebpf::sockets::socket::Socket;

/// Direction changes until a request has its response: ClientHello, ServerHello, the end of the handshake
/// with the request, and the response.
const TURNS: u8 = 4;
/// Grace period for a probe to report plaintext. A library is found within a second, and its plaintext comes
/// with the next call.
const GRACE_PERIOD_US: u64 = 3_000_000;
/// Maximum number of processes waiting to be reported.
const PROCESSES_MAX: usize = 64;

/// Progress of the exchange on an encrypted connection.
#[derive(Debug, Default)]
pub(crate) struct UnseenTls {
    io_direction: Option<IoDirection>,
    turns: u8,
    is_counted: bool,
}

impl UnseenTls {
    /// Records an encrypted transfer.
    pub(crate) fn transfer(&mut self, io_direction: IoDirection) {
        if self.io_direction.replace(io_direction) != Some(io_direction) {
            self.turns = self.turns.saturating_add(1);
        }
    }

    /// Whether a connection of this age should be counted.
    pub(crate) fn is_due(&self, age_us: u64) -> bool {
        !self.is_counted && self.turns >= TURNS && age_us >= GRACE_PERIOD_US
    }
}

/// A count in total and by process.
#[derive(Debug, Default)]
pub(crate) struct ProcessCounts {
    pub(crate) total: u64,
    /// Not yet collected.
    pub(crate) by_process: FxHashMap<u32, u64>,
}

impl ProcessCounts {
    pub(super) fn add(&mut self, pid: u32) {
        self.total += 1;
        if self.by_process.len() < PROCESSES_MAX || self.by_process.contains_key(&pid) {
            *self.by_process.entry(pid).or_default() += 1;
        }
    }

    /// Counts a connection once if its plaintext was not observed.
    pub(in crate::ebpf::sockets) fn count_unseen(&mut self, socket: &mut Socket) {
        let unseen = &mut socket.unseen_tls;
        if !socket.is_tls || socket.parser.is_some() || unseen.is_counted || unseen.turns < TURNS {
            return;
        }
        unseen.is_counted = true;
        self.add(socket.pid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ebpf::sockets::tests::{GET, Host};

    const HELLO: &[u8] = &[0x16, 3, 1, 0, 5, 1, 2, 3, 4, 5];
    const RECORD: &[u8] = &[0x17, 3, 3, 0, 5];

    fn talk(host: &mut Host, socket: u64, turns: usize) {
        host.open(socket);
        for turn in 0..turns {
            let io_direction = if turn % 2 == 0 { IoDirection::Out } else { IoDirection::In };
            host.transfer(socket, 70, io_direction, if turn == 0 { HELLO } else { RECORD });
            host.transfer(socket, 70, io_direction, RECORD);
        }
    }

    #[test]
    fn unobserved_tls_connection_is_counted_once_with_its_process() {
        let mut host = Host::new();
        talk(&mut host, 1, 4);
        // This peer disconnects before responding.
        talk(&mut host, 2, 3);
        talk(&mut host, 3, 4);
        let entered = host.now();
        host.transfer(3, 70, IoDirection::Out, RECORD);
        host.plain(0xa, 70, IoDirection::Out, entered, GET);
        host.tick(1_000);
        assert!(host.sockets.take_unseen_tls().is_empty(), "its library may be found yet");
        host.tick(5_000);
        host.tick(7_000);
        assert_eq!(host.sockets.take_unseen_tls(), FxHashMap::from_iter([(7, 1)]));
        // A connection that closes within the grace period is counted on close.
        talk(&mut host, 4, 4);
        host.close(4);
        host.close(1);
        host.tick(8_000);
        assert_eq!(host.sockets.take_unseen_tls(), FxHashMap::from_iter([(7, 1)]));
        assert!(host.sockets.take_unseen_tls().is_empty());
    }
}
