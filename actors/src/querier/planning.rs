//! Compiles queries for the current view of the store.

use std::sync::Arc;

use metaflow_counting::view::{Progress, StoreView, window_end};
use metaflow_query::{Selection, Statement};
use metaflow_schema::{catalog, rollup::INPUT_TABLES};
use tokio::time::timeout_at;

use super::{Error, Querier, QueryBackend, Workload};

const ATTEMPTS_MAX: usize = 3;

/// Compiles and runs the query with this text. Regions that were cut off may have counted the same requests.
/// If one returns between planning and execution, the plan did not allow for that, and the query is repeated.
pub(super) async fn run<T: Send + 'static, R, F: Future<Output = Result<R, Error>>>(
    querier: &Querier<impl QueryBackend>,
    text: &str,
    now_seconds: u32,
    compile: impl Fn(StoreView) -> Result<T, metaflow_query::Error> + Send + Sync + 'static,
    execute: impl Fn(T) -> F,
) -> Result<R, Error> {
    let compile = Arc::new(compile);
    for _ in 0..ATTEMPTS_MAX {
        let reachable = querier.source.reachable_shards();
        let view = view(querier, text, now_seconds).await;
        let compile = Arc::clone(&compile);
        let compiled = querier.compile(move || compile(view)).await?;
        let rows = execute(compiled).await?;
        let is_as_planned = querier.source.reachable_shards().iter().all(|shard| reachable.contains(shard));
        if is_as_planned || link_tables(text).is_empty() {
            return Ok(rows);
        }
    }
    Err(Error::Unavailable("the links between regions keep failing and recovering: try again".to_owned()))
}

/// Like [`run`], for a selection.
pub(super) async fn run_selection<R, F: Future<Output = Result<R, Error>>>(
    querier: &Querier<impl QueryBackend>,
    selection: Selection,
    now_seconds: u32,
    execute: impl Fn(Statement) -> F,
) -> Result<R, Error> {
    let request = querier.request(now_seconds);
    let table = selection.table.text.clone();
    run(querier, &table, now_seconds, move |store| selection.compile_with(&request, store), execute).await
}

/// The view for a query with this text. Most queries count no requests, and wait for nothing.
pub(super) async fn view(querier: &Querier<impl QueryBackend>, text: &str, now_seconds: u32) -> StoreView {
    let tables = link_tables(text);
    let view = if tables.is_empty() {
        querier.source.known_view()
    } else {
        // The job only decides on stored rows, and late ones are noticed when they are inserted.
        let is_input = |number| INPUT_TABLES.iter().any(|table| table.number == number);
        let is_interactive = querier.workload == Workload::Interactive;
        let rows =
            querier.demand.catch_up(|number| tables.contains(&number) || is_interactive && is_input(number));
        // The statement that follows reports the timeout.
        timeout_at(querier.deadline(), rows).await.ok();
        let until = if is_interactive { window_end(now_seconds) } else { now_seconds.saturating_add(1) };
        querier.source.current_view(until).await
    };
    // A job that has not run yet is late only after the usual time.
    let is_overdue = querier.started.elapsed().as_secs() > Progress::LAG_SECONDS_MAX.into();
    let rollups = view.rollups.or_else(|| is_overdue.then(Progress::default));
    StoreView { retention: querier.config.retention, rollups, ..view }
}

/// The numbers of the tables of requests and flows that a query's text may name. A reader of those needs the
/// job's latest decisions before it compiles the query.
fn link_tables(text: &str) -> Vec<u32> {
    let words = Vec::from_iter(text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_'));
    let mut numbers = vec![];
    for (at, word) in words.iter().enumerate() {
        let tables = catalog::family(word).into_iter().flat_map(|family| family.tables.iter());
        // Per-second rows are never completed from others, and storing those early costs an idle node.
        let is_by_second = words.get(at + 1) == Some(&"1s");
        let read = tables.filter(|table| !is_by_second || table.interval == Some(1));
        numbers.extend(read.filter(|table| table.field("server_key").is_some()).map(|table| table.number));
    }
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}

#[cfg(test)]
mod tests {
    use metaflow_schema::tables::{APPLICATION_MAP_1S, L7_FLOW_LOG};

    use super::*;

    #[test]
    fn only_queries_of_requests_and_flows_wait_for_the_job() {
        assert_eq!(link_tables("SELECT 1 FROM flow_log.requests, `l7_flow_log`"), [L7_FLOW_LOG.number]);
        assert!(link_tables("SELECT 1 FROM `vtap_app_port.1m`").contains(&APPLICATION_MAP_1S.number));
        assert_eq!(link_tables("application_map.1s"), [APPLICATION_MAP_1S.number]);
        assert!(link_tables("SELECT requests_total FROM logs, samples").is_empty());
    }
}
