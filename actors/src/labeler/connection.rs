//! An agent's latest connection to a node, which shows whose view of its host is the current one.

/// A period in Unix seconds. A later connection compares greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Connection {
    /// `u32::MAX` while it is open.
    until: u32,
    since: u32,
}

impl Connection {
    /// `until` is 0 for an open connection.
    pub fn new(since: u32, until: u32) -> Self {
        Self { since, until: if until == 0 { u32::MAX } else { until } }
    }

    /// The arguments of [`Self::new`].
    pub fn seconds(self) -> (u32, u32) {
        (self.since, if self.is_open() { 0 } else { self.until })
    }

    pub fn closed_at(self, second: u32) -> Self {
        Self { until: second.min(self.until), ..self }
    }

    pub fn is_open(self) -> bool {
        self.until == u32::MAX
    }
}
