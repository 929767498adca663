//! The cases that only `./dev test all` runs.

use super::*;

#[tokio::test]
async fn a_request_that_both_regions_counted_during_a_partition_counts_once_after_it() {
    let (files, state) = (Files::new().await, watch::Sender::new(LinkState::Up));
    let ports = [free_port(), free_port()];
    let [eu_store, us_store] = files.stores(ports, [Some(&state); 2]).await;
    let [eu, us] = files.nodes([("eu", &eu_store.settings), ("us", &us_store.settings)]).await;
    let minute = now() / 60 * 60 - 120;
    let range = format!("WHERE time >= {minute} AND time < {}", minute + 60);
    let total = format!("SELECT Sum(request) FROM application {range}");
    let reads_rollups = async |node: &Node, sql: &str| {
        eventually("the rollups to serve the query", async || {
            let plan = node.sql("", &format!("EXPLAIN {sql}")).await.description().to_owned();
            if plan.contains("reads rollup.application.1m") { Ok(()) } else { Err(plan) }
        })
        .await;
    };

    state.send_replace(LinkState::Refusing);
    for node in [&eu, &us] {
        query_until(node, &total, true).await;
    }
    insert_edge(&files, [&eu_store, &us_store], ports, minute + 10, 0).await;
    for node in [&eu, &us] {
        reads_rollups(node, &total).await;
        node.expect_rows(&total, json!([[3]])).await;
    }

    state.send_replace(LinkState::Up);
    eventually("both regions to agree", async || {
        let response = eu.sql("", &total).await;
        assert_eq!(response.rows(), [[json!(3)]], "{response:?}");
        let is_settled = ["partial", "provisional_since"].iter().all(|field| response.body[field].is_null());
        if is_settled { Ok(()) } else { Err(response.body) }
    })
    .await;
    let edges = format!(
        "SELECT auto_service_0, auto_service_1, Sum(request) FROM application_map {range} GROUP BY 1, 2"
    );
    reads_rollups(&us, &edges).await;
    assert_eq!(complete(&us, &edges).await, json!([["frontend", "backend", 3]]));
    assert!(eu.check("rollups").await.contains("the rollups end"));
}
