//! TraceQL's values, and the operators on them. Values of different types are neither equal nor unequal.

use std::cmp::Ordering;

use metaflow_otlp::messages::{self as otlp, AnyValue, ArrayValue};
use metaflow_schema::names::plain_names;

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) enum Value {
    #[default]
    Nil,
    Bool(bool),
    Int(i64),
    Float(f64),
    /// In nanoseconds.
    Duration(i64),
    Text(String),
    /// A tag or an observed attribute. It is also a number if it looks like one.
    Observed(String),
    /// The display name of a resource, which also matches as its name without qualifiers.
    Resource(String),
    /// A status or a kind.
    Keyword(&'static str),
    Array(Vec<Self>),
    /// One for each of a span's events or links.
    Each(Vec<Self>),
    /// All attributes of a scope.
    Map(Vec<(String, Self)>),
}

/// What the parser knows about an expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Type {
    Any,
    Bool,
    Number,
    Duration,
    Text,
    /// One of these words.
    Keyword(&'static [&'static str]),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessEqual,
    Greater,
    GreaterEqual,
}

pub(crate) const STATUSES: &[&str] = &["error", "ok", "unset"];
pub(crate) const KINDS: &[&str] = &["client", "consumer", "internal", "producer", "server", "unspecified"];

impl Type {
    pub(crate) fn fits(self, other: Self) -> bool {
        let is_number = |it| matches!(it, Self::Number | Self::Duration);
        self == other || self == Self::Any || other == Self::Any || is_number(self) && is_number(other)
    }

    pub(crate) fn name(self) -> String {
        match self {
            Self::Any => "a value".to_owned(),
            Self::Bool => "a condition".to_owned(),
            Self::Number | Self::Duration => "a number or a duration such as 250ms".to_owned(),
            Self::Text => "a quoted string".to_owned(),
            Self::Keyword(words) => format!("one of {}, without quotes", words.join(", ")),
        }
    }
}

impl Comparison {
    /// A symbol precedes those that it starts with.
    pub(crate) const ALL: [(&str, Self); 6] = [
        ("!=", Self::NotEqual),
        ("<=", Self::LessEqual),
        (">=", Self::GreaterEqual),
        ("<", Self::Less),
        (">", Self::Greater),
        ("=", Self::Equal),
    ];

    /// The same for swapped operands.
    pub(crate) fn flipped(self) -> Self {
        match self {
            Self::Less => Self::Greater,
            Self::LessEqual => Self::GreaterEqual,
            Self::Greater => Self::Less,
            Self::GreaterEqual => Self::LessEqual,
            Self::Equal | Self::NotEqual => self,
        }
    }

    pub(crate) fn is_equality(self) -> bool {
        matches!(self, Self::Equal | Self::NotEqual)
    }

    pub(crate) fn holds(self, left: &Value, right: &Value) -> bool {
        use Value::{Array, Bool, Duration, Int, Keyword, Observed, Resource, Text};
        let order = match (left, right) {
            (Array(_), Array(_)) => return false,
            (Array(_), _) => return left.passes(self == Self::NotEqual, |it| self.holds(it, right)),
            (_, Array(_)) => return self.flipped().holds(right, left),
            (Resource(shown), Text(name))
                if self.is_equality() && plain_names(shown).any(|it| it == name) =>
            {
                Some(Ordering::Equal)
            }
            (
                Text(left) | Observed(left) | Resource(left),
                Text(right) | Observed(right) | Resource(right),
            ) => Some(left.cmp(right)),
            (Int(left) | Duration(left), Int(right) | Duration(right)) => Some(left.cmp(right)),
            (Bool(left), Bool(right)) if self.is_equality() => Some(left.cmp(right)),
            (Observed(left), Bool(right)) if self.is_equality() => Some(left.cmp(&right.to_string())),
            (Keyword(left), Keyword(right)) if self.is_equality() => Some(left.cmp(right)),
            _ => match left.number().zip(right.number()) {
                Some((left, right)) => left.partial_cmp(&right),
                None => return false,
            },
        };
        match self {
            Self::Equal => order.is_some_and(Ordering::is_eq),
            Self::NotEqual => !order.is_some_and(Ordering::is_eq),
            Self::Less => order.is_some_and(Ordering::is_lt),
            Self::LessEqual => order.is_some_and(Ordering::is_le),
            Self::Greater => order.is_some_and(Ordering::is_gt),
            Self::GreaterEqual => order.is_some_and(Ordering::is_ge),
        }
    }
}

impl Value {
    pub(crate) fn keyword(word: &str) -> Option<Self> {
        STATUSES.iter().chain(KINDS).find(|it| **it == word).map(|it| Self::Keyword(it))
    }

