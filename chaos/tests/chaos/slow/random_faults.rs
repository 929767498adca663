//! Short runs of random faults with fixed seeds. `./dev chaos` does more and longer ones. Every seed that has
//! failed is either kept here or covered by a dedicated test for its bug.

use anyhow::{Context as _, Result};
use metaflow_chaos::{
    plan::{Fault, Plan, Size, Step, plan},
    run::run,
};

#[test]
fn invariants_hold_while_mirrors_are_killed_reverted_and_wiped_as_root() -> Result<()> {
    let steps = [
        (0, 2, Fault::StoreKill { server: 0 }),
        (4, 6, Fault::Kill { node: 1 }),
        (10, 12, Fault::StoreRevert { server: 0 }),
        (14, 16, Fault::StoreWipe { server: 1 }),
    ];
    let step =
        |(start, end, fault): (u64, u64, _)| Step { start_ms: start * 1_000, end_ms: end * 1_000, fault };
    let report = run(&Plan { steps: steps.map(step).into(), ..plan(0, Size::PAIR) })?;
    assert!(report.batches > 100, "{report}");
    Ok(())
}

/// Set `METAFLOW_CHAOS_SEED` to run another seed.
#[test]
fn invariants_hold_under_random_faults_as_root() -> Result<()> {
    let seed = std::env::var("METAFLOW_CHAOS_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    let plan = plan(seed, Size::SMALL);
    eprintln!("{plan}");
    let report = run(&plan)
        .with_context(|| format!("METAFLOW_CHAOS_SEED={seed} runs it again; with this plan:\n{plan}"))?;
    eprintln!("{report}");
    Ok(())
}
