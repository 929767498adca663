//! The query core: compiles a typed [`Selection`] to a ClickHouse statement.
//!
//! ```text
//! SQL text --sql--> Query of Selections --plan--> Plan --render--> Statement
//!                                ^
//! traces, profiles, top ---------'
//! ```
//!
//! The crate is pure: no clock and no I/O. User input never reaches ClickHouse verbatim: names are resolved
//! against the catalog and the allowlist of functions, and the statement is rendered from our own AST, in
//! which all identifiers are ours and user input appears only in escaped literals. The one exception is the
//! column names of an [`Export`], of which every byte is escaped.
//!
//! Execution and result decoding are in `actors::querier`.

mod clock;
mod column;
pub mod deletion;
mod error;
pub mod filter;
mod functions;
pub mod language;
mod look;
pub mod names;
pub mod patterns;
mod plan;
mod re2;
mod relation;
mod render;
mod request;
pub mod rollup;
pub mod selection;
mod sql;
mod statement;
pub mod summaries;
pub mod tail;

pub use clock::{format_time, is_timezone, parse_time};
pub use column::{ColumnKind, ResultColumn, Value};
pub use error::{Error, Position};
pub use look::{Look, Narrowed};
pub use metaflow_counting::view::{StoreView, window_end};
pub use render::Regexes;
pub use render::distributed::{DISTRIBUTED_SETTINGS, Remote, distributed, distributed_by_table};
pub use request::{Options, ROWS_DEFAULT, ROWS_MAX, Request};
pub use selection::Selection;
pub use sql::export::{Export, Format};
pub use sql::{QUERY_BYTES_MAX, compile, compile_for, compile_list, compile_with};
pub use statement::{Compiled, Coverage, Limits, Statement};
