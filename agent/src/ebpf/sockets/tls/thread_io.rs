//! The recent socket transfers of each thread or coroutine, by which TLS plaintext is matched to its socket.

use super::TlsSessionId;
use crate::ebpf::events::IoDirection;

/// Transfers tracked per worker. A TLS library call reads a header and a body, or writes once.
const RECENT_TRANSFERS: usize = 8;

/// Length of a TLS record header: type, version and length.
const RECORD_HEAD: u32 = 5;

/// A socket transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SocketTransfer {
    pub(crate) time: u64,
    pub(crate) socket: u64,
    pub(crate) is_out: bool,
    pub(crate) tcp_seq: u32,
    pub(crate) length: u32,
}

#[derive(Debug, Default)]
pub(crate) struct ThreadIo {
    /// The socket of the plaintext that it last read or wrote, or 0 if none. Another coroutine may do the
    /// encrypted transfers.
    pub(super) plaintext_socket: u64,
    /// Sessions of libraries such as rustls whose plaintext is held until the thread writes to a socket.
    pub(super) sending: Vec<TlsSessionId>,
    /// The TLS sockets that had no session when they were read, most recent first, or 0.
    pub(super) unclaimed: [u64; RECENT_TRANSFERS],
    transfers: [SocketTransfer; RECENT_TRANSFERS],
    count: usize,
}

impl ThreadIo {
    pub(crate) fn record(&mut self, transfer: SocketTransfer) {
        self.transfers[self.count % RECENT_TRANSFERS] = transfer;
        self.count += 1;
    }

    pub(crate) fn record_unclaimed(&mut self, socket: u64) {
        let at = self.unclaimed.iter().position(|known| *known == socket).unwrap_or(RECENT_TRANSFERS - 1);
        self.unclaimed[..=at].rotate_right(1);
        self.unclaimed[0] = socket;
    }

    /// The socket that it used last.
    pub(crate) fn last_socket(&self) -> Option<u64> {
        if self.plaintext_socket == 0 { Some(self.last()?.socket) } else { Some(self.plaintext_socket) }
    }

    /// The transfers in this time range, oldest first.
    fn between(&self, from: u64, to: u64) -> impl Iterator<Item = &SocketTransfer> {
        let first = self.count.saturating_sub(RECENT_TRANSFERS);
        (first..self.count)
            .map(|at| &self.transfers[at % RECENT_TRANSFERS])
            .filter(move |transfer| (from..=to).contains(&transfer.time))
    }

    pub(crate) fn last(&self) -> Option<&SocketTransfer> {
        self.count.checked_sub(1).map(|at| &self.transfers[at % RECENT_TRANSFERS])
    }

    /// The most recent read.
    pub(super) fn last_read(&self) -> Option<&SocketTransfer> {
        let first = self.count.saturating_sub(RECENT_TRANSFERS);
        (first..self.count)
            .rev()
            .map(|at| &self.transfers[at % RECENT_TRANSFERS])
            .find(|transfer| !transfer.is_out)
    }

    /// Finds the transfer that carried the plaintext returned by a TLS library. For sent data, this is the
    /// call's first transfer. For received data, the call may first have done a handshake or read other
    /// records, so it is the last record's header if headers are read separately, and otherwise the first
    /// transfer.
    pub(super) fn carrier(&self, from: u64, to: u64, io_direction: IoDirection) -> Option<SocketTransfer> {
        let is_out = io_direction == IoDirection::Out;
        let mut fitting = self.between(from, to).filter(|transfer| transfer.is_out == is_out);
        let first = fitting.next();
        let head =
            first.into_iter().chain(fitting).filter(|transfer| !is_out && transfer.length == RECORD_HEAD);
        head.last().or(first).or_else(|| self.between(from, to).next()).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_is_matched_with_the_last_record_header_read() {
        let carrier = |lengths: &[(bool, u32)], io_direction| {
            let mut thread = ThreadIo::default();
            for (at, (is_out, length)) in lengths.iter().enumerate() {
                let (time, tcp_seq) = (at as u64, at as u32);
                thread.record(SocketTransfer { time, socket: 1, is_out: *is_out, tcp_seq, length: *length });
            }
            thread.carrier(0, 100, io_direction).map(|transfer| transfer.tcp_seq)
        };
        // A handshake, followed by the request in two parts.
        let on_read = [
            (false, 5),
            (false, 300),
            (true, 900),
            (false, 5),
            (false, 60),
            (false, 5),
            (false, 80),
            (false, 9),
        ];
        assert_eq!(carrier(&on_read, IoDirection::In), Some(5));
        // Many records in one read, then the rest of the last one.
        assert_eq!(carrier(&[(false, 4_000), (false, 100)], IoDirection::In), Some(0));
        assert_eq!(carrier(&[(true, 5), (true, 16_000)], IoDirection::Out), Some(0));
        assert_eq!(carrier(&[(true, 5)], IoDirection::In), Some(0));
        assert_eq!(carrier(&[], IoDirection::In), None);
    }
}
