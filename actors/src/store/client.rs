//! Requests, settings and error classification. No other file of this crate uses `clickhouse`.

use std::{fmt, task::Poll, time::Duration};

use bytes::Bytes;
use clickhouse::{
    Client as Http, Compression, error::Error as HttpError, insert_formatted::InsertFormatted, query::Query,
};
use futures::{
    Stream, StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use hyper_util::{
    client::legacy::{Client as Hyper, connect::HttpConnector},
    rt::TokioExecutor,
};
use metaflow_counting::store::Decode;
use tokio::sync::watch;

use super::{Credentials, Error, INTERNAL_RESPONSE_BYTES_MAX, Servers};

/// Blocks are at most 100 MB, so a connection that accepts no data for this long is dead.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// An insert takes under a second, or somewhat more under heavy load. After this timeout its outcome is
/// looked up.
const INSERT_TIMEOUT: Duration = Duration::from_secs(120);
/// Inserts fail, and are retried, while the disk has less free space.
pub(super) const INSERT_FREE_BYTES_MIN: &str = "16777216";
/// ClickHouse closes connections after 3 s of idle time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// A server that has lost its power closes no connections. The first probe after its return ends the requests
/// that wait for it. Linux gives up after nine unanswered ones, so a shorter outage of a link ends none.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(8);
/// An insert may have to wait for merges.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for internal queries, which are small.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// ClickHouse error codes that mean that the rows themselves are invalid. All other codes are treated as
/// server problems: retrying forever is cheaper than losing rows to a misconfiguration.
const REFUSED: &[u32] = &[
    6,   // CANNOT_PARSE_TEXT
    26,  // CANNOT_PARSE_QUOTED_STRING
    27,  // CANNOT_PARSE_INPUT_ASSERTION_FAILED
    32,  // ATTEMPT_TO_READ_AFTER_EOF
    33,  // CANNOT_READ_ALL_DATA
    53,  // TYPE_MISMATCH
    69,  // ARGUMENT_OUT_OF_BOUND
    117, // INCORRECT_DATA
    128, // TOO_LARGE_ARRAY_SIZE
    131, // TOO_LARGE_STRING_SIZE
    321, // VALUE_IS_OUT_OF_RANGE_OF_DATA_TYPE
];
/// FUNCTION_THROW_IF_VALUE_IS_NON_ZERO. Only an insert's fencing condition calls that function.
const FENCED: u32 = 395;
/// Error codes after which a block may or may not be stored.
const UNKNOWN: &[u32] = &[
    159, // TIMEOUT_EXCEEDED
    209, // SOCKET_TIMEOUT
    210, // NETWORK_ERROR
    319, // UNKNOWN_STATUS_OF_INSERT
    394, // QUERY_WAS_CANCELLED
    734, // QUERY_WAS_CANCELLED_BY_CLIENT
];

/// What ClickHouse does at a limit. A user's profile can set these to cut results off without an error.
const OVERFLOW_MODES: [&str; 11] = [
    "distinct_overflow_mode",
    "group_by_overflow_mode",
    "join_overflow_mode",
    "read_overflow_mode",
    "read_overflow_mode_leaf",
    "result_overflow_mode",
    "set_overflow_mode",
    "sort_overflow_mode",
    "timeout_overflow_mode",
    "timeout_overflow_mode_leaf",
    "transfer_overflow_mode",
];

/// For rows that a job has computed. No such insert is repeated, because a retry is a new generation.
pub(super) const COMPUTED_INSERT_SETTINGS: [(&str, &str); 5] = [
    ("min_free_disk_bytes_to_perform_insert", INSERT_FREE_BYTES_MIN),
    ("async_insert", "0"),
    ("insert_deduplicate", "0"),
    ("min_insert_block_size_bytes", "67108864"),
    // An error after the response has started would be mistaken for success.
    ("wait_end_of_query", "1"),
];

/// The rows or the bytes of a result, as they arrive.
pub(super) type Body<T> = BoxStream<'static, Result<T, Error>>;

/// The client of one server.
#[derive(Clone)]
pub(super) struct Client {
    http: Http,
    servers: watch::Receiver<Servers>,
    /// `None` for the first of `servers`, which changes when the embedded engine restarts.
    url: Option<String>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("servers", &*self.servers.borrow()).finish_non_exhaustive()
    }
}

