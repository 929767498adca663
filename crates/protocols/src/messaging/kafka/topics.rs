//! The names of topic IDs, from `Metadata` responses.
//!
//! A client gets them from any broker and uses them with all, so they belong to no connection. IDs are
//! random, so those of different clusters do not collide.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};

/// At most 6 MiB. Beyond this, all are forgotten; clients refresh their metadata every five minutes.
const TOPICS_MAX: usize = 16_384;
/// Kafka's own limit.
const NAME_BYTES_MAX: usize = 249;

static NAMES: RwLock<BTreeMap<String, Vec<u8>>> = RwLock::new(BTreeMap::new());

pub(super) fn learn(id: String, name: &[u8]) {
    let mut names = NAMES.write().unwrap_or_else(PoisonError::into_inner);
    if names.len() >= TOPICS_MAX {
        names.clear();
    }
    // Topics cannot be renamed, so another name is a forgery.
    if (1..=NAME_BYTES_MAX).contains(&name.len()) {
        names.entry(id).or_insert_with(|| name.to_vec());
    }
}

/// Empty if it is unknown.
pub(super) fn name(id: &str) -> Vec<u8> {
    NAMES.read().unwrap_or_else(PoisonError::into_inner).get(id).cloned().unwrap_or_default()
}
