//! Limits how much is copied per turn, that is, from one side until the other side sends, across any number
//! of calls. Otherwise a dump, an upload or a large result would fill the ring buffer and crowd out other
//! programs' records.
//!
//! Past the limit, only the tail of each transfer is copied, since the last one holds the outcome.

use aya_ebpf::macros::map;
use aya_ebpf::maps::Array;
use bpf_abi::{BRIEF_MAX, constant};

use crate::maps::constant;

/// Key for transfers whose turns cannot be determined. They are not limited.
pub(crate) const UNKNOWN: u64 = 0;

const SLOT_BITS: u32 = 14;

/// The data that one side has sent in its current turn.
#[derive(Clone, Copy)]
#[repr(C)]
struct Turn {
    /// Key of the socket, or of the TLS session.
    socket: u64,
    /// Direction of the transfers: sent or received.
    kind: u32,
    /// Bytes so far, not counting short transfers.
    reported: u32,
}

/// Turns that include long transfers. If two sockets collide on a slot, each resets the other's count.
#[map]
static TURNS: Array<Turn> = Array::with_max_entries(1 << SLOT_BITS, 0);

/// Records a transfer. Returns whether its side has already exceeded the limit for this turn.
#[inline(always)]
pub(crate) fn is_over(socket: u64, kind: u8, length: u32) -> bool {
    if socket == UNKNOWN {
        return false;
    }
    // Multiplying by this odd constant makes the upper bits depend on all bits of the key.
    let slot = socket.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - SLOT_BITS);
    let Some(turn) = TURNS.get_ptr_mut(slot as u32) else { return false };
    let kind = u32::from(kind);
    let is_long = length > BRIEF_MAX;
    // SAFETY: plain integers. If two CPUs race on them, slightly more or less is copied.
    unsafe {
        let is_same = (*turn).socket == socket;
        if (is_long && !is_same) || (is_same && (*turn).kind != kind) {
            *turn = Turn { socket, kind, reported: 0 };
        }
        if !is_long {
            return false;
        }
        let reported = (*turn).reported;
        (*turn).reported = reported.saturating_add(length);
        reported >= constant(constant::TURN_MAX)
    }
}
