//! Compares traces of real programs with ground truth.
//!
//! A driver requests `/t/<number>x` from the first program of a chain, and each program passes the number on
//! in its own requests. So each request identifies its trace, and its port identifies the program that serves
//! it. The real agent code observes the programs through this machine's kernel, and the real querier code
//! assembles the traces. Neither looks at the numbers: they link requests only by threads, sockets and
//! headers.
//!
//! Nodes and ClickHouse are not involved; see `tests/cluster/traces.rs` for those.

mod cases;
mod observer;
mod programs;
mod verdict;

pub use cases::{CASES, Case};
pub use observer::{Observations, Observer};
pub use programs::{Chain, Load, Part};
pub use verdict::{Verdict, judge};
