//! Bounds on CPU, memory or time, which `./dev bench budgets` checks on a release build.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_finds_members_and_failures_in_three_seconds() {
    let times = form_grow_and_fail().await;
    eprintln!("{times:?}");
    assert!(times.iter().all(|taken| *taken < Duration::from_secs(3)), "{times:?}");
}
