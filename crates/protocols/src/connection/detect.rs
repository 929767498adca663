//! Detects a flow's protocol from its first payloads, in either direction and even mid-connection.
//!
//! Bytes and attempts are bounded, so a flow with an unknown protocol soon costs nothing. Datagrams are still
//! checked occasionally because each is independent: an unknown one may be followed by a known one. Detection
//! is retried on connections after a while ([`Detector::for_retry`]), because the first attempt may have
//! landed in a long transfer.

use std::sync::Arc;

use crate::parser::{DetectionInput, Protocol, Recognition};
use crate::plugin::{self, Plugin};
use crate::{Direction, Registry, Segment, Transport};

/// Maximum number of payload bytes to check, and to buffer while they are inconclusive.
const PROBE_MAX: usize = 1024;
/// Detection gives up after this many unrecognized payloads.
const ATTEMPTS_MAX: u8 = 12;
/// Segments to check before the direction changes. Later ones are unlikely to start a message.
const ATTEMPTS_PER_TURN: u8 = 2;
/// Minimum interval between checks of later datagrams, however fast they arrive.
const RETRY_US: u64 = 100_000;

/// Result of checking a segment.
pub(super) enum DetectionResult {
    Nothing,
    /// The protocol is unknown and detection has given up. Returned only once.
    GaveUp,
    Protocol {
        protocol: Detected,
        from_client: bool,
    },
}

pub(super) enum Detected {
    Builtin(&'static Protocol),
    Plugin(Arc<Plugin>),
}

#[derive(Debug, Default)]
pub(super) struct Detector {
    /// Whether this is a retry, for which weak evidence is not enough even on well-known ports: among many
    /// payloads, some will match by chance.
    is_retry: bool,
    attempts: u8,
    turn: Option<Direction>,
    attempts_in_turn: u8,
    /// Time of the last unrecognized payload.
    last_attempt_us: u64,
    /// Buffered payload to the server and to the client.
    buffered: [BufferedPrefix; 2],
}

/// The start of a message that needs more bytes to be recognized.
#[derive(Debug, Default)]
pub(super) struct BufferedPrefix {
    bytes: Vec<u8>,
    timestamp: u64,
    tcp_seq: u32,
}

impl BufferedPrefix {
    /// The buffered bytes as a segment.
    pub(super) fn segment(&self, direction: Direction) -> Option<Segment<'_>> {
        (!self.bytes.is_empty()).then(|| Segment {
            timestamp: self.timestamp,
            direction,
            tcp_seq: self.tcp_seq,
            payload: &self.bytes,
            payload_length: self.bytes.len() as u32,
            gap: false,
            is_turn: false,
        })
    }
}

/// Retry schedule for protocol detection on a connection: ten seconds at first, then four times longer each
/// time.
#[derive(Debug, Clone, Copy, Default)]
pub struct DetectionRetry {
    count: u8,
    /// Unix time in microseconds.
    due: u64,
}

impl DetectionRetry {
    const FIRST_US: u64 = 10_000_000;
    /// The last retry comes after a month.
    const MAX: u8 = 10;

    /// Schedules the next retry after detection has failed.
    pub fn schedule(&mut self, now_us: u64) {
        self.due = now_us.saturating_add(Self::FIRST_US << (2 * self.count));
        self.count = (self.count + 1).min(Self::MAX);
    }

    pub fn is_due(&self, now_us: u64) -> bool {
        self.count > 0 && self.due <= now_us
    }

    pub fn is_retry(&self) -> bool {
        self.count > 0
    }
}

/// PROXY protocol signatures. A load balancer may send this header first to pass on the client's address.
const PROXY_V1: &[u8] = b"PROXY ";
const PROXY_V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Servers reject longer version 1 headers.
const PROXY_V1_MAX: usize = 107;

/// Length of the PROXY protocol header at the start of a connection, or 0 if there is none.
pub fn proxy_header(payload: &[u8]) -> usize {
    if payload.starts_with(PROXY_V1) {
        let line = &payload[..payload.len().min(PROXY_V1_MAX)];
        return memchr::memmem::find(line, b"\r\n").map_or(0, |end| end + 2);
    }
    match payload.strip_prefix(PROXY_V2) {
        // Version, address family and the length of what follows.
        Some([0x20..=0x2f, _, high, low, ..]) => {
            PROXY_V2.len() + 4 + usize::from(u16::from_be_bytes([*high, *low]))
        }
        _ => 0,
    }
}

impl Detector {
    /// Creates a detector for a connection on which detection has failed before.
    pub(super) fn for_retry() -> Self {
        Self { is_retry: true, ..Self::default() }
    }

