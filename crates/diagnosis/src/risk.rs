//! Finds what is going wrong although every request still looks fine.

pub(crate) mod backlog;
pub(crate) mod capacity;

use std::collections::BTreeSet;

use metaflow_api::diagnosis::Finding;
use serde::{Deserialize, Serialize};

/// A finding that no request shows.
#[derive(Debug, Clone)]
pub(crate) struct Risk {
    pub(crate) finding: Finding,
    pub(crate) memo: Memo,
}

/// One look at all resources and queues.
#[derive(Debug, Clone, Default)]
pub(crate) struct Risks {
    pub(crate) found: Vec<Risk>,
    /// The subjects of the known risks that recent data shows to be over. Silence is no recovery.
    pub(crate) cleared: BTreeSet<String>,
}

/// What its incident keeps, so that the next look judges it by the same standard.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Memo {
    /// The finding's subject.
    pub(crate) subject: String,
    pub(crate) since: u32,
    /// The host that has the resource.
    pub(crate) host: String,
    /// A queue's usual deliveries per published message.
    pub(crate) usual: f64,
}
