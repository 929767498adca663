//! The values that a selection can return, group by, sort by or compare.

use super::{Call, Predicate};
use crate::error::Position;

/// A value, and where it appears in the query text. Compilation is recursive, so a front end that builds
/// expressions from untrusted input must limit their depth.
#[derive(Debug, Clone)]
pub struct Expr {
    pub kind: ExprKind,
    pub position: Position,
}

#[derive(Debug, Clone, PartialEq)]
pub enum ExprKind {
    Literal(Literal),
    /// A tag, an attribute or a metric. In a filter, a tag without a side suffix matches either side;
    /// elsewhere it means the server side.
    Field(String),
    /// A result column, by its zero-based index.
    Column(usize),
    /// The start of the row's time bucket, in Unix seconds.
    Bucket,
    /// The row's time in Unix nanoseconds, in a table with sub-second times.
    Nanos,
    /// The number of the side that observed a row of request or network metrics.
    Side,
    /// The seconds that a group covers.
    Seconds,
    /// The name of an enum tag's value, instead of its number.
    EnumName(Box<Expr>),
    /// The kind of resource that a tag refers to.
    NodeType(Name),
    /// Always 0. DeepFlow's panels request it, and 0 means no icon.
    IconId(Name),
    Negate(Box<Expr>),
    Arithmetic(Box<Expr>, Arithmetic, Box<Expr>),
    Scalar(Scalar, Box<Expr>),
    /// A value divided by [`ExprKind::Seconds`].
    PerSecond(Box<Expr>),
    /// The first value as a percentage of the second.
    Percentage(Box<Expr>, Box<Expr>),
    /// An aggregate over a group's rows, or over those that satisfy the predicate.
    Aggregate(Box<Aggregate>, Option<Box<Predicate>>),
    /// A ClickHouse function or a subquery, from SQL.
    Call(Box<Call>),
}

/// A constant. Compared with a timestamp, a number is Unix time in a unit inferred from its magnitude, and a
/// string is an ISO 8601 date or time.
#[derive(Debug, Clone, PartialEq)]
pub enum Literal {
    Integer(i128),
    Float(f64),
    Text(String),
}

/// The name of a table, tag, attribute or metric, and where it appears in the query text.
#[derive(Debug, Clone)]
pub struct Name {
    pub text: String,
    pub position: Position,
}

/// Division by zero yields null.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arithmetic {
    Add,
    Subtract,
    Multiply,
    Divide,
    Modulo,
}

/// A function of a number that preserves its unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scalar {
    Round { digits: Option<i8> },
    Floor,
    Ceil,
    Abs,
}

/// An aggregate function and its arguments. A counter or ratio has one sample per table interval, and a
/// latency has one per row.
#[derive(Debug, Clone, PartialEq)]
pub enum Aggregate {
    /// The number of rows.
    Count,
    Sum(Name),
    /// The per-second rate of a counter, or the weighted mean of a latency or ratio.
    Avg(Name),
    /// The arithmetic mean of the samples.
    Mean(Name),
    Max(Name),
    Min(Name),
    Stddev(Name),
    /// The maximum minus the minimum.
    Spread(Name),
    /// The maximum divided by the minimum.
    RelativeSpread(Name),
    /// The latest sample.
    Last(Name),
    /// `level` is from 0 to 1.
    Quantile {
        metric: Name,
        level: f64,
    },
    /// `threshold` is in the metric's unit.
    Apdex {
        metric: Name,
        threshold: f64,
    },
    /// The number of latencies that do not exceed `limit`, which is in the metric's unit.
    CountUpTo {
        metric: Name,
        limit: f64,
    },
    /// The stored histogram of a latency, as whole numbers separated by spaces: the latencies in the metric's
    /// unit, and then the count of each.
    Distribution(Name),
    /// An array of (lower, upper, height).
    Histogram {
        metric: Name,
        bins: u32,
    },
    /// The number of distinct combinations of these tags.
    Distinct {
        tags: Vec<Name>,
        exact: bool,
    },
    /// The most frequent combinations of these tags, comma-separated.
    TopK {
        tags: Vec<Name>,
        count: u32,
    },
    /// The tags of an arbitrary row.
    Any(Vec<Name>),
    /// An array of the distinct keys of a map, such as `attribute`.
    Keys(Name),
}

/// A tag, an attribute or a metric.
pub fn field(name: impl Into<String>) -> Expr {
    ExprKind::Field(name.into()).into()
}

/// The ID by which trace assembly knows a row of `spans`: that of its row in the request log.
pub fn span_row_id() -> Expr {
    let text = |text: &str| Expr::from(Literal::from(text));
    let parts = ["start_time", "agent_id", "span_key", "observation_point"].map(|it| [field(it), text("-")]);
    let rest = [text("0-0-"), Expr::call("toUInt32", [field("span_key")])];
    Expr::call("concat", parts.into_iter().flatten().chain(rest))
}

impl Expr {
    /// The name of this enum tag's value, instead of its number.
    pub fn enum_name(self) -> Self {
        Self { position: self.position, kind: ExprKind::EnumName(Box::new(self)) }
    }

    pub(crate) fn as_field(&self) -> Option<Name> {
        let ExprKind::Field(text) = &self.kind else { return None };
        Some(Name { text: text.clone(), position: self.position })
    }

    /// Whether the value is defined on groups rather than rows.
    pub(crate) fn is_aggregated(&self) -> bool {
        self.contains(&|part| part.is_aggregate() || matches!(part.kind, ExprKind::PerSecond(_)))
    }
}

impl Aggregate {
    /// Upper limit for histogram bins and `TopK` values. ClickHouse's memory use grows with it, and more
    /// would no longer be a summary.
    pub const SIZE_MAX: u32 = 1_000;

    /// Aggregates only the rows that satisfy `predicate`.
    pub fn filter(self, predicate: Predicate) -> Expr {
        ExprKind::Aggregate(Box::new(self), Some(Box::new(predicate))).into()
    }
}

impl Literal {
    pub(crate) fn is_number(&self) -> bool {
        !matches!(self, Self::Text(_))
    }
}

/// Positions are ignored, so that a selected expression equals its repetition in `GROUP BY`.
impl PartialEq for Expr {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind
    }
}

impl PartialEq for Name {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl From<ExprKind> for Expr {
    fn from(kind: ExprKind) -> Self {
        Self { kind, position: Position::NONE }
    }
}

impl From<Aggregate> for Expr {
    fn from(aggregate: Aggregate) -> Self {
        ExprKind::Aggregate(Box::new(aggregate), None).into()
    }
}

impl From<Literal> for Expr {
    fn from(literal: Literal) -> Self {
        ExprKind::Literal(literal).into()
    }
}

impl From<&str> for Name {
    fn from(text: &str) -> Self {
        Self { text: text.to_owned(), position: Position::NONE }
    }
}

macro_rules! literal_from {
    ($($variant:ident: $($type:ty),+;)+) => {$($(
        impl From<$type> for Literal {
            fn from(value: $type) -> Self {
                Self::$variant(value.into())
            }
        }
    )+)+};
}

literal_from! {
    Integer: u8, u16, u32, u64, i32, i64;
    Float: f64;
    Text: &str, &String, String;
}
