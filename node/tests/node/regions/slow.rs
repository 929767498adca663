//! The cases that only `./dev test all` runs.

mod summaries;

use super::*;

#[tokio::test]
async fn any_node_queries_both_regions_and_reports_partial_results() {
    let (files, state) = (Files::new().await, watch::Sender::new(LinkState::Up));
    let ports = [free_port(), free_port()];
    let us_ports = [ports[1], link(ports[1], &state).await];
    let (eu_store, us_store) = tokio::join!(
        files.store(0, [ports[0], link(ports[0], &state).await], QUERY_PASSWORD),
        files.store(1, us_ports, QUERY_PASSWORD)
    );
    let [eu, us] = files.nodes([("eu", &eu_store.settings), ("us", &us_store.settings)]).await;
    let second = now() / 60 * 60 - 30;
    ingest_crossing([&eu, &us], second).await;
    for node in [&eu, &us] {
        check_complete(node).await;
        assert_eq!(node.page("/v1/top?seconds=600").await.status, 200);
    }
    check_telemetry([&eu, &us], second).await;
    check_promql([&eu, &us], second).await;
    check_store_access(&files, &eu_store, ports[0], us_ports[1]).await;
    check_peer_names(&files, [&eu_store, &us_store], ports, &eu, second).await;

    for is_refusing in [true, false] {
        state.send_replace(LinkState::UntilLongQuery { is_refusing });
        let started = Instant::now();
        let response = eu.sql("", &long_count()).await;
        assert!(matches!(*state.borrow(), LinkState::Refusing | LinkState::Silent), "{response:?}");
        assert_eq!(response.body["partial"]["missing_regions"], json!(["us"]), "{response:?}");
        assert_eq!(response.rows(), [[json!(3)]]);
        assert!(started.elapsed() < Duration::from_secs(15), "far below the query timeout");
        if !is_refusing {
            check_partial(&eu).await;
            assert_eq!(query_until(&us, COUNT, true).await.body["partial"]["missing_regions"], json!(["eu"]));
            ingest(&us, "austin", second, &[(SERVER, 10, "/pay", "")]).await;
        }
        // The IDs of a name are cached, and those from a partial lookup must not pass for complete.
        let by_name = format!("{COUNT} AND endpoint IN ('/cart', '/pay')");
        query_until(&eu, &by_name, true).await;
        state.send_replace(LinkState::Up);
        assert_eq!(complete(&eu, &by_name).await, json!([[if is_refusing { 6 } else { 7 }]]));
    }

    us_store.kill().await.unwrap();
    assert_eq!(eu.sql("", COUNT).await.body["partial"]["missing_regions"], json!(["us"]));
    let _us_store = files.store(1, us_ports, "another-password-that-is-long-enough").await;
    eventually("doctor to report the password", async || {
        let check = eu.check("shards").await;
        if check.contains("different --query-password-file") { Ok(()) } else { Err(check) }
    })
    .await;
    assert_eq!(query_until(&eu, COUNT, true).await.rows(), [[json!(3)]]);
}
