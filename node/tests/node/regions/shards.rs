//! One region with two shards, each with a node. Clients' rows are in the first, and servers' in the second.

mod slow;

use std::ops::Range;

use metaflow_wire::Welcome;

use super::*;
use crate::{resent, services::send_spans_at, span_graph};

const BOTH: &[usize] = &[0, 1];

struct Region {
    nodes: [Node; 2],
    stores: [Store; 2],
    ports: [u16; 2],
    /// From the first shard to the second.
    link: watch::Sender<LinkState>,
    /// From the second shard to the first.
    return_link: watch::Sender<LinkState>,
    files: Files,
}

impl Region {
    async fn start() -> Self {
        Self::start_with(100).await
    }

    /// A node is presumed dead after about `phi_threshold` seconds.
    async fn start_with(phi_threshold: u8) -> Self {
        let (files, state) = (Files::new().await, watch::Sender::new(LinkState::Up));
        let (ports, return_link) = ([free_port(), free_port()], watch::Sender::new(LinkState::Up));
        let [first, mut second] = files.stores(ports, [Some(&return_link), Some(&state)]).await;
        second.settings += "shard = 1\n";
        let nodes =
            files.nodes_with([("eu", &first.settings), ("eu", &second.settings)], phi_threshold).await;
        Self { nodes, stores: [first, second], ports, link: state, return_link, files }
    }

    async fn execute(&self, shard: usize, sql: &str) -> String {
        self.files.execute(&self.stores[shard], self.ports[shard], sql).await
    }

    /// Stores what these sides observed of some requests from `frontend` to `backend`. Returns their number.
    async fn observe(&self, sides: &[usize], second: u64, requests: u64) -> u64 {
        for &side in sides {
            let (process, point) = (Kind::Process as u8, [CLIENT, SERVER][side]);
            let sql = format!(
                "INSERT INTO flow_metrics.`application_map.1s` (time, request, request_checksum, server_key, \
                 client_key, observation_point, auto_service_type_0, auto_service_id_0, auto_service_type_1, \
                 auto_service_id_1) VALUES ({second}, {requests}, {second}, 1, 5, {point}, {process}, 1, \
                 {process}, 2)"
            );
            assert_eq!(self.execute(side, &sql).await, "");
        }
        requests
    }

    /// A job searches old minutes when it starts. Later searches can be minutes apart on a busy machine.
    async fn restart_job(&mut self) {
        self.nodes[0].process.kill().await.unwrap();
        self.nodes[0].process.restart().await.unwrap();
    }

    /// Waits until both nodes count these requests by service and by edge, reading only `source`.
    async fn expect_counts(&self, range: &str, source: &str, requests: u64) {
        let by_edge = format!(
            "SELECT auto_service_0, auto_service_1, Sum(request) FROM application_map {range} GROUP BY 1, 2"
        );
        let cases = [
            (by_service(range), json!([["backend", requests]])),
            (by_edge, json!([["frontend", "backend", requests]])),
        ];
        for node in &self.nodes {
            for (sql, expected) in &cases {
                eventually(&format!("{sql} to return {expected} from {source}"), async || {
                    let plan = node.sql("", &format!("EXPLAIN {sql}")).await.description().to_owned();
                    let rows = complete(node, sql).await;
                    let is_planned = plan.contains(source) && plan.matches("reads ").count() == 1;
                    if is_planned && rows == *expected { Ok(()) } else { Err(json!([plan, rows])) }
                })
                .await;
            }
        }
    }
}

fn by_service(range: &str) -> String {
    format!("SELECT auto_service, Sum(request) FROM application {range} GROUP BY 1")
}

