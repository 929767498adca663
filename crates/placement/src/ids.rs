//! Node IDs, and their place in the IDs that the nodes allocate.

/// Width of the counter in an ID; the node ID occupies the bits above it.
pub const COUNTER_BITS: u32 = 22;
pub const COUNTER_MAX: u32 = (1 << COUNTER_BITS) - 1;

/// A node's ID, 1 to 1023: the upper ten bits of every ID that it allocates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId(u16);

impl NodeId {
    pub const MAX: u16 = 1023;

    /// Returns `None` if `number` is out of range.
    pub const fn new(number: u16) -> Option<Self> {
        if number >= 1 && number <= Self::MAX { Some(Self(number)) } else { None }
    }

    pub const fn get(self) -> u16 {
        self.0
    }

    /// The node that allocated an ID; `None` if no node could have.
    pub const fn of(id: u32) -> Option<Self> {
        Self::new((id >> COUNTER_BITS) as u16)
    }

    /// All IDs that this node may allocate.
    pub const fn ids(self) -> std::ops::RangeInclusive<u32> {
        self.id(1)..=self.id(COUNTER_MAX)
    }

    pub const fn id(self, counter: u32) -> u32 {
        (self.0 as u32) << COUNTER_BITS | counter
    }
}
