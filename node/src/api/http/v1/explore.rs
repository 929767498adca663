//! The endpoints of the explorers, Errors and the inventories, and the tail of logs and spans.
//! `metaflow_explorer` decides what to read.

use axum::{
    Json, Router,
    extract::{State, rejection::JsonRejection},
    http::StatusCode,
    response::Response,
    routing::post,
};
use futures::{FutureExt as _, future::BoxFuture};
use metaflow_actors::{
    querier::{
        self, Error, Querier,
        tail::{TailQuery, poll_sql},
    },
    store::Store,
};
use metaflow_api::{
    Body, Endpoint, endpoints as v1,
    explore::{Explored, PatternList, RowSelection, Signal},
    tail::{TailRequest, TailResponse},
};
use metaflow_explorer::{
    analysis::{chart, comparison, grouping},
    errors::{exceptions, failures},
    filter::{self, translation::translation},
    inventory::{self, observation, profiles},
    list::{self, details},
};
use metaflow_query::Request;
use metaflow_schema::tables::{LOGS, SPANS};
use serde::{Serialize, de::DeserializeOwned};

use super::diagnosis::refuse;
use crate::api::http::{Services, api};
use crate::clock;

type Reader = metaflow_explorer::Reader<Source>;
type Handler<P, R> = for<'a> fn(&'a Reader, P) -> BoxFuture<'a, Result<R, Error>>;

struct Source(Querier<Store>);

pub(crate) fn routes() -> Router<Services> {
    [
        route(&v1::EXPLORE_ROWS, |reader, request| list::rows(reader, request).boxed()),
        route(&v1::EXPLORE_ROW, |reader, request| details::row(reader, request).boxed()),
        route(&v1::EXPLORE_CHART, |reader, request| chart::chart(reader, request).boxed()),
        route(&v1::EXPLORE_FACETS, |reader, request| grouping::facets(reader, request).boxed()),
        route(&v1::EXPLORE_GROUPS, |reader, request| grouping::groups(reader, request).boxed()),
        route(&v1::EXPLORE_COMPARISON, |reader, request| comparison::compare(reader, request).boxed()),
        route(&v1::EXPLORE_PATTERNS, |reader, request| patterns(reader, request).boxed()),
        route(&v1::EXPLORE_TRANSLATION, |reader, request| {
            async move { Ok(translation(&request, reader.now)?) }.boxed()
        }),
        route(&v1::EXPLORE_TERMS, |_, request| async move { Ok(filter::terms(&request)) }.boxed()),
        route(&v1::EXPLORE_COMPLETION, |reader, request| filter::completion(reader, request).boxed()),
        route(&v1::EXPLORE_FIELDS, |reader, request| filter::fields(reader, request).boxed()),
        route(&v1::EXPLORE_FAILURES, |reader, request| failures::failures(reader, request).boxed()),
        route(&v1::EXPLORE_EXCEPTIONS, |reader, request| exceptions::exceptions(reader, request).boxed()),
        route(&v1::EXPLORE_OCCURRENCES, |reader, request| exceptions::occurrences(reader, request).boxed()),
        route(&v1::EXPLORE_SEARCH, |reader, request| inventory::search(reader, request).boxed()),
        route(&v1::EXPLORE_NAMESPACES, |reader, request| inventory::namespaces(reader, request).boxed()),
        route(&v1::EXPLORE_ARRIVALS, |reader, request| inventory::arrivals(reader, request).boxed()),
        route(&v1::EXPLORE_PROFILES, |reader, request| profiles::list(reader, request).boxed()),
        route(&v1::EXPLORE_PROFILE_CHART, |reader, request| profiles::chart(reader, request).boxed()),
        route(&v1::EXPLORE_OBSERVATION, |reader, request| observation::tags(reader, request).boxed()),
        route(&v1::EXPLORE_LIVE_REQUEST, |reader, request| observation::stored(reader, request).boxed()),
        route(&v1::TAIL, |reader, request| tail(reader, request).boxed()),
    ]
    .into_iter()
    .fold(Router::new(), Router::merge)
}

fn route<P, R>(endpoint: &Endpoint<Body<P>, Explored<R>>, handler: Handler<P, R>) -> Router<Services>
where
    P: DeserializeOwned + Send + 'static,
    R: Serialize + Send + 'static,
{
    let serve = move |State(services): State<Services>, request: Result<Json<P>, JsonRejection>| {
        respond(services, request, handler)
    };
    Router::new().route(endpoint.path, post(serve))
}

async fn respond<P, R: Serialize>(
    services: Services,
    request: Result<Json<P>, JsonRejection>,
    handler: Handler<P, R>,
) -> Response {
    let request = match request {
        Ok(Json(request)) => request,
        Err(rejection) => return refuse(&services, &rejection.body_text()),
    };
    let run = |querier| async move {
        let reader = Reader::new(Source(querier), clock::seconds());
        let result = handler(&reader, request).await?;
        Ok((result, reader.into_notes()))
    };
    match api::with_caveats(&services, api::refused, run).await {
        Ok(((result, notes), caveats)) => {
            api::json(StatusCode::OK, &Explored { result, caveats: caveats.into_api(notes) })
        }
        Err(response) => response,
    }
}

async fn patterns(reader: &Reader, selection: RowSelection) -> Result<PatternList, Error> {
    let condition = list::condition(&RowSelection { signal: Signal::Logs, ..selection }, reader.now)?;
    let found =
        querier::patterns::read(&reader.store().0, condition, reader.now).await.map_err(Error::unplaced)?;
    found.notes.into_iter().for_each(|note| reader.note(note));
    Ok(PatternList { patterns: found.patterns })
}

async fn tail(reader: &Reader, request: TailRequest) -> Result<TailResponse, Error> {
    let table = match request.list.selection.signal {
        Signal::Logs => &LOGS,
        Signal::Spans => &SPANS,
        Signal::Requests => return Err(metaflow_query::Error::new("/v1/observe streams requests").into()),
    };
    let (listing, sql) = list::tail(&request, reader.now)?;
    let query = TailQuery { table, sql, cursor: request.cursor };
    let new =
        poll_sql(&reader.store().0, &query, clock::cluster_milliseconds()).await.map_err(Error::unplaced)?;
    let rows = new.rows.into_iter().map(|cells| listing.row(cells)).collect();
    Ok(TailResponse { rows, skipped: new.skipped, cursor: new.cursor })
}

impl metaflow_explorer::Store for Source {
    type Error = Error;

    async fn query<R: DeserializeOwned + Send>(
        &self,
        sql: &str,
        now: u32,
    ) -> Result<(Vec<R>, Vec<String>), Error> {
        let request = Request::at(now);
        // A request may have several of these large futures.
        let mut rows = Box::pin(self.0.query(sql, &request)).await.map_err(Error::unplaced)?;
        Ok((rows.collect().await?, rows.notes))
    }
}
