//! The syntax tree of a query, which the parser has already type-checked.

pub(crate) mod duration;
pub(crate) mod function;
mod operator;
mod parser;
mod selector;

use std::collections::BTreeSet;

use metaflow_query::language::{Error, Labels, Matcher, NAME, Scanner, TIME_MS_MAX, check_length};

use function::{Function, Reducer};

/// Maximum number of steps after the first, as in Prometheus.
const STEPS_MAX: i64 = 11_000;

/// Adds another language's operands to PromQL. It is called wherever an operand may start, and either
/// consumes one and returns its meaning as PromQL, or returns `None`.
pub type Dialect<'a> = &'a mut dyn FnMut(&mut Scanner<'_>) -> Result<Option<String>, Error>;

/// A parsed query.
#[derive(Debug)]
pub struct Query {
    pub(crate) root: Expr,
    pub(crate) steps: Steps,
    /// See [`crate::Fetch::named_labels`].
    pub(crate) named_labels: BTreeSet<String>,
}

/// The times at which an expression is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Steps {
    pub(crate) start_ms: i64,
    /// May lie between two steps.
    pub(crate) end_ms: i64,
    /// 0 for an instant query.
    pub(crate) step_ms: i64,
}

#[derive(Debug)]
pub(crate) struct Expr {
    pub(crate) node: Node,
    pub(crate) kind: Kind,
    /// The height of this subtree.
    depth: usize,
}

/// The type of an expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Scalar,
    Text,
    Vector,
    Matrix,
}

#[derive(Debug)]
pub(crate) enum Node {
    Number(f64),
    Text(String),
    Selector(Vec<Matcher>, Shift),
    Range(Box<Range>),
    Negate(Box<Expr>),
    Binary(Box<Binary>),
    Aggregation(Box<Aggregation>),
    Call(Function, Vec<Expr>),
}

/// The `@` and `offset` modifiers.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Shift {
    at_ms: Option<i64>,
    offset_ms: Option<i64>,
}

#[derive(Debug)]
pub(crate) struct Range {
    pub(crate) input: RangeInput,
    pub(crate) range_ms: i64,
    pub(crate) shift: Shift,
}

#[derive(Debug)]
pub(crate) enum RangeInput {
    Selector(Vec<Matcher>),
    Subquery { inner: Expr, step_ms: i64 },
}

#[derive(Debug)]
pub(crate) struct Binary {
    pub(crate) left: Expr,
    pub(crate) right: Expr,
    pub(crate) operator: Operator,
    pub(crate) modifiers: Modifiers,
}

#[derive(Debug, Default)]
pub(crate) struct Modifiers {
    pub(crate) returns_bool: bool,
    /// `on` or `ignoring`.
    pub(crate) matching: Option<Grouping>,
    /// The side that may have many series per match, and the labels to copy from the other side.
    pub(crate) many: Option<(Side, BTreeSet<String>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Left,
    Right,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Operator {
    Arithmetic(fn(f64, f64) -> f64, OnHistograms),
    Comparison(fn(f64, f64) -> bool, OnHistograms),
    And,
    Or,
    Unless,
}

/// What an operator does with native histograms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnHistograms {
    Add,
    Subtract,
    Multiply,
    Divide,
    Equal,
    NotEqual,
    Nothing,
}

#[derive(Debug)]
pub(crate) struct Aggregation {
    pub(crate) aggregator: Aggregator,
    pub(crate) grouping: Grouping,
    pub(crate) parameter: Option<Expr>,
    pub(crate) input: Expr,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Aggregator {
    Reduce(Reducer),
    Top { is_descending: bool },
    CountValues,
}

/// The labels that identify a group or match.
#[derive(Debug)]
pub(crate) enum Grouping {
    Only(BTreeSet<String>),
    /// All but these and the metric name.
    Except(BTreeSet<String>),
}

impl Query {
    /// Parses a query. `steps` resolves `@ start()`, `step()` and the like.
    pub fn parse(text: &str, steps: Steps) -> Result<Self, Error> {
        Self::parse_dialect(text, steps, &mut |_| Ok(None))
    }

    /// Parses a query in a language that has PromQL's operators and its own operands.
    pub fn parse_dialect(text: &str, steps: Steps, dialect: Dialect<'_>) -> Result<Self, Error> {
        Self::parse_as(text, steps, dialect, false)
    }

