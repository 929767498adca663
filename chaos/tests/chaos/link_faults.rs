//! Overlapping faults on every kind of link while a node crashes, in plaintext and with mutual TLS.

mod slow;

use anyhow::{Context as _, Result};
use metaflow_chaos::{
    plan::{Fault, Plan, Size, Step, plan},
    run::run,
};

fn check(mutual_tls: bool) -> Result<()> {
    let steps = [
        (0, 2_500, Fault::OneWay { from: 0, to: 1 }),
        (300, 2_800, Fault::ResponsesLost { inserts: 2 }),
        (600, 3_000, Fault::WanDelay { milliseconds: 200 }),
        (1_000, 3_200, Fault::AcksLost { agents: 0, node: 0 }),
        (2_000, 4_000, Fault::StoreCut { node: 1 }),
        (3_500, 5_000, Fault::Kill { node: 1 }),
        (4_000, 6_000, Fault::AgentsCut { agents: 1, node: 0 }),
        (4_500, 7_000, Fault::Isolate { node: 2 }),
    ];
    let steps = steps.map(|(start_ms, end_ms, fault)| Step { start_ms, end_ms, fault }).into();
    let plan = Plan { steps, mutual_tls, ..plan(0, Size::SMALL) };
    eprintln!("{}", run(&plan).with_context(|| format!("with this plan:\n{plan}"))?);
    Ok(())
}

#[test]
fn no_loss_or_duplicates_when_links_fail_and_nodes_crash_as_root() -> Result<()> {
    check(false)
}
