//! Polls a table for the rows that have been inserted since the last poll; see [`metaflow_query::tail`].

use metaflow_query::{
    Selection, compile_list,
    selection::Aggregate,
    tail::{Cursor, Inserts, Poll},
};
use metaflow_schema::Table;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Error, Querier, Rows, planning};
use crate::store::{Store, regions::MissingShards};

const ATTEMPTS_MAX: usize = 3;

/// One poll of a tail.
#[derive(Debug)]
pub struct TailQuery {
    pub table: &'static Table,
    /// A `SELECT` from that table, without aggregates. A condition on `time` would hide late rows.
    pub sql: String,
    /// That of the previous poll. Without it, the query reads all rows stored so far.
    pub cursor: Option<String>,
}

/// A query's result for the rows that have been stored since its cursor.
#[derive(Debug, Default)]
pub struct NewRows {
    pub rows: Vec<Vec<Value>>,
    /// How many more of them match than its `LIMIT` allows. 0 without a cursor.
    pub skipped: u64,
    pub cursor: String,
}

/// Has `read` read the new rows, if there are any, and returns the cursor for the next poll. Without a
/// cursor, all rows are new.
pub async fn poll<T: Default, E: From<Error>, F: Future<Output = Result<T, E>>>(
    querier: &Querier<Store>,
    table: &Table,
    cursor: Option<Cursor>,
    now_ms: u64,
    read: impl Fn(Querier<Store>, Inserts) -> F,
) -> Result<(T, Cursor), E> {
    for _ in 0..ATTEMPTS_MAX {
        let servers = querier.source.read_servers();
        let poll = Poll::new(cursor.clone(), now_ms);
        let missing = MissingShards::default();
        // The listing has no time range, so every past loss of rows would apply to it.
        let listed = querier.recording(&missing).select_all(poll.listing(table), seconds(now_ms)).await?;
        let unlisted = missing.names();
        let (inserts, next) = poll.advance(listed, unlisted.is_empty());
        let rows = match inserts {
            Some(inserts) => read(Querier { missing: missing.clone(), ..querier.clone() }, inserts).await?,
            None => T::default(),
        };
        // Another mirror may not have the listed inserts yet.
        if missing.names() == unlisted && querier.source.read_servers() == servers {
            querier.missing.extend(unlisted);
            return Ok((rows, next));
        }
    }
    Err(Error::Unavailable("the store's servers keep failing and recovering: try again".to_owned()).into())
}

/// Polls with a query in SQL.
pub async fn poll_sql(querier: &Querier<Store>, request: &TailQuery, now_ms: u64) -> Result<NewRows, Error> {
    querier.ticket.set_text(&request.sql);
    let cursor = request.cursor.as_deref().map(str::parse::<Cursor>).transpose()?;
    let read =
        |querier: Querier<Store>, inserts| async move { read_new(&querier, request, inserts, now_ms).await };
    let (response, cursor) = poll(querier, request.table, cursor, now_ms, read).await?;
    Ok(NewRows { cursor: cursor.to_string(), ..response })
}

async fn read_new(
    querier: &Querier<Store>,
    request: &TailQuery,
    inserts: Inserts,
    now_ms: u64,
) -> Result<NewRows, Error> {
    let (mut rows, limit) = run_list(querier, request, inserts.clone(), now_ms, |list| list).await?;
    let values = rows.collect().await?;
    let mut skipped = 0;
    if inserts.seconds.is_some() && values.len() as u64 == limit {
        let count = |list: Selection| {
            let all = Selection { range: list.range, filter: list.filter, ..Selection::new(list.table) };
            all.select([Aggregate::Count])
        };
        let (mut total, _) = run_list::<(u64,)>(querier, request, inserts, now_ms, count).await?;
        skipped = total.next().await?.map_or(0, |(total,)| total.saturating_sub(limit));
    }
    Ok(NewRows { rows: values, skipped, cursor: String::new() })
}

/// Runs the request's query on these inserts, after a change to it. Also returns its limit.
async fn run_list<R: DeserializeOwned>(
    querier: &Querier<Store>,
    request: &TailQuery,
    inserts: Inserts,
    now_ms: u64,
    change: fn(Selection) -> Selection,
) -> Result<(Rows<R>, u64), Error> {
    let family = request.table.family;
    let sql = request.sql.clone();
    let now_seconds = seconds(now_ms);
    let context = querier.request(now_seconds);
    let view = planning::view(querier, family, now_seconds).await;
    let compile = move || compile_list(&sql, family, &context, view, |list| change(inserts.restrict(list)));
    let statement = querier.compile(compile).await?;
    let limit = statement.limits.rows;
    Ok((querier.run(statement).await?, limit))
}

fn seconds(time_ms: u64) -> u32 {
    u32::try_from(time_ms / 1_000).unwrap_or(u32::MAX)
}
