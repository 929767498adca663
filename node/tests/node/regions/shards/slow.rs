//! The cases that only `./dev test all` runs.

use super::*;
use crate::failures::{apply_rules, expect_rules};

#[tokio::test]
async fn requests_count_once_when_their_sides_are_in_different_shards() {
    const ROLLUPS: &str = "rollup.application.1m";
    let mut region = Region::start().await;
    // The job finds late rows by the totals of hourly partitions. The first minute has one to itself.
    let start = (now() - 1_800) / 3_600 * 3_600 - 60;
    let closed = format!("WHERE time >= {start} AND time < {}", start + 1_500);
    let total = by_service(&closed);
    // Each side of these three requests has only its own name, and each shard only that name's ID.
    rollups::insert_edge(&region.files, region.stores.each_ref(), region.ports, start + 190, 0).await;
    let mut ledger = 3;
    for (sides, second, requests) in [(BOTH, 400, 4), (&[0], 600, 8), (&[1], 800, 16)] {
        ledger += region.observe(sides, start + second, requests).await;
    }
    region.restart_job().await;
    region.expect_counts(&closed, ROLLUPS, ledger).await;

    // The next minute stays open for long enough.
    let open = now() / 60 * 60 + 60;
    let requests = region.observe(BOTH, open, 5).await;
    region
        .expect_counts(&format!("WHERE time >= {open} AND time < {}", open + 60), "flow_metrics", requests)
        .await;

    // The job loses the second shard. Meanwhile, late rows arrive for minutes with and without rollups.
    region.link.send_replace(LinkState::Refusing);
    let partial = query_until(&region.nodes[0], &total, true).await.body["partial"].clone();
    assert_eq!(partial["missing_regions"], json!(["eu"]));
    assert!(partial.to_string().contains("shard 1 of region eu is unreachable"), "{partial}");
    query_until(&region.nodes[1], &total, true).await;
    for (sides, second, requests) in [(&[1][..], 1_000, 32), (BOTH, 410, 128), (&[0], 10, 256)] {
        ledger += region.observe(sides, start + second, requests).await;
    }
    // More rows than went missing with the shard, so that the job notices them during the outage.
    for second in 1_200..1_204 {
        ledger += region.observe(BOTH, start + second, 16).await;
    }
    region.restart_job().await;
    // One of the partial minutes can never be computed again, which must not hold back the others.
    let marks = format!("SELECT max(missing_regions) FROM rollup.manifest WHERE time = {start}");
    until("a partial minute", async || region.execute(0, &marks).await == "1\n").await;
    let is_stale = "SELECT argMax(stale_until, version) > 0 FROM rollup.progress";
    until("the end of the round", async || region.execute(0, is_stale).await == "1\n").await;
    let delete = format!(
        "ALTER TABLE flow_metrics.`application_map.1s` DELETE WHERE time < {} SETTINGS mutations_sync = 1",
        start + 60
    );
    assert_eq!(region.execute(0, &delete).await, "");
    region.link.send_replace(LinkState::Up);
    for node in &region.nodes {
        assert_eq!(complete(node, &total).await, json!([["backend", ledger]]), "the first complete result");
    }
    region.expect_counts(&closed, ROLLUPS, ledger).await;
    assert_eq!(region.execute(1, "SELECT count() FROM rollup.`application.1m`").await, "0\n");

    // Without the shard that has the rollups, the servers' raw rows remain.
    let Region { nodes, stores: [first, second], ports, files, .. } = region;
    first.kill().await.unwrap();
    // At some times of day the range began over an hour ago, so queries read an agent's per-minute rows.
    let copy = "INSERT INTO flow_metrics.`application_map.1m` SELECT * REPLACE \
         (toStartOfMinute(time) AS time) FROM flow_metrics.`application_map.1s`";
    assert_eq!(files.execute(&second, ports[1], copy).await, "");
    let response = nodes[1].sql("", &total).await;
    assert!(response.body["partial"].to_string().contains("shard 0 of region eu"), "{response:?}");
    nodes[1].expect_rows(&total, json!([["backend", ledger - 8 - 256]])).await;
    let _first = files.store(0, [ports[0]; 2], QUERY_PASSWORD).await;
    assert_eq!(complete(&nodes[1], &total).await, json!([["backend", ledger]]));
}