#[tokio::test]
async fn late_rows_make_counts_provisional_on_other_nodes_and_after_a_restart() {
    let mut region = Region::start().await;
    let minute = now() / 60 * 60 - 7_200;
    let total = by_service(&format!("WHERE time >= {minute} AND time < {}", minute + 60));
    let expect_since = async |node: &Node, expected: Value| {
        eventually(&format!("counts to be provisional since {expected}"), async || {
            let body = node.sql("", &total).await.body;
            let is_expected = body["provisional_since"] == expected && body["partial"].is_null();
            if is_expected { Ok(()) } else { Err(body) }
        })
        .await;
    };
    expect_since(&region.nodes[0], Value::Null).await;
    // This node does not run the job, so its report lasts for minutes.
    send_spans_at(&region.nodes[1], minute + 20, 10, &[]).await;
    expect_since(&region.nodes[0], json!(minute)).await;
    region.nodes[1].process.kill().await.unwrap();
    region.nodes[1].process.restart().await.unwrap();
    expect_since(&region.nodes[1], json!(minute)).await;
}

#[tokio::test]
async fn results_are_partial_while_rows_may_wait_for_a_shard_without_a_node() {
    let mut region = Region::start_with(8).await;
    let [recent, earlier] = [0, 3_600].map(|ago| {
        format!("SELECT count() FROM logs WHERE time >= now() - {ago} - 300 AND time < now() - {ago}")
    });
    let expect = async |node: &Node, sql: &str, is_partial: bool| {
        eventually(&format!("{sql} to be partial: {is_partial}"), async || {
            let body = node.sql("", sql).await.body;
            let message = body["partial"]["message"].as_str();
            let is_expected = message.map(|it| it.contains("spools")) == is_partial.then_some(true);
            if is_expected && body["result"].is_object() { Ok(()) } else { Err(body) }
        })
        .await;
    };
    expect(&region.nodes[0], &recent, false).await;
    region.nodes[1].process.kill().await.unwrap();
    expect(&region.nodes[0], &recent, true).await;
    expect(&region.nodes[0], &earlier, false).await;
    region.nodes[1].process.restart().await.unwrap();
    eventually("the warning to outlast the start", async || {
        let body = region.nodes[0].sql("", &recent).await.body;
        if body["partial"].to_string().contains("has just returned") { Ok(()) } else { Err(body) }
    })
    .await;
    expect(&region.nodes[0], &recent, false).await;
}

#[tokio::test]
async fn open_minutes_continue_sides_that_are_in_different_shards() {
    const MINUTES: u64 = 3;
    let region = Region::start().await;
    let start = now() / 60 * 60 - 120;
    let insert = async |side: usize, values: &str, rows: Range<u64>| {
        let sql = format!(
            "INSERT INTO flow_metrics.`application_map.1s` (time, observation_point, server_port, \
             server_key, client_key, host_id_1, request) SELECT {start} + number % {MINUTES} * 60, {}, \
             {values} FROM numbers({}, {})",
            [CLIENT, SERVER][side],
            rows.start,
            rows.end - rows.start,
        );
        assert_eq!(region.execute(side, &sql).await, "");
    };
    // Each minute has a request of an observed client, of a new browser, and to a new unobserved server.
    insert(0, "1, 100, 5, 1, 1", 0..MINUTES).await;
    insert(1, "1, 100, 5, 1, 1", 0..MINUTES).await;
    insert(1, "1, 100, 10 + number, 1, 1", 0..MINUTES).await;
    insert(0, "2, 200 + 100 * number, 5, 0, 1", 0..MINUTES).await;
    // The first browser of another server comes last.
    insert(1, "3, 50, 6, 1, 1", MINUTES - 1..MINUTES).await;
    for keys in [", pid_0", ""] {
        let sql = format!(
            "SELECT server_port, Sum(request) FROM application_map WHERE time >= {start} \
             GROUP BY server_port{keys} HAVING Sum(request) > 0 ORDER BY 1"
        );
        for node in &region.nodes {
            node.expect_rows(&sql, json!([[1, 6], [2, 3], [3, 1]])).await;
        }
    }
    // During an upgrade, the first shard may still lack a column or a table.
    for (change, sql) in [
        (
            "ALTER TABLE flow_log.l7_flow_log DROP COLUMN request_id",
            "SELECT UniqExact(request_id) FROM l7_flow_log",
        ),
        ("DROP TABLE rollup.open_minutes", "SELECT count() FROM requests WHERE time > now() - 60"),
    ] {
        assert_eq!(region.execute(0, change).await, "");
        let response = region.nodes[1].sql("", sql).await;
        assert_eq!(response.body["partial"]["missing_regions"], json!(["eu"]), "{response:?}");
    }
}

