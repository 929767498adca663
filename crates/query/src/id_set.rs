//! The IDs that a name in a filter stands for. A statement looks them up itself, unless its caller has them.

use crate::{ResultColumn, Statement, render::SQL_BYTES_MAX};

/// Longer lists of IDs are not inlined. This is enough for about 300 IDs.
const TEXT_BYTES_MAX: usize = 4_096;

/// A subquery of a statement that returns an array of IDs.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct IdSet(pub(crate) String);

/// The IDs of an [`IdSet`], as an array literal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ids(String);

impl IdSet {
    /// A statement that returns one string for [`Ids::parse`].
    pub fn lookup(&self) -> Statement {
        let sql = format!("SELECT substring(toString(({})), 1, {TEXT_BYTES_MAX})", self.0);
        Statement::new(sql, ResultColumn::tags(&["ids"]), 1)
    }

    /// Identifies the subquery.
    pub fn sql(&self) -> &str {
        &self.0
    }

    /// Replaces the subquery with its result in the text of its statement.
    pub fn inline(&self, Ids(ids): &Ids, sql: &mut String) {
        // The subquery has unescaped quotes, so it cannot occur inside a string literal.
        if sql.len() + ids.len() <= SQL_BYTES_MAX {
            *sql = sql.replacen(&self.0, ids, 1);
        }
    }
}

impl Ids {
    /// Returns `None` if there are too many IDs, or none: an empty literal has no type.
    pub fn parse(text: String) -> Option<Self> {
        let list = text.strip_prefix('[')?.strip_suffix(']')?;
        let is_plain = list.bytes().all(|byte| byte.is_ascii_digit() || b"(),".contains(&byte));
        (is_plain && !list.is_empty()).then_some(Self(text))
    }
}
