//! When the job summarizes a day of samples again, and when it publishes it.

use metaflow_actors::store::rollup::summarize_samples;
use metaflow_schema::retention::Retention;

use crate::kit::{self, NEW_YEAR};

#[tokio::test]
async fn summaries_follow_the_stored_samples() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let run = async |sql: &str| store.rows(sql).await.unwrap().concat();
    let insert = async |second: u32, value: u32| {
        let row =
            format!("SETTINGS insert_deduplicate = 0 SELECT toDateTime({NEW_YEAR} + {second}), {value}");
        run(&format!("INSERT INTO telemetry.samples (time, value) {row}")).await
    };
    // Returns whether the first day is published, and the sum of all that is summarized.
    let summarize = async || {
        while summarize_samples(&store, NEW_YEAR + 100_000, Retention::default()).await.unwrap() {}
        let total = run("SELECT sum(total) FROM rollup.`samples.5m` FINAL").await;
        [run(&metaflow_query::summaries::days().sql).await.remove(1), total.concat()]
    };
    run("SYSTEM STOP MERGES").await;
    // The second day is not over.
    for (second, value) in [(10, 1), (10, 1), (90_000, 100)] {
        insert(second, value).await;
    }
    assert_eq!(summarize().await, ["1", "1"]);

    // The day has two rows, as before.
    insert(20, 2).await;
    run("SYSTEM START MERGES").await;
    run("OPTIMIZE TABLE telemetry.samples FINAL").await;
    assert_eq!(summarize().await, ["1", "3"]);

    run("TRUNCATE TABLE rollup.`samples.5m`").await;
    assert_eq!(summarize().await, ["1", "3"]);

    run("TRUNCATE TABLE telemetry.samples").await;
    insert(30, 4).await;
    assert_eq!(summarize().await[0], "0");
    engine.stop().await;
}
