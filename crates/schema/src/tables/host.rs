//! Columns of `host.device`: disk and network interface activity.

use crate::{
    column::{Declared, columns},
    enums::Kind,
};

/// One device over a few seconds. `in` is read or received; `out` is written or sent.
pub(super) const DEVICE: &[Declared] = columns! {
    /// end of the period that the row covers
    2 => time: Micros Time;
    /// agent that sent the row
    _ => agent_id: U32 Dictionary(Kind::Agent);
    /// sequence number of the row's batch
    _ => batch_seq: U64 Ledger, "DoubleDelta, LZ4";
    /// disk or interface
    3 => device_type: Text Plain;
    /// kernel device name
    4 => device: Text Plain;
    /// length of the period in microseconds
    5 => period: U64 Amount;
    /// bytes read from the disk or received by the interface
    6 => byte_in: U64 Amount;
    /// bytes written to the disk or sent by the interface
    7 => byte_out: U64 Amount;
    /// reads, or packets received
    8 => operation_in: U64 Amount;
    /// writes, or packets sent
    9 => operation_out: U64 Amount;
    /// packets with errors or dropped; 0 for disks
    10 => fault: U64 Amount;
    /// disk busy time in microseconds; 0 for interfaces
    11 => busy: U64 Amount;
};
