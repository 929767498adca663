//! The values of templates, which are cheap to clone.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use jiff::{Timestamp, ZonedDateTime, tz::TimeZone};

use crate::{format, time};

type Fields = Arc<BTreeMap<Arc<str>, Value>>;

/// The memory of a value in a list or map, besides its text.
const ENTRY_BYTES: usize = 64;

#[derive(Debug, Clone, PartialEq, PartialOrd)]
pub enum Value {
    Nil,
    Bool(bool),
    Integer(i64),
    Float(f64),
    Text(Arc<str>),
    Time(Arc<ZonedDateTime>),
    /// In nanoseconds.
    Duration(i64),
    List(Arc<[Value]>),
    Map(Fields),
    /// A map of texts, in which a missing one is empty.
    Labels(Fields),
}

impl Value {
    pub fn labels<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        Self::Labels(Arc::new(pairs.into_iter().map(|(name, value)| (name.into(), value.into())).collect()))
    }

    pub fn map(fields: impl IntoIterator<Item = (impl Into<Arc<str>>, Self)>) -> Self {
        Self::Map(Arc::new(fields.into_iter().map(|(name, value)| (name.into(), value)).collect()))
    }

    pub fn time(unix_ns: i64) -> Self {
        Timestamp::from_nanosecond(unix_ns.into()).unwrap_or_default().to_zoned_datetime(TimeZone::UTC).into()
    }

    /// As Go's `%v` prints it.
    pub fn text(&self) -> Cow<'_, str> {
        Cow::Owned(match self {
            Self::Text(text) => return Cow::Borrowed(text),
            Self::Nil => "<nil>".to_owned(),
            Self::Bool(truth) => truth.to_string(),
            Self::Integer(number) => number.to_string(),
            Self::Float(number) => format::significant(*number, None),
            Self::Time(at) => time::format(at, "2006-01-02 15:04:05.999999999 -0700 MST"),
            Self::Duration(ns) => time::format_duration(*ns),
            Self::List(items) => format!("[{}]", Vec::from_iter(items.iter().map(Self::text)).join(" ")),
            Self::Map(map) | Self::Labels(map) => {
                let pairs = map.iter().map(|(name, value)| format!("{name}:{}", value.text()));
                format!("map[{}]", Vec::from_iter(pairs).join(" "))
            }
        })
    }

    pub fn field(&self, name: &str) -> Result<Self, String> {
        match self {
            Self::Nil => Ok(Self::Nil),
            Self::Map(map) => Ok(map.get(name).cloned().unwrap_or(Self::Nil)),
            Self::Labels(map) => Ok(map.get(name).cloned().unwrap_or_else(|| "".into())),
            other => time::method(other, name, &[]),
        }
    }

    /// `None` if it is neither a number nor the text of one.
    pub fn number(&self) -> Option<f64> {
        match self {
            Self::Text(text) => text.parse().ok(),
            Self::Float(number) => Some(*number),
            Self::Integer(number) => Some(*number as f64),
            Self::Duration(ns) => Some(*ns as f64 / 1e9),
            Self::Bool(truth) => Some(u8::from(*truth).into()),
            _ => None,
        }
    }

    /// 0 if it is not a number.
    pub(crate) fn float(&self) -> f64 {
        self.number().unwrap_or(0.0)
    }

    /// 0 if it is not a number.
    pub(crate) fn integer(&self) -> i64 {
        match self {
            Self::Text(text) => text.parse().unwrap_or_else(|_| self.float() as i64),
            Self::Integer(number) | Self::Duration(number) => *number,
            other => other.float() as i64,
        }
    }

    pub(crate) fn count(&self) -> usize {
        usize::try_from(self.integer()).unwrap_or(0)
    }

    pub(crate) fn length(&self) -> Option<usize> {
        match self {
            Self::Text(text) => Some(text.len()),
            Self::List(items) => Some(items.len()),
            Self::Map(map) | Self::Labels(map) => Some(map.len()),
            _ => None,
        }
    }

    pub(crate) fn is_true(&self) -> bool {
        self.length()
            .map_or_else(|| matches!(self, Self::Time(_)) || self.float() != 0.0, |length| length > 0)
    }

    /// The approximate memory use, if nothing were shared.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::List(items) => items.iter().map(|item| ENTRY_BYTES + item.bytes()).sum(),
            Self::Map(map) | Self::Labels(map) => {
                map.iter().map(|(name, value)| ENTRY_BYTES + name.len() + value.bytes()).sum()
            }
            other => other.length().unwrap_or(0),
        }
    }

    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Self::Nil => "nil",
            Self::Bool(_) => "bool",
            Self::Integer(_) => "int",
            Self::Float(_) => "float64",
            Self::Text(_) => "string",
            Self::Time(_) => "time.Time",
            Self::Duration(_) => "time.Duration",
            Self::List(_) => "list",
            Self::Map(_) | Self::Labels(_) => "map",
        }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.into())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text.into())
    }
}

impl From<ZonedDateTime> for Value {
    fn from(time: ZonedDateTime) -> Self {
        Self::Time(Arc::new(time))
    }
}

impl From<serde_json::Value> for Value {
    fn from(json: serde_json::Value) -> Self {
        use serde_json::Value as Json;
        match json {
            Json::Null => Self::Nil,
            Json::Bool(truth) => Self::Bool(truth),
            Json::Number(number) => Self::Float(number.as_f64().unwrap_or(f64::NAN)),
            Json::String(text) => text.into(),
            Json::Array(items) => Self::List(items.into_iter().map(Self::from).collect()),
            Json::Object(fields) => Self::map(fields.into_iter().map(|(name, value)| (name, value.into()))),
        }
    }
}
