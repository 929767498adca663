//! Compares traces of real programs with ground truth: how many requests are observed, and how many traces
//! are complete and correct. Needs root, BPF and these programs: nginx, haproxy, Python with redis and
//! pymysql, Redis, MariaDB, Go, PostgreSQL, Node.js, a JDK, and the `tokio_peer` binary.
//!
//! Arguments: part of a chain's name (default: all chains), and the number of traces in the long runs
//! (default 10,000).

use anyhow::{Context as _, Result};
use metaflow_cluster_tests::trace_quality::{CASES, Load};

/// Number of concurrent connections, requests per second, and whether this is a long run.
const LOADS: [(usize, usize, bool); 3] = [(1, 100, false), (50, 200, false), (50, 300, true)];

fn main() -> Result<()> {
    let part = std::env::args().nth(1).unwrap_or_default();
    let long: usize =
        std::env::args().nth(2).map_or(Ok(10_000), |text| text.parse()).context("not a number")?;
    for case in CASES.iter().filter(|case| case.name.contains(&part)) {
        for (connections, rate, is_long) in LOADS {
            let traces = if is_long { long } else { 1_000 };
            let verdict = case.run(Load { traces, connections, rate })?;
            let met = case.is_met(&verdict, connections);
            print(&format!(
                "{verdict}\n    {}",
                if met { "meets the target" } else { "does NOT meet the target" }
            ));
        }
    }
    Ok(())
}

#[expect(clippy::print_stdout, reason = "a benchmark prints its result")]
fn print(text: &str) {
    println!("{text}");
}
