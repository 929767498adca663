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
