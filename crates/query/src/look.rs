//! The attempts with which a query for the latest rows reads more and more of its range.

/// How much further to look after finding nothing new. Ingestion may only be behind, with millions of rows.
const EMPTY_FACTOR: i64 = 8;
/// After a longer pause, the whole range is read.
const PAUSE_SECONDS_MAX: i64 = 3_600;

/// One attempt to find the latest rows. The default is the first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Look {
    pub(crate) seconds: i64,
    /// What the previous attempt returned.
    pub(crate) rows_found: u64,
}

/// Says that a statement reads only the end of its range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Narrowed {
    pub(crate) look: Look,
    pub(crate) limit: u64,
}

impl Narrowed {
    /// Whether a result with this many rows is that of the whole range.
    pub fn is_complete(self, rows: u64) -> bool {
        rows >= self.limit
    }

    /// The next attempt after an incomplete result. `None` is for the whole range.
    pub fn widen(self, rows_found: u64) -> Option<Look> {
        let seconds = if rows_found > self.look.rows_found {
            self.look.seconds.saturating_mul(4 * self.limit.cast_signed()) / rows_found.cast_signed()
        } else if rows_found > 0 && 2 * self.look.seconds < PAUSE_SECONDS_MAX {
            // A periodic job may have left an earlier burst.
            (self.look.seconds * EMPTY_FACTOR).min(PAUSE_SECONDS_MAX)
        } else {
            Some(self.look.seconds * EMPTY_FACTOR).filter(|it| *it < PAUSE_SECONDS_MAX)?
        };
        Some(Look { seconds, rows_found })
    }
}
