//! Tests of per-client and per-agent limits: query complexity, timestamps and connections.

use std::time::Duration;

use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_testkit::eventually;
use metaflow_wire::{Columns, encode_batch, seq};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, time::timeout};

use crate::{
    agents::now,
    test_node::{Node, acks_until, covers, requests},
};

#[tokio::test]
async fn expensive_queries_and_invalid_patterns_are_the_clients_fault() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let sum = |term: &str| (0..7).fold(term.to_owned(), |sum, _| format!("({sum}+{sum})"));
    let ones = vec!["1"; 3_000].join(",");
    let bomb = format!("SELECT {} AS a FROM l7_flow_log WHERE {} > ({ones})", sum("rrt"), sum("a"));
    let select = "SELECT rrt FROM l7_flow_log WHERE\n";
    for (sql, status, part) in [
        (bomb, 400, "too complex"),
        (format!("{select}pod REGEXP '('"), 400, "regular expression: missing ) (line 2, column 12)"),
        (format!("{select}pod REGEXP 'a' OR match(host, 'a(?=\\'b)')"), 400, "(line 2, column 31)"),
        ("SHOW TAG pod VALUES FROM l7_flow_log WHERE pod REGEXP '[a'".to_owned(), 400, "missing ]"),
        (format!("{select}pod REGEXP '^{{\\Q(\\E\\d+'"), 200, ""),
    ] {
        let response = node.sql("flow_log", &sql).await;
        assert!(
            response.status == status && response.description().contains(part),
            "{sql:.80}: {response:?}"
        );
    }
}

#[tokio::test]
async fn a_node_warns_of_settings_that_the_machine_is_too_small_for() {
    let dir = tempfile::tempdir().unwrap();
    let settings = "[memory]\nbudget = '1GiB'\n[receivers]\ndecoders = 4\n\
                    [wal]\nkeep_free = '900000GiB'\n[retention]\nkeep_free = '900000GiB'";
    // It does not become ready on a disk that is nearly full.
    let node = Node::spawn_with(dir.path(), settings).await;
    eventually("the warnings", async || {
        let log = std::fs::read_to_string(node.process.log()).unwrap();
        let parts =
            ["receivers.decoders lowers", "wal.keep_free is lowered", "retention.keep_free is lowered"];
        if parts.iter().all(|part| log.contains(part)) { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test]
async fn rows_outside_the_retention_are_refused_and_reported_by_agent() {
    const DAY: u64 = 86_400;
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    assert!(node.check("row timestamps").await.contains("ok"));
    let (agent_id, sender, mut acks) = node.ingest("skewed").await;
    sender.send(requests(agent_id, seq(1, 1), 5, now() + 2 * DAY)).await.unwrap();
    let ack = acks_until(&mut acks, |ack| !ack.rejected.is_empty()).await;
    assert!(ack.rejected[0].reason.contains("5 ahead of the node's clock"), "{ack:?}");

    // The fourth row is current if the node's clock was set in the wrong time zone.
    let seconds = [now() - 4 * DAY, now() - 2 * DAY, now(), now() + 14 * 3_600, now() + DAY + 900];
    let cells = L7_FLOW_LOG.cells([("time", seconds.map(|second| second * 1_000_000).to_vec())]);
    let (strings, addresses) = (vec![String::new()], vec![vec![10, 0, 0, 1]]);
    let columns = Columns { strings, addresses, elements: vec![], cells };
    sender.send(encode_batch(agent_id, seq(1, 2), &L7_FLOW_LOG, 5, &columns)).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, 2))).await;
    assert_eq!(node.sql("flow_log", "SELECT Count(row) FROM l7_flow_log").await.rows(), [[3]]);

    assert_eq!(node.metric("metaflow_labeler_rows_expired_total").await, 1.0);
    assert_eq!(node.metric("metaflow_labeler_rows_future_total").await, 6.0);
    let check = node.check("row timestamps").await;
    assert!(check.contains("warn") && check.contains("skewed-host") && check.contains("6 ahead"), "{check}");
}

#[tokio::test]
async fn scanned_service_is_reported_and_its_neighbor_keeps_its_endpoints() {
    const GUESSES: u64 = 1_500;
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let (agent_id, sender, mut acks) = node.ingest("web").await;
    let guesses = (1..=GUESSES).map(|guess| format!("/guess/{guess}"));
    let strings = [String::new()].into_iter().chain(guesses).chain(["/refund".to_owned()]).collect();
    let rows = || 1..=GUESSES + 1;
    let cells = L7_FLOW_LOG.cells([
        ("time", rows().map(|_| now() * 1_000_000).collect()),
        ("server_port", rows().map(|row| if row <= GUESSES { 80 } else { 81 }).collect()),
        ("endpoint_id", rows().collect()),
    ]);
    let columns = Columns { strings, addresses: vec![vec![10, 0, 0, 1]], elements: vec![], cells };
    sender.send(encode_batch(agent_id, seq(1, 1), &L7_FLOW_LOG, GUESSES as u32 + 1, &columns)).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, 1))).await;

    let neighbor = node.sql("flow_log", "SELECT endpoint FROM l7_flow_log WHERE server_port = 81").await;
    assert_eq!(neighbor.rows(), [["/refund"]]);
    let check = node.check("cardinality").await;
    assert!(
        check.contains("warn") && check.contains("10.0.0.1:80, seen by web-host: 500 endpoint"),
        "{check}"
    );
}

/// Opens connections that send `bytes` and then nothing.
async fn stall(url: &str, bytes: &[u8]) -> Vec<TcpStream> {
    let mut streams = Vec::new();
    for _ in 0..100 {
        let mut stream = TcpStream::connect(&url["http://".len()..]).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        streams.push(stream);
    }
    streams
}

#[tokio::test]
async fn stalled_connections_lock_out_neither_clients_nor_agents() {
    // Shorter than any of the timeouts that end a stalled connection.
    const PROMPTLY: Duration = Duration::from_secs(8);
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start_with(dir.path(), "http.connections_max = 32\ngrpc.connections_max = 32").await;
    let (agent_id, sender, mut acks) = node.ingest("connected").await;

    let post = "POST /v1/query HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
                content-length: 99\r\n\r\n{";
    for bytes in ["", "GET /heal", "GET /health/live HTTP/1.1\r\nhost: localhost\r\n\r\n", post] {
        let _stalled = stall(&node.url, bytes.as_bytes()).await;
        let client = metaflow_tls::http::builder().no_proxy().timeout(PROMPTLY).build().unwrap();
        let response = client.get(format!("{}/health/live", node.url)).send().await;
        assert!(response.is_ok_and(|response| response.status() == 200), "{bytes}");
    }
    for bytes in ["", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"] {
        let _stalled = stall(&node.grpc, bytes.as_bytes()).await;
        timeout(PROMPTLY, node.agent_id(&format!("new-{}", bytes.len()))).await.expect(bytes);
    }
    sender.send(requests(agent_id, seq(1, 1), 1, now())).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, 1))).await;
}
