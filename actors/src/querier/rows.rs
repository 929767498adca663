//! Query results: column metadata, and rows that are decoded one at a time into the caller's type.
//!
//! ClickHouse sends one JSON array per line, so only a few chunks of a result are in memory at a time.

use std::marker::PhantomData;

use bytes::Bytes;
use metaflow_query::{ColumnKind, ResultColumn, Value};
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::{
    sync::mpsc,
    time::{Duration, Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{BackendError, Error, RESULT_BYTES_MAX};

/// The format that [`Rows`] decodes: a line of names, a line of types, and one line per row.
pub(super) const FORMAT: &str = "JSONCompactEachRowWithNamesAndTypes";

/// Part of a response body. `None` marks the end, so that an aborted query does not look like a short result.
pub(super) type Chunk = Result<Option<Bytes>, Error>;

/// A result column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    pub name: String,
    pub unit: String,
    pub kind: ColumnKind,
    /// The ClickHouse type name.
    pub value_type: String,
}

/// A result that is being received. `R` is a tuple or struct with one field per column, in order.
///
/// The query keeps its slot until it is read to the end, dropped or timed out. Dropping it cancels the query.
#[derive(Debug)]
pub struct Rows<R> {
    pub columns: Vec<Column>,
    /// Caveats that the user needs in order to interpret the result.
    pub notes: Vec<String>,
    lines: Lines,
    row: PhantomData<fn() -> R>,
}

/// The receiving end of a running or queued statement.
#[derive(Debug)]
pub(super) struct Body {
    pub(super) chunks: mpsc::Receiver<Chunk>,
    pub(super) deadline: Instant,
    /// The configured timeout, for the error message.
    pub(super) timeout: Duration,
    pub(super) killed: CancellationToken,
}

/// Splits a body into lines.
#[derive(Debug, Default)]
struct Lines {
    buffer: Vec<u8>,
    /// Where the next line starts in `buffer`.
    start: usize,
    /// `None` after the last chunk.
    body: Option<Body>,
}

impl<R: DeserializeOwned> Rows<R> {
    /// The next row, or `None` after the last one.
    pub async fn next(&mut self) -> Result<Option<R>, Error> {
        self.lines.next().await
    }

    /// All remaining rows.
    pub async fn collect(&mut self) -> Result<Vec<R>, Error> {
        let mut rows = vec![];
        while let Some(row) = self.next().await? {
            rows.push(row);
        }
        Ok(rows)
    }

    /// The number of remaining rows, which this receives without consuming them.
    pub(super) async fn count(&mut self) -> Result<u64, Error> {
        let Lines { buffer, start, body } = &mut self.lines;
        if let Some(body) = body.take() {
            buffer.extend(body.collect(RESULT_BYTES_MAX).await?);
        }
        Ok(memchr::memchr_iter(b'\n', &buffer[*start..]).count() as u64)
    }

    /// Waits for the result's header.
    pub(super) async fn open(
        columns: Vec<ResultColumn>,
        notes: Vec<String>,
        body: Body,
    ) -> Result<Self, Error> {
        let mut lines = Lines { body: Some(body), ..Lines::default() };
        let types = lines.types(columns.len()).await?;
        Ok(Self { columns: typed(columns, types), notes, lines, row: PhantomData })
    }

    /// Rows from the catalog, followed by the unread rows of `more`.
    pub(super) fn from_catalog(columns: Vec<ResultColumn>, rows: &[Vec<Value>], more: Option<Self>) -> Self {
        let types = (0..columns.len()).map(|at| match rows.first().and_then(|row| row.get(at)) {
            Some(Value::Integer(_)) => "Int64".to_owned(),
            Some(Value::Text(_)) | None => "String".to_owned(),
        });
        let line =
            |row: &Vec<Value>| format!("{}\n", row.iter().map(Value::to_json).collect::<serde_json::Value>());
        let mut buffer = rows.iter().map(line).collect::<String>().into_bytes();
        let more = more.map(|more| more.lines).unwrap_or_default();
        buffer.extend(&more.buffer[more.start..]);
        let lines = Lines { buffer, start: 0, body: more.body };
        Self { columns: typed(columns, types), notes: vec![], lines, row: PhantomData }
    }
}

impl Body {
    /// The whole response, unless it is too large.
    pub(super) async fn collect(mut self, bytes_max: usize) -> Result<Vec<u8>, Error> {
        let mut content = vec![];
        while let Some(chunk) = self.next().await? {
            if content.len() + chunk.len() > bytes_max {
                return Err(Error::TooLarge(BackendError::TooLarge(bytes_max).to_string()));
            }
            content.extend_from_slice(&chunk);
        }
        Ok(content)
    }

    pub(super) async fn next(&mut self) -> Chunk {
        let received = self.killed.run_until_cancelled(timeout_at(self.deadline, self.chunks.recv()));
        match received.await.ok_or(Error::Killed)? {
            Ok(Some(chunk)) => chunk,
            Ok(None) if Instant::now() < self.deadline => Err(Error::Unavailable(
                "the querier failed (see the node's log output): try again".to_owned(),
            )),
            Ok(None) | Err(_) => Err(Error::TimedOut(self.timeout)),
        }
    }
}

impl Lines {
    /// Reads the header of a result with this many columns.
    async fn types(&mut self, expected: usize) -> Result<Vec<String>, Error> {
        // The names are generated aliases.
        self.next::<IgnoredAny>().await?;
        let types: Vec<String> = self.next().await?.unwrap_or_default();
        if types.len() != expected {
            return Err(Error::Store(format!("the result has {} columns, expected {expected}", types.len())));
        }
        Ok(types)
    }

    async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Error> {
        let mut searched = self.start;
        loop {
            if let Some(at) = memchr::memchr(b'\n', &self.buffer[searched..]) {
                let line = &self.buffer[self.start..searched + at];
                self.start = searched + at + 1;
                return decode(line).map(Some);
            }
            self.buffer.drain(..std::mem::take(&mut self.start));
            searched = self.buffer.len();
            match &mut self.body {
                Some(body) => match body.next().await? {
                    Some(chunk) => self.buffer.extend_from_slice(&chunk),
                    None => self.body = None,
                },
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(unparsable(&self.buffer, "the last line is incomplete")),
            }
        }
    }
}

fn decode<T: DeserializeOwned>(line: &[u8]) -> Result<T, Error> {
    // ClickHouse strings are arbitrary bytes, and this format does not validate them.
    // Validating is several times faster than the lossy conversion.
    let text = str::from_utf8(line).map_or_else(|_| String::from_utf8_lossy(line), Into::into);
    serde_json::from_str(&text).map_err(|error| unparsable(line, error))
}

fn unparsable(line: &[u8], reason: impl std::fmt::Display) -> Error {
    let start = String::from_utf8_lossy(&line[..line.len().min(200)]);
    Error::Store(format!("failed to parse the result ({reason}): {start}"))
}

fn typed(columns: Vec<ResultColumn>, types: impl IntoIterator<Item = String>) -> Vec<Column> {
    (columns.into_iter().zip(types))
        .map(|(ResultColumn { name, unit, kind }, value_type)| Column { name, unit, kind, value_type })
        .collect()
}
