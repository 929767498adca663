//! The agent gRPC API: rows are accepted, acknowledged and queryable by name through SQL. Invalid batches are
//! rejected with a reason.

mod budgets;

use metaflow_wire::{
    BATCH_BYTES_MAX, Batch, Heartbeat, Hello, IngestAck, PROTOCOL_VERSION, PROTOCOL_VERSION_OLDEST,
    SyncRequest, UNKNOWN_AGENT, Welcome, seq, sync_request, sync_response,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::test_node::{Node, TEST_TIMEOUT, acks_until, covers, handshake, requests};

/// The real current time, because tables expire old rows.
#[allow(clippy::disallowed_methods, reason = "a test has no clock of the process")]
pub(crate) fn now() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}

#[tokio::test]
async fn rows_are_queryable_by_name_and_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let (agent_id, sender, mut acks) = node.ingest("machine-1").await;
    assert_ne!(agent_id, 0);
    let batch = seq(1, 1);
    let original = requests(agent_id, batch, 7, now());
    sender.send(original.clone()).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.received, batch)).await;
    let ack = acks_until(&mut acks, |ack| covers(&ack.committed, batch)).await;
    assert!(ack.credit_bytes > 0);

    let sql = "SELECT request_domain, endpoint, request_type, Enum(l7_protocol), Sum(request) AS requests, \
        Avg(rrt) \
               FROM l7_flow_log WHERE time > now() - 600 GROUP BY request_domain, endpoint, request_type, \
               Enum(l7_protocol)";
    let rows = node.sql("flow_log", sql).await.rows();
    let names: Vec<_> = rows[0][..4].iter().map(|cell| cell.as_str().unwrap()).collect();
    assert_eq!(names, ["shop.example", "/cart", "GET", "HTTP"]);
    assert_eq!((rows.len(), rows[0][4].as_f64(), rows[0][5].as_f64()), (1, Some(7.0), Some(500.0)));
    assert_eq!(node.metric("metaflow_ingest_rows_total").await, 7.0);
    assert_eq!(node.metric("metaflow_wal_batches").await, 0.0);

    // A resent batch is recognized and stored only once.
    let mut again = original;
    again.resent = true;
    sender.send(again).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, batch)).await;
    drop((sender, acks));
    node.terminate().await;

    let node = Node::start(dir.path()).await;
    let count = "SELECT Count(row) FROM l7_flow_log WHERE time > now() - 600";
    assert_eq!(node.sql("flow_log", count).await.rows()[0][0], 7);
    assert_eq!(node.agent_id("machine-1").await, agent_id, "an agent keeps its id");
    node.terminate().await;
}

#[tokio::test]
async fn agent_keeps_id_from_another_node_with_valid_proof() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let secret = dirs[0].path().join("secret");
    std::fs::write(&secret, "a cluster secret for tests that is long enough\n").unwrap();
    let cluster = format!("[cluster]\nsecret_file = {secret:?}\n");
    let issuer = Node::start_with(dirs[0].path(), &cluster).await;
    // This node has never seen the other one.
    let node = Node::start_member(dirs[1].path(), 2, &cluster).await;
    let given = issuer.welcome("machine-1", &Welcome::default()).await;
    assert_eq!((given.agent_id >> 22, given.agent_id_unknown), (1, false));
    assert_eq!(node.welcome("machine-1", &given).await.agent_id, given.agent_id);

    let borrowed = node.welcome("machine-2", &given).await;
    assert_eq!((borrowed.agent_id >> 22, borrowed.agent_id_unknown), (2, false), "it is another's");
    let made_up = Welcome { agent_id: given.agent_id + 1, ..given.clone() };
    let refused = node.welcome("machine-3", &made_up).await;
    assert_eq!((refused.agent_id >> 22, refused.agent_id_unknown), (2, true), "no node issued this ID");

    // A machine that had an ID here before presenting the other node's ID owns the batches under both.
    let own = node.welcome("machine-4", &Welcome::default()).await;
    let other = issuer.welcome("machine-4", &Welcome::default()).await;
    let mut agent = node.connect("machine-4", &other).await;
    assert_eq!(agent.welcome.agent_id, other.agent_id);
    let (sender, mut acks) = agent.ingest().await;
    for (number, agent_id) in [(1, own.agent_id), (2, other.agent_id)] {
        sender.send(requests(agent_id, seq(1, number), 1, now())).await.unwrap();
        acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, number))).await;
    }
    tokio::join!(issuer.terminate(), node.terminate());
}

