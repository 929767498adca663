//! [`Query`]: selections combined by subqueries, joins and set operations.
//!
//! Only a [`Selection`] reads a table, so tag filters, counting and regions work the same at any depth. The
//! other forms compute on the results of selections, whose tags are already names.

pub(crate) use crate::render::{derived::Join, select::UNLIMITED};
use crate::selection::{Column, Expr, Literal, Predicate, Selection, call::Sort};

#[derive(Debug)]
pub(crate) enum Query {
    Table(Box<Selection>),
    Derived(Box<Derived>),
    /// Two queries and an operator such as `UNION ALL`.
    Set(Box<Query>, &'static str, Box<Query>),
}

/// A `SELECT` over other queries, or over none.
#[derive(Debug)]
pub(crate) struct Derived {
    pub(crate) sources: Vec<Source>,
    pub(crate) distinct: bool,
    pub(crate) columns: Vec<Column>,
    pub(crate) filter: Option<Predicate>,
    pub(crate) group_by: Vec<Expr>,
    pub(crate) having: Option<Predicate>,
    /// A filter on the results of window functions.
    pub(crate) qualify: Option<Predicate>,
    pub(crate) order_by: Vec<(Sort, Option<WithFill>)>,
    pub(crate) limit_by: Option<LimitBy>,
    pub(crate) limit: u64,
    pub(crate) offset: u64,
}

#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) query: Query,
    /// How it is joined to the sources before it. The first has [`Join::Cross`].
    pub(crate) join: Join,
    pub(crate) on: Option<Predicate>,
}

/// Adds rows for the missing values of a sort key.
#[derive(Debug)]
pub(crate) struct WithFill {
    pub(crate) from: Option<Literal>,
    pub(crate) to: Option<Literal>,
    pub(crate) step: Option<FillStep>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum FillStep {
    /// In the unit of the sort key.
    Number(f64),
    Micros(i64),
    Days(i64),
    Months(i64),
}

/// Keeps some of the rows for each value of the keys.
#[derive(Debug)]
pub(crate) struct LimitBy {
    pub(crate) keys: Vec<Expr>,
    pub(crate) limit: u64,
    pub(crate) offset: u64,
}

impl Query {
    pub(crate) fn columns(&self) -> &[Column] {
        match self {
            Self::Table(selection) => &selection.columns,
            Self::Derived(derived) => &derived.columns,
            Self::Set(left, ..) => left.columns(),
        }
    }
}

impl Derived {
    pub(crate) fn new(columns: Vec<Column>) -> Self {
        Self {
            sources: vec![],
            distinct: false,
            columns,
            filter: None,
            group_by: vec![],
            having: None,
            qualify: None,
            order_by: vec![],
            limit_by: None,
            limit: UNLIMITED,
            offset: 0,
        }
    }

    /// The expressions that are evaluated after grouping, except those of `having`.
    pub(crate) fn results(&mut self) -> Vec<&mut Expr> {
        (self.columns.iter_mut().map(|column| &mut column.value))
            .chain(self.qualify.iter_mut().flat_map(Predicate::operands_mut))
            .chain(self.order_by.iter_mut().map(|(sort, _)| &mut sort.value))
            .chain(self.limit_by.iter_mut().flat_map(|limit| &mut limit.keys))
            .collect()
    }

    pub(crate) fn is_grouped(&self) -> bool {
        !self.group_by.is_empty()
            || self.having.is_some()
            || self.columns.iter().any(|column| column.value.is_aggregated())
    }
}

impl From<Query> for Source {
    fn from(query: Query) -> Self {
        Self { query, join: Join::Cross, on: None }
    }
}