    /// Bytes and maps exist, but pass no comparison.
    pub(crate) fn from_otlp(value: Option<otlp::Value>) -> Self {
        match value {
            Some(otlp::Value::StringValue(text)) => Self::Text(text),
            Some(otlp::Value::BoolValue(truth)) => Self::Bool(truth),
            Some(otlp::Value::IntValue(number)) => Self::Int(number),
            Some(otlp::Value::DoubleValue(number)) => Self::Float(number),
            Some(otlp::Value::ArrayValue(array)) => {
                Self::Array(array.values.into_iter().map(|it| Self::from_otlp(it.value)).collect())
            }
            _ => Self::Map(vec![]),
        }
    }

    pub(crate) fn to_otlp(&self) -> otlp::Value {
        match self {
            Self::Bool(truth) => otlp::Value::BoolValue(*truth),
            Self::Int(number) => otlp::Value::IntValue(*number),
            Self::Float(number) if number.is_finite() => otlp::Value::DoubleValue(*number),
            Self::Array(all) => otlp::Value::ArrayValue(ArrayValue {
                values: all.iter().map(|it| AnyValue { value: Some(it.to_otlp()) }).collect(),
            }),
            _ => otlp::Value::StringValue(self.to_string()),
        }
    }

    pub(crate) fn kind(&self) -> Type {
        match self {
            Self::Bool(_) => Type::Bool,
            Self::Int(_) | Self::Float(_) => Type::Number,
            Self::Duration(_) => Type::Duration,
            Self::Text(_) => Type::Text,
            Self::Keyword(word) => Type::Keyword(if STATUSES.contains(word) { STATUSES } else { KINDS }),
            _ => Type::Any,
        }
    }

    pub(crate) fn number(&self) -> Option<f64> {
        match self {
            Self::Int(number) | Self::Duration(number) => Some(*number as f64),
            Self::Float(number) => Some(*number),
            Self::Observed(text) | Self::Resource(text) => text.parse().ok(),
            _ => None,
        }
    }

    /// An array passes a test if any element does, and a negated one if all do.
    pub(crate) fn passes(&self, is_negated: bool, test: impl Fn(&Self) -> bool) -> bool {
        match self {
            Self::Array(all) if is_negated => !all.is_empty() && all.iter().all(test),
            Self::Array(all) => all.iter().any(test),
            _ => test(self),
        }
    }

    /// Applies one of `+-*/%^`. Integers stay integers, and are nil after a division by zero.
    pub(crate) fn apply(&self, symbol: char, other: &Self) -> Self {
        if let (&Self::Int(left), &Self::Int(right)) = (self, other) {
            return match symbol {
                '+' => Self::Int(left.wrapping_add(right)),
                '-' => Self::Int(left.wrapping_sub(right)),
                '*' => Self::Int(left.wrapping_mul(right)),
                '/' => left.checked_div(right).map_or(Self::Nil, Self::Int),
                '%' => left.checked_rem(right).map_or(Self::Nil, Self::Int),
                _ => Self::Int((left as f64).powf(right as f64) as i64),
            };
        }
        let Some((left, right)) = self.number().zip(other.number()) else { return Self::Nil };
        Self::Float(match symbol {
            '+' => left + right,
            '-' => left - right,
            '*' => left * right,
            '/' => left / right,
            '%' => left % right,
            _ => left.powf(right),
        })
    }

    /// The approximate memory use.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Text(text) | Self::Observed(text) | Self::Resource(text) => text.len(),
                Self::Array(all) | Self::Each(all) => all.iter().map(Self::bytes).sum(),
                Self::Map(all) => all.iter().map(|(key, value)| key.len() + value.bytes()).sum(),
                _ => 0,
            }
    }
}

impl std::fmt::Display for Value {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Nil | Self::Map(_) => f.write_str("nil"),
            Self::Bool(truth) => write!(f, "{truth}"),
            Self::Int(number) => write!(f, "{number}"),
            Self::Float(number) => write!(f, "{number}"),
            Self::Duration(nanos) => {
                let sign = if *nanos < 0 { "-" } else { "" };
                write!(f, "{sign}{:?}", std::time::Duration::from_nanos(nanos.unsigned_abs()))
            }
            Self::Text(text) | Self::Observed(text) | Self::Resource(text) => f.write_str(text),
            Self::Keyword(word) => f.write_str(word),
            Self::Array(all) | Self::Each(all) => {
                write!(f, "[{}]", Vec::from_iter(all.iter().map(Self::to_string)).join(", "))
            }
        }
    }
}