/// Nodes are upgraded first, so agents of the previous release connect to new nodes.
#[tokio::test]
async fn agents_are_served_in_their_own_version_if_it_is_supported() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let hello = |protocol_version| {
        let hello = Hello {
            protocol_version,
            key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
            machine_id: "old-machine".to_owned(),
            hostname: "old".to_owned(),
            agent_version: "0.0.9".to_owned(),
            ..Default::default()
        };
        SyncRequest { body: Some(sync_request::Body::Hello(hello)) }
    };
    let (sender, requests_of_agent) = mpsc::channel(4);
    sender.send(hello(PROTOCOL_VERSION_OLDEST)).await.unwrap();
    let mut client = node.agent().await;
    let mut responses = client.sync(ReceiverStream::new(requests_of_agent)).await.unwrap().into_inner();
    let Some(sync_response::Body::Welcome(welcome)) = responses.message().await.unwrap().unwrap().body else {
        panic!("no Welcome")
    };
    assert_eq!(welcome.protocol_version, PROTOCOL_VERSION_OLDEST);
    let beat = SyncRequest { body: Some(sync_request::Body::Heartbeat(Heartbeat::default())) };
    sender.send(beat).await.unwrap();
    loop {
        match responses.message().await.unwrap().unwrap().body {
            Some(sync_response::Body::Heartbeat(_)) => break,
            // Agents of that release understand this message too.
            Some(sync_response::Body::Config(_)) => {}
            other => panic!("{other:?}"),
        }
    }
    let (batches, queue) = mpsc::channel(4);
    let mut acks = client.ingest(ReceiverStream::new(queue)).await.unwrap().into_inner();
    let mut batch = requests(welcome.agent_id, seq(1, 1), 3, now());
    batch.protocol_version = PROTOCOL_VERSION_OLDEST;
    batches.send(batch).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, 1))).await;

    for version in [PROTOCOL_VERSION_OLDEST - 1, PROTOCOL_VERSION + 1] {
        let mut responses =
            node.agent().await.sync(tokio_stream::once(hello(version))).await.unwrap().into_inner();
        let refused = responses.message().await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::InvalidArgument);
        assert!(refused.message().contains("update nodes before agents"), "{refused}");
    }
    node.terminate().await;
}

#[tokio::test]
async fn invalid_batches_are_rejected_and_ingest_continues() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let (agent_id, sender, mut acks) = node.ingest("machine-1").await;

    let good = requests(agent_id, seq(1, 1), 1, now());
    let mut damaged = requests(agent_id, seq(1, 2), 1, now());
    damaged.crc ^= 1;
    let mut version = requests(agent_id, seq(1, 4), 1, now());
    version.protocol_version = 99;
    for batch in [good, damaged, version] {
        sender.send(batch).await.unwrap();
    }
    let mut waiting: Vec<(u64, &str)> = vec![(seq(1, 2), "checksum"), (seq(1, 4), "version")];
    let mut committed = false;
    while !waiting.is_empty() || !committed {
        let ack = acks_until(&mut acks, |_| true).await;
        committed |= covers(&ack.committed, seq(1, 1));
        for rejection in ack.rejected {
            let at =
                waiting.iter().position(|(seq, _)| *seq == rejection.seq).expect("only these are refused");
            let (_, reason) = waiting.remove(at);
            assert!(rejection.reason.contains(reason), "{}", rejection.reason);
        }
    }

    // An ID that was never assigned causes no permanent rejection, whether or not its batch is the first on
    // the stream.
    let (_, fresh, fresh_acks) = node.ingest("machine-1").await;
    for (sender, mut acks) in [(sender, acks), (fresh, fresh_acks)] {
        sender.send(requests(12_345, seq(1, 9), 1, now())).await.unwrap();
        let status = stream_error(&mut acks).await;
        assert_eq!(status.code(), tonic::Code::FailedPrecondition);
        assert_eq!(status.metadata().get(UNKNOWN_AGENT).unwrap(), "12345");
        assert!(status.message().contains("12345"), "{status}");
    }

    // A control stream that does not start with Hello.
    let nothing = tokio_stream::once(SyncRequest { body: None });
    let mut responses = node.agent().await.sync(nothing).await.unwrap().into_inner();
    assert_eq!(responses.message().await.unwrap_err().code(), tonic::Code::FailedPrecondition);
    node.terminate().await;
}

