//! Runs the selections of a diagnosis. `metaflow_diagnosis` decides what to read and what it means.

use metaflow_api::diagnosis::{ChangesRequest, Diagnosis, DiagnosisRequest, ServiceChanges};
use metaflow_diagnosis::Source;
use metaflow_query::Selection;
use serde::de::DeserializeOwned;

use super::{Error, Querier, QueryBackend};

impl<S: QueryBackend> Querier<S> {
    /// The health of services and the causes of their problems. The caller fills in `partial`.
    pub async fn diagnose(&self, request: &DiagnosisRequest, now_seconds: u32) -> Result<Diagnosis, Error> {
        let source = At { querier: self, now_seconds };
        Box::pin(metaflow_diagnosis::diagnose(&source, request, now_seconds)).await
    }

    /// The deployments, restarts, signals and OOM kills of services. The caller fills in `partial`.
    pub async fn changes(&self, request: &ChangesRequest, now_seconds: u32) -> Result<ServiceChanges, Error> {
        let source = At { querier: self, now_seconds };
        Box::pin(metaflow_diagnosis::changes(&source, request, now_seconds)).await
    }
}

struct At<'a, S> {
    querier: &'a Querier<S>,
    now_seconds: u32,
}

impl<S: QueryBackend> Source for At<'_, S> {
    type Error = Error;

    async fn select<R: DeserializeOwned + Send>(&self, selection: Selection) -> Result<Vec<R>, Error> {
        self.querier.select_all(selection, self.now_seconds).await
    }
}
