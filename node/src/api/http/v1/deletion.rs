//! Deletes rows on request. See [`metaflow_query::deletion`].

use std::{collections::BTreeSet, ops::RangeInclusive};

use axum::{
    Json, Router,
    extract::{State, rejection::JsonRejection},
    http::StatusCode,
    response::Response,
    routing::post,
};
use metaflow_actors::store::{
    Erasable, Error, Store,
    deletion::{check_deletion, count_matches, delete_rows},
    erasure::{erase, find_erasable, values_of},
};
use metaflow_api::stores::{DeleteRows, Deleted, TAG_VALUES};
use metaflow_api::{OptStatus, endpoints as v1};
use metaflow_diagnosis::erasure;
use metaflow_query::{
    Request,
    deletion::{Deletion, ERASED, Erasure},
};

use super::admin::{invalid, rejected, server_error};
use crate::api::http::Services;
use crate::api::http::api::{failure, json};
use crate::cluster::fleet::Fleet;
use crate::history::History;
use crate::{clock, inspect};

const REMAINS: &str = "metrics that were derived from them and backups are kept";
/// Edges are joined from single spans wherever no rollup has them yet.
const EDGES: &str = "; but for services without an agent, application_map may no longer count these requests";
/// An incident can quote a command that ran shortly before its start.
const QUOTED_SECONDS: u32 = 600;

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::DELETE_ROWS.path, post(delete))
}

async fn delete(
    State(services): State<Services>,
    store: Store,
    fleet: Fleet,
    request: Result<Json<DeleteRows>, JsonRejection>,
) -> Result<Response, Response> {
    let Json(DeleteRows { signal, filter, start, end, dry_run }) = request.map_err(rejected)?;
    if signal == TAG_VALUES {
        let pattern = filter.ok_or_else(|| invalid("tag values need a LIKE pattern as the filter"))?;
        let unstored = store_accepted(&services).await?;
        let quotes = quotes(&fleet, 0..=u32::MAX).await?;
        let values = find(&store, &Erasure::like(&pattern, &quotes)).await?;
        if !dry_run {
            erase_everywhere(&store, &fleet, &values).await?;
            let forgotten = inspect::forget_deleted(&services.inspector, vec![]).await;
            forgotten.map_err(|error| server_error(&format!("repeat the deletion: {error}")))?;
        }
        let matches = values.count() as u64;
        let mut note = format!(
            "rows show them as {ERASED}, and backups are kept; the text of requests and spans stays until \
             you delete those{unstored}"
        );
        if let kept @ 1.. = values.kept {
            note += &format!("; {kept} hosts or existing resources also match, and keep their names");
        }
        return Ok(json(StatusCode::OK, &Deleted { matches, unit: "tag values".to_owned(), note }));
    }
    // The end is rounded up to a day.
    if start >= end || end > u32::MAX - 86_400 {
        return Err(invalid("start must be before end, and both must be Unix seconds"));
    }
    let (now_seconds, is_distributed) = (clock::seconds(), store.is_distributed());
    let request = Request { database: None, now_seconds, timezone: None, is_distributed };
    let deletion = Deletion::compile(&signal, filter.as_deref(), start..end, &request);
    let deletion = deletion.map_err(|error| invalid(&error.to_string()))?;
    let unstored = store_accepted(&services).await?;
    let matches = count_matches(&store, &deletion).await;
    let matches = matches.map_err(|error| server_error(&format!("nothing was deleted: {error}")))?;
    let quotes = quotes(&fleet, start..=end.saturating_add(QUOTED_SECONDS)).await?;
    let erasure = (matches > 0).then(|| Erasure::of_rows(&deletion, &(start..end), &quotes));
    let values = find(&store, &erasure.unwrap_or_default()).await?;
    // Even without matches, because the server that was counted may be the one that an earlier attempt
    // reached.
    let result =
        if dry_run { check_deletion(&store, &deletion) } else { delete_rows(&store, &deletion).await };
    result.map_err(|error| match error {
        Error::Setup(reason) => {
            failure(StatusCode::CONFLICT, OptStatus::Unsafe, &format!("nothing was deleted: {reason}"))
        }
        error => server_error(&format!("some rows may remain or come back, so repeat the deletion: {error}")),
    })?;
    let unit = if signal == "samples" { "series" } else { "rows" };
    let edges = if matches!(signal.as_str(), "spans" | "requests") { EDGES } else { "" };
    let mut note = [REMAINS, edges, &unstored].concat();
    if let count @ 1.. = values.count() {
        let verb = if dry_run { "would be" } else { "are" };
        note += &format!("; {count} tag values that nothing else has, such as endpoints, {verb} erased");
    }
    if !dry_run {
        erase_everywhere(&store, &fleet, &values).await?;
        let tables = deletion.targets.iter().map(|target| target.table.number).collect();
        let missed = inspect::forget_deleted(&services.inspector, tables).await;
        let missed = missed.map_err(|error| server_error(&format!("repeat the deletion: {error}")))?;
        if !missed.is_empty() {
            let names = Vec::from_iter(missed.into_iter().map(|node| node.name)).join(", ");
            note += &format!("; {names} did not respond, and may ignore the same data if it is sent again");
        }
    }
    Ok(json(StatusCode::OK, &Deleted { matches, unit: unit.to_owned(), note }))
}

