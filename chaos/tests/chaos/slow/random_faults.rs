//! Short runs of random faults with fixed seeds. `./dev chaos` does more and longer ones. Every seed that has
//! failed is either kept here or covered by a dedicated test for its bug.

use anyhow::{Context as _, Result};
use metaflow_chaos::{
    plan::{Size, plan},
    run::run,
};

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