impl Client {
    /// All URLs must be `https` if `tls` is given, and none otherwise.
    pub(super) fn new(servers: watch::Receiver<Servers>, tls: Option<&metaflow_tls::Client>) -> Self {
        let mut hyper = Hyper::builder(TokioExecutor::new());
        hyper.pool_idle_timeout(IDLE_TIMEOUT);
        let http = if let Some(tls) = tls {
            Http::with_http_client(hyper.build(tls.connector().with_keepalive(KEEPALIVE_INTERVAL)))
        } else {
            let mut connector = HttpConnector::new();
            connector.set_keepalive(Some(KEEPALIVE_INTERVAL));
            connector.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
            Http::with_http_client(hyper.build(connector))
        };
        Self { http, servers, url: None }
    }

    /// The client of another server with the same users.
    pub(super) fn at(&self, url: &str) -> Self {
        Self { url: Some(url.to_owned()), ..self.clone() }
    }

    pub(super) fn servers(&self) -> Servers {
        self.servers.borrow().clone()
    }

    fn http(&self) -> Http {
        let servers = self.servers.borrow();
        let url = self.url.as_ref().or_else(|| servers.urls.first()).map_or("", String::as_str);
        self.http
            .clone()
            .with_url(url)
            .with_user(&servers.user)
            .with_password(&servers.password)
            .with_compression(if servers.compress { Compression::Lz4 } else { Compression::None })
    }

    /// The user with the fewest rights that can read the tables.
    pub(super) fn reader(&self) -> Credentials {
        let servers = self.servers.borrow();
        let writer = || Credentials { user: servers.user.clone(), password: servers.password.clone() };
        servers.reader.clone().unwrap_or_else(writer)
    }

    pub(super) async fn insert(
        &self,
        sql: String,
        block: &Bytes,
        token: &str,
        query_id: &str,
    ) -> Result<(), Error> {
        let mut request = self
            .http()
            .insert_formatted_with(sql)
            .with_setting("query_id", query_id)
            .with_setting("insert_deduplication_token", token)
            .with_setting("insert_deduplicate", "1")
            .with_setting("async_insert", "0")
            // Keep the block as exactly one part, neither split nor combined, which makes the insert atomic.
            .with_setting("max_insert_block_size", "4194304")
            .with_setting("min_insert_block_size_rows", "0")
            .with_setting("min_insert_block_size_bytes", "0")
            .with_setting("max_insert_threads", "1")
            .with_setting("max_partitions_per_insert_block", "1")
            // Dropping a partition needs some space too.
            .with_setting("min_free_disk_bytes_to_perform_insert", INSERT_FREE_BYTES_MIN)
            // An error after the response has started would be mistaken for success.
            .with_setting("wait_end_of_query", "1")
            .with_timeouts(Some(SEND_TIMEOUT), Some(INSERT_TIMEOUT));
        let result = match request.send(block.clone()).await {
            Ok(()) => request.end().await,
            Err(error) => Err(error),
        };
        result.map_err(classify)
    }

    /// Runs a statement and returns the response body.
    pub(super) async fn execute_within(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
        timeout: Duration,
    ) -> Result<Vec<u8>, Error> {
        tokio::time::timeout(timeout, concat(self.download(sql, settings), INTERNAL_RESPONSE_BYTES_MAX))
            .await
            .unwrap_or_else(|_| Err(timed_out(timeout)))
    }

