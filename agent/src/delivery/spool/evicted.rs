//! Keeps the number of evicted rows on disk until a node has been told. A spool fills while no node is
//! reachable, and that is also when operators restart agents.

use std::io;

use super::{Spool, identity};
use crate::metrics::reason;

const FILE: &str = "evicted";

impl Spool {
    pub(super) fn load_evicted(&mut self) -> io::Result<()> {
        self.unreported_rows = identity::read_number(&self.config.data_dir.join(FILE))?.unwrap_or(0);
        self.losses.add(reason::SPOOL_FULL, self.unreported_rows.into());
        Ok(())
    }

    pub(super) fn count_evicted(&mut self, rows: u64) {
        self.losses.add(reason::SPOOL_FULL, rows);
        self.set_unreported(self.unreported_rows.saturating_add(u32::try_from(rows).unwrap_or(u32::MAX)));
    }

    /// Records that [`Spool::losses`] goes to a node.
    pub fn losses_reported(&mut self) {
        self.set_unreported(0);
    }

    fn set_unreported(&mut self, rows: u32) {
        if std::mem::replace(&mut self.unreported_rows, rows) != rows
            && let Err(error) = identity::write_number(&self.config.data_dir.join(FILE), rows)
        {
            tracing::warn!(%error, "failed to store the number of evicted rows");
        }
    }
}
