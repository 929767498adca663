//! The interface for resolving IDs, shared by the dictionary and the labeler.

pub use metaflow_placement::ids::NodeId;
pub(super) use metaflow_placement::ids::{COUNTER_BITS, COUNTER_MAX};
use metaflow_schema::enums::Kind;

/// The server that a row is about. Rows without one, such as profiles, have the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Service {
    pub ip: [u8; 16],
    pub port: u16,
}

/// Whose allowance a new tag value counts toward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source<'a> {
    /// A server that an agent observes.
    Observed(Service),
    /// The service that third-party telemetry names.
    Reported(&'a str),
    /// The sender of third-party telemetry, for the names of its services and instances.
    Sender,
}

/// Resolves tag values to IDs.
pub trait IdResolver {
    type Error;

    /// Returns one ID per value, in order, with 0 for the empty string. The IDs are durable when this
    /// returns.
    fn ids(&self, wanted: &[(Kind, &str)]) -> Result<Vec<u32>, Self::Error>;

    /// Like [`Self::ids`], for values in rows. `uses` yields a position in `wanted` and the row's source for
    /// every occurrence of a value, and is only read if some value is new.
    fn ids_in_rows<'s>(
        &self,
        wanted: &[(Kind, &str)],
        _uses: impl Iterator<Item = (usize, Source<'s>)>,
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