    /// Like [`Self::parse_dialect`], with LogQL's operators: a sign is left to the operand, scalars are
    /// compared without `bool`, and a division by zero gives NaN.
    pub fn parse_logql(text: &str, steps: Steps, dialect: Dialect<'_>) -> Result<Self, Error> {
        Self::parse_as(text, steps, dialect, true)
    }

    fn parse_as(text: &str, steps: Steps, dialect: Dialect<'_>, is_logql: bool) -> Result<Self, Error> {
        check_length(text)?;
        let query = parser::parse(text, steps, dialect, is_logql)?;
        if !steps.is_instant() && matches!(query.root.kind, Kind::Text | Kind::Matrix) {
            let kind = query.root.kind.name();
            return Err(Error::Invalid(format!(
                "a range query must return a scalar or an instant vector, not {kind}"
            )));
        }
        Ok(query)
    }

    /// Whether its result is a scalar or an instant vector.
    pub fn has_samples(&self) -> bool {
        matches!(self.root.kind, Kind::Scalar | Kind::Vector)
    }
}

impl Steps {
    pub fn instant(time_ms: i64) -> Self {
        let time_ms = time_ms.clamp(-TIME_MS_MAX, TIME_MS_MAX);
        Self { start_ms: time_ms, end_ms: time_ms, step_ms: 0 }
    }

    pub fn range(start_ms: i64, end_ms: i64, step_ms: i64) -> Result<Self, Error> {
        let [start_ms, end_ms, step_ms] =
            [start_ms, end_ms, step_ms].map(|ms| ms.clamp(-TIME_MS_MAX, TIME_MS_MAX));
        let problem = if end_ms < start_ms {
            "end must not be before start".to_owned()
        } else if step_ms <= 0 {
            "step must be at least 1 ms".to_owned()
        } else if (end_ms - start_ms) / step_ms > STEPS_MAX {
            format!("the range has more than {STEPS_MAX} steps; increase the step")
        } else {
            return Ok(Self { start_ms, end_ms, step_ms });
        };
        Err(Error::Invalid(problem))
    }

    pub fn is_instant(self) -> bool {
        self.step_ms == 0
    }

    pub(crate) fn count(self) -> usize {
        let count = (self.end_ms - self.start_ms).div_euclid(self.step_ms.max(1)) + 1;
        usize::try_from(count).unwrap_or(0)
    }

    pub(crate) fn time_ms(self, step: usize) -> i64 {
        self.start_ms + self.step_ms * step as i64
    }

    pub(crate) fn last_ms(self) -> i64 {
        self.time_ms(self.count().saturating_sub(1))
    }
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Scalar => "a scalar",
            Self::Text => "a string",
            Self::Vector => "an instant vector",
            Self::Matrix => "a range vector",
        }
    }
}

impl Expr {
    /// The value of a string expression. Only literals have that type.
    pub(crate) fn text(&self) -> &str {
        if let Node::Text(text) = &self.node { text } else { "" }
    }
}

impl Node {
    pub(crate) fn children(&self) -> Vec<&Expr> {
        match self {
            Self::Number(_) | Self::Text(_) | Self::Selector(..) => vec![],
            Self::Range(range) => match &range.input {
                RangeInput::Selector(_) => vec![],
                RangeInput::Subquery { inner, .. } => vec![inner],
            },
            Self::Negate(inner) => vec![inner],
            Self::Binary(binary) => vec![&binary.left, &binary.right],
            Self::Aggregation(all) => all.parameter.iter().chain([&all.input]).collect(),
            Self::Call(_, arguments) => arguments.iter().collect(),
        }
    }
}

impl Shift {
    /// The time that an evaluation at `time_ms` reads.
    pub(crate) fn apply(self, time_ms: i64) -> i64 {
        self.at_ms.unwrap_or(time_ms) - self.offset_ms.unwrap_or(0)
    }
}

impl Grouping {
    pub(crate) fn key(&self, labels: &Labels) -> Labels {
        match self {
            Self::Only(names) => labels.filtered(|name| names.contains(name)),
            Self::Except(names) => labels.filtered(|name| name != NAME && !names.contains(name)),
        }
    }
}