#[tokio::test]
async fn every_signal_and_name_is_read_from_both_shards() {
    let region = Region::start().await;
    let (nodes, second) = (region.nodes.each_ref(), now() / 60 * 60 - 30);
    ingest_crossing(nodes, second).await;
    check_complete(nodes[1]).await;
    check_telemetry(nodes, second).await;
    check_promql(nodes, second).await;
    for node in nodes {
        node.deliver("/write?precision=s", format!("resent value=7 {second}")).await;
    }
    let resent = "SELECT Sum(value) FROM samples WHERE metric LIKE 'resent%' AND time > now() - 3600";
    assert_eq!(complete(nodes[0], resent).await, json!([[7]]));
    let check = nodes[1].check("shards").await;
    assert!(check.contains("writes to eu/1, and also reads eu"), "{check}");
    eventually("the dictionary to be consistent", async || {
        let verification = nodes[0].page("/v1/dictionary/verify").await.body;
        if verification["is_consistent"] == true { Ok(()) } else { Err(verification) }
    })
    .await;

    // A pod's ID and its old name are in one shard, and its new name is in the other.
    let pod = Kind::Pod as u8;
    region.execute(0, &format!("INSERT INTO flow_tag.dictionary VALUES ({pod}, 1, 'uid', 0)")).await;
    for (shard, name) in ["old", "new"].into_iter().enumerate() {
        let row = format!("({pod}, 'uid', '{name}', {})", now() * 1_000 + shard as u64);
        region
            .execute(
                shard,
                &format!("INSERT INTO flow_tag.resources (kind, key, name, version) VALUES {row}"),
            )
            .await;
    }
    nodes[0].expect_rows("SHOW TAG pod VALUES FROM l7_flow_log", json!([[1, "new"]])).await;

    // Agents learn where their batches go, and where to resend those of each shard.
    let welcome = nodes[1].welcome("paris", &Welcome::default()).await;
    let shards: Vec<_> = welcome.foreign_servers.iter().map(|it| it.store_shard).collect();
    assert_eq!((welcome.store_shard, shards), (1, vec![0, 1]));

    let Region { nodes: [node, _], stores, files, .. } = region;
    node.terminate().await;
    let errors = startup_errors(&files.directory("n1"), &in_region(&stores[1], "eu")).await;
    assert!(errors.contains("WAL and IDs belong to shard 0"), "{errors}");
}

#[tokio::test]
async fn the_longest_retention_of_any_shard_applies_to_all() {
    let mut region = Region::start().await;
    assert_eq!(complete(&region.nodes[1], COUNT).await, json!([[0]]));
    let config = region.nodes[0].process.config_file();
    let settings = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, settings + "\n[retention]\nlogs = \"30d\"\n").unwrap();
    region.restart_job().await;
    // The first shard has forgotten a node of the second, which may be about to start after a long outage.
    for (shard, days, version) in [(1, 60, now() * 1_000), (0, 0, now() * 1_000 + 1)] {
        let insert = format!("INSERT INTO flow_tag.retention VALUES (9, 'samples', {days}, {version})");
        assert_eq!(region.execute(shard, &insert).await, "");
    }
    until("the second shard to keep logs for as long", async || {
        // Otherwise, the node looks only every five minutes.
        region.nodes[1].process.kill().await.unwrap();
        region.nodes[1].process.restart().await.unwrap();
        region.execute(1, "SHOW CREATE TABLE telemetry.logs").await.contains("Day(30)")
    })
    .await;
    assert!(region.execute(1, "SHOW CREATE TABLE telemetry.samples").await.contains("Day(60)"));
    let (_, text) = region.nodes[1].ctl(&["doctor"]).await;
    assert!(text.contains("retention.logs is 30d, because node 1"), "{text}");
}