    pub(super) fn is_retry(&self) -> bool {
        self.is_retry
    }

    pub(super) fn segment(
        &mut self,
        transport: Transport,
        server_port: u16,
        segment: &Segment<'_>,
    ) -> DetectionResult {
        if segment.payload.is_empty() {
            return DetectionResult::Nothing;
        }
        if self.turn != Some(segment.direction) {
            self.turn = Some(segment.direction);
            self.attempts_in_turn = 0;
        }
        let buffered = &mut self.buffered[segment.direction as usize];
        if segment.gap {
            buffered.bytes.clear();
        }
        let is_enough = self.attempts_in_turn >= ATTEMPTS_PER_TURN || self.attempts >= ATTEMPTS_MAX;
        // `wrapping_sub` ensures that a backward clock step does not delay the next check.
        let is_retry =
            transport == Transport::Udp && segment.timestamp.wrapping_sub(self.last_attempt_us) >= RETRY_US;
        if buffered.bytes.is_empty() && is_enough && !is_retry {
            return DetectionResult::Nothing;
        }
        let (mut joined, capacity) = (buffered.bytes.len(), PROBE_MAX.saturating_sub(buffered.bytes.len()));
        let added = &segment.payload[..segment.payload.len().min(capacity)];
        let cut =
            segment.payload.len() >= capacity || segment.payload.len() < segment.payload_length as usize;
        let last = cut || transport == Transport::Udp;
        let bytes = if joined == 0 {
            added
        } else {
            buffered.bytes.extend_from_slice(added);
            &buffered.bytes
        };
        let probe = DetectionInput { bytes, transport, well_known_port: false, last };
        let mut result = recognize(probe, server_port, !self.is_retry);
        if joined > 0 && result.1.is_none() {
            // The buffered bytes may be the tail of something else, so try the segment alone, requiring
            // strong evidence.
            let bytes = &segment.payload[..segment.payload.len().min(PROBE_MAX)];
            let alone = recognize(DetectionInput { bytes, ..probe }, server_port, false);
            if alone.1.is_some() {
                buffered.bytes.clear();
                (result, joined) = (alone, 0);
            }
        }
        match result {
            (Recognition::No, _) | (_, None) if last => self.fail(segment),
            (Recognition::More, _) => {
                if joined == 0 {
                    buffered.bytes.extend_from_slice(added);
                    (buffered.timestamp, buffered.tcp_seq) = (segment.timestamp, segment.tcp_seq);
                }
                DetectionResult::Nothing
            }
            (result, Some(protocol)) => {
                buffered.bytes.truncate(joined);
                let is_presumed_client =
                    result == Recognition::Either && segment.direction == Direction::ToServer;
                DetectionResult::Protocol {
                    protocol,
                    from_client: result == Recognition::Request || is_presumed_client,
                }
            }
            (_, None) => self.fail(segment),
        }
    }

    pub(super) fn into_buffered(self) -> [BufferedPrefix; 2] {
        self.buffered
    }

    fn fail(&mut self, segment: &Segment<'_>) -> DetectionResult {
        // The peer's bytes go too: if they were a request, it must not get a later response than this.
        self.buffered = Default::default();
        self.last_attempt_us = segment.timestamp;
        self.attempts_in_turn = self.attempts_in_turn.saturating_add(1);
        self.attempts = self.attempts.saturating_add(1);
        if self.attempts == ATTEMPTS_MAX { DetectionResult::GaveUp } else { DetectionResult::Nothing }
    }
}

/// Tries the candidates for this payload in order, and then the plugins. A definite match wins over a request
/// for more bytes. `trusts_port` is whether weak evidence is enough on a well-known port.
fn recognize(
    probe: DetectionInput<'_>,
    server_port: u16,
    trusts_port: bool,
) -> (Recognition, Option<Detected>) {
    let mut result = (Recognition::No, None);
    for (protocol, well_known_port) in Registry::installed().candidates(&probe, server_port, trusts_port) {
        match (protocol.recognize)(&DetectionInput { well_known_port, ..probe }) {
            Recognition::No => {}
            Recognition::More => result = (Recognition::More, None),
            found => return (found, Some(Detected::Builtin(protocol))),
        }
    }
    if plugin::has_protocols() && !Registry::installed().is_pinned(server_port) {
        match plugin::recognize(probe, server_port, trusts_port) {
            (Recognition::No, _) => {}
            (found, plugin) => return (found, plugin.map(Detected::Plugin)),
        }
    }
    result
}
