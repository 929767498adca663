//! Database protocols, and the SQL statement handling that they share.

pub(crate) mod cql;
pub(crate) mod memcached;
pub(crate) mod mongodb;
pub(crate) mod mysql;
pub(crate) mod postgresql;
pub(crate) mod redis;
pub(crate) mod sql;
pub(crate) mod statements;
pub(crate) mod tds;