#[tokio::test]
async fn spans_are_matched_with_requests_when_their_sides_are_in_different_shards() {
    span_graph::check_matching(Region::start().await.nodes.each_ref()).await;
}

#[tokio::test]
async fn what_is_resent_to_the_other_shard_counts_once() {
    let region = Region::start().await;
    resent::check_retries(&region.nodes[1], resent::send_first(&region.nodes[0]).await).await;
}

#[tokio::test]
async fn what_is_resent_while_the_first_shard_is_unreachable_counts_once_after_its_return() {
    let region = Region::start().await;
    let sent_at = resent::send_first(&region.nodes[0]).await;
    region.return_link.send_replace(LinkState::Refusing);
    query_until(&region.nodes[1], COUNT, true).await;
    resent::send_retries(&region.nodes[1], sent_at).await;
    // The first shard still reads the second, so its job adds up both copies.
    let minute = (sent_at - 200) / 60 * 60;
    let sql =
        format!("SELECT Sum(request) FROM application.1m WHERE time >= {minute} AND time < {}", minute + 60);
    region.nodes[0].expect_rows(&sql, json!([[8]])).await;
    let computed = format!(
        "SELECT argMax(inputs[-1], generation) FROM rollup.manifest WHERE time = {minute} AND width = 60"
    );
    until("rollups of both copies", async || {
        region.execute(0, &computed).await.trim().parse().is_ok_and(|spans: u64| spans >= 16)
    })
    .await;
    region.return_link.send_replace(LinkState::Up);
    let logs = "SELECT count() FROM telemetry.logs WHERE push_key != 0";
    until("the next comparison", async || region.execute(1, logs).await == "3\n").await;
    resent::check_counts(&region.nodes[0], sent_at).await;
    region.nodes[0].expect_rows(&sql, json!([[6]])).await;
}

#[tokio::test]
async fn a_drained_shard_takes_no_new_rows_and_is_read_until_it_is_removed() {
    let Region { nodes: [first, second], stores: _stores, files: _files, .. } = Region::start().await;
    ingest_crossing([&first, &second], now() / 60 * 60 - 30).await;
    assert_eq!(complete(&first, COUNT).await, json!([[6]]));
    assert_eq!(first.ctl(&["store", "drain", "eu/1"]).await.0, Some(0));
    eventually("the shard's node to take no agents", async || {
        let members = first.page("/v1/cluster/members").await.body;
        let reason = &members["members"][1]["eligible_reason"];
        if reason == "its store shard is draining" { Ok(()) } else { Err(members) }
    })
    .await;
    assert_eq!(second.push("/write", "shop sold=1").await.0, 503);
    assert_eq!(complete(&first, COUNT).await, json!([[6]]));

    // The endpoint has another ID in each shard.
    let delete = ["delete", "requests", "--where", "endpoint = '/cart'", "--since", "1h"];
    assert!(first.ctl(&delete).await.1.starts_with("deleted 5 rows"));
    assert_eq!(complete(&first, COUNT).await, json!([[1]]));

    let remove = ["store", "drain", "eu/1", "--force"];
    assert_ne!(first.ctl(&remove).await.0, Some(0), "a node still writes to it");
    second.terminate().await;
    until("the shard to be removed", async || first.ctl(&remove).await.0 == Some(0)).await;
    let response = first.sql("", COUNT).await;
    assert!(response.body["partial"].to_string().contains("shard eu/1 was removed"), "{response:?}");
    assert_eq!(response.rows(), [[json!(0)]]);
}

