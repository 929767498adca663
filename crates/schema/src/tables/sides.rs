//! Batch fields that describe each row's client and server. The labeler resolves all tags from them.

use crate::{
    column::{BatchField, Encoding, Field, SIDES},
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
/// The process that a [`RowSide::Process`] row describes.
pub const PID: Field = 1;

/// The named fields that describe one side.
pub(super) const fn of(end: RowSide) -> &'static [BatchField] {
    const fn address(name: &'static str, field: Field) -> BatchField {
        BatchField { name, field, encoding: Encoding::Address }
    }
    const fn number(name: &'static str, field: Field) -> BatchField {
        BatchField { name, field, encoding: Encoding::Unsigned }
    }
    const CLIENT: &[BatchField] = &[address("client_ip", CLIENT_IP), number("client_pid", CLIENT_PID)];
    const SERVER: &[BatchField] = &[
        address("server_ip", SERVER_IP),
        number("server_pid", SERVER_PID),
        number("server_port", SERVER_PORT),
        number("protocol", PROTOCOL),
    ];
    const PROCESS: &[BatchField] = &[number("pid", PID)];
    match end {
        RowSide::Client => CLIENT,
        RowSide::Server => SERVER,
        RowSide::Process => PROCESS,
    }
}
