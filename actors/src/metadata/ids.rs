//! The layout of IDs and the interface for resolving them, shared by the dictionary, placement and labeler.

use metaflow_schema::enums::Kind;

/// Width of the counter in an ID; the node ID occupies the bits above it.
pub(super) const COUNTER_BITS: u32 = 22;
pub(super) const COUNTER_MAX: u32 = (1 << COUNTER_BITS) - 1;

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

    pub(super) const fn id(self, counter: u32) -> u32 {
        (self.0 as u32) << COUNTER_BITS | counter
    }
}

/// The server that a row is about. Rows without one, such as profiles, have the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Service {
    pub ip: [u8; 16],
    pub port: u16,
}

/// Resolves tag values to IDs.
pub trait IdResolver {
    type Error;

    /// Returns one ID per value, in order, with 0 for the empty string. The IDs are durable when this
    /// returns.
    fn ids(&self, wanted: &[(Kind, &str)]) -> Result<Vec<u32>, Self::Error>;

    /// Like [`Self::ids`], for values in rows. `uses` yields a position in `wanted` and the row's service for
    /// every occurrence of a value, and is only read if some value is new.
    fn ids_in_rows(
        &self,
        wanted: &[(Kind, &str)],
        _uses: impl Iterator<Item = (usize, Service)>,
    ) -> Result<Vec<u32>, Self::Error> {
        self.ids(wanted)
    }

    /// The ID of a value that already has one.
    fn existing_id(&self, _kind: Kind, _name: &str) -> Option<u32> {
        None
    }

    /// Whether some node may have assigned this ID. Rows carry the agent ID that the agent claims, and an
    /// unassigned one would never resolve.
    fn may_exist(&self, kind: Kind, id: u32) -> bool;
}
