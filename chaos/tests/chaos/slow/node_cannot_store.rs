//! A node stays alive and keeps its connections, but stores nothing for a long time.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use metaflow_chaos::{
    plan::{Fault, Plan, Size, Step, plan},
    run::run,
};

fn check(fault: Fault) -> Result<()> {
    let plan = Plan { steps: vec![Step { start_ms: 0, end_ms: 100_000, fault }], ..plan(0, Size::SMALL) };
    let report = run(&plan).with_context(|| format!("with this plan:\n{plan}"))?;
    let stall = report.longest_stall;
    eprintln!("an agent waited for {stall:.1?}");
    ensure!(stall < Duration::from_secs(80), "an agent stayed with the node for {stall:.1?}");
    Ok(())
}

#[test]
fn agents_leave_a_node_that_alone_has_lost_the_store_as_root() -> Result<()> {
    check(Fault::StoreCut { node: 1 })
}

#[test]
fn agents_leave_a_node_whose_disk_is_full_as_root() -> Result<()> {
    check(Fault::DiskFull { node: 1 })
}
