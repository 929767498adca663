//! The wire protocol between agents and nodes: messages and their limits.
//!
//! The messages are generated from `proto/metaflow.proto`. This crate adds batch building, encoding and
//! decoding, and the limits that both sides enforce. The meaning of the columns is defined in
//! `metaflow-schema`.

mod batch;
mod builder;
mod codec;
mod columns;
mod limits;

pub use batch::{MalformedBatch, check_header, decode_batch, encode_batch, seq};
pub use builder::{Array, BatchBuilder, ColumnName, Element, Layout, Map, Value};
pub use columns::{Columns, from_zigzag, zigzag};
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

/// This release's protocol version. It is incremented when messages change meaning, so that each side knows
/// what its peer supports.
pub const PROTOCOL_VERSION: u32 = 1;

/// The oldest version that nodes of this release accept: that of the previous release, if there is one.
pub const PROTOCOL_VERSION_OLDEST: u32 = 1;

/// Whether nodes of this release support agents with this protocol version.
pub const fn is_supported_version(version: u32) -> bool {
    version >= PROTOCOL_VERSION_OLDEST && version <= PROTOCOL_VERSION
}

/// Header on a rejected batch stream. It holds the agent ID that the node does not know, or that belongs to
/// another machine. The agent resends the batches with that ID under its own.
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

/// A one-line description of unparsed traffic: `TLS: connection that cannot be read (Shop)`.
pub fn describe_unparsed(unread: &Unread) -> String {
    let Unread { protocol, reason, program, count: _ } = unread;
    let before = if protocol.is_empty() { "" } else { ": " };
    let program = if program.is_empty() { String::new() } else { format!(" ({program})") };
    format!("{protocol}{before}{reason}{program}")
}

/// Maximum compressed payload of a batch. Bounds the memory that one message takes in a node.
pub const BATCH_BYTES_MAX: usize = 4 << 20;

/// Maximum decompressed payload of a batch. Decompression stops here, which defuses zip bombs.
pub const COLUMNS_BYTES_MAX: usize = 32 << 20;

/// Maximum growth of a batch when shared strings are copied into each row; see [`shared_text_bytes_max`].
pub const TEXT_BYTES_MAX: usize = 4 << 20;

/// Maximum number of rows per batch.
pub const BATCH_ROWS_MAX: u32 = 100_000;

/// Maximum number of array and map elements per batch. A map entry counts as two.
pub const BATCH_ELEMENTS_MAX: u32 = 1 << 20;

/// Maximum gRPC message size on both sides: a full batch plus its envelope.
pub const MESSAGE_BYTES_MAX: usize = BATCH_BYTES_MAX + 64 * 1024;

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn clone_machine_id_maps_back_to_the_host() {
        let check = |machine_id: &str, expected| assert_eq!(host_machine_id(machine_id), expected);
        check(&format!("0123~{:024x}", 0xfe), "0123");
        check("0123", "0123");
        check("web~7", "web~7");
        check("", "");
    }

    #[test]
    fn steady_state_heartbeat_is_under_64_bytes() {
        let heartbeat = Heartbeat {
            config_version: u64::MAX,
            spool_bytes: 1 << 40,
            memory_bytes: 1 << 36,
            cpu_percent: 10_000,
            sent_us: 1 << 48,
            ..Default::default()
        };
        let request = SyncRequest { body: Some(sync_request::Body::Heartbeat(heartbeat)) };
        let reply = HeartbeatReply {
            spread_ms: 3_000,
            next_ms: 3_000,
            sent_us: 1 << 48,
            time_us: 1 << 51,
            sender_warnings: vec![],
        };
        let reply = SyncResponse { body: Some(sync_response::Body::Heartbeat(reply)) };
        // gRPC adds a 5-byte prefix, and HTTP/2 a 9-byte frame header.
        assert!(request.encoded_len() + 5 + 9 < 64, "{}", request.encoded_len());
        assert!(reply.encoded_len() + 5 + 9 < 64, "{}", reply.encoded_len());
    }
}
