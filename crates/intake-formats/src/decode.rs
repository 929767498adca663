//! What the decoders in `formats` share: decompression, a reader for protobuf and JSON, and a builder that
//! enforces the limits.

pub(crate) mod builder;
pub(crate) mod compression;
pub(crate) mod field;
mod json;
pub(crate) mod level;
pub(crate) mod names;
pub(crate) mod protobuf;

use crate::error::excerpt;
use crate::{Error, Reason};

pub(crate) type Result<T> = std::result::Result<T, Fault>;

#[derive(Debug)]
pub(crate) enum Fault {
    Request(Error),
    /// Rejects the enclosing `Builder::item`, or the request if there is none.
    Item {
        reason: Reason,
        field: &'static str,
        problem: String,
    },
}

impl Fault {
    pub(crate) fn item(reason: Reason, field: &'static str, problem: impl AsRef<str>) -> Self {
        Self::Item { reason, field, problem: excerpt(problem.as_ref()) }
    }

    pub(crate) fn invalid(field: &'static str, problem: impl AsRef<str>) -> Self {
        Self::item(Reason::Invalid, field, problem)
    }

    pub(crate) fn malformed(field: impl Into<String>, problem: impl ToString) -> Self {
        Self::Request(Error::Malformed { field: field.into(), problem: excerpt(&problem.to_string()) })
    }

    pub(crate) fn unsupported(header: &'static str, value: &str) -> Self {
        Self::Request(Error::Unsupported { header, value: excerpt(value) })
    }

    pub(crate) fn too_large(what: &'static str, limit: usize) -> Self {
        Self::Request(Error::TooLarge { what, limit })
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Request(error) => error,
            Fault::Item { reason: _, field, problem } => Self::Malformed { field: field.to_owned(), problem },
        }
    }
}
