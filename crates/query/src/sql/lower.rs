//! Lowers a parsed query to a [`Query`].
//!
//! Everything that is specific to SQL ends here: aliases, column positions, quoting, function names and
//! constant folding. Tags and metrics are resolved later, by the planner. Syntax is accepted by allowlist:
//! whatever is not translated here is rejected, and nothing is copied from the text but literals.
//!
//! An alias or a name from `WITH` is lowered again at each use. Every step counts toward the same limits on
//! depth and size, which therefore hold however those expansions nest.

mod aggregate;
mod expr;
mod from;
mod function;
mod names;
mod predicate;
mod select;
mod table;

use std::cell::Cell;

use metaflow_schema::catalog::LogicalTable;
use sqlparser::{
    ast::{self, NamedWindowDefinition, SetExpr, SetOperator, SetQuantifier},
    tokenizer::Location,
};

use super::syntax::{body_start, query_start, too_deep, unsupported};
use crate::{
    clock::Clock,
    error::{Error, Position},
    plan::query::Composer,
    relation::{Derived, Query, UNLIMITED},
    request::{ROWS_DEFAULT, ROWS_MAX, Request},
    selection::{Column, Expr, Predicate, call::Callee},
};
use names::{Definitions, Input, Item};

pub(super) use aggregate::FUNCTIONS;
pub(super) use function::SPECIAL_FUNCTIONS;

/// Maximum depth of the lowered tree, not counting chains of `AND` and `OR`. Later passes recurse on it.
const DEPTH_MAX: usize = 64;
/// How many levels of that depth a query takes, as it needs more stack than an expression.
const QUERY_DEPTH: usize = 3;
/// Maximum number of lowered expressions. A query of the maximum length without aliases has fewer.
const NODES_MAX: usize = 50_000;
/// Maximum number of `SELECT`s and joined tables, counting each use of a name from `WITH`.
const SELECTS_MAX: usize = 64;

/// What all parts of one statement share.
pub(super) struct Context<'a> {
    request: &'a Request<'a>,
    clock: &'a Clock,
    /// `None` if only a condition is lowered, which cannot have subqueries.
    composer: Option<&'a Composer<'a>>,
    series_limits: &'a [(Location, u64)],
    /// Whether the statement is an [`Export`](crate::sql::export::Export).
    is_export: bool,
    nodes: Cell<usize>,
    selects: Cell<usize>,
}

/// The kind of clause being lowered, which determines what a name refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Clause {
    /// The select list. A column takes precedence over an alias.
    Select,
    /// Anything that is evaluated before grouping. A column takes precedence here too: `SELECT region_0 AS
    /// region` must not change the meaning of `WHERE`.
    Rows,
    /// `HAVING`, `ORDER BY` and the like. Selected columns take precedence.
    Groups,
}

/// The names in scope at one point of the query.
#[derive(Clone, Copy)]
struct Lowerer<'a> {
    context: &'a Context<'a>,
    definitions: Definitions<'a>,
    inputs: &'a [Input],
    items: &'a [Item<'a>],
    windows: &'a [NamedWindowDefinition],
    /// The parameters of the enclosing lambdas.
    variables: &'a [&'a str],
    clause: Clause,
    depth: usize,
}

impl<'a> Context<'a> {
    pub(super) fn new(request: &'a Request<'a>, clock: &'a Clock) -> Self {
        Self {
            request,
            clock,
            composer: None,
            series_limits: &[],
            is_export: false,
            nodes: Cell::new(0),
            selects: Cell::new(0),
        }
    }

    pub(super) fn for_export(self) -> Self {
        Self { is_export: true, ..self }
    }

    /// Lowers a whole statement, and returns its maximum number of rows.
    pub(super) fn statement(
        self,
        query: &ast::Query,
        composer: &'a Composer<'a>,
        series_limits: &'a [(Location, u64)],
    ) -> Result<(Query, u64), Error> {
        let context = Context { composer: Some(composer), series_limits, ..self };
        let cap = |limit: &mut u64| {
            if (ROWS_MAX + 1..UNLIMITED).contains(limit) {
                composer.note(format!("the limit was lowered to the maximum of {ROWS_MAX} rows"));
            }
            *limit = if *limit == UNLIMITED { ROWS_DEFAULT } else { ROWS_MAX.min(*limit) };
            *limit
        };
        let mut query = context.lowerer().query(query)?;
        let rows = match &mut query {
            // A file has no place for a note that it was cut short, so too many rows are an error.
            _ if context.is_export => ROWS_MAX,
            Query::Table(selection) => cap(&mut selection.limit),
            Query::Derived(derived) => cap(&mut derived.limit),
            Query::Set(..) => {
                query = Query::Derived(Box::new(Derived { limit: ROWS_DEFAULT, ..select_all(query) }));
                ROWS_DEFAULT
            }
        };
        Ok((query, rows))
    }

    /// Lowers a row filter that has no select list to refer to.
    pub(super) fn row_filter(
        &self,
        expr: &ast::Expr,
        family: &'static LogicalTable,
    ) -> Result<Predicate, Error> {
        Lowerer { inputs: &[Input::table(family, None)], clause: Clause::Rows, ..self.lowerer() }
            .predicate(expr)
    }

