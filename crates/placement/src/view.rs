//! The input to placement: plain data filled in by membership, and the rule that holds back new or flapping
//! nodes. Node discovery and failure detection are not covered here.

use std::time::Duration;

use crate::ids::NodeId;

/// Weights are capped at this, so a node has at most this multiple of the smallest share. The number of
/// virtual nodes grows with the weight.
pub const WEIGHT_MAX: u8 = 16;

/// How long a node must be ready before it is assigned work; a failing startup fails sooner than this.
const READY_FOR_MIN: Duration = Duration::from_secs(5);
/// Maximum doublings of [`READY_FOR_MIN`]. Seven give 640 s, by which time an operator should have noticed.
const DOUBLINGS_MAX: u32 = 7;

/// The cluster members as seen by one node. Order is irrelevant. If two members have the same ID, every node
/// picks the same one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct View {
    pub members: Vec<Member>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Member {
    pub node_id: NodeId,
    pub state: State,
    /// Whether it has been ready for long enough; see [`is_eligible`]. Each node decides this for itself and
    /// publishes it, since nodes would otherwise disagree by their clock skew.
    pub eligible: bool,
    pub region: String,
    /// Zones are scoped to a region: the same name in two regions means two zones.
    pub zone: String,
    /// Relative share of the work, clamped to between 1 and [`WEIGHT_MAX`].
    pub weight: u8,
}

impl Member {
    pub(crate) fn weight(&self) -> u8 {
        self.weight.clamp(1, WEIGHT_MAX)
    }
}

/// A node's lifecycle state. Ordered so that the ready member wins when two have the same ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum State {
    Ready,
    Starting,
    Draining,
    Drained,
}

impl State {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Draining => "draining",
            Self::Drained => "drained",
        }
    }
}

/// Whether a node that has been ready for `ready_for` may be assigned work. `flaps` is how often it has
/// recently become unready unexpectedly.
pub fn is_eligible(ready_for: Duration, flaps: u32) -> bool {
    ready_for >= held_back_for(flaps)
}

/// How long a node is held back after becoming ready: doubles with each flap, up to 640 s.
pub fn held_back_for(flaps: u32) -> Duration {
    READY_FOR_MIN * (1 << flaps.min(DOUBLINGS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_waits_longer_with_each_flap_up_to_a_bound() {
        let cases = [(0, 5), (1, 10), (2, 20), (6, 320), (7, 640), (8, 640), (u32::MAX, 640)];
        for (flaps, seconds) in cases {
            let wait = Duration::from_secs(seconds);
            assert_eq!(held_back_for(flaps), wait, "{flaps} flaps");
            assert!(is_eligible(wait, flaps), "{flaps} flaps");
            assert!(!is_eligible(wait - Duration::from_millis(1), flaps), "{flaps} flaps");
        }
    }
}
