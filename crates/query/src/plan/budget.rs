//! Limits on what one statement may expand to.
//!
//! A front end bounds its input, but column references and value lists multiply: each reference copies its
//! expression, and each list entry copies the compared expression. Every such copy is charged to one budget
//! per statement, so time and memory are bounded however the expansions nest. References that are expanded
//! during rendering are bounded by [`SQL_BYTES_MAX`].

use std::cell::{Cell, RefCell, RefMut};

use metaflow_schema::retention::Signal;

use crate::{
    column::ResultColumn,
    error::{Error, Position},
    re2::{compiled_size, disambiguate},
    render::{Regexes, SQL_BYTES_MAX, STATEMENT_BYTES_MAX, Sql, id_set, with_constants},
    rollup::Freshness,
    statement::{Coverage, Statement},
};

/// Nodes that one statement may copy: about 6 MB. A statement that fits [`SQL_BYTES_MAX`] needs fewer.
const NODES_MAX: usize = 100_000;
/// RE2 instructions of all patterns together. ClickHouse compiles patterns without checking for timeouts or
/// cancellation, and needs a fraction of a second for this many.
const REGEX_SIZE_MAX: usize = 200_000;
/// Patterns that only help an index. ClickHouse analyzes each, and tests it against every block. This is
/// enough for about four words in an alphabet such as Cyrillic, and further ones get no help.
const SPELLINGS_MAX: usize = 200;
/// A lookup of resources by name repeats the names three times, and once more for display names.
const NAME_COPIES: usize = 4;
const HINT: &str = "use fewer aliases, shorter lists or smaller expressions, or split the query";

/// What the statement being compiled has used so far.
#[derive(Debug, Clone, Default)]
pub(crate) struct Budget {
    nodes: Cell<usize>,
    name_bytes: Cell<usize>,
    regex_size: Cell<usize>,
    spellings: Cell<usize>,
    regexes: RefCell<Regexes>,
    constants: RefCell<Vec<String>>,
    reads: RefCell<Vec<String>>,
    freshness: RefCell<Freshness>,
    coverage: RefCell<Option<Coverage>>,
    dropped: Cell<Option<(i64, &'static str)>>,
}

impl Budget {
    /// A copy with the same constants and nothing charged.
    pub(crate) fn uncharged(&self) -> Self {
        Self { constants: self.constants.clone(), ..Self::default() }
    }

    /// Charges one copy of `sql`. `cause` is the part of the query that needs it.
    pub(crate) fn charge(&self, sql: &Sql, cause: Position) -> Result<(), Error> {
        self.nodes.set(self.nodes.get().saturating_add(sql.weight()));
        if self.nodes.get() <= NODES_MAX {
            return Ok(());
        }
        let message = format!(
            "the query is too complex: its aliases and lists expand to more than {NODES_MAX} expression nodes"
        );
        Err(Error::at(cause, message).hint(HINT))
    }

    /// Makes room in the statement for a list of names that are looked up in the dictionary.
    pub(crate) fn reserve_names(&self, names: &[String]) {
        let bytes: usize = names.iter().map(|name| name.len() + "'', ".len()).sum();
        self.name_bytes.update(|it| it.saturating_add(bytes * NAME_COPIES));
    }

    /// Charges and records a regular expression that ClickHouse will have to compile. Returns the spelling
    /// to send.
    pub(crate) fn add_regex(&self, pattern: &str, position: Position) -> Result<String, Error> {
        let pattern = disambiguate(pattern);
        self.regex_size.set(self.regex_size.get().saturating_add(compiled_size(&pattern)));
        if self.regex_size.get() > REGEX_SIZE_MAX {
            let error = Error::at(position, "the regular expressions are too large in total");
            return Err(error.hint("use fewer patterns, Unicode classes or counted repetitions"));
        }
        self.regexes.borrow_mut().add(&pattern, position);
        Ok(pattern)
    }

    /// Charges this many spellings of a searched text, unless they no longer fit.
    pub(crate) fn take_spellings(&self, count: usize) -> bool {
        let fits = self.spellings.get() + count <= SPELLINGS_MAX;
        self.spellings.update(|it| if fits { it + count } else { it });
        fits
    }

    /// Records a subquery that is evaluated once, and returns its index for [`Sql::Constant`].
    pub(crate) fn constant(&self, subquery: String) -> usize {
        let mut constants = self.constants.borrow_mut();
        constants.iter().position(|known| *known == subquery).unwrap_or_else(|| {
            constants.push(subquery);
            constants.len() - 1
        })
    }

    /// Records a constant that is an array of the IDs, or (kind, ID) pairs, whose dictionary rows satisfy a
    /// condition.
    pub(crate) fn id_set(&self, pairs: bool, condition: &Sql) -> Sql {
        Sql::Constant(self.constant(id_set(pairs, condition)))
    }

    /// Records where rows come from.
    pub(crate) fn explain(&self, read: String) {
        self.reads.borrow_mut().push(read);
    }

    /// What the result is subject to so far.
    pub(crate) fn freshness(&self) -> RefMut<'_, Freshness> {
        self.freshness.borrow_mut()
    }

    pub(crate) fn record_coverage(&self, coverage: Option<Coverage>) {
        self.coverage.replace(coverage);
    }

    /// Records that rows before this Unix second were dropped to free disk space.
    pub(crate) fn record_dropped(&self, until: i64, signal: Signal) {
        self.dropped.set(self.dropped.get().max(Some((until, signal.name()))));
    }

    /// Rejects a statement, or a part of one, that is too long for ClickHouse.
    pub(crate) fn check_length(&self, sql: &str) -> Result<(), Error> {
        let bytes_max = SQL_BYTES_MAX.saturating_add(self.name_bytes.get()).min(STATEMENT_BYTES_MAX);
        if sql.len() <= bytes_max {
            return Ok(());
        }
        let kib = bytes_max.div_ceil(1_024);
        Err(Error::new(format!("the query is too complex: it expands to more than {kib} KiB of SQL"))
            .hint(HINT))
    }

    /// Completes the statement, or rejects it if it is too long for ClickHouse. Such a statement is also
    /// truncated, because rendering stops at the limit.
    pub(crate) fn finish(
        &self,
        sql: String,
        columns: Vec<ResultColumn>,
        rows: u64,
    ) -> Result<Statement, Error> {
        let sql = with_constants(&self.constants.borrow(), sql);
        self.check_length(&sql)?;
        self.freshness().warnings.extend(self.dropped.get().map(|(until, signal)| {
            let until = super::counting::utc(until);
            format!("rows before {until} UTC were dropped to free disk space, ahead of retention.{signal}")
        }));
        Ok(Statement {
            regexes: self.regexes.take(),
            reads: self.reads.take(),
            freshness: self.freshness.take(),
            coverage: self.coverage.take(),
            ..Statement::new(sql, columns, rows)
        })
    }
}
