//! The messages that agents and nodes exchange, and their limits.
//!
//! The messages are generated from `proto/metaflow.proto`. This crate adds the conversion of rows to batches
//! and back, and the limits that both sides enforce. It does not know what the columns mean;
//! `metaflow-schema` does.

mod batch;
mod codec;
mod columns;
mod limits;

pub use batch::{MalformedBatch, open, seal, seq};
pub use columns::{Columns, Field, from_zigzag, zigzag};
pub use limits::{list_bytes_max, shared_text_bytes_max, text_bytes_max};

#[allow(
    clippy::all,
    clippy::too_many_lines,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
mod generated {
    tonic::include_proto!("metaflow.v1");
}
pub use generated::*;

/// Version of the protocol of this release. It rises when messages get a new meaning, so that each side knows
/// what the other one understands:
/// 1. identity, facts, heartbeats, batches with two acknowledgements.
/// 2. agents keep their id on every node and learn which nodes they belong to; batches tell that they are
///    repeated.
pub const PROTOCOL_VERSION: u32 = 2;

/// The oldest version that a node of this release answers: that of the previous release.
pub const PROTOCOL_VERSION_OLDEST: u32 = 1;

/// Whether a node of this release understands agents with this version.
pub const fn is_spoken(version: u32) -> bool {
    version >= PROTOCOL_VERSION_OLDEST && version <= PROTOCOL_VERSION
}

/// Header of a refused stream of batches: the id that the node does not know, or knows as that of another
/// machine. The agent sends batches under this id again under its own.
pub const UNKNOWN_AGENT: &str = "metaflow-unknown-agent";

/// Length of the key that an agent's identity is derived from.
pub const AGENT_KEY_BYTES: usize = 32;

/// Hexadecimal digits of the key's fingerprint in an identity, `<machine ID>~<fingerprint>`. Forging an
/// identity takes a second preimage of these 96 bits.
pub const FINGERPRINT_DIGITS: usize = 24;

/// The machine ID in an agent's identity, which clones have in common.
pub fn host_machine_id(machine_id: &str) -> &str {
    let is_added =
        |end: &str| end.len() == FINGERPRINT_DIGITS && end.bytes().all(|byte| byte.is_ascii_hexdigit());
    machine_id.rsplit_once('~').filter(|(_, end)| is_added(end)).map_or(machine_id, |(of_host, _)| of_host)
}

/// What is not read, in one line: `TLS: connection that cannot be read (Shop)`.
pub fn unread_name(unread: &Unread) -> String {
    let Unread { protocol, reason, program, count: _ } = unread;
    let before = if protocol.is_empty() { "" } else { ": " };
    let program = if program.is_empty() { String::new() } else { format!(" ({program})") };
    format!("{protocol}{before}{reason}{program}")
}

/// Largest compressed payload of one batch. It limits the memory that one message takes in a node.
pub const BATCH_BYTES_MAX: usize = 4 << 20;

/// Largest decompressed payload of one batch. Decompression stops there, so that a zip bomb does no harm.
pub const COLUMNS_BYTES_MAX: usize = 32 << 20;

/// Most bytes that a batch may grow by when rows that share a text get copies of it, see
/// [`shared_text_bytes_max`].
pub const TEXT_BYTES_MAX: usize = 4 << 20;

/// Most rows in one batch.
pub const BATCH_ROWS_MAX: u32 = 100_000;

/// Largest gRPC message either side accepts: a full batch and its envelope.
pub const MESSAGE_BYTES_MAX: usize = BATCH_BYTES_MAX + 64 * 1024;

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    /// Every agent sends a heartbeat each second, so its size matters where there are many agents.
    #[test]
    fn a_clone_shows_the_machine_id_of_its_host() {
        let check = |machine_id: &str, expected| assert_eq!(host_machine_id(machine_id), expected);
        check(&format!("0123~{:024x}", 0xfe), "0123");
        check("0123", "0123");
        check("web~7", "web~7");
        check("", "");
    }

    #[test]
    fn a_heartbeat_of_an_agent_whose_configuration_is_unchanged_has_less_than_64_bytes() {
        let heartbeat = Heartbeat {
            config_version: u64::MAX,
            spool_bytes: 1 << 40,
            memory_bytes: 1 << 36,
            cpu_percent: 10_000,
            ..Default::default()
        };
        let request = SyncRequest { body: Some(sync_request::Body::Heartbeat(heartbeat)) };
        let reply = HeartbeatReply { spread_ms: 3_000, next_ms: 3_000 };
        let reply = SyncResponse { body: Some(sync_response::Body::Heartbeat(reply)) };
        // gRPC puts five bytes before a message, HTTP/2 nine before those.
        assert!(request.encoded_len() + 5 + 9 < 64, "{}", request.encoded_len());
        assert!(reply.encoded_len() + 5 + 9 < 64, "{}", reply.encoded_len());
    }
}
