//! The two ways in which input fails: a whole request is refused with an [`Error`], or some of its items are
//! [`Rejected`] and the rest is stored.

use std::collections::BTreeMap;
use std::fmt;

/// Why nothing of a request can be stored. Sending it again does not help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// `field` is a field with its parent, such as `spans.traceId`, or `body`.
    #[error("invalid {field}: {problem}")]
    Malformed { field: String, problem: String },
    /// `what` is `body`, `decompressed body` or `decoded request`.
    #[error("the {what} exceeds the limit of {limit} bytes; send smaller batches")]
    TooLarge { what: &'static str, limit: usize },
    #[error("unsupported {header} `{value}`")]
    Unsupported { header: &'static str, value: String },
}

impl Error {
    pub fn http_status(&self) -> u16 {
        match self {
            Self::Malformed { .. } => 400,
            Self::TooLarge { .. } => 413,
            // On 415, Prometheus-compatible senders fall back to an older format.
            Self::Unsupported { .. } => 415,
        }
    }

    /// The value for the `reason` label of a counter.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Malformed { .. } => "malformed",
            Self::TooLarge { .. } => "too_large",
            Self::Unsupported { .. } => "unsupported",
        }
    }
}

/// Why an item was rejected. Decoders report the first five; the others are for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// A required field is missing, or a value is impossible.
    Invalid,
    /// Valid in its protocol, but without a place in the model.
    Unsupported,
    TooManyLabels,
    LabelTooLong,
    TooManyAttributes,
    TooOld,
    TooNew,
    TooManySeries,
    /// It would be stored in the place of another point.
    Collision,
}

impl Reason {
    /// The value for the `reason` label of a counter.
    pub fn name(self) -> &'static str {
        match self {
            Self::Invalid => "invalid",
            Self::Unsupported => "unsupported",
            Self::TooManyLabels => "too_many_labels",
            Self::LabelTooLong => "label_too_long",
            Self::TooManyAttributes => "too_many_attributes",
            Self::TooOld => "too_old",
            Self::TooNew => "too_new",
            Self::TooManySeries => "too_many_series",
            Self::Collision => "collision",
        }
    }
}

/// Counts of rejected items (samples, data points, lines, log records or spans), with one example per reason.
/// It displays as the message for the sender.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rejected {
    items: BTreeMap<Reason, (u64, String)>,
    /// A limit that applied to items which were stored all the same.
    pub warning: Option<String>,
}

impl Rejected {
    /// Counts `items`. `example` names the field or item, and is called only for the first of a reason.
    pub fn add(&mut self, reason: Reason, items: u64, example: impl FnOnce() -> String) {
        if items > 0 {
            self.items.entry(reason).or_insert_with(|| (0, excerpt(&example()))).0 += items;
        }
    }

    pub fn merge(&mut self, other: Self) {
        self.warning = self.warning.take().or(other.warning);
        for (reason, (items, example)) in other.items {
            self.add(reason, items, || example);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// The message of a partial success.
    pub(crate) fn message(&self) -> Option<String> {
        let rejections = (!self.is_empty()).then(|| self.to_string());
        rejections
            .into_iter()
            .chain(self.warning.clone())
            .reduce(|first, second| format!("{first}; {second}"))
    }

    /// The counts without their examples, which are not redacted and so only for the sender.
    pub fn summary(&self) -> String {
        let reasons = self.iter().map(|(reason, items)| format!("; {}: {items}", reason.name()));
        format!("rejected {} of the items{}", self.total(), String::from_iter(reasons))
    }

    pub fn total(&self) -> u64 {
        self.iter().map(|(_, items)| items).sum()
    }

    pub fn iter(&self) -> impl Iterator<Item = (Reason, u64)> + '_ {
        self.items.iter().map(|(reason, (items, _))| (*reason, *items))
    }
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rejected {} of the items", self.total())?;
        for (reason, (items, example)) in &self.items {
            write!(f, "; {}: {items} ({example})", reason.name())?;
        }
        Ok(())
    }
}

/// Makes the sender's text fit for a response or a log line: short, and without control characters.
pub(crate) fn excerpt(text: &str) -> String {
    const CHARS_MAX: usize = 200;
    text.chars().take(CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
