//! Builds the fixture's statements, and sends them to the store.

use std::{fmt::Display, path::Path};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};

/// The `log_comment` of the fixture's statements, which tells them from the node's.
pub(super) const COMMENT: &str = "fleet";
/// Concurrent inserts, each of which takes up to 2 GB.
const INSERTS_MAX: usize = 4;

/// A client of the fleet's store, as the user that writes.
#[derive(Clone)]
pub struct Client {
    http: reqwest::Client,
    url: String,
    password: String,
}

/// An `INSERT ... SELECT`, as the expression for each column that is not 0 or empty.
#[derive(Default)]
pub(super) struct Insert(Vec<(String, String)>);

/// The disk that the tables of these shards take.
pub(super) async fn store_bytes(shards: &[Client]) -> Result<u64> {
    let mut total = 0;
    for client in shards {
        let [bytes] = client.numbers("SELECT sum(bytes_on_disk) FROM system.parts WHERE active").await?;
        total += bytes;
    }
    Ok(total)
}

impl Client {
    /// `settings` is the section of `node.toml` that the store has printed.
    pub(super) fn new(settings: &str, password_file: &Path) -> Result<Self> {
        let url = settings.split('"').find(|part| part.starts_with("http://")).context("no store URL")?;
        let password = std::fs::read_to_string(password_file)?.trim().to_owned();
        Ok(Self { http: metaflow_tls::http::builder().no_proxy().build()?, url: url.to_owned(), password })
    }

    /// Runs a statement in ClickHouse, and returns its tab-separated output.
    pub async fn execute(&self, sql: &str) -> Result<String> {
        let url = format!("{}/?log_comment={COMMENT}&async_insert=0&wait_end_of_query=1", self.url);
        let request = self.http.post(url).header("X-ClickHouse-User", "metaflow");
        let response = request.header("X-ClickHouse-Key", &self.password).body(sql.to_owned()).send().await?;
        let (status, text) = (response.status(), response.text().await?);
        ensure!(status.is_success(), "{text}in the statement: {sql}");
        Ok(text.trim_end().to_owned())
    }

    /// Runs a statement that returns one row of integers.
    pub async fn numbers<const N: usize>(&self, sql: &str) -> Result<[u64; N]> {
        let text = self.execute(sql).await?;
        let numbers: Option<Vec<u64>> = text.split('\t').map(|cell| cell.parse().ok()).collect();
        numbers.and_then(|all| all.try_into().ok()).with_context(|| format!("{sql} returned {text:?}"))
    }

    /// Runs statements that do not depend on each other. An insert uses only one core.
    pub(super) async fn execute_all(&self, statements: Vec<String>) -> Result<()> {
        let cores = std::thread::available_parallelism()?.get();
        let execute = |sql: String| async move { self.execute(&sql).await.map(drop) };
        stream::iter(statements).map(Ok).try_for_each_concurrent(cores.min(INSERTS_MAX), execute).await
    }
}

impl Insert {
    pub(super) fn set(mut self, column: impl Display, value: impl Display) -> Self {
        self.0.push((column.to_string(), value.to_string()));
        self
    }

    pub(super) fn set_all<'a>(self, columns: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        columns.into_iter().fold(self, |insert, (column, value)| insert.set(column, value))
    }

    /// The statement. `aliases` become its `WITH` clause, and `source` follows `FROM`.
    pub(super) fn into_sql(self, table: &str, aliases: &str, source: &str) -> String {
        let (columns, values): (Vec<_>, Vec<_>) = self.0.into_iter().unzip();
        let (columns, values) = (columns.join(", "), values.join(", "));
        format!("INSERT INTO {table} ({columns}) WITH {aliases} SELECT {values} FROM {source}")
    }
}
