//! Runs the preflights of statements (see [`Preflight`]), and shares their results among all readers.

use std::{sync::Arc, time::Duration};

use metaflow_query::{Preflight, PreflightResults};
use tokio::time::timeout;

use super::{
    Error, Querier, QueryBackend, Workload,
    lookup_cache::{Cached, LookupCache},
};
use crate::store::regions::MissingShards;

/// How long raw rows can miss what only a preflight finds, such as a new link with one side. Its rows take up
/// to seven seconds to be stored, and must be visible to a query that arrives after fifteen.
pub(super) const TTL: Duration = Duration::from_secs(5);

/// Takes at most 25 MiB.
pub(super) type Cache = LookupCache<Option<Outcome>, 128>;

#[derive(Debug, Clone)]
pub(super) struct Outcome {
    result: Arc<str>,
    missing: MissingShards,
    may_be_stale: bool,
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
                let (key, run) = (format!("{shards} {}", preflight.sql()), self.run_preflight(preflight));
                let outcome = cache.get(&key, self.since_arrival(), run).await?.flatten();
                let Some(Outcome { result, missing, .. }) = outcome else { continue };
                self.missing.extend(missing.names());
                results.insert(preflight.clone(), result);
            }
            Ok(results)
        };
        let limit = self.config.timeout;
        timeout(limit, Box::pin(run_all)).await.map_err(|_| Error::TimedOut(limit))?
    }

    async fn run_preflight(&self, preflight: &Preflight) -> Result<Option<Outcome>, Error> {
        let missing = MissingShards::default();
        let querier = self.recording(&missing);
        // Even on a few rows, preflights take three times as long to plan as their statement, and a browser
        // sends a page's queries in several waves. But a rule never evaluates the same time again.
        let may_be_stale = self.workload == Workload::Interactive || self.is_large();
        match async { querier.run::<(String,)>(preflight.statement()).await?.collect().await }.await {
            Ok(mut all) => {
                Ok(all.pop().map(|(text,)| Outcome { result: text.into(), missing, may_be_stale }))
            }
            // The statement has the same filter, and its error also says where in the query the fault is.
            Err(error @ (Error::Store(_) | Error::Refused(_) | Error::TooLarge(_))) => {
                tracing::debug!(%error, "a preflight failed, so its statement runs without it");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}
