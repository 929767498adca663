//! The cases that only `./dev test all` runs.

use super::*;

#[test]
fn every_mutation_is_detected() {
    #[track_caller]
    fn check(mutation: Mutation, invariants: &[&str]) {
        let found = failures(0..500, Options { mutation: Some(mutation), ..Options::default() });
        let Some(failure) = found.first() else { panic!("{mutation:?} is not noticed") };
        assert!(
            invariants.iter().any(|invariant| failure.what.starts_with(invariant)),
            "{mutation:?}: {}",
            failure.what
        );
    }
    check(Mutation::NoDeduplication, &["I6"]);
    check(Mutation::AckBeforeSync, &["I5"]);
    check(Mutation::NoIdClaims, &["I1"]);
    check(Mutation::NoFence, &["I6"]);
    check(Mutation::FirstIdStays, &["I2"]);
    check(Mutation::RowsBeforeTagValues, &["I3"]);
    check(Mutation::NoInvalidation, &["I12"]);
    check(Mutation::NoCheckpoints, &["I20", "I21"]);
    check(Mutation::NoRepeatedDeletions, &["I21"]);
    check(Mutation::NoWaitForComplete, &["I22"]);
}

#[test]
fn mirrors_keep_their_invariants_for_many_more_seeds() {
    if let Some(failure) = (0..2_000).find_map(|seed| simulation::run_mirrors(seed, Options::default()).err())
    {
        panic!("{failure}\nrun it again: ./dev simulate --seed {} --trace", failure.seed);
    }
}
