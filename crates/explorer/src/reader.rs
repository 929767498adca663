//! Runs the statements of one request, and collects their notes.

use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

/// Runs SQL.
pub trait Store: Sync {
    type Error: From<metaflow_query::Error> + Send;

    /// The rows of a statement, and its notes. `R` has a field for each column, in order.
    fn query<R: DeserializeOwned + Send>(
        &self,
        sql: &str,
        now: u32,
    ) -> impl Future<Output = Result<(Vec<R>, Vec<String>), Self::Error>> + Send;
}

#[derive(Debug)]
pub struct Reader<S> {
    store: S,
    /// The Unix second at which the request runs.
    pub now: u32,
    notes: Mutex<Vec<String>>,
}

/// A sum of weights, which may have a fraction, and is null without rows.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(from = "Option<f64>")]
pub(crate) struct Count(pub(crate) u64);

impl<S: Store> Reader<S> {
    pub fn new(store: S, now: u32) -> Self {
        Self { store, now, notes: Mutex::default() }
    }

    pub fn store(&self) -> &S {
        &self.store
    }

    pub fn into_notes(self) -> Vec<String> {
        self.notes.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn note(&self, note: String) {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner).push(note);
    }

    /// Adds a note if a result has reached its limit. `kept` describes the rows, as in "busiest".
    pub(crate) fn note_limit(&self, rows: usize, limit: usize, kept: &str) {
        if rows >= limit {
            self.note(format!("only the {limit} {kept} are included"));
        }
    }

    pub(crate) async fn rows<R: DeserializeOwned + Send>(&self, sql: &str) -> Result<Vec<R>, S::Error> {
        let (rows, notes) = self.store.query(sql, self.now).await?;
        notes.into_iter().for_each(|note| self.note(note));
        Ok(rows)
    }

    /// A number that only decides what else is read, so that its notes do not concern the user.
    pub(crate) async fn count(&self, sql: &str) -> Result<u64, S::Error> {
        let (rows, _) = self.store.query::<(Count,)>(sql, self.now).await?;
        Ok(rows.first().map_or(0, |(count,)| count.0))
    }
}

impl From<Option<f64>> for Count {
    fn from(sum: Option<f64>) -> Self {
        Self(sum.unwrap_or_default().round() as u64)
    }
}

impl From<&Value> for Count {
    fn from(cell: &Value) -> Self {
        cell.as_f64().into()
    }
}

/// A cell as it is shown, and written in a filter.
pub(crate) fn text(cell: &Value) -> String {
    metaflow_query::language::text(cell.clone())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const NOW: u32 = 1_700_000_040;

    /// A store that compiles each statement, and takes its rows from a function.
    pub(crate) struct Mock<F>(F);

    pub(crate) fn reader<F: Fn(&str) -> Value + Sync>(rows: F) -> Reader<Mock<F>> {
        Reader::new(Mock(rows), NOW)
    }

    pub(crate) fn run<T>(future: impl Future<Output = Result<T, metaflow_query::Error>>) -> T {
        futures::FutureExt::now_or_never(future).unwrap().unwrap()
    }

    pub(crate) fn request<T: DeserializeOwned>(json: Value) -> T {
        serde_json::from_value(json).unwrap()
    }

    impl<F: Fn(&str) -> Value + Sync> Store for Mock<F> {
        type Error = metaflow_query::Error;

        async fn query<R: DeserializeOwned + Send>(
            &self,
            sql: &str,
            now_seconds: u32,
        ) -> Result<(Vec<R>, Vec<String>), Self::Error> {
            let request = metaflow_query::Request::at(now_seconds);
            metaflow_query::compile(sql, &request)?;
            Ok((serde_json::from_value(self.0(sql)).unwrap(), vec![]))
        }
    }
}
