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
}

#[test]
fn mirrors_keep_their_invariants_for_many_more_seeds() {
    let run = |seed| simulation::run_mirrors(seed, Options::default()).err();
    let failures = Vec::from_iter((0..1_000).filter_map(run));
    if let Some(first) = failures.first() {
        let all = Vec::from_iter(failures.iter().map(|it| (it.seed, &it.what)));
        panic!("{first}\nrun it again: ./dev simulate --seed {} --trace\n{all:#?}", first.seed);
    }
}

#[test]
fn every_mutation_of_mirrors_is_detected() {
    for (mutation, invariants) in [
        (Mutation::NoCheckpoints, &["I20", "I21"][..]),
        (Mutation::NoRepeatedDeletions, &["I21"]),
        (Mutation::NoWaitForComplete, &["I22"]),
    ] {
        let options = Options { mutation: Some(mutation), ..Options::default() };
        let mut failures = (0..500).filter_map(|seed| simulation::run_mirrors(seed, options).err());
        let is_detected = failures.any(|it| invariants.iter().any(|name| it.what.starts_with(name)));
        assert!(is_detected, "{mutation:?} is not noticed");
    }
}
