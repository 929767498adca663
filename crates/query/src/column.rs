//! The columns and cells of a result.

/// A column of a query result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResultColumn {
    /// The alias if there is one, otherwise the expression as written.
    pub name: String,
    pub unit: String,
    pub kind: ColumnKind,
}

/// The role of a result column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColumnKind {
    Tag,
    Metric,
    /// Unix time in seconds.
    Time,
}

/// A cell in a result served from the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    Integer(i64),
    Text(String),
}

impl ResultColumn {
    /// The unit of a timestamp in seconds whose kind is not [`ColumnKind::Time`], such as `max(time)`.
    pub const UNIX_SECONDS: &str = "unix_s";
    /// The unit of a timestamp in microseconds, such as `start_time`.
    pub const UNIX_MICROS: &str = "unix_us";

    pub(crate) fn tags(names: &[&str]) -> Vec<Self> {
        let column =
            |name: &&str| Self { name: (*name).to_owned(), unit: String::new(), kind: ColumnKind::Tag };
        names.iter().map(column).collect()
    }
}

impl Value {
    pub fn to_json(&self) -> serde_json::Value {
        match self {
            Self::Integer(number) => (*number).into(),
            Self::Text(text) => text.as_str().into(),
        }
    }
}
