//! Estimates how much of the end of a TLS connection no probe has reported as plaintext.
//!
//! A response that lacks its end has broken off only if nothing more was sent. The rest may instead be unread
//! in the library or the kernel, or have bypassed the library, as with `sendfile` and kernel TLS.

use crate::ebpf::events::IoDirection;

/// In TLS 1.3: one record's framing and tag (22), a `close_notify` (24) and the FIN. An unread last chunk of
/// HTTP in its own record is more than this.
const RECEIVED_OVERHEAD: u32 = 47;
/// The same for TLS 1.2. Further records add at most a fortieth, since Go's are the smallest at 1.2 KB.
const SENT_OVERHEAD: u32 = 61;
const SENT_OVERHEAD_DIVISOR: u32 = 40;

/// For each direction, the sequence number of the last run of records and the plaintext that it yielded.
#[derive(Debug, Default)]
pub(crate) struct Tails {
    sent: (u32, u32),
    received: Option<(u32, u32)>,
}

impl Tails {
    /// A library reads from the socket when it has no plaintext left.
    pub(crate) fn on_read(&mut self, tcp_seq: u32) {
        self.received = self.received.filter(|(_, plaintext)| *plaintext == 0).or(Some((tcp_seq, 0)));
    }

    pub(crate) fn on_plaintext(&mut self, io_direction: IoDirection, tcp_seq: u32, length: u32) {
        match (io_direction, &mut self.received) {
            (IoDirection::Out, _) if self.sent.0 == tcp_seq => {
                self.sent.1 = self.sent.1.saturating_add(length)
            }
            (IoDirection::Out, _) => self.sent = (tcp_seq, length),
            (IoDirection::In, Some((_, plaintext))) => *plaintext = plaintext.saturating_add(length),
            (IoDirection::In, None) => {}
        }
    }

    /// How much plaintext may be unseen before the sequence number `end`. 0 if overhead explains the rest.
    pub(crate) fn unseen_max(&self, io_direction: IoDirection, end: u32) -> Option<u32> {
        let ((start, plaintext), overhead) = match io_direction {
            IoDirection::Out => (self.sent, SENT_OVERHEAD + self.sent.1 / SENT_OVERHEAD_DIVISOR),
            IoDirection::In => (self.received?, RECEIVED_OVERHEAD),
        };
        let rest = end.wrapping_sub(start).saturating_sub(plaintext);
        Some(if rest <= overhead { 0 } else { rest })
    }
}
