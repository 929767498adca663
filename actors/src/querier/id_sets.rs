//! Looks up the IDs that filters stand for (see [`IdSet`]), and shares them among all readers.

use std::time::Duration;

use metaflow_query::{IdSet, Ids};

use super::{
    Error, Querier, QueryBackend,
    lookup_cache::{Cached, LookupCache},
};
use crate::store::regions::MissingShards;

/// How long a filter by exact names can miss a rename.
pub(super) const NAME_TTL: Duration = Duration::from_secs(2);
/// How long a pattern or an attribute can miss a new pod. Its rows take about as long to be stored.
const SEARCH_TTL: Duration = Duration::from_secs(5);

pub(super) struct Cache {
    /// Takes at most 12 MiB.
    names: LookupCache<Found, 1_024>,
    /// Takes at most 33 MiB.
    searches: LookupCache<Found, 32>,
}

#[derive(Debug, Clone)]
struct Found {
    /// `None` if there are too many.
    ids: Option<Ids>,
    /// The regions that the lookup lacked.
    missing: MissingShards,
    may_be_stale: bool,
}

impl Cache {
    pub(super) fn new() -> Self {
        Self { names: LookupCache::new(NAME_TTL), searches: LookupCache::new(SEARCH_TTL) }
    }
}

impl Cached for Found {
    fn may_be_stale(&self) -> bool {
        self.may_be_stale
    }
}

impl<S: QueryBackend> Querier<S> {
    /// A handle whose patterns and attributes match new pods at once, for readers that see each row once.
    pub fn without_shared_searches(self) -> Self {
        Self { shares_searches: false, ..self }
    }

    /// `None` leaves the lookup to the statement.
    pub(super) async fn ids(&self, set: &IdSet) -> Result<Option<Ids>, Error> {
        if set.is_search() && !self.shares_searches {
            return Ok(None);
        }
        let (Cache { names, searches }, look_up) = (&*self.id_cache, Box::pin(self.look_up_ids(set)));
        let found = if set.is_search() {
            searches.get(set.sql(), self.since_arrival(), look_up).await?
        } else {
            names.get(set.sql(), self.since_arrival(), look_up).await?
        };
        let Some(Found { ids: Some(ids), missing, may_be_stale: _ }) = found else { return Ok(None) };
        self.missing.extend(missing.names());
        Ok(Some(ids))
    }

    async fn look_up_ids(&self, set: &IdSet) -> Result<Found, Error> {
        let (mut rows, missing) = self.run_lookup::<(u64, String)>(&set.lookup()).await?;
        let (searched, text) = rows.pop().unwrap_or_default();
        let ids = Ids::parse(&text);
        let may_be_stale = if set.is_search() {
            // Only concurrent queries share a cheap search.
            searched >= IdSet::MANY_NAMES
        } else {
            // A new name works at once, unless it is in a list with known ones.
            ids.as_ref().is_some_and(|ids| !ids.is_empty())
        };
        Ok(Found { ids, missing, may_be_stale })
    }
}
