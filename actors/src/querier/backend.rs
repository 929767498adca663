//! What the querier needs of a store, and the meaning of ClickHouse's errors.

use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use metaflow_query::StoreView;

use super::Error;
use crate::store::{self, Store, regions::MissingShards};

/// A backend that runs read-only statements. Clones share its state.
pub trait QueryBackend: Clone + Send + Sync + 'static {
    /// Runs `sql` with these settings and streams the response body. Dropping the stream cancels the query.
    /// Regions that the result lacks are added to `missing` before the body starts.
    fn select<'a>(
        &'a self,
        sql: &'a str,
        settings: &'a [(&'static str, String)],
        missing: &'a MissingShards,
    ) -> impl Stream<Item = Result<Bytes, BackendError>> + Send;

    /// A unique value for [`store::MARK_SETTING`].
    fn new_mark(&self) -> String {
        String::new()
    }

    /// Returns once the canceled query with this mark has stopped working. Calls `on_overdue` if that takes
    /// too long.
    fn wait_for_canceled(
        &self,
        _mark: &str,
        _on_overdue: impl Fn() + Send,
    ) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Whether the backend was just restarted to end an overdue query.
    fn is_restarting(&self) -> bool {
        false
    }

    /// Whether statements read several shards.
    fn is_distributed(&self) -> bool {
        false
    }

    /// See [`Store::known_view`].
    fn known_view(&self) -> StoreView {
        StoreView { is_one_region: true, ..StoreView::default() }
    }

    /// See [`Store::current_view`].
    fn current_view(&self, _until: u32) -> impl Future<Output = StoreView> + Send {
        async { self.known_view() }
    }

    /// The shards that statements would read completely now.
    fn reachable_shards(&self) -> Vec<String> {
        vec![]
    }
}

/// Why the backend returned no result.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BackendError {
    /// The backend is currently unreachable.
    #[error("ClickHouse is unreachable: {0}")]
    Unavailable(String),
    /// The backend returned an error; `code` is the ClickHouse error code.
    #[error("{message}")]
    Refused { code: u32, message: String },
    #[error("the result exceeds {0} bytes")]
    TooLarge(usize),
}

impl BackendError {
    pub(super) fn into_error(self, timeout: Duration) -> Error {
        match self {
            unavailable @ Self::Unavailable(_) => Error::Unavailable(unavailable.to_string()),
            too_large @ Self::TooLarge(_) => Error::TooLarge(too_large.to_string()),
            Self::Refused { code, message } => match code {
                // TIMEOUT_EXCEEDED, TOO_SLOW.
                159 | 160 => Error::TimedOut(timeout),
                // MEMORY_LIMIT_EXCEEDED.
                241 => Error::TooLarge(format!("{message} (see query.memory and store.memory)")),
                // TOO_MANY_ROWS, TOO_MANY_BYTES, TOO_MANY_ROWS_OR_BYTES.
                158 | 307 | 396 => Error::TooLarge(message),
                // TOO_DEEP_SUBQUERIES, TOO_DEEP_AST, TOO_BIG_AST, TOO_DEEP_RECURSION.
                162 | 167 | 168 | 306 => Error::TooLarge(message),
                // TOO_MANY_SIMULTANEOUS_QUERIES: the server is shared with other clients.
                // ALL_CONNECTION_TRIES_FAILED: a shard of a ClickHouse cluster is down.
                202 | 279 => Error::Unavailable(message),
                _ => metaflow_query::Error::from_engine(code, &message)
                    .map_or(Error::Store(message), Error::Refused),
            },
        }
    }
}

impl QueryBackend for Store {
    fn new_mark(&self) -> String {
        self.query_id()
    }

    async fn wait_for_canceled(&self, mark: &str, on_overdue: impl Fn() + Send) {
        Self::wait_for_canceled(self, mark, on_overdue).await;
    }

    fn is_restarting(&self) -> bool {
        Self::is_restarting(self)
    }

    fn is_distributed(&self) -> bool {
        Self::is_distributed(self)
    }

    fn reachable_shards(&self) -> Vec<String> {
        let (topology, missing) = (self.topology(), self.topology().missing_shards());
        topology.shards().iter().map(ToString::to_string).filter(|name| !missing.contains(name)).collect()
    }

    fn known_view(&self) -> StoreView {
        Self::known_view(self)
    }

    async fn current_view(&self, until: u32) -> StoreView {
        Self::current_view(self, until).await
    }

    fn select<'a>(
        &'a self,
        sql: &'a str,
        settings: &'a [(&'static str, String)],
        missing: &'a MissingShards,
    ) -> impl Stream<Item = Result<Bytes, BackendError>> + Send {
        self.query_shards(sql, settings, missing).map_err(|error| match error {
            store::Error::Transient { code, message } | store::Error::Refused { code, message } => {
                BackendError::Refused { code, message }
            }
            // After a timeout only the outcome of an insert is unknown.
            store::Error::Unknown(message) if message.starts_with("Code: 159.") => {
                BackendError::Refused { code: 159, message }
            }
            store::Error::Setup(message)
            | store::Error::Unknown(message)
            | store::Error::Unfinished(message) => BackendError::Unavailable(message),
            // In a query, this is the code of `throwIf`.
            store::Error::Fenced(message) => BackendError::Refused { code: 395, message },
            store::Error::TooLarge(bytes) => BackendError::TooLarge(bytes),
        })
    }
}
