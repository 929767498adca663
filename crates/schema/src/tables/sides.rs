//! Batch fields that describe each row's client and server. The labeler resolves all tags from them.

use crate::{
    column::{BatchField, Declared, Encoding, Field, SIDES, columns},
    enums::TunnelType,
    tags::RowSide,
};

/// Addresses, as indexes into the batch's address list. Server-only tables have no client address.
pub const CLIENT_IP: Field = SIDES + 1;
pub const SERVER_IP: Field = SIDES + 2;
pub const SERVER_PORT: Field = SIDES + 3;
/// Process IDs on the agent's host, or 0 if the process is unknown or on another host.
pub const CLIENT_PID: Field = SIDES + 4;
pub const SERVER_PID: Field = SIDES + 5;
/// IANA protocol number.
pub const PROTOCOL: Field = SIDES + 6;
/// The observation point.
pub const OBSERVATION_POINT: Field = SIDES + 7;
pub const INTERFACE: Field = SIDES + 8;
pub(super) const START_SECOND: Field = SIDES + 9;
/// An [`Origin`](crate::origin::Origin), on rows from third-party telemetry.
pub const ORIGIN: Field = SIDES + 14;
/// The address that the client connected to, if the agent's host translated it. Otherwise the port is 0.
pub const DIALED_IP: Field = SIDES + 15;
pub const DIALED_PORT: Field = SIDES + 16;
/// The process that a [`RowSide::Process`] row describes.
pub const PID: Field = 1;

/// The `client_key` of traffic that cannot leave its host.
pub const LOOPBACK_CLIENT_KEY: u32 = 0;
/// The `client_key` of a row that merges several clients.
pub const ANY_CLIENT_KEY: u32 = 1;
/// By how many seconds two hosts' timestamps for one request may differ. Per-minute tables keep this many
/// seconds at both ends of a minute in separate rows.
pub const BOUNDARY_SECONDS: u32 = 2;

/// The keys by which queries match different observations of the same traffic.
pub(super) const LINK: &[Declared] = columns! {
    /// hash of the server's address, port and protocol on the wire
    10 => server_key: U64 Plain, "ZSTD(1)";
    /// hash of the client's address on the wire
    11 => client_key: U32 Plain, "ZSTD(1)";
    /// server_key after NAT, if the observing host forwards the connection to another host
    12 => relay_server_key: U64 Plain, "ZSTD(1)";
    /// client_key after NAT, if the observing host forwards the connection to another host
    13 => relay_client_key: U32 Plain, "ZSTD(1)";
};

/// The outermost tunnel in which a row's packets were captured.
pub(super) const TUNNEL: &[Declared] = columns! {
    /// tunnel in which the packets were captured
    30 => tunnel_type: U8 Enum(TunnelType::VALUES);
    /// VNI, GRE key or ERSPAN session ID
    31 => tunnel_id: U32 Plain, "ZSTD(1)";
};

/// That tunnel's outer addresses, which only logs have.
pub(super) const TUNNEL_ENDPOINTS: &[Declared] = columns! {
    /// tunnel endpoint on the client's side; for ERSPAN, the mirroring device
    32 => tunnel_ip_0: Ip Plain;
    /// tunnel endpoint on the server's side; for ERSPAN, the collector
    33 => tunnel_ip_1: Ip Plain;
};

/// The named fields that describe one side.
pub(super) const fn of(side: RowSide) -> &'static [BatchField] {
    const fn address(name: &'static str, field: Field) -> BatchField {
        BatchField { name, field, encoding: Encoding::Address }
    }
    const fn number(name: &'static str, field: Field) -> BatchField {
        BatchField { name, field, encoding: Encoding::Unsigned }
    }
    const SOURCE: BatchField = BatchField { name: "origin", field: ORIGIN, encoding: Encoding::Text };
    const CLIENT: &[BatchField] = &[address("client_ip", CLIENT_IP), number("client_pid", CLIENT_PID)];
    const SERVER: &[BatchField] = &[
        address("server_ip", SERVER_IP),
        number("server_pid", SERVER_PID),
        number("server_port", SERVER_PORT),
        number("protocol", PROTOCOL),
        SOURCE,
        address("dialed_ip", DIALED_IP),
        number("dialed_port", DIALED_PORT),
    ];
    const PROCESS: &[BatchField] = &[number("pid", PID), SOURCE];
    match side {
        RowSide::Client => CLIENT,
        RowSide::Server => SERVER,
        RowSide::Process => PROCESS,
    }
}
