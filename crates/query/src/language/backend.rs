//! The interface through which a query language reads rows.

use metaflow_schema::retention::Retention;
use serde_json::Value;

use super::Error;
use crate::{selection::Selection, statement::Statement};

/// Receives the rows of a result, one at a time.
pub type Each<'a, Row> = &'a mut dyn FnMut(Row) -> Result<(), Error>;

/// What [`Backend::blocks`] runs.
#[derive(Debug)]
pub enum Read {
    Selection(Box<Selection>),
    /// For tables that the catalog does not expose.
    Statement(Box<Statement>),
}

/// Some rows of a result, as columns of the same length.
pub type Block = Vec<Column>;

/// A column of a [`Block`]. Null is 0 or the empty string.
#[derive(Debug, Clone, PartialEq)]
pub enum Column {
    /// Unsigned 64-bit values keep their bits.
    Integers(Vec<i64>),
    Floats(Vec<f64>),
    Texts(Vec<String>),
}

impl Column {
    pub fn integers(&self) -> Result<&[i64], Error> {
        if let Self::Integers(values) = self { Ok(values) } else { Err(unexpected_row()) }
    }

    pub fn texts(&self) -> Result<&[String], Error> {
        if let Self::Texts(values) = self { Ok(values) } else { Err(unexpected_row()) }
    }

    /// Converts integers.
    pub fn into_floats(self) -> Result<Vec<f64>, Error> {
        match self {
            Self::Integers(values) => Ok(values.into_iter().map(|value| value as f64).collect()),
            Self::Floats(values) => Ok(values),
            Self::Texts(_) => Err(unexpected_row()),
        }
    }
}

/// Runs selections, and blocks until their rows have been passed on.
pub trait Backend {
    fn rows(&self, selection: Selection, each: Each<'_, Vec<Value>>) -> Result<(), Error>;

    /// Like `rows`, but in a binary format, for large results of numbers and strings.
    fn blocks(&self, read: Read, each: Each<'_, Block>) -> Result<(), Error>;

    /// Fails once the query is canceled. Long computations call it regularly.
    fn check_canceled(&self) -> Result<(), Error>;

    /// How far back the tables reach.
    fn retention(&self) -> Retention {
        Retention::default()
    }

    /// Whether rules record this metric from MetaFlow's own data.
    fn is_recorded(&self, _metric: &str) -> bool {
        false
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
