//! Runs the simulation with many seeds and with every seed that has ever failed, and checks that it detects
//! deliberately introduced bugs.

mod slow;

use std::sync::{
    Mutex,
    atomic::{AtomicU64, Ordering},
};

use metaflow_cluster_tests::simulation::{self, Failure, Mutation, Options};
use metaflow_testkit::rounds;

/// Runs seeds on all cores. Returns the first failures, at most one per thread.
fn failures(seeds: std::ops::Range<u64>, options: Options) -> Vec<Failure> {
    let next = AtomicU64::new(seeds.start);
    let failures = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if !seeds.contains(&seed) || !failures.lock().expect("no thread panics").is_empty() {
                        return;
                    }
                    if let Err(failure) = simulation::run(seed, options) {
                        failures.lock().expect("no thread panics").push(failure);
                    }
                }
            });
        }
    });
    failures.into_inner().expect("no thread panics")
}

#[test]
fn many_seeds_keep_every_invariant() {
    if let Some(failure) = failures(0..rounds(100, 500).into(), Options::default()).first() {
        panic!("{failure}\nrun it again: ./dev simulate --seed {} --trace", failure.seed);
    }
}

/// Runs a seed that once failed. Its steps change whenever the simulation does, so it may no longer reproduce
/// the old failure. It is kept as a record and as one more seed.
#[track_caller]
fn check_seed(seed: u64) {
    if let Err(failure) = simulation::run(seed, Options::default()) {
        panic!("{failure}\nrun it again: ./dev simulate --seed {seed} --trace");
    }
}

#[test]
fn seed_162_agents_took_batches_along_to_another_node() {
    check_seed(162);
}

#[test]
fn seed_163_duplicate_nodes_assigned_ids_before_detecting_each_other() {
    check_seed(163);
}

/// An agent's primary node was unreachable for a while, so the agent stayed on a node that it was not
/// assigned to at all.
#[test]
fn seeds_172_243_250_305_426_472_agents_stayed_on_an_unassigned_node() {
    [172, 243, 250, 305, 426, 472].into_iter().for_each(check_seed);
}

/// A bug in the simulation only: unlike real agents, its agents did not wait for the second in which their
/// generation began to pass.
#[test]
fn seed_4197_an_agent_lost_its_disk_twice_within_a_second() {
    check_seed(4197);
}

/// A node that was away took an old gap for unrepaired, because its source had newer gaps under another ID.
#[test]
fn seed_126_a_returning_node_reported_a_loss_that_had_been_repaired() {
    check_seed(126);
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in [1, 4, 7] {
        let run = || simulation::run(seed, Options::default()).unwrap_or_else(|failure| panic!("{failure}"));
        let (one, other) = (run(), run());
        assert_eq!(one, other, "seed {seed}");
        assert!(one.batches > 20 && one.steps > 1_000, "{one:?}");
    }
}
