//! Compares traces of real programs with ground truth. The agent's eBPF programs observe them in this
//! machine's kernel, so the tests need root and BPF, and their names contain `as_root`. `./dev bench traces`
//! does the same with more traces at higher rates.

mod slow;

use anyhow::{Result, ensure};
use metaflow_cluster_tests::trace_quality::{Case, Load};

/// Runs a chain with a concurrency of 1 and of 50.
#[expect(clippy::print_stdout, reason = "shows the results when the test runs alone")]
fn check_targets(name: &str) -> Result<()> {
    for (connections, rate) in [(1, 150), (50, 250)] {
        let case = Case::named(name)?;
        let verdict = case.run(Load { traces: 300, connections, rate })?;
        println!("{verdict}");
        ensure!(verdict.dropped == 0 && case.is_met(&verdict, connections), "{verdict}");
    }
    Ok(())
}

#[test]
fn traces_through_two_proxies_to_threads_and_two_stores_as_root() -> Result<()> {
    check_targets("nginx, haproxy, Python (threads), Redis + MariaDB")
}

#[test]
fn traces_inside_tls_through_a_proxy_to_threads_as_root() -> Result<()> {
    check_targets("TLS: nginx, Python (threads), Redis")
}

#[test]
fn traces_of_goroutines_as_root() -> Result<()> {
    check_targets("Go (goroutines), PostgreSQL")
}

#[test]
fn traces_of_an_event_loop_as_root() -> Result<()> {
    check_targets("Node, Redis")
}

#[test]
fn traces_of_a_pool_of_threads_in_java_as_root() -> Result<()> {
    check_targets("Java (pool of threads), HTTP")
}

/// All tokio tasks share one connection.
#[test]
fn traces_of_tasks_as_root() -> Result<()> {
    check_targets("tokio: axum, tonic (gRPC)")
}
