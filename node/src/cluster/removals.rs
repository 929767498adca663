//! Keeps removed nodes out of the cluster.
//!
//! A removal is a replicated setting, so it survives restarts and reaches the nodes that were away. Every
//! node also copies it to its store servers, where the removed node finds it and stops.

use std::{sync::Arc, time::Duration};

use metaflow_actors::metadata::records::{
    Record, Records,
    settings::{self, SettingsMap, Write},
};
use metaflow_actors::store::{Removal, Removals, Store, removals};
use tokio::time::timeout;

use super::membership::Membership;
use crate::clock;

const KEY_PREFIX: &str = "removal/";
/// The store's probes are about as frequent. A check makes no request unless a server lacks a removal.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Applies the known removals now. The returned future applies later ones, and keeps the store's copy.
pub(crate) fn follow(
    records: &Records,
    store: Store,
    membership: Arc<Membership>,
) -> impl Future<Output = ()> + use<> {
    let mut settings = records.settings();
    apply(&settings.borrow(), &store, &membership);
    async move {
        let mut was_failing = false;
        while !matches!(timeout(CHECK_INTERVAL, settings.changed()).await, Ok(Err(_))) {
            let removals = apply(&settings.borrow_and_update(), &store, &membership);
            let error = removals::record_removals(&store, &removals).await.err();
            if let Some(error) = error.as_ref().filter(|_| !was_failing) {
                tracing::warn!(%error, "failed to record a node's removal in the store, retrying");
            }
            was_failing = error.is_some();
        }
    }
}

/// Takes the removed nodes out of the view. Returns all decisions.
pub(crate) fn apply(settings: &SettingsMap, store: &Store, membership: &Membership) -> Removals {
    let removals = known(settings, store);
    membership.set_removed(removals.iter().filter(|(_, it)| it.is_removed).map(|(id, _)| *id).collect());
    removals
}

/// All decisions that this node knows of.
pub(crate) fn known(settings: &SettingsMap, store: &Store) -> Removals {
    removals::removals(store, from_settings(settings))
}

/// Removes or readmits a node. Blocks until that is durable, and returns the records for the other nodes.
pub(crate) fn decide(
    records: &Records,
    store: &Store,
    node_id: u16,
    is_removed: bool,
) -> Result<Vec<Record>, settings::Error> {
    records.update_access_settings(|settings| {
        Ok(vec![plan(&known(settings, store), node_id, is_removed, clock::milliseconds())])
    })
}

fn plan(known: &Removals, node_id: u16, is_removed: bool, now_ms: u64) -> Write {
    // The node that made the previous decision may have a clock that is ahead.
    let version = known.get(&node_id).map_or(now_ms, |previous| now_ms.max(previous.version + 1));
    let body = serde_json::to_string(&Removal { version, is_removed }).expect("numbers serialize to JSON");
    (format!("{KEY_PREFIX}{node_id}"), Some(body))
}

fn from_settings(settings: &SettingsMap) -> Removals {
    let bodies = settings.range(KEY_PREFIX.to_owned()..);
    let named = bodies.map_while(|(key, body)| Some((key.strip_prefix(KEY_PREFIX)?, body)));
    named.filter_map(|(id, body)| Some((id.parse().ok()?, serde_json::from_str(body).ok()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_decision_wins_even_if_its_clock_is_behind() {
        let mut kept = SettingsMap::from([("token/a".to_owned(), "{}".to_owned())]);
        settings::apply(&mut kept, [plan(&Removals::new(), 3, true, 500)]);
        let removed = from_settings(&kept);
        settings::apply(&mut kept, [plan(&removed, 3, false, 100)]);
        let readmitted = from_settings(&kept)[&3];
        assert!(removed[&3].is_removed && !readmitted.is_removed && readmitted > removed[&3]);
    }
}
