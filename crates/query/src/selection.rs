//! [`Selection`]: a typed description of a query, independent of any query language.
//!
//! Front ends and Rust callers build one, and [`Selection::compile`] turns it into a ClickHouse statement.
//! Building never fails. Names and types are checked during compilation, so every caller gets the same
//! checks.

pub(crate) mod call;
mod expr;
mod predicate;

use std::time::Duration;

pub use call::Call;
pub use expr::{Aggregate, Arithmetic, Expr, ExprKind, Literal, Name, Scalar, field, span_row_id};
pub use predicate::{Operator, Predicate, Relation};

use crate::request::ROWS_DEFAULT;

/// A query over one table. It aggregates if it has group keys, aggregates or `having`, and otherwise lists
/// rows.
///
/// ```
/// use metaflow_query::{
///     Request,
///     selection::{Aggregate, Selection, TimeRange, field},
/// };
///
/// let requests = Aggregate::Sum("request".into());
/// let busiest = Selection::new("application")
///     .range(TimeRange::since(1_699_999_700))
///     .filter(field("pod_ns").equals("shop"))
///     .group_by([field("auto_service")])
///     .select([requests.clone()])
///     .order_by_descending(requests)
///     .limit(10);
/// assert_eq!(busiest.compile(&Request::at(1_700_000_000))?.columns.len(), 2);
/// # Ok::<(), metaflow_query::Error>(())
/// ```
#[derive(Debug, Clone)]
pub struct Selection {
    /// A logical table, such as `application`, optionally with an interval: `application.1s`. Without one,
    /// the interval is chosen from the time range and the step.
    pub table: Name,
    /// Comparisons of `time` among the top-level `AND` terms of `filter` narrow the range further.
    pub range: TimeRange,
    pub filter: Option<Predicate>,
    pub columns: Vec<Column>,
    pub distinct: bool,
    pub group_by: Vec<Expr>,
    /// Defines the time buckets that [`ExprKind::Bucket`] refers to.
    pub step: Option<Step>,
    /// A filter on groups.
    pub having: Option<Predicate>,
    pub order_by: Vec<Order>,
    /// Maximum number of series. A series is a set of groups that differ only in time.
    pub series_limit: Option<u64>,
    pub limit: u64,
    pub offset: u64,
    /// Leaves peers that were stored as addresses unnamed, so that only the selected columns are read.
    pub stored_tags: bool,
}

/// An inclusive range of Unix seconds. `None` leaves that end open.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TimeRange {
    pub from: Option<u64>,
    pub to: Option<u64>,
}

/// A result column.
#[derive(Debug, Clone)]
pub struct Column {
    pub name: String,
    pub value: Expr,
}

/// The width of time buckets. It is rounded up to a multiple of the table's row interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    pub width: Duration,
    /// The value for empty buckets. `None` omits them.
    pub fill: Option<Fill>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fill {
    Zero,
    Null,
}

/// A sort key.
#[derive(Debug, Clone)]
pub struct Order {
    pub value: Expr,
    pub descending: bool,
}

impl Selection {
    pub fn new(table: impl Into<Name>) -> Self {
        Self {
            table: table.into(),
            range: TimeRange::default(),
            filter: None,
            columns: vec![],
            distinct: false,
            group_by: vec![],
            step: None,
            having: None,
            order_by: vec![],
            series_limit: None,
            limit: ROWS_DEFAULT,
            offset: 0,
            stored_tags: false,
        }
    }

    pub fn range(self, range: TimeRange) -> Self {
        Self { range, ..self }
    }

    /// Adds a condition that rows must satisfy, in addition to any earlier ones.
    pub fn filter(self, predicate: Predicate) -> Self {
        Self { filter: Some(predicate.after(self.filter)), ..self }
    }

    /// Appends result columns. A field's column is named after the field; other columns have no name.
    pub fn select(mut self, values: impl IntoIterator<Item = impl Into<Expr>>) -> Self {
        self.columns.extend(values.into_iter().map(Into::into).map(|value: Expr| Column {
            name: value.as_field().map_or_else(String::new, |field| field.text),
            value,
        }));
        self
    }

    /// Groups by these keys, and appends them to the result columns.
    pub fn group_by(mut self, keys: impl IntoIterator<Item = Expr>) -> Self {
        let keys: Vec<Expr> = keys.into_iter().collect();
        self.group_by.extend(keys.clone());
        self.select(keys)
    }

    /// Groups by time bucket, and appends the bucket's start to the result columns.
    pub fn step(self, step: Step) -> Self {
        Self { step: Some(step), ..self }.group_by([ExprKind::Bucket.into()])
    }

    /// Adds a condition that groups must satisfy, in addition to any earlier ones.
    pub fn having(self, predicate: Predicate) -> Self {
        Self { having: Some(predicate.after(self.having)), ..self }
    }

    pub fn order_by(mut self, value: impl Into<Expr>) -> Self {
        self.order_by.push(Order { value: value.into(), descending: false });
        self
    }

    pub fn order_by_descending(mut self, value: impl Into<Expr>) -> Self {
        self.order_by.push(Order { value: value.into(), descending: true });
        self
    }

    pub fn stored_tags(self) -> Self {
        Self { stored_tags: true, ..self }
    }

    pub fn limit(self, limit: u64) -> Self {
        Self { limit, ..self }
    }

    /// Whether the selection aggregates rows rather than listing them.
    pub(crate) fn is_grouped(&self) -> bool {
        !self.group_by.is_empty()
            || self.having.is_some()
            || self.columns.iter().any(|column| column.value.is_aggregated())
    }
}

impl TimeRange {
    pub fn between(from: u64, to: u64) -> Self {
        Self { from: Some(from), to: Some(to) }
    }

    pub fn since(from: u64) -> Self {
        Self { from: Some(from), to: None }
    }
}

impl Step {
    /// A year exceeds any retention period, and the bound keeps the arithmetic exact.
    pub const WIDTH_MAX: Duration = Duration::from_secs(366 * 86_400);
}

/// The shortest usual step that divides this many seconds into at most `points`.
pub fn step_for(seconds: u32, points: u32) -> u32 {
    const STEPS: [u32; 16] =
        [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1_800, 3_600, 7_200, 21_600, 43_200];
    let least = seconds.div_ceil(points);
    STEPS.into_iter().find(|step| *step >= least).unwrap_or_else(|| least.next_multiple_of(86_400))
}
