//! Rollups of links whose sides are stored in different shards and regions.

mod slow;

use super::*;

/// Stores three requests in each region, by one side and with only the address of the other.
pub(super) async fn insert_edge(
    files: &Files,
    stores: [&Store; 2],
    ports: [u16; 2],
    second: u64,
    endpoint: u32,
) {
    let (process, ip) = (Kind::Process as u8, Kind::Ip as u8);
    for (own, (name, point)) in [("frontend", CLIENT), ("backend", SERVER)].into_iter().enumerate() {
        let (id, other) = (own + 1, 1 - own);
        for sql in [
            format!("INSERT INTO flow_tag.dictionary VALUES ({process}, {id}, '{name}', 0)"),
            format!(
                "INSERT INTO flow_metrics.`application_map.1s` (time, request, server_key, client_key, \
                 observation_point, auto_service_type_{own}, auto_service_id_{own}, \
                 auto_service_type_{other}, endpoint_id) \
                 VALUES ({second}, 3, 1, 5, {point}, {process}, {id}, {ip}, {endpoint})"
            ),
        ] {
            assert_eq!(files.execute(stores[own], ports[own], &sql).await, "");
        }
    }
}

/// The first and the second shard of `eu`, and the only one of `us`. They log their queries.
struct Shards {
    nodes: [Node; 3],
    stores: Vec<Store>,
    ports: [u16; 3],
    files: Files,
}

impl Shards {
    async fn start() -> Self {
        let (files, ports) = (Files::new().await, [free_port(), free_port(), free_port()]);
        let stores = (0..3).map(|at| files.store_with(at, [ports[at]; 2], QUERY_PASSWORD, "--query-log "));
        let mut stores = futures::future::join_all(stores).await;
        stores[1].settings += "shard = 1\n";
        let settings = [("eu", 0), ("eu", 1), ("us", 2)].map(|(region, at)| (region, &*stores[at].settings));
        let nodes = files.nodes_with(settings, 100).await;
        Self { nodes, stores, ports, files }
    }

    async fn execute(&self, shard: usize, sql: &str) -> String {
        self.files.execute(&self.stores[shard], self.ports[shard], sql).await
    }

    /// Stores one side of a request from each client of `frontend` to a server of `backend`, at each time.
    async fn observe(&self, shard: usize, point: u64, server: u64, clients: u64, seconds: [u64; 2]) {
        let process = Kind::Process as u8;
        for (table, amount) in [
            ("flow_metrics.`application_map.1s`", "request"),
            ("flow_metrics.`application_map.1m`", "request"),
            ("flow_log.l7_flow_log", "flow_id"),
        ] {
            let time = if table.ends_with("1m`") { "toStartOfMinute(second)" } else { "second" };
            let sql = format!(
                "INSERT INTO {table} (time, {amount}, observation_point, server_key, client_key, \
                 auto_service_type_0, auto_service_id_0, auto_service_type_1, auto_service_id_1) \
                 WITH toDateTime(arrayJoin({seconds:?})) AS second SELECT {time}, 1, {point}, {server}, \
                 10 + number, {process} AS client_kind, 1 AS client, {process}, 2 FROM numbers({clients})"
            );
            assert_eq!(self.execute(shard, &sql).await, "");
        }
    }

    /// Waits until both regions have computed a minute from the same rows, with this many requests.
    async fn expect_minute(&self, minute: u64, requests: u64) {
        let sql = format!(
            "SELECT auto_service_0, auto_service_1, Sum(request) FROM application_map \
             WHERE time >= {minute} AND time < {} GROUP BY 1, 2",
            minute + 60
        );
        for node in [&self.nodes[0], &self.nodes[2]] {
            eventually(&format!("{requests} requests in the rollups"), async || {
                let response = node.sql("", &sql).await;
                let is_final = ["partial", "provisional_since"].iter().all(|it| response.body[it].is_null());
                let is_expected =
                    is_final && json!(response.rows()) == json!([["frontend", "backend", requests]]);
                if is_expected { Ok(()) } else { Err(response.body) }
            })
            .await;
        }
    }

    /// The most rows that a server has returned to anyone for a statement of the job, since a Unix second.
    async fn most_rows_sent(&self, shard: usize, since: u64) -> u64 {
        assert_eq!(self.execute(shard, "SYSTEM FLUSH LOGS").await, "");
        // Only the job's statements may take ten minutes.
        let sql = format!(
            "SELECT max(result_rows) FROM system.query_log WHERE initial_query_start_time >= {since} \
             AND Settings['max_execution_time'] = '600'"
        );
        self.execute(shard, &sql).await.trim().parse().unwrap()
    }
}

#[tokio::test]
async fn links_within_a_region_are_merged_on_its_second_shard_and_do_not_cross_to_another_region() {
    const LINKS: u64 = 5_000;
    let shards = Shards::start().await;
    let (closed, open) = (now() / 60 * 60 - 120, now());
    // The server in `us` also has a client in `eu`, which knows only its address.
    for (shard, point, server) in [(0, CLIENT, 64), (1, SERVER, 64), (2, CLIENT, 1), (2, SERVER, 1)] {
        shards.observe(shard, point, server, LINKS, [closed, open]).await;
    }
    let (stores, ports) = ([&shards.stores[0], &shards.stores[2]], [shards.ports[0], shards.ports[2]]);
    for second in [closed, open] {
        insert_edge(&shards.files, stores, ports, second, 0).await;
    }
    shards.expect_minute(closed, 2 * LINKS + 3).await;

    // Until now, the job may have seen only one side of some links. New rows make it compare all again.
    let since = now() + 1;
    until("the next second", async || now() >= since).await;
    shards.observe(1, CLIENT, 128, 1, [closed, since]).await;
    shards.expect_minute(closed, 2 * LINKS + 4).await;
    let services = format!("SELECT Sum(request) FROM application WHERE time >= {closed}");
    shards.nodes[2].expect_rows(&services, json!([[2 * (2 * LINKS + 4)]])).await;

    let mut sent = vec![];
    for shard in 0..3 {
        sent.push(shards.most_rows_sent(shard, since).await);
    }
    // The first shard's links go to the second, whose own go nowhere.
    assert!(sent[0] >= LINKS && sent[1] < 100 && sent[2] < 100, "{sent:?}");
}
