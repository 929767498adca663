//! Recognizes TLS records by their first bytes, and tracks where they are in a connection. A request has the
//! sequence number of its first record, which must be the same on both sides for them to be matched.

use metaflow_protocols::is_tls;

use crate::ebpf::events::{Data, IoDirection};

const HEADER_BYTES: u32 = 5;
const HANDSHAKE: u8 = 0x16;
const APPLICATION_DATA: u8 = 0x17;
/// Offset of bytes that are random in a hello and ciphertext in any encrypted record.
const FINGERPRINT_AT: usize = 13;
/// These bytes of a HelloRetryRequest, whose random is a constant (RFC 8446, section 4.1.3).
const RETRY_REQUEST: [u8; 8] = [0xad, 0x74, 0xe5, 0x9a, 0x61, 0x11, 0xbe, 0x1d];
/// The lengths of a TLS 1.3 Finished record with SHA-256 and with SHA-384, without its header.
const FINISHED_BYTES: [u8; 2] = [53, 69];
const CHANGE_CIPHER_SPEC: [u8; 6] = [0x14, 3, 3, 0, 1, 1];
/// Size of the buffer in which OpenSSL collects a handshake's records.
const FLIGHT_MAX: u32 = 4_096;

/// Whether this is a ClientHello or a ServerHello, with which a session begins.
pub(super) fn is_hello(record: &[u8]) -> bool {
    matches!(record, [HANDSHAKE, 3, _, _, _, 1 | 2, 0, _, _, 3, ..])
}

/// A value that no other record has. `None` for records that are the same in many sessions, such as an
/// unencrypted certificate.
pub(super) fn fingerprint(record: &[u8]) -> Option<u64> {
    let bytes = *record.get(FINGERPRINT_AT..)?.first_chunk()?;
    let is_unique =
        (is_hello(record) && bytes != RETRY_REQUEST) || record.starts_with(&[APPLICATION_DATA, 3]);
    is_unique.then(|| u64::from_ne_bytes(bytes))
}

/// The sequence numbers of a connection's records, for library calls that do not use the socket themselves.
#[derive(Debug, Default)]
pub(crate) struct RecordPositions {
    /// The first record of the last read that began with one.
    received: u32,
    /// Whether that read began with a ClientHello, apart from a ChangeCipherSpec.
    follows_client_hello: bool,
    /// The next byte that will be encrypted.
    next: u32,
    /// When the library call that encrypted last began, and its first record.
    call: (u64, u32),
    /// Bytes that this call may still hold in its handshake buffer.
    flight: u32,
}

impl RecordPositions {
    pub(crate) fn on_transfer(&mut self, tcp_seq: u32, data: &Data<'_>) {
        if data.io_direction == IoDirection::Out {
            self.next = tcp_seq.wrapping_add(data.length);
        } else if is_tls(data.payload) {
            // A first request may arrive together with the ChangeCipherSpec and Finished records.
            let handshake = match *data.payload {
                [0x14, 3, _, 0, 1, 1, _, 3, _, high, low, ..] => {
                    2 * HEADER_BYTES + 1 + u32::from(u16::from_be_bytes([high, low]))
                }
                // After a HelloRetryRequest, the ChangeCipherSpec has come before the second hello.
                [APPLICATION_DATA, 3, _, 0, length, ..]
                    if self.follows_client_hello && FINISHED_BYTES.contains(&length) =>
                {
                    HEADER_BYTES + u32::from(length)
                }
                _ => 0,
            };
            let record = data.payload.strip_prefix(&CHANGE_CIPHER_SPEC).unwrap_or(data.payload);
            self.follows_client_hello = matches!(record, [HANDSHAKE, 3, _, _, _, 1, ..]);
            self.received = tcp_seq.wrapping_add(handshake);
        }
    }

    /// Records ciphertext from the library call that began at `entered`.
    pub(super) fn on_encrypted(&mut self, entered: u64, length: u32) {
        if self.call.0 != entered {
            (self.call, self.flight) = ((entered, self.next), 0);
        }
        // Handshake records are output twice: one by one into a buffer, and then together.
        if length == self.flight && length <= FLIGHT_MAX {
            // A call that completes the handshake, as in Node.js, puts its plaintext after these records.
            (self.flight, self.call.1) = (0, self.next);
        } else {
            self.flight = self.flight.saturating_add(length);
            self.next = self.next.wrapping_add(length);
        }
    }

    /// The sequence number for the plaintext of the library call that began at `entered`.
    pub(super) fn of_call(&self, entered: u64, io_direction: IoDirection) -> u32 {
        match io_direction {
            IoDirection::In => self.received,
            IoDirection::Out if self.call.0 == entered => self.call.1,
            IoDirection::Out => self.next,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ebpf::events::Task;

    #[test]
    fn a_first_request_follows_the_finished_record_after_a_second_hello() {
        let mut positions = RecordPositions::default();
        let mut receive = |tcp_seq, head: &[u8]| {
            let (task, payload) = (Task { pid: 1, thread: 1, coroutine: 0 }, [head, &[0; 32]].concat());
            let data = Data { io_direction: IoDirection::In, task, length: 300, payload: &payload };
            positions.on_transfer(tcp_seq, &data);
            positions.of_call(0, IoDirection::In)
        };
        receive(0, &[&CHANGE_CIPHER_SPEC[..], &[HANDSHAKE, 3, 3, 1, 33, 1, 0, 1, 29, 3, 3]].concat());
        let record = [APPLICATION_DATA, 3, 3, 0, 69];
        assert_eq!(receive(300, &record), 374);
        assert_eq!(receive(600, &record), 600, "a request of the same length");
    }
}
