//! Bounds on CPU, memory or time, which `./dev bench budgets` checks on a release build.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn one_minute_engine_pause_stays_within_memory_budget() -> Result<()> {
    let peak = pause_engine().await?;
    eprintln!("peak: {} MiB of {} MiB", peak >> 20, BUDGET >> 20);
    ensure!(peak <= BUDGET, "the process took {peak} bytes with a budget of {BUDGET}");
    Ok(())
}
