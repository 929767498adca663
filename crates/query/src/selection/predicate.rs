//! Conditions on rows and groups.

use super::{Expr, Literal};

/// A condition. There are no negated operators: `Not` around `pod = 'x'` keeps the rows where neither side is
/// x.
#[derive(Debug, Clone, PartialEq)]
pub enum Predicate {
    /// True if empty.
    All(Vec<Predicate>),
    /// False if empty.
    Any(Vec<Predicate>),
    Not(Box<Predicate>),
    /// The value is set: not empty, zero or null.
    Exists(Expr),
    /// The value is a number other than zero.
    Holds(Expr),
    /// The value satisfies all these relations. If it covers both sides of a row, one side must satisfy them
    /// all.
    Compare(Expr, Vec<Relation>),
}

/// An operator and its right operands, any of which may match.
#[derive(Debug, Clone, PartialEq)]
pub struct Relation {
    pub operator: Operator,
    /// Tags are compared by ID if these are all literals. In `having`, they must be, except that a metric can
    /// be compared with one other metric.
    pub values: Vec<Expr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    /// An IP address also equals a CIDR block that contains it.
    Equal,
    Less,
    LessEqual,
    Greater,
    GreaterEqual,
    /// SQL's `LIKE`. If the pattern contains no `%`, `*` is a wildcard.
    Like,
    LikeIgnoreCase,
    /// An unanchored RE2 regular expression.
    Match,
}

impl Predicate {
    pub fn constant(truth: bool) -> Self {
        if truth { Self::All(vec![]) } else { Self::Any(vec![]) }
    }

    pub fn negated(self) -> Self {
        Self::Not(Box::new(self))
    }

    /// Its top-level `AND` terms.
    pub(crate) fn terms(&self) -> Vec<&Self> {
        match self {
            Self::All(terms) => terms.iter().flat_map(Self::terms).collect(),
            _ => vec![self],
        }
    }

    /// The conjunction of `earlier` and this predicate. Repeated use does not add depth.
    pub(crate) fn after(self, earlier: Option<Self>) -> Self {
        match earlier {
            None => self,
            Some(Self::All(mut all)) => {
                all.push(self);
                Self::All(all)
            }
            Some(earlier) => Self::All(vec![earlier, self]),
        }
    }
}

impl Expr {
    pub fn compare(self, operator: Operator, value: impl Into<Literal>) -> Predicate {
        Predicate::Compare(self, vec![Relation { operator, values: vec![value.into().into()] }])
    }

    pub fn equals(self, value: impl Into<Literal>) -> Predicate {
        self.compare(Operator::Equal, value)
    }

    pub fn is_in(self, values: impl IntoIterator<Item = impl Into<Literal>>) -> Predicate {
        let values = values.into_iter().map(|value| value.into().into()).collect();
        Predicate::Compare(self, vec![Relation { operator: Operator::Equal, values }])
    }
}

impl Operator {
    /// Whether the right operand is a pattern.
    pub(crate) const fn is_pattern(self) -> bool {
        matches!(self, Self::Like | Self::LikeIgnoreCase | Self::Match)
    }
}
