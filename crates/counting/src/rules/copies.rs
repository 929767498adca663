//! *Copies*: rows whose requests another observer has on the same side, such as a second router.
//!
//! The rollup job finds them ([`crate::choice::matches`]), and records each observer and minute as a
//! departure for [`Side::Neither`]. Queries only follow those records.

use super::{Counting, Links, Side, link_key, recorded, time_key};
use crate::sql::minutes;

/// An arbitrary odd number.
const OBSERVER_FACTOR: u32 = 0x9e37_79b1;

/// The `client` of an observer's records, which also identifies its agent and side.
pub(crate) fn recorded_client(agent: u32, client: u32, side: Side) -> u32 {
    client.wrapping_add(agent.wrapping_mul(4).wrapping_add(side as u32).wrapping_mul(OBSERVER_FACTOR))
}

impl Counting {
    /// The condition that a row is no copy. The open minutes continue the last closed one.
    pub(super) fn is_no_copy(&self, links: Links) -> String {
        let mut minute = format!("intDiv({}, 60)", links.second());
        let mut range = self.range.start..self.range.end.min(self.closed_until);
        if self.range.end > self.closed_until {
            let last = (self.closed_until - 60).max(0);
            minute = format!("least({minute}, {})", last / 60);
            range.start = range.start.min(last);
        }
        let client = format!("toUInt32(client_key + (agent_id * 4 + {}) * {OBSERVER_FACTOR})", links.side());
        format!(
            "{} NOT IN (SELECT {} {} AND preferred = {})",
            time_key(&link_key(&links.server(""), &client), &minute),
            time_key(&link_key("server", "client"), "intDiv(toUInt64(time), 60)"),
            recorded(links.0.number, self.generations, &minutes(&range)),
            Side::Neither as u8,
        )
    }
}
