//! The IDs that a name, pattern or attribute in a filter stands for. A statement looks them up itself, unless
//! its caller has them.

use std::sync::Arc;

use metaflow_schema::names::DICTIONARY;

use crate::{ResultColumn, Statement};

/// The longest list that is inlined as a literal, which ClickHouse analyzes element by element. This is
/// enough for about 300 IDs.
const LITERAL_BYTES_MAX: usize = 4_096;
/// The longest result of a search, which is enough for about 70,000 IDs.
const SEARCH_BYTES_MAX: usize = 1 << 20;
/// The longest statement with inlined IDs. It grows a little more when it is distributed.
const INLINED_BYTES_MAX: usize = 3 << 20;

/// A subquery of a statement that returns IDs. It has a string literal, whose unescaped quotes keep its text
/// from occurring inside another.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct IdSet {
    pub(crate) sql: String,
    /// Whether each ID comes with its kind.
    pub(crate) pairs: bool,
    pub(crate) form: Form,
}

/// What the subquery of an [`IdSet`] does.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Form {
    /// It returns one array for some exact names. `condition` selects their dictionary rows.
    Names { condition: String },
    /// It compares all names of some kinds, and returns a row for each match. `kinds` selects those.
    Search { kinds: String },
}

/// The IDs of an [`IdSet`], as the text of an array.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ids(Arc<str>);

impl IdSet {
    /// A search of fewer names is cheap. They are counted no further.
    pub const MANY_NAMES: u64 = 20_000;

    /// A statement for one row: the number of names that were searched, and a string for [`Ids::parse`].
    pub fn lookup(&self) -> Statement {
        let element = if self.pairs { "(kind, id)" } else { "id" };
        let sql = match &self.form {
            Form::Names { condition } => format!(
                "SELECT 0, substring(toString(groupArray({element})), 1, {LITERAL_BYTES_MAX}) \
                 FROM {DICTIONARY} WHERE {condition}"
            ),
            // An ID takes at least two bytes, so a result that reaches the limit is also cut off. Sorting
            // lets identical queries stay identical.
            Form::Search { kinds } => format!(
                "SELECT (SELECT count() FROM (SELECT 1 FROM {DICTIONARY} WHERE {kinds} LIMIT {})), \
                 substring(toString(arraySort(groupArray({element}))), 1, {SEARCH_BYTES_MAX}) \
                 FROM ({} LIMIT {})",
                Self::MANY_NAMES,
                self.sql,
                SEARCH_BYTES_MAX / 2,
            ),
        };
        Statement::new(sql, ResultColumn::tags(&["searched", "ids"]), 1)
    }

    /// Identifies the subquery.
    pub fn sql(&self) -> &str {
        &self.sql
    }

    /// Whether its cost and its result grow with the number of names.
    pub fn is_search(&self) -> bool {
        matches!(self.form, Form::Search { .. })
    }

    /// Replaces the subquery with its result in the text of its statement, unless that gets too long.
    pub fn inline(&self, ids: &Ids, sql: &mut String) {
        let element = if self.pairs { "Tuple(UInt8, UInt32)" } else { "UInt32" };
        let each = || format!("arrayJoin(CAST(materialize('{}'), 'Array({element})'))", ids.0);
        let result = match &self.form {
            _ if !ids.is_empty() && ids.0.len() <= LITERAL_BYTES_MAX => format!("({})", ids.0),
            // An empty literal has no type. Services that are named by their address have no IDs.
            Form::Names { .. } if ids.is_empty() => format!("(CAST('[]', 'Array({element})'))"),
            Form::Names { .. } => return,
            // A set of two columns is four times as fast as one of tuples.
            Form::Search { .. } if self.pairs => format!("(SELECT untuple({}))", each()),
            Form::Search { .. } => format!("(SELECT {})", each()),
        };
        let subquery = format!("({})", self.sql);
        if sql.len() + sql.matches(&subquery).count() * result.len() <= INLINED_BYTES_MAX {
            *sql = sql.replace(&subquery, &result);
        }
    }
}

impl Ids {
    /// Returns `None` if there were too many IDs.
    pub fn parse(text: &str) -> Option<Self> {
        let list = text.strip_prefix('[')?.strip_suffix(']')?;
        list.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'(' | b')' | b',')).then(|| Self(text.into()))
    }

    pub fn is_empty(&self) -> bool {
        &*self.0 == "[]"
    }
}
