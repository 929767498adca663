//! The cases that only `./dev test all` runs.

use super::*;

#[tokio::test]
async fn distributed_queries_return_the_same_rows() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store, servers, settings) = one_of_two_shards(dir.path()).await;
    fill(&store).await;
    check_cases(&store, Some(&servers), &settings).await;
    engine.stop().await;
}
