//! Limits on what one statement may expand to.
//!
//! The parser bounds the text, but aliases and value lists multiply: each use of an alias copies its
//! expression, and each list entry copies the compared expression. Every such copy is charged to one budget
//! per statement, so time and memory are bounded however the expansions nest. References that are expanded
//! during rendering are bounded by [`SQL_BYTES_MAX`].

use std::cell::{Cell, RefCell};

use sqlparser::{ast::Expr, tokenizer::Location};

use crate::render::Sql;
use crate::sql::syntax as expr;
use crate::{Error, Regexes};

/// Nodes that one statement may copy: about 6 MB. A statement that fits [`SQL_BYTES_MAX`] needs fewer.
const NODES_MAX: usize = 100_000;
/// Longest generated statement: ClickHouse's default `max_query_size`, less room for a `FORMAT` clause.
pub(crate) const SQL_BYTES_MAX: usize = (256 << 10) - 64;
const HINT: &str = "use fewer aliases, shorter lists or smaller expressions, or split the query";

/// What the statement being compiled has used so far.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    nodes: Cell<usize>,
    regexes: RefCell<Regexes>,
}

impl Budget {
    /// Charges one copy of `sql`. `cause` is the part of the text that needs it.
    pub(crate) fn charge(&self, sql: &Sql, cause: &Expr) -> Result<(), Error> {
        self.nodes.set(self.nodes.get().saturating_add(sql.weight()));
        if self.nodes.get() <= NODES_MAX {
            return Ok(());
        }
        let message = format!(
            "the query is too complex: its aliases and lists expand to more than {NODES_MAX} expression nodes"
        );
        Err(expr::error_at(cause, message).hint(HINT))
    }

    /// Records a regular expression that the engine will have to compile.
    pub(crate) fn add_regex(&self, pattern: &str, literal: &Expr) {
        self.regexes.borrow_mut().add(pattern, expr::start(literal));
    }

    pub(crate) fn into_regexes(self) -> Regexes {
        self.regexes.into_inner()
    }
}

/// Refuses a generated statement that is too long for the engine. Such a statement is also incomplete,
/// because rendering stops at the limit.
pub(crate) fn check_length(sql: &str) -> Result<(), Error> {
    if sql.len() <= SQL_BYTES_MAX {
        return Ok(());
    }
    let message = "the query is too complex: it expands to more than 256 KiB of SQL";
    Err(Error::at(Location::new(1, 1), message).hint(HINT))
}
