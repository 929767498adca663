//! ClickHouse's aggregates of expressions, whose results depend on what a row is.

use super::*;

#[tokio::test]
async fn an_aggregate_of_an_expression_reads_rollups_only_where_they_give_the_same() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert_traffic(&store).await;
    let progress = roll_up(&store, UNTIL).await.progress;
    let mut wrong = vec![];
    for (figure, reads_rollups) in [
        ("sum(client_error + server_error)", true),
        ("sum(8 * (request - error) / 2)", true),
        ("sumIf(request + error, auto_service = '10-1')", true),
        ("sumIf(request + error, toMinute(time) < 10)", true),
        ("uniqExact(lower(auto_service))", true),
        ("max(toMinute(time))", true),
        ("sumIf(request + error, error > 0)", false),
        ("sum(request + 1)", false),
        ("sum(request * error)", false),
        ("sum(if(toMinute(time) < 10, request, 0))", false),
        ("max(request + timeout)", false),
        ("max(rrt / 1000)", false),
        ("round(avg(rrt / 1000), 6)", false),
        ("argMax(time, rrt + toUnixTimestamp(time) / 1e12)", false),
    ] {
        let query = format!("SELECT {figure} FROM application WHERE time > {}", START + 100);
        let raw = query_result(&store, &format!("{query} AND server_key >= 0")).await;
        let (rows, reads) = (query_result(&store, &query).await, compiled(&query, Some(progress)).reads);
        if rows != raw || reads.concat().contains(".1m by") != reads_rollups {
            wrong.push(format!("{figure}: {rows:?} instead of {raw:?}, from {reads:?}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    engine.stop().await;
}
