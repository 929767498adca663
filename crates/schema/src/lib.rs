//! The catalog: the single declaration of every MetaFlow table, column, tag, metric and enum.
//!
//! Batch fields, `CREATE TABLE` statements, the insert encoding, the names available to queries and
//! `docs/reference.md` are all derived from it. Query compilation is in `metaflow-query`, and the ClickHouse
//! client is in `actors`.

pub mod address;
pub mod attributes;
pub mod catalog;
pub mod column;
pub mod ddl;
pub mod enums;
pub mod epochs;
pub mod histogram;
pub mod metrics;
pub mod names;
pub mod native_histogram;
pub mod origin;
pub mod probes;
pub mod reference;
pub mod retention;
pub mod rollup;
pub mod rows;
pub mod service;
pub mod tables;
pub mod tags;
pub mod texts;

pub use column::{Column, ColumnData, Role, Type};
pub use rows::Rows;
pub use tables::{Partition, TABLES, Table};