    fn lowerer(&self) -> Lowerer<'_> {
        Lowerer {
            context: self,
            definitions: Definitions::default(),
            inputs: &[],
            items: &[],
            windows: &[],
            variables: &[],
            clause: Clause::Select,
            depth: 0,
        }
    }

    fn note(&self, note: &str) {
        if let Some(composer) = self.composer {
            composer.note(note.to_owned());
        }
    }

    /// Counts the memory of lowered nodes and strings.
    fn charge(&self, nodes: usize, bytes: usize, at: Position) -> Result<(), Error> {
        self.nodes.set(self.nodes.get() + nodes + bytes / size_of::<Expr>());
        if self.nodes.get() <= NODES_MAX {
            return Ok(());
        }
        Err(Error::at(
            at,
            format!("the query is too complex: it expands to more than {NODES_MAX} expressions"),
        )
        .hint("use fewer aliases or shorter lists, or split the query"))
    }

    fn count_select(&self, at: Position) -> Result<(), Error> {
        self.selects.set(self.selects.get() + 1);
        if self.selects.get() <= SELECTS_MAX {
            return Ok(());
        }
        Err(Error::at(at, format!("the query is too complex: it has more than {SELECTS_MAX} subqueries"))
            .hint("each use of a name from WITH counts; split the query"))
    }
}

impl Lowerer<'_> {
    fn deeper(self, levels: usize, at: Position) -> Result<Self, Error> {
        let depth = self.depth + levels;
        if depth > DEPTH_MAX { Err(too_deep(at)) } else { Ok(Self { depth, ..self }) }
    }

    /// Lowers a query, which sees only the names from `WITH` around it.
    fn query(self, query: &ast::Query) -> Result<Query, Error> {
        let ast::Query {
            with,
            body,
            order_by,
            limit_clause,
            fetch,
            locks,
            for_clause,
            settings,
            format_clause,
            pipe_operators,
        } = query;
        let at = query_start(query);
        if let Some(setting) = settings.iter().flatten().next() {
            return Err(unsupported(
                setting.key.span.into(),
                "SETTINGS",
                "the node sets the limits of queries",
            ));
        }
        if !locks.is_empty() || for_clause.is_some() || !pipe_operators.is_empty() {
            return Err(unsupported(at, "this form of query", "use SELECT ... FROM ... WHERE ..."));
        }
        if format_clause.is_some() {
            self.context.note("FORMAT is ignored, because the client chooses the output format");
        }
        let definitions = self.definitions.with(with.as_ref())?;
        let depth = self.deeper(QUERY_DEPTH, at)?.depth;
        let this = Lowerer { definitions, depth, ..self.context.lowerer() };
        let tail =
            select::Tail { order_by: order_by.as_ref(), limit: limit_clause.as_ref(), fetch: fetch.as_ref() };
        match &**body {
            SetExpr::Select(select) => this.select(select, tail),
            body if order_by.is_none() && limit_clause.is_none() && fetch.is_none() => this.body(body),
            body => this.sorted(this.body(body)?, tail, at),
        }
    }

    fn body(self, body: &SetExpr) -> Result<Query, Error> {
        let at = body_start(body);
        match body {
            SetExpr::Select(select) => self.select(select, select::Tail::default()),
            SetExpr::Query(query) => self.query(query),
            SetExpr::SetOperation { left, op, set_quantifier, right } => {
                let operator = match (op, set_quantifier) {
                    (SetOperator::Union, SetQuantifier::All) => "UNION ALL",
                    (SetOperator::Union, SetQuantifier::Distinct | SetQuantifier::None) => "UNION DISTINCT",
                    (SetOperator::Intersect, SetQuantifier::All | SetQuantifier::None) => "INTERSECT ALL",
                    (SetOperator::Intersect, SetQuantifier::Distinct) => "INTERSECT DISTINCT",
                    (SetOperator::Except, SetQuantifier::All | SetQuantifier::None) => "EXCEPT ALL",
                    (SetOperator::Except, SetQuantifier::Distinct) => "EXCEPT DISTINCT",
                    _ => return Err(unsupported(at, "this set operation", "use UNION, INTERSECT or EXCEPT")),
                };
                let (this, at) = (self.deeper(1, at)?, body_start(right));
                let (left, right) = (this.body(left)?, this.body(right)?);
                let (expected, found) = (left.columns().len(), right.columns().len());
                if expected != found {
                    return Err(Error::at(at, format!("expected {expected} columns, found {found}"))
                        .hint(format!("both sides of {op} must select the same number of columns")));
                }
                Ok(Query::Set(Box::new(left), operator, Box::new(right)))
            }
            _ => Err(unsupported(at, "this form of query", "use SELECT")),
        }
    }
}

/// `SELECT * FROM (query)`.
fn select_all(query: Query) -> Derived {
    let columns = query.columns().iter().enumerate().map(|(column, Column { name, value })| Column {
        name: name.clone(),
        value: Callee::Input { source: 0, column }.with(vec![], value.position),
    });
    let columns = columns.collect();
    Derived { sources: vec![query.into()], ..Derived::new(columns) }
}
