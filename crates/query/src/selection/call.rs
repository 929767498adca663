//! Calls of ClickHouse functions, windows and subqueries. Only SQL produces the last two.

use std::sync::Arc;

use super::{Expr, ExprKind, Literal, Predicate, Step};
pub(crate) use crate::render::derived::{Frame, Subquery};
use crate::{
    error::Position,
    functions::{AGGREGATES, Function, SCALARS},
};

/// An operation that only this crate can construct, which keeps its names within the allowlist.
#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    pub(crate) callee: Callee,
    pub(crate) arguments: Vec<Expr>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Callee {
    Null,
    Scalar(Function),
    /// An aggregate or window function.
    Aggregate(Aggregation),
    /// The start of the argument's time bucket.
    Bucket(Step),
    /// The first address of the argument's network, which has a prefix of this length.
    Mask(u8),
    /// Whether a row has the argument, one of its attributes.
    HasKey,
    /// 1 if the predicate holds, otherwise 0.
    Condition(Predicate),
    /// Binds the variables in this range. The argument is the body.
    Lambda(std::ops::Range<usize>),
    Variable(usize),
    /// A column of a subquery in `FROM`.
    Input {
        source: usize,
        column: usize,
    },
    /// The only value of a subquery.
    Subquery(Arc<Subquery>),
    /// Whether the argument is in the result of a subquery.
    In(Arc<Subquery>),
    /// Whether a subquery returns any row.
    Exists(Arc<Subquery>),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Aggregation {
    pub(crate) function: Function,
    pub(crate) parameters: Vec<Literal>,
    /// Whether the last argument selects the rows to aggregate.
    pub(crate) is_conditional: bool,
    pub(crate) window: Option<Window>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Window {
    pub(crate) partition_by: Vec<Expr>,
    pub(crate) order_by: Vec<Sort>,
    pub(crate) frame: Option<Frame>,
}

/// A sort key with all of SQL's options.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Sort {
    pub(crate) value: Expr,
    pub(crate) descending: bool,
    pub(crate) nulls_first: bool,
}

impl Callee {
    pub(crate) fn with(self, arguments: Vec<Expr>, position: Position) -> Expr {
        Expr { kind: ExprKind::Call(Box::new(Call { callee: self, arguments })), position }
    }
}

/// Defines the traversal once for shared and once for mutable references.
macro_rules! traversal {
    ($children:ident, $operands:ident, $iter:ident $(, $mut:tt)?) => {
        impl Expr {
            /// The expressions directly below this one, including those in conditions and windows.
            pub(crate) fn $children(&$($mut)? self) -> Vec<&$($mut)? Self> {
                match &$($mut)? self.kind {
                    ExprKind::EnumName(inner)
                    | ExprKind::Negate(inner)
                    | ExprKind::Scalar(_, inner)
                    | ExprKind::PerSecond(inner) => vec![inner],
                    ExprKind::Arithmetic(left, _, right) | ExprKind::Percentage(left, right) => {
                        vec![left, right]
                    }
                    ExprKind::Aggregate(_, Some(filter)) => filter.$operands(),
                    ExprKind::Call(call) => {
                        let Call { callee, arguments } = &$($mut)? **call;
                        let mut children: Vec<_> = arguments.$iter().collect();
                        match callee {
                            Callee::Condition(predicate) => children.extend(predicate.$operands()),
                            Callee::Aggregate(Aggregation { window: Some(window), .. }) => {
                                children.extend(window.partition_by.$iter());
                                children.extend(window.order_by.$iter().map(|sort| &$($mut)? sort.value));
                            }
                            _ => {}
                        }
                        children
                    }
                    _ => vec![],
                }
            }
        }

        impl Predicate {
            /// The expressions that the predicate tests or compares.
            pub(crate) fn $operands(&$($mut)? self) -> Vec<&$($mut)? Expr> {
                match self {
                    Self::All(terms) | Self::Any(terms) => terms.$iter().flat_map(Self::$operands).collect(),
                    Self::Not(inner) => inner.$operands(),
                    Self::Exists(subject) | Self::Holds(subject) => vec![subject],
                    Self::Compare(subject, relations) => {
                        let values = relations.$iter().flat_map(|relation| relation.values.$iter());
                        std::iter::once(subject).chain(values).collect()
                    }
                }
            }
        }
    };
}

traversal!(children, operands, iter);
traversal!(children_mut, operands_mut, iter_mut, mut);

impl From<Predicate> for Expr {
    /// 1 if the predicate holds, otherwise 0.
    fn from(predicate: Predicate) -> Self {
        Callee::Condition(predicate).with(vec![], Position::NONE)
    }
}

impl Expr {
    /// A call of a scalar ClickHouse function.
    ///
    /// # Panics
    ///
    /// If the function is not in the allowlist.
    pub fn call(function: &str, arguments: impl IntoIterator<Item = Self>) -> Self {
        let function = Function::find(SCALARS, function).expect("the function is in the allowlist");
        Callee::Scalar(function).with(arguments.into_iter().collect(), Position::NONE)
    }

    /// The sum of this value over a group's rows.
    pub fn sum(self) -> Self {
        self.aggregate("sum")
    }

    /// The condition that a row has this attribute, even if its value is empty.
    pub fn is_present(self) -> Predicate {
        Predicate::Holds(Callee::HasKey.with(vec![self], Position::NONE))
    }

    /// Like [`Self::call`], for an aggregate function of this value.
    pub fn aggregate(self, function: &'static str) -> Self {
        let function = Function::find(AGGREGATES, function).expect("the function is in the allowlist");
        let aggregation = Aggregation { function, parameters: vec![], is_conditional: false, window: None };
        Callee::Aggregate(aggregation).with(vec![self], Position::NONE)
    }

    pub(crate) fn callee(&self) -> Option<&Callee> {
        match &self.kind {
            ExprKind::Call(call) => Some(&call.callee),
            _ => None,
        }
    }

    /// Whether this expression or one below it passes the test.
    pub(crate) fn contains(&self, test: &impl Fn(&Self) -> bool) -> bool {
        test(self) || self.children().into_iter().any(|child| child.contains(test))
    }

    pub(crate) fn is_literal(&self) -> bool {
        matches!(self.kind, ExprKind::Literal(_))
    }

    /// Whether the expression itself, rather than one below it, is an aggregate function.
    pub(crate) fn is_aggregate(&self) -> bool {
        matches!(self.kind, ExprKind::Aggregate(..))
            || matches!(self.callee(), Some(Callee::Aggregate(Aggregation { window: None, .. })))
    }

    pub(crate) fn is_window(&self) -> bool {
        matches!(self.callee(), Some(Callee::Aggregate(Aggregation { window: Some(_), .. })))
    }

    /// Whether this is an aggregate function over a window, unlike `row_number` or `lag`.
    pub(crate) fn is_window_aggregate(&self) -> bool {
        let Some(Callee::Aggregate(Aggregation { function, window, .. })) = self.callee() else {
            return false;
        };
        window.is_some() && Function::find(crate::functions::AGGREGATES, function.name).is_some()
    }

    /// The step, if this is a time bucket of the table's own `time`.
    pub(crate) fn step(&self) -> Option<Step> {
        let ExprKind::Call(call) = &self.kind else { return None };
        match (&call.callee, call.arguments.as_slice()) {
            (Callee::Bucket(step), [Self { kind: ExprKind::Field(name), .. }]) if name == "time" => {
                Some(*step)
            }
            _ => None,
        }
    }
}