/// Rows that are still buffered would outlive the deletion. Returns a note on the nodes that may have some.
async fn store_accepted(services: &Services) -> Result<String, Response> {
    let late = inspect::store_accepted(&services.inspector).await;
    let late = late.map_err(|error| server_error(&format!("nothing was deleted: {error}")))?;
    if late.is_empty() {
        return Ok(String::new());
    }
    let names = Vec::from_iter(late.into_iter().map(|node| node.name)).join(", ");
    Ok(format!("; {names} may hold rows that are not stored yet, so repeat the deletion later"))
}

/// What the incidents of this time quote.
async fn quotes(fleet: &Fleet, time: RangeInclusive<u32>) -> Result<Vec<String>, Response> {
    let read = History::of(fleet).run(move |history| {
        let mut quotes = BTreeSet::new();
        for record in history.incidents(&time) {
            quotes.extend(erasure::quotes(&record?.incident).map(str::to_owned));
        }
        Ok(Vec::from_iter(quotes))
    });
    read.await.map_err(|error| server_error(&format!("nothing was deleted: {error}")))
}

async fn find(store: &Store, erasure: &Erasure) -> Result<Erasable, Response> {
    find_erasable(store, erasure)
        .await
        .map_err(|error| server_error(&format!("nothing was deleted: {error}")))
}

/// The nodes come first, so that none writes a value to the store again.
async fn erase_everywhere(store: &Store, fleet: &Fleet, values: &Erasable) -> Result<(), Response> {
    if values.count() == 0 {
        return Ok(());
    }
    let erased = async {
        let names = [values_of(store, &values.ids).await?, values.quotes.clone()].concat();
        let edited = History::of(fleet).run(move |history| history.erase(names)).await;
        fleet.peers.broadcast(edited.map_err(anyhow::Error::msg)?).await;
        let (dictionary, ids) = (fleet.dictionary.clone(), values.ids.clone());
        let forget = move || {
            let records = dictionary.record_erasure(&ids)?;
            dictionary.forget(&ids)?;
            anyhow::Ok(records)
        };
        // A node that does not respond gets the records when it is back.
        fleet.peers.broadcast(tokio::task::spawn_blocking(forget).await??).await;
        anyhow::Ok(erase(store, values).await?)
    };
    erased.await.map_err(|error| {
        server_error(&format!(
            "some tag values may remain; run `ctl delete {TAG_VALUES}` for them: {error:#}"
        ))
    })
}
