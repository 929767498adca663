//! Why a query's result may be incomplete. Every API must pass that on, in the way that its format allows.

use std::collections::BTreeSet;

use metaflow_actors::store::regions::{MissingShards, Topology};
use metaflow_api::common;
use metaflow_api::query::Partial;
use metaflow_query::rollup::Freshness;

use crate::clock;
use crate::cluster::fleet::Fleet;
use crate::cluster::membership::View;
use crate::cluster::stores::{self, backlog};

#[derive(Debug, Default)]
pub(super) struct Caveats {
    /// Set if shards are missing, rows are lost or wait for a dead node, or the rollups are behind.
    pub(super) partial: Option<Partial>,
    /// A warning if a node is behind with rows that the query has read.
    pub(super) store_lag: Option<String>,
    /// See [`Freshness::late`].
    pub(super) late: Option<String>,
    /// See [`Freshness::warnings`].
    pub(super) warnings: BTreeSet<String>,
    pub(super) counted_until: Option<u32>,
    pub(super) provisional_since: Option<u32>,
}

impl Caveats {
    pub(super) fn new(
        view: &View,
        topology: &Topology,
        fleet: &Fleet,
        missing: &MissingShards,
        freshness: Freshness,
    ) -> Self {
        let Freshness { provisional_since, lag, warnings, seconds, retained, late, counted_until } =
            freshness;
        let partial = stores::partial(view, topology, &missing.names()).or_else(|| {
            let message =
                format!("partial result: {}", backlog::stranded(view, topology, seconds.as_ref()?)?);
            Some(Partial { missing_regions: vec![], message })
        });
        let lost = fleet.lost_rows(&retained).map(|reason| format!("partial result: {reason}"));
        let partial = with_reason(partial, lost);
        let store_lag = seconds.and_then(|read| backlog::delayed(view, &read, clock::seconds().into()));
        Self {
            partial: with_reason(partial, lag),
            store_lag,
            late,
            warnings,
            counted_until,
            provisional_since,
        }
    }

    /// A note for each kind of rows that are still on their way.
    pub(super) fn delays(&self) -> impl Iterator<Item = String> {
        self.store_lag.iter().chain(&self.late).cloned()
    }

    /// These caveats with a result's own notes.
    pub(super) fn into_api(self, notes: Vec<String>) -> common::Caveats {
        let all = notes.into_iter().chain(self.delays()).chain(self.warnings.iter().cloned());
        let mut seen = BTreeSet::new();
        let notes = all.filter(|note| seen.insert(note.clone())).collect();
        let Self { partial, counted_until, provisional_since, .. } = self;
        common::Caveats { notes, partial, counted_until, provisional_since }
    }

    /// For a response without notes, which can only be marked as partial while storage is behind.
    pub(super) fn into_partial(self) -> Option<Partial> {
        with_reason(self.partial, self.store_lag)
    }
}

fn with_reason(partial: Option<Partial>, reason: Option<String>) -> Option<Partial> {
    match (partial, reason) {
        (partial, None) => partial,
        (None, Some(message)) => Some(Partial { missing_regions: vec![], message }),
        (Some(partial), Some(reason)) => {
            Some(Partial { message: format!("{}; {reason}", partial.message), ..partial })
        }
    }
}
