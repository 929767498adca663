//! The interface through which a query language reads rows.

use metaflow_schema::retention::Retention;
use serde_json::Value;

use super::Error;
use crate::Selection;

/// Receives the rows of a result, one at a time.
pub type Each<'a, Row> = &'a mut dyn FnMut(Row) -> Result<(), Error>;

/// A series ID, Unix microseconds and the bits of a value.
pub type SampleRow = (u64, i64, u64);

/// Runs selections, and blocks until their rows have been passed on.
pub trait Backend {
    fn rows(&self, selection: Selection, each: Each<'_, Vec<Value>>) -> Result<(), Error>;

    /// Like `rows`, but in a binary format and without an allocation per row.
    fn samples(&self, selection: Selection, each: Each<'_, SampleRow>) -> Result<(), Error>;

    /// Fails once the query is canceled. Long computations call it regularly.
    fn check_canceled(&self) -> Result<(), Error>;

    /// How far back the tables reach.
    fn retention(&self) -> Retention {
        Retention::default()
    }
}

/// A cell as a label value.
pub fn text(cell: Value) -> String {
    match cell {
        Value::String(text) => text,
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

/// The error for a row that lacks the selected columns.
pub fn unexpected_row() -> Error {
    Error::Execution("the store returned a row in an unexpected format".to_owned())
}