/// Returns the error that ends an ingest stream, asserting that no batch was accepted or rejected.
async fn stream_error(acks: &mut Streaming<IngestAck>) -> tonic::Status {
    loop {
        match tokio::time::timeout(TEST_TIMEOUT, acks.message()).await.unwrap() {
            Ok(Some(ack)) => {
                let IngestAck { received, committed, rejected, credit_bytes: _ } = &ack;
                assert!(received.is_empty() && committed.is_empty() && rejected.is_empty(), "{ack:?}");
            }
            Ok(None) => panic!("the stream ended without a reason"),
            Err(status) => return status,
        }
    }
}

#[tokio::test]
async fn agent_can_only_send_and_confirm_its_own_batches() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let (victim, sender, mut acks) = node.ingest("machine-1").await;
    let batch = requests(victim, seq(1, 1), 1, now());
    sender.send(batch.clone()).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, 1))).await;

    // Another agent learns nothing about that batch, and cannot send batches as the first agent.
    for batch in [batch, requests(victim, seq(1, 2), 1, now())] {
        let (own, sender, mut acks) = node.ingest("machine-2").await;
        assert_ne!(own, victim);
        sender.send(batch).await.unwrap();
        let status = stream_error(&mut acks).await;
        assert_eq!(status.code(), tonic::Code::FailedPrecondition);
        assert!(status.message().contains("is not the machine"), "{status}");
    }
    assert_eq!(node.metric("metaflow_ingest_rejected_total{reason=\"other_agent\"}").await, 2.0);
    let count = "SELECT Count(row) FROM l7_flow_log WHERE time > now() - 600";
    assert_eq!(node.sql("flow_log", count).await.rows()[0][0], 1);

    // A connection without Hello has no identity, and a connection cannot change its identity.
    let batches = tokio_stream::once(requests(victim, seq(1, 1), 1, now()));
    let mut acks = node.agent().await.ingest(batches).await.unwrap().into_inner();
    let refused = stream_error(&mut acks).await;
    assert!(refused.message().contains("send Hello"), "{refused}");
    let mut client = node.agent().await;
    let hello = |machine_id: &str| Hello {
        protocol_version: PROTOCOL_VERSION,
        key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
        machine_id: machine_id.to_owned(),
        ..Default::default()
    };
    handshake(&mut client, hello("machine-2")).await.unwrap();
    let refused = handshake(&mut client, hello("machine-1")).await.unwrap_err();
    assert!(refused.message().contains("its own connection"), "{refused}");
    node.terminate().await;
}

#[tokio::test]
async fn call_ends_at_the_client_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    // Until the stream is established, which can be slow on a busy machine, the client enforces the deadline
    // itself. The node would wait ten seconds for a Hello.
    let mut begun = None;
    for milliseconds in [300, 1_000, 3_000, 8_000] {
        let mut request = tonic::Request::new(tokio_stream::pending());
        request.set_timeout(std::time::Duration::from_millis(milliseconds));
        begun = node.agent().await.sync(request).await.ok();
        if begun.is_some() {
            break;
        }
    }
    let mut responses = begun.expect("a stream begins").into_inner();
    let status = responses.message().await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::DeadlineExceeded, "{status:?}");
    assert!(status.message().contains("deadline exceeded"), "{status:?}");
    node.terminate().await;
}
