//! Fault injection tests: processes are killed, embedded engines paused and networks partitioned, and then
//! the data is checked.
//!
//! `run` executes a random schedule of faults (`plan`) against a cluster of real processes, each in its own
//! network namespace (`test_cluster`), and checks the invariants (`checks`). `traffic` does
//! the same with regions, real agents and real HTTP requests. `./dev chaos` does many runs of both kinds.
//! The other tests each inject one kind of fault.
//!
//! Every schedule comes from a printed seed, so that a failure can be reproduced by setting `METAFLOW_SEED`.
//! The code that starts and queries processes is in `metaflow-testkit`.

pub mod agent;
pub mod checks;
pub mod plan;
pub mod run;
pub mod test_cluster;
pub mod traffic;

use std::{
    collections::BTreeMap,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Result, ensure};
use metaflow_cluster_tests::ledger::LedgerAgent;
use metaflow_testkit::{Node, number};

/// The real current time for rows, since old rows would be deleted by their table's TTL.
#[expect(clippy::disallowed_methods, reason = "tests have no injected clock")]
pub fn now_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970").as_secs()
}

/// Number of stored rows for each batch of an agent.
pub async fn stored_batches(
    node: &Node,
    database: &str,
    table: &str,
    agent: &str,
) -> Result<BTreeMap<u64, u64>> {
    let sql = format!(
        "SELECT batch_seq, Count(row) AS stored FROM `{table}` WHERE agent LIKE '{agent}~%' \
         GROUP BY batch_seq LIMIT 1000000"
    );
    let rows = node.sql(database, &sql).await?;
    let cell = |row: &Vec<_>, at: usize| number(row.get(at)).unwrap_or(0.0) as u64;
    // Sequence numbers exceed 2^53, so they arrive as strings or exact integers and must not be converted to
    // floats.
    Ok(rows.iter().map(|row| (parse_u64(&row[0]), cell(row, 1))).collect())
}

fn parse_u64(cell: &serde_json::Value) -> u64 {
    cell.as_u64().or_else(|| cell.as_str().and_then(|text| text.parse().ok())).unwrap_or(0)
}

/// Checks that every acknowledged batch is in ClickHouse, and that no batch is stored twice.
pub fn check_ledger(agent: &LedgerAgent, stored: &BTreeMap<u64, u64>, rows_per_batch: u64) -> Result<()> {
    for seq in &agent.received {
        let rows = stored.get(seq).copied().unwrap_or(0);
        ensure!(
            rows == rows_per_batch,
            "batch {seq:#x} was acknowledged, but ClickHouse has {rows} of its {rows_per_batch} rows"
        );
    }
    for (seq, rows) in stored {
        ensure!(
            *rows == rows_per_batch,
            "batch {seq:#x}: ClickHouse has {rows} rows instead of {rows_per_batch}"
        );
    }
    Ok(())
}
