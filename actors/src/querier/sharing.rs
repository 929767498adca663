//! Lets identical concurrent queries share one execution, such as those of a dashboard on several screens.
//!
//! A query can join until ClickHouse responds, which it does only once the statement is done, but not after
//! the rows that it reads have become too old. The execution is canceled when its last reader has gone or
//! timed out.

use std::{
    pin::pin,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, future::join_all, stream};
use metaflow_quota::{Lease, Principal};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::{BackendError, Error, Ticket, Workload, lock, rows::Chunk};
use crate::store::regions::MissingShards;

/// Queries that join take no place in the queue, so they need a limit of their own.
const READERS_MAX: usize = 64;
/// How long a running statement can be joined. It does not see the rows that are inserted meanwhile.
pub(super) const JOINABLE_DURATION: Duration = Duration::from_secs(5);

/// A statement to run. It is canceled when the result receiver is dropped.
pub(super) struct Query {
    pub(super) sql: String,
    pub(super) settings: Vec<(&'static str, String)>,
    pub(super) chunks: mpsc::Sender<Chunk>,
    pub(super) deadline: Instant,
    pub(super) workload: Workload,
    pub(super) ticket: Arc<Ticket>,
    pub(super) missing: MissingShards,
}

/// A queued or running statement, and the callers that wait for its result.
pub(super) struct Execution {
    pub(super) sql: String,
    pub(super) settings: Vec<(&'static str, String)>,
    pub(super) workload: Workload,
    /// The regions that the result lacks.
    pub(super) missing: MissingShards,
    audience: Mutex<Audience>,
}

struct Audience {
    readers: Vec<Reader>,
    /// In whose queue the statement waits. Others do not join it there, since theirs may be shorter.
    queued_for: Option<Principal>,
    /// Until when queries may join, so that a stream of them cannot keep a hung statement alive.
    open_until: Option<Instant>,
}

#[derive(Clone)]
struct Reader {
    chunks: mpsc::Sender<Chunk>,
    deadline: Instant,
    missing: MissingShards,
}

impl Execution {
    pub(super) fn new(query: Query) -> Self {
        let Query { sql, settings, chunks, deadline, workload, ticket, missing } = query;
        let audience = Audience {
            readers: vec![Reader { chunks, deadline, missing }],
            queued_for: Some(ticket.principal.clone()),
            open_until: Some(deadline),
        };
        Self { sql, settings, workload, missing: MissingShards::default(), audience: Mutex::new(audience) }
    }

    /// Adds the query's caller to the readers if the query is the same and can still get the whole result.
    pub(super) fn join(&self, query: &Query) -> bool {
        let Query { sql, settings, chunks, deadline, workload, ticket, missing } = query;
        if (*workload, sql, settings) != (self.workload, &self.sql, &self.settings) {
            return false;
        }
        let mut audience = self.audience();
        let is_open = audience.open_until.is_some_and(|until| Instant::now() < until);
        let joins = is_open
            && audience.queued_for.as_ref().is_none_or(|it| *it == ticket.principal)
            && audience.readers.len() < READERS_MAX;
        if joins {
            let (chunks, missing) = (chunks.clone(), missing.clone());
            audience.readers.push(Reader { chunks, deadline: *deadline, missing });
        }
        joins
    }

    pub(super) fn start(&self) {
        let mut audience = self.audience();
        audience.queued_for = None;
        audience.open_until = audience.open_until.map(|until| until.min(Instant::now() + JOINABLE_DURATION));
    }

    /// Returns once all readers have gone or timed out.
    pub(super) async fn abandoned(&self) {
        loop {
            let Some(reader) = self.audience().readers.first().cloned() else { return };
            tokio::select! {
                () = reader.chunks.closed() => {}
                () = sleep_until(reader.deadline) => {}
            }
        }
    }

    /// Sends an error to the readers of a statement that has not started.
    pub(super) fn reject(&self, error: impl Fn() -> Error) {
        for reader in self.close() {
            // Ignore send errors: the caller may have gone away.
            drop(reader.chunks.try_send(Err(error())));
        }
    }

    /// Sends a response that has begun to all readers, as fast as each reads it.
    pub(super) async fn deliver(
        &self,
        body: impl Stream<Item = Result<Bytes, BackendError>>,
        slot: Option<Lease>,
        map_error: impl Fn(BackendError) -> Error,
    ) {
        let (readers, slot) = (self.close(), slot.map(Arc::new));
        readers.iter().for_each(|reader| reader.missing.extend(self.missing.names()));
        if let [reader] = readers.as_slice() {
            return reader.send(body, slot, &map_error).await;
        }
        // One copy is kept, so that a slow reader does not delay the others. The slot is held until the
        // last has read it, which bounds the total.
        let (mut body, mut chunks) = (pin!(body), vec![]);
        while !matches!(chunks.last(), Some(Err(_)))
            && let Some(chunk) = body.next().await
        {
            chunks.push(chunk);
        }
        let mut sends = Vec::with_capacity(readers.len());
        for reader in &readers {
            sends.push(reader.send(stream::iter(chunks.iter().cloned()), slot.clone(), &map_error));
        }
        drop(slot);
        join_all(sends).await;
    }

    /// Admits no more readers, and returns the current ones.
    fn close(&self) -> Vec<Reader> {
        let mut audience = self.audience();
        audience.open_until = None;
        audience.readers.clone()
    }

    /// The audience, without the readers that have gone or timed out.
    fn audience(&self) -> MutexGuard<'_, Audience> {
        let mut audience = lock(&self.audience);
        let now = Instant::now();
        audience.readers.retain(|reader| !reader.chunks.is_closed() && now < reader.deadline);
        if audience.readers.is_empty() {
            audience.open_until = None;
        }
        audience
    }
}

impl Reader {
    /// Gives up the slot before the reader sees the end, so that its next query finds it free.
    async fn send(
        &self,
        body: impl Stream<Item = Result<Bytes, BackendError>>,
        mut slot: Option<Arc<Lease>>,
        map_error: &impl Fn(BackendError) -> Error,
    ) {
        let mut body = pin!(body);
        loop {
            let chunk = body.next().await.transpose().map_err(map_error);
            let is_last = !matches!(chunk, Ok(Some(_)));
            slot.take_if(|_| is_last);
            if self.chunks.send(chunk).await.is_err() || is_last {
                return;
            }
        }
    }
}
