//! Real HTTP traffic under faults, compared with the clients' ledger. `./dev chaos` does more and longer
//! runs.

use anyhow::{Context as _, Result};
use metaflow_chaos::{
    plan::{Fault, Plan, Size, Step, plan},
    traffic::{Report, run},
};

fn check(plan: &Plan) -> Result<Report> {
    eprintln!("{plan}");
    let report = run(plan).with_context(|| format!("with this plan:\n{plan}"))?;
    eprintln!("{report}");
    assert!(report.requests > 100, "{report}");
    Ok(report)
}

#[test]
fn requests_count_once_through_partitions_and_agent_restarts_as_root() -> Result<()> {
    let steps = [
        (0, 8, Fault::WanCut { requests_too: false }),
        (9, 24, Fault::WanDelay { milliseconds: 80 }),
        (9, 22, Fault::Unheard { node: 0 }),
        (9, 22, Fault::HostCut { host: 1 }),
        (10, 26, Fault::HomeCut { host: 3 }),
        (12, 15, Fault::AgentRestart { host: 3 }),
        (23, 25, Fault::AgentKill { host: 3 }),
        (27, 31, Fault::WanCut { requests_too: true }),
    ];
    let step =
        |(start, end, fault): (u64, u64, _)| Step { start_ms: start * 1_000, end_ms: end * 1_000, fault };
    let report =
        check(&Plan { steps: steps.map(step).into(), ..plan(0, Size { nodes: 3, ..Size::TRAFFIC }) })?;
    assert_eq!(report.partial_results, 4);
    Ok(())
}

/// The procedure in docs/upgrades.md. Set `METAFLOW_TEST_UPGRADE_TO` to a directory with newer binaries.
#[test]
fn requests_count_once_through_a_rolling_upgrade_as_root() -> Result<()> {
    let steps = [
        (2, Fault::Restart { node: 0 }),
        (8, Fault::Restart { node: 1 }),
        (14, Fault::Restart { node: 2 }),
        (20, Fault::AgentRestart { host: 0 }),
        // Requests may be missing if both sides have a gap within a minute.
        (90, Fault::AgentRestart { host: 1 }),
    ];
    let step =
        |(second, fault): (u64, _)| Step { start_ms: second * 1_000, end_ms: second * 1_000 + 500, fault };
    let size = Size { nodes: 3, hosts: 3, regions: 1, ..Size::TRAFFIC };
    let report = check(&Plan { steps: steps.map(step).into(), ..plan(0, size) })?;
    assert_eq!(report.in_gaps, 0, "one side observes every request");
    Ok(())
}

/// Set `METAFLOW_CHAOS_SEED` to run another seed.
#[test]
fn requests_count_once_under_random_faults_as_root() -> Result<()> {
    let seed = std::env::var("METAFLOW_CHAOS_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    check(&plan(seed, Size::TRAFFIC)).map(drop)
}
