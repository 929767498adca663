//! The SQL front end.

pub(crate) mod predicate;
pub(crate) mod show;
pub(crate) mod statement;
pub(crate) mod syntax;
pub(crate) mod tokens;
