//! ID ranges in real ClickHouse: concurrent claims never overlap.

use std::collections::HashSet;

use metaflow_actors::{
    metadata::dictionary::{ClaimOutcome, ClaimRequest, NodeId, claim},
    store::ranges,
};

use crate::kit;

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_claims_get_disjoint_ranges() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let random = || std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ());
    let claims = (0..12).map(|at| {
        let register = ranges::id_ranges(&store, NodeId::new(7).unwrap());
        tokio::spawn(async move {
            let mut got = Vec::new();
            for _ in 0..3 {
                let wanted = ClaimRequest { above: 0, first: 0, count: 1 + at % 3, ranges: 4_096 };
                if let ClaimOutcome::Ranges(ranges) = claim(&register, wanted, random).await.unwrap() {
                    got.extend(ranges);
                }
            }
            got
        })
    });
    let mut got = Vec::new();
    for claim in claims.collect::<Vec<_>>() {
        got.extend(claim.await.unwrap());
    }
    assert!(!got.is_empty(), "no range was claimed");
    assert_eq!(got.iter().collect::<HashSet<_>>().len(), got.len(), "{got:?}");

    // Another node ID has no claims yet, and this one still has free ranges above those claimed.
    for (node, above) in [(8, 0), (7, got.iter().max().unwrap() + 1)] {
        let wanted = ClaimRequest { above: 0, first: 0, count: 1, ranges: 4_096 };
        let claimed =
            claim(&ranges::id_ranges(&store, NodeId::new(node).unwrap()), wanted, random).await.unwrap();
        let ClaimOutcome::Ranges(ranges) = claimed else { panic!("{claimed:?}") };
        assert!(ranges.start >= above && (above > 0 || ranges.start == 0), "{node}: {ranges:?}");
    }
    engine.stop().await;
}
