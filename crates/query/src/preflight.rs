//! Queries that run before a statement is planned, so that it need not contain them.
//!
//! A statement on raw rows has subqueries for the sides of the open minutes, for peers to name and for
//! applications' spans. They cost more than the rest of it, and are the same for all statements of a page. So
//! a statement lists them as *preflights*. A caller that runs those and compiles it again gets a statement
//! with their results instead. Both statements are complete, and an old result never counts a request twice.
//! A result may lead to further preflights, such as those that only matter where there are spans.

use std::{collections::HashMap, sync::Arc};

use crate::{ResultColumn, Statement, render::counting::open::choice};

/// Longer results are not used. This is enough for the sides of 8,000 servers and links.
pub(crate) const RESULT_BYTES_MAX: usize = 192 << 10;

/// A query for one string.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Preflight {
    pub(crate) sql: String,
    pub(crate) returns: Returns,
}

/// What a preflight's string is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Returns {
    Result,
    /// The links of the open minutes, whose sides remain to be chosen.
    OpenLinks,
}

/// The results of the preflights that have run.
pub type PreflightResults = HashMap<Preflight, Arc<str>>;

impl Preflight {
    pub fn statement(&self) -> Statement {
        Statement::new(self.sql.clone(), ResultColumn::tags(&["result"]), 1)
    }

    /// Whether its string grows with the fleet, so that [`Self::result`] can take a fraction of a second.
    pub fn returns_list(&self) -> bool {
        self.returns != Returns::Result
    }

    /// The entry of [`PreflightResults`] for the string that the query returned.
    pub fn result(&self, returned: &str) -> Arc<str> {
        match self.returns {
            Returns::Result => returned.into(),
            Returns::OpenLinks => choice::choose(returned).unwrap_or_default().into(),
        }
    }

    /// Identifies the query.
    pub fn sql(&self) -> &str {
        &self.sql
    }
}
