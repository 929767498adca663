//! Runs the preflights of statements (see [`Preflight`]), and shares their results among all readers.

use std::{sync::Arc, time::Duration};

use metaflow_query::{Preflight, PreflightResults};
use tokio::{sync::Mutex, task::spawn_blocking, time::timeout};

use super::{
    Error, Querier, QueryBackend, Workload,
    lookup_cache::{Cached, LookupCache},
};
use crate::store::regions::MissingShards;

/// How long raw rows can miss what only a preflight finds, such as a new link with one side. Its rows take up
/// to seven seconds to be stored, and must be visible to a query that arrives after fifteen.
pub(super) const TTL: Duration = Duration::from_secs(5);

pub(super) struct Cache {
    /// Takes at most 25 MiB.
    outcomes: LookupCache<Option<Outcome>, 128>,
    /// Held while a list is read and reduced. All queries that shared its statement would otherwise do that
    /// at once, each with a copy of up to 20 MB.
    reducing: Arc<Mutex<()>>,
}

#[derive(Debug, Clone)]
struct Outcome {
    result: Arc<str>,
    missing: MissingShards,
    may_be_stale: bool,
}

impl Cache {
    pub(super) fn new() -> Self {
        Self { outcomes: LookupCache::new(TTL), reducing: Arc::default() }
    }
}

impl Cached for Option<Outcome> {
    fn may_be_stale(&self) -> bool {
        self.as_ref().is_some_and(|it| it.may_be_stale)
    }
}

impl<S: QueryBackend> Querier<S> {
    /// They run one after another, so that a query never takes more than one slot.
    pub(super) async fn run_preflights(&self, preflights: &[Preflight]) -> Result<PreflightResults, Error> {
        let cache = &self.preflight_caches[self.workload as usize];
        let run_all = async {
            let (mut results, shards) = (PreflightResults::new(), self.source.reachable_shards().len());
            for preflight in preflights {
                // A result must not outlive an outage.
                let key = format!("{shards} {}", preflight.sql());
                let run = self.run_preflight(preflight, cache, &key);
                let outcome = cache.outcomes.get(&key, self.since_arrival(), run).await?.flatten();
                let Some(Outcome { result, missing, .. }) = outcome else { continue };
                self.missing.extend(missing.names());
                results.insert(preflight.clone(), result);
            }
            Ok(results)
        };
        let limit = self.config.timeout;
        timeout(limit, Box::pin(run_all)).await.map_err(|_| Error::TimedOut(limit))?
    }

    async fn run_preflight(
        &self,
        preflight: &Preflight,
        cache: &Cache,
        key: &str,
    ) -> Result<Option<Outcome>, Error> {
        let missing = MissingShards::default();
        let querier = self.recording(&missing);
        // Even on a few rows, preflights take as long to plan as their statement, and a browser sends a
        // page's queries in several waves. But a rule never evaluates the same time again.
        let may_be_stale = self.workload == Workload::Interactive || self.is_large();
        let outcome = |result| Outcome { result, missing: missing.clone(), may_be_stale };
        let run = async {
            let mut rows = querier.run::<(String,)>(preflight.statement()).await?;
            if !preflight.returns_list() {
                return Ok(rows.collect().await?.pop().map(|(text,)| outcome(text.into())));
            }
            let turn = Arc::clone(&cache.reducing).lock_owned().await;
            if let Some(known) = cache.outcomes.known(key, self.since_arrival().start) {
                return Ok(known);
            }
            let (Some((list,)), preflight) = (rows.collect().await?.pop(), preflight.clone()) else {
                return Ok(None);
            };
            // The thread keeps the turn if the caller disconnects.
            let reduced = spawn_blocking(move || (preflight.result(&list), turn)).await;
            let failed = |error| Error::Unavailable(format!("failed to choose sides: {error}"));
            Ok(Some(outcome(reduced.map_err(failed)?.0)))
        };
        match run.await {
            // The statement has the same filter, and its error also says where in the query the fault is.
            Err(error @ (Error::Store(_) | Error::Refused(_) | Error::TooLarge(_))) => {
                tracing::debug!(%error, "a preflight failed, so its statement runs without it");
                Ok(None)
            }
            result => result,
        }
    }
}
