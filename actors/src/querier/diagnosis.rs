//! Reads for a diagnosis. `metaflow_diagnosis` decides what to read and what it means.

use std::ops::Range;

use metaflow_counting::rules::Side;
use metaflow_diagnosis::{Counts, ServiceFigures, Source};
use metaflow_query::Selection;
use serde::de::DeserializeOwned;

use super::{
    Error, Querier, QueryBackend,
    cells::{Reader, Sums},
};

/// `now_seconds` is the end of open time ranges.
pub fn source<S: QueryBackend>(querier: &Querier<S>, now_seconds: u32) -> impl Source<Error = Error> {
    At { querier, now_seconds }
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

    async fn services(
        &self,
        period: Range<u32>,
        step: u32,
        each: &mut (dyn FnMut(ServiceFigures<'_>) + Send),
    ) -> Result<(), Error> {
        if period.is_empty() {
            return Ok(());
        }
        let reader = Box::pin(Reader::new(self.querier, self.now_seconds)).await?;
        for (time, window) in Box::pin(reader.attempts(period, step)).await? {
            for row in &window.content {
                each(ServiceFigures {
                    service: row.values().next().unwrap_or_default(),
                    time,
                    is_server_side: row.sums.side == Side::Server as u8,
                    counts: counts(&row.sums),
                    latencies: &row.histogram,
                });
            }
            // A large fleet's windows together would hold up the thread.
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

fn counts(sums: &Sums) -> Counts {
    Counts {
        requests: sums.requests as f64,
        responses: sums.responses as f64,
        server_errors: sums.server_errors as f64,
        client_errors: sums.client_errors as f64,
        timeouts: sums.timeouts as f64,
        micros: sums.micros,
        micros_max: sums.micros_max.unwrap_or(0) as f64,
        pending: sums.pending as f64,
        failed_connections: sums.failed_connections as f64,
    }
}
