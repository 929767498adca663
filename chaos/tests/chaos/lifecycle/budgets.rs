//! Bounds on CPU, memory or time, which `./dev bench budgets` checks on a release build.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_forms_drains_and_fails_over_in_seconds() -> Result<()> {
    let times @ Times { formed, drained, death_noticed, agents_served } = run_lifecycle().await?;
    eprintln!("{times:?}");
    for (taken, seconds_max) in [(formed, 4), (drained, 30), (death_noticed, 4), (agents_served, 12)] {
        ensure!(taken < Duration::from_secs(seconds_max), "{taken:?} is not below {seconds_max} s");
    }
    Ok(())
}
