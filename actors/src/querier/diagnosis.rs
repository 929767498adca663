//! Runs the selections of a diagnosis. `metaflow_diagnosis` decides what to read and what it means.

use metaflow_diagnosis::Source;
use metaflow_query::Selection;
use serde::de::DeserializeOwned;

use super::{Error, Querier, QueryBackend};

impl<S: QueryBackend> Querier<S> {
    /// The source of a diagnosis. `now_seconds` is the end of open time ranges.
    pub fn at(&self, now_seconds: u32) -> impl Source<Error = Error> {
        At { querier: self, now_seconds }
    }
}

struct At<'a, S> {
    querier: &'a Querier<S>,
    now_seconds: u32,
}

impl<S: QueryBackend> Source for At<'_, S> {
    type Error = Error;

    async fn select<R: DeserializeOwned + Send>(&self, selection: Selection) -> Result<Vec<R>, Error> {
        // A round has dozens of these futures.
        Box::pin(self.querier.select_all(selection, self.now_seconds)).await
    }
}