    /// Runs a statement and returns its rows.
    pub(super) async fn select_within<T: Decode>(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
        timeout: Duration,
    ) -> Result<Vec<T>, Error> {
        let rows = decode(request(&self.http(), sql, settings), INTERNAL_RESPONSE_BYTES_MAX);
        tokio::time::timeout(timeout, rows.try_collect()).await.unwrap_or_else(|_| Err(timed_out(timeout)))
    }

    pub(super) async fn select<T: Decode>(&self, sql: &str) -> Result<Vec<T>, Error> {
        self.select_within(sql, &[], QUERY_TIMEOUT).await
    }

    pub(super) async fn execute(&self, sql: &str) -> Result<(), Error> {
        self.execute_within(sql, &[], QUERY_TIMEOUT).await.map(drop)
    }

    pub(super) fn query(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
    ) -> impl Stream<Item = Result<Bytes, Error>> + use<> {
        fetch(self.request_as_reader(sql, settings))
    }

    /// Like [`Self::query`], for rows that take up to `bytes_max`.
    pub(super) fn query_rows<T: Decode>(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
        bytes_max: usize,
    ) -> Body<T> {
        decode(self.request_as_reader(sql, settings), bytes_max)
    }

    fn request_as_reader(&self, sql: &str, settings: &[(&'static str, String)]) -> Query {
        let mut all = vec![
            ("readonly", "2".to_owned()),
            // Do not leave the query running if the caller goes away.
            ("cancel_http_readonly_queries_on_client_close", "1".to_owned()),
        ];
        all.extend_from_slice(settings);
        let Credentials { user, password } = self.reader();
        request(&self.http().with_user(user).with_password(password), sql, &all)
    }

    /// Like [`Self::query`], but as the user that writes, whose profile has no limits for queries.
    pub(super) fn download(
        &self,
        sql: &str,
        settings: &[(&'static str, String)],
    ) -> impl Stream<Item = Result<Bytes, Error>> + use<> {
        fetch(request(&self.http(), sql, settings))
    }

    pub(super) fn upload(&self, sql: String, settings: &[(&'static str, &str)]) -> Upload {
        let request = self.http().insert_formatted_with(sql);
        let request =
            settings.iter().fold(request, |request, (name, value)| request.with_setting(*name, *value));
        Upload(request.with_timeouts(Some(UPLOAD_TIMEOUT), Some(UPLOAD_TIMEOUT)))
    }
}

fn request(http: &Http, sql: &str, settings: &[(&'static str, String)]) -> Query {
    let query =
        settings.iter().fold(http.query_raw(sql), |query, (name, value)| query.with_setting(*name, value));
    OVERFLOW_MODES.iter().fold(query, |query, name| query.with_setting(*name, "throw"))
}

fn decode<T: Decode>(query: Query, bytes_max: usize) -> Body<T> {
    let mut cursor = match query.fetch::<T>() {
        Ok(cursor) => cursor,
        Err(error) => return stream::iter([Err(classify(error))]).boxed(),
    };
    let rows = stream::poll_fn(move |context| {
        if cursor.decoded_bytes() > bytes_max as u64 {
            return Poll::Ready(Some(Err(Error::TooLarge(bytes_max))));
        }
        cursor.poll_next_unpin(context).map_err(classify)
    });
    rows.boxed()
}

fn fetch(query: Query) -> impl Stream<Item = Result<Bytes, Error>> + use<> {
    let chunks = stream::try_unfold(query.fetch_bytes("TabSeparated"), |cursor| async {
        let mut cursor = cursor?;
        Ok(cursor.next().await?.map(|chunk| (chunk, Ok(cursor))))
    });
    chunks.map_err(classify)
}

pub(super) fn timed_out(timeout: Duration) -> Error {
    Error::Unknown(format!("timed out after {timeout:?}"))
}

/// The row of a result that always has one.
pub(super) fn only<T>(mut rows: Vec<T>) -> Result<T, Error> {
    rows.pop().ok_or_else(|| Error::Unknown("a result has no row".to_owned()))
}

fn classify(error: HttpError) -> Error {
    match error {
        HttpError::BadResponse(message) => classify_response(message),
        HttpError::Network(source) => Error::Unknown(with_sources(source.as_ref())),
        HttpError::TimedOut => Error::Unknown("timed out".to_owned()),
        HttpError::InvalidParams(source) => Error::Setup(format!("invalid ClickHouse URL: {source}")),
        HttpError::Unsupported(message) => Error::Setup(message),
        other => Error::Unknown(other.to_string()),
    }
}

pub(super) fn parse_rows(body: Vec<u8>) -> Result<Vec<Vec<String>>, Error> {
    let text = String::from_utf8(body)
        .map_err(|_| Error::Unknown("the ClickHouse response is not valid UTF-8".to_owned()))?;
    Ok(text.lines().map(|line| line.split('\t').map(unescaped).collect()).collect())
}

/// An insert whose data is sent in parts.
pub(super) struct Upload(InsertFormatted);

impl Upload {
    pub(super) async fn send(&mut self, data: Bytes) -> Result<(), Error> {
        self.0.send(data).await.map_err(classify)
    }

    pub(super) async fn finish(self) -> Result<(), Error> {
        self.0.end().await.map_err(classify)
    }
}

/// Reads a response body of up to `bytes_max`.
pub(super) async fn concat(
    chunks: impl Stream<Item = Result<Bytes, Error>>,
    bytes_max: usize,
) -> Result<Vec<u8>, Error> {
    let (mut chunks, mut body) = (std::pin::pin!(chunks), Vec::new());
    while let Some(chunk) = chunks.try_next().await? {
        if body.len() + chunk.len() > bytes_max {
            return Err(Error::TooLarge(bytes_max));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// Removes TabSeparated backslash escapes from a value.
fn unescaped(cell: &str) -> String {
    let mut text = String::with_capacity(cell.len());
    let mut rest = cell.chars();
    while let Some(next) = rest.next() {
        text.push(match next {
            '\\' => match rest.next() {
                Some('t') => '\t',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('b') => '\u{8}',
                Some('f') => '\u{c}',
                Some('0') => '\0',
                Some(other) => other,
                None => '\\',
            },
            next => next,
        });
    }
    text
}

/// Parses `Code: 241. DB::Exception: ...`. A response without a code comes from a proxy.
pub(super) fn classify_response(message: String) -> Error {
    let code = message
        .strip_prefix("Code: ")
        .and_then(|rest| rest.split(|c: char| !c.is_ascii_digit()).next())
        .and_then(|digits| digits.parse().ok());
    match code {
        Some(FENCED) => Error::Fenced(message),
        Some(code) if REFUSED.contains(&code) => Error::Refused { code, message },
        Some(code) if UNKNOWN.contains(&code) => Error::Unknown(message),
        Some(code) => Error::Transient { code, message },
        None => Error::Unknown(message),
    }
}

fn with_sources(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text = format!("{text}: {error}");
        source = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_unescaped() {
        for (cell, text) in [("web", "web"), (r"a\tb\nc\\d\'", "a\tb\nc\\d'"), (r"\", r"\"), ("", "")] {
            assert_eq!(unescaped(cell), text);
        }
    }

    #[test]
    fn only_data_errors_are_permanent() {
        let check = |message: &str| classify_response(message.to_owned());
        assert!(matches!(
            check("Code: 33. DB::Exception: Cannot read all data"),
            Error::Refused { code: 33, .. }
        ));
        assert!(matches!(
            check("Code: 252. DB::Exception: Too many parts"),
            Error::Transient { code: 252, .. }
        ));
        assert!(matches!(check("Code: 60. DB::Exception: no table"), Error::Transient { code: 60, .. }));
        assert!(matches!(check("Code: 319. DB::Exception: unknown"), Error::Unknown(_)));
        assert!(matches!(check("502 Bad Gateway"), Error::Unknown(_)));
        assert!(matches!(check(""), Error::Unknown(_)));
    }
}