#[tokio::test]
async fn a_shard_that_is_off_with_its_node_raises_alerts() {
    let Region { nodes: [first, mut second], stores: [_kept, store], files, .. } =
        Region::start_with(8).await;
    let checks = ["shard_down", "node_down", "store_disk_almost_full"];
    let rules = checks.map(|check| format!("{{ alert: {check}, check: {check} }}")).join(", ");
    apply_rules(&first, &files.0, &format!("- {{ name: a, interval: 1s, rules: [{rules}] }}")).await;
    for name in checks {
        let is_quiet = |rule: &Value| name == checks[2] || rule["results"] == 0;
        expect_rules(&first, name, |rules| rules[0]["health"] == "ok" && is_quiet(rules[0])).await;
    }
    second.process.kill().await.unwrap();
    store.kill().await.unwrap();
    expect_rules(&first, "shard_down", |rules| rules[0]["alerts"][0]["labels"]["shard"] == "eu/1").await;
    expect_rules(&first, "node_down", |rules| rules[0]["alerts"][0]["labels"]["node"] == "n2").await;
}

#[tokio::test]
async fn a_drained_shard_leaves_its_names_to_the_rollups() {
    let mut region = Region::start().await;
    let minute = now() / 60 * 60 - 7_200;
    let total = by_service(&format!("WHERE time >= {minute} AND time < {}", minute + 60));
    // Only the second shard has the server's name.
    rollups::insert_edge(&region.files, region.stores.each_ref(), region.ports, minute + 10, 0).await;
    region.restart_job().await;
    let sql = "SELECT count() > 0 FROM rollup.manifest";
    until("the rollups", async || region.execute(0, sql).await == "1\n").await;
    let Region { nodes: [mut first, second], stores: _stores, files: _files, .. } = region;
    first.expect_rows(&total, json!([["backend", 3]])).await;

    second.terminate().await;
    let remove = ["store", "drain", "eu/1", "--force"];
    until("the shard to be removed", async || first.ctl(&remove).await.0 == Some(0)).await;
    first.process.kill().await.unwrap();
    first.process.restart().await.unwrap();
    assert_eq!(complete(&first, &total).await, json!([["backend", 3]]));
}

#[tokio::test]
async fn one_backup_has_every_shard_and_each_is_restored_on_its_own_node() {
    let mut region = Region::start().await;
    for (at, node) in region.nodes.iter().enumerate() {
        ingest(node, &format!("host-{at}"), now() - 90, &[(SERVER, at as u64 + 1, &format!("/{at}"), "")])
            .await;
    }
    let sql = "SELECT endpoint, Count(row) FROM l7_flow_log WHERE time > now() - 3600 GROUP BY 1 ORDER BY 1";
    let expected = json!([["/0", 1], ["/1", 1]]);
    assert_eq!(complete(&region.nodes[1], sql).await, expected);
    let (code, text) = region.nodes[1].ctl(&["backup"]).await;
    assert_eq!(code, Some(0), "{text}");

    let Region { nodes, stores, ports, files, .. } = &mut region;
    for (at, node) in nodes.iter_mut().enumerate() {
        node.process.kill().await.unwrap();
        std::fs::remove_dir_all(files.directory(&format!("n{}/data", at + 1))).unwrap();
        let port = free_port();
        stores[at] = files.store(at + 2, [port; 2], QUERY_PASSWORD).await;
        let config = node.process.config_file();
        let settings = std::fs::read_to_string(&config).unwrap();
        std::fs::write(&config, settings.replace(&format!(":{}\"", ports[at]), &format!(":{port}\"")))
            .unwrap();
        let name = text.split(' ').next().unwrap();
        let (code, text) =
            crate::secure::run(&["ctl", "restore", name, "--config", config.to_str().unwrap()]).await;
        assert!(code == Some(0) && text.contains(&format!("also has shard {},", 1 - at)), "{text}");
    }
    for node in nodes.iter_mut() {
        node.process.restart().await.unwrap();
    }
    for node in nodes {
        node.expect_rows(sql, expected.clone()).await;
    }
}
