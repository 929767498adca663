//! Database protocols, and the SQL statement handling that they share.

pub(crate) mod mysql;
pub(crate) mod postgresql;
pub(crate) mod redis;
pub(crate) mod sql;
mod statements;
