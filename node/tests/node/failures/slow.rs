//! The cases that only `./dev test all` runs.

use super::*;

#[tokio::test]
async fn acknowledged_telemetry_survives_the_loss_of_a_disk_which_is_reported() {
    let mut cluster = Cluster::start().await;
    let data = cluster.path("n2/data");
    let [one, two] = &mut cluster.nodes;

    // Whatever it returns for a request that it could not store, it must not be a success.
    cluster.store.signal_engine(Signal::STOP).unwrap();
    assert_eq!(push_line(two, "unacknowledged").await, 503);
    let batches = two.metric("metaflow_wal_batches").await;
    assert_eq!(push_line(two, "refused").await, 503);
    assert_eq!(two.metric("metaflow_wal_batches").await, batches, "retries must not pile up");
    cluster.store.signal_engine(Signal::CONT).unwrap();

    for line in 0..30 {
        until("the line to be accepted", async || push_line(two, &format!("line {line}")).await == 204).await;
    }
    two.process.kill().await.unwrap();
    fs::remove_dir_all(data).unwrap();
    let stored = one.sql("", "SELECT UniqExact(body) FROM logs WHERE body LIKE 'line%'").await;
    assert_eq!(json!(stored.rows()), json!([[30]]), "{stored:?}");

    assert_eq!(one.page("/v1/losses").await.body, json!([]));
    two.process.restart().await.unwrap();
    let id = expect_loss(one, "warn", "node n2 returned without its write-ahead log").await;
    assert_eq!(one.ctl(&["loss", "acknowledge", "wal-9"]).await.0, Some(1));
    assert_eq!(one.ctl(&["loss", "acknowledge", &id]).await.0, Some(0));
    two.process.kill().await.unwrap();
    two.process.restart().await.unwrap();
    until("the loss to be accepted", async || one.check("lost data").await.is_empty()).await;
    assert_eq!(two.page("/v1/losses").await.body.as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn an_empty_store_gets_its_names_back_and_is_reported_until_acknowledged() {
    const NAMES: &str = "SELECT Count(row), Any(endpoint), Any(host_1) FROM l7_flow_log";
    let cluster = Cluster::start().await;
    let [one, two] = &cluster.nodes;
    let mut agent = one.connect("machine-1", &Welcome::default()).await;
    let (agent_id, (sender, mut acks)) = (agent.welcome.agent_id, agent.ingest().await);
    let _control = keep_connected(one, agent.welcome.clone(), vec![]).await;
    sender.send(requests(agent_id, seq(1, 1), 7, now())).await.unwrap();
    two.deliver("/write", "heat,room=a degrees=1").await;
    two.expect_rows(NAMES, json!([[7, "/cart", "machine-1-host"]])).await;
    let rule = "- { name: a, interval: 1s, rules: [{ alert: Replaced, check: store_replaced }] }";
    apply_rules(one, &cluster.dir, rule).await;

    let mut cluster = cluster.replace_store().await;
    let [one, two] = &mut cluster.nodes;
    sender.send(requests(agent_id, seq(1, 2), 3, now())).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, 2))).await;
    let id = expect_loss(two, "fail", "the store was replaced").await;
    two.expect_rows(NAMES, json!([[3, "/cart", "machine-1-host"]])).await;
    assert!(two.sql("", NAMES).await.body["partial"].to_string().contains("was replaced: rows before"));
    eventually("the series to be stored again", async || {
        two.deliver("/write", "heat,room=a degrees=2").await;
        let found = instant(one, "sum by (room) (heat_degrees)", now() + 1).await;
        if found == json!([[{ "room": "a" }, "2"]]) { Ok(()) } else { Err(found) }
    })
    .await;
    expect_rules(one, "Replaced", |rules| rules[0]["alerts"][0]["labels"]["loss"] == id.as_str()).await;
    let (code, text) = one.ctl(&["dict", "verify"]).await;
    assert_eq!(code, Some(0), "{text}");

    two.process.kill().await.unwrap();
    two.process.restart().await.unwrap();
    let (code, text) = two.ctl(&["status"]).await;
    assert!(code == Some(3) && text.contains("the store was replaced"), "{text}");
    assert_eq!(two.ctl(&["loss", "acknowledge", &id]).await.0, Some(0));
    until("the loss to be accepted", async || !one.ctl(&["status"]).await.1.contains("replaced")).await;
    expect_rules(one, "Replaced", |rules| rules[0]["results"] == 0 && rules[0]["health"] == "ok").await;
}

#[tokio::test]
async fn rules_leave_the_nodes_whose_store_is_down_and_report_it() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let (eu, us) = tokio::join!(start_store(&dirs[0], free_port()), start_store(&dirs[1], free_port()));
    let [one, two] = start_nodes(&dirs[2], [(&eu, "eu"), (&us, "us")]).await;
    let group = |number| {
        let rule = "{ alert: Counted, sql: 'SELECT Count(row) + 1 AS value FROM logs' }";
        format!("- {{ name: g{number}, interval: 5s, rules: [{rule}] }}\n")
    };
    apply_rules(&one, &dirs[2], &(0..6).map(group).collect::<String>()).await;
    let runs_on = |rule: &Value, node: &str| rule["node"] == node && rule["health"] == "ok";
    expect_rules(&two, "Counted", |rules| rules.iter().any(|rule| runs_on(rule, "n1"))).await;

    eu.signal_engine(Signal::STOP).unwrap();
    expect_rules(&two, "Counted", |rules| rules.iter().all(|rule| runs_on(rule, "n2"))).await;
    expect_rules(&two, "StoreDown", |rules| {
        let alerts = rules[0]["alerts"].as_array().unwrap();
        let labels = json!({ "alertname": "StoreDown", "node": "n1", "severity": "critical" });
        alerts.len() == 1 && alerts[0]["state"] == "firing" && alerts[0]["labels"] == labels
    })
    .await;
    eu.signal_engine(Signal::CONT).unwrap();
    expect_rules(&two, "Counted", |rules| rules.iter().any(|rule| runs_on(rule, "n1"))).await;
}

#[tokio::test]
async fn a_node_takes_no_work_while_its_disk_is_full_as_root() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
    let disk = SmallDisk::mount(&dir.path().join("n2/data/state"), 512 << 20).unwrap();
    let store = start_store(&dir, port).await;
    let [one, _two] = &start_nodes(&dir, [(&store, ""), (&store, "")]).await;
    disk.fill(16 << 20).unwrap();
    expect_members(one, "eligible", json!([true, false])).await;
    assert!(one.page("/v1/cluster/members").await.body.to_string().contains("it cannot store rows"));
    disk.empty().unwrap();
    expect_members(one, "eligible", json!([true, true])).await;
}
