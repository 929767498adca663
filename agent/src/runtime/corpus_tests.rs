//! End-to-end tests that replay capture files through the agent to a node.

use metaflow_schema::{Table, tables};
use metaflow_wire::decode_batch;
use tempfile::TempDir;

use super::*;
use crate::delivery::sender::test_node::{NodeBehavior, ReceivedMessages, TestNode};

/// Path of a third-party capture; see the README next to the files.
fn corpus(file: &str) -> PathBuf {
    let root = std::env::var("METAFLOW_CORPUS").unwrap_or_else(|_| "../shared/corpus".to_owned());
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..").join(root).join("packets").join(file);
    assert!(path.exists(), "{} is missing: set METAFLOW_CORPUS", path.display());
    path
}

fn config(directory: &TempDir, server: String) -> Config {
    Config { servers: vec![server], data_dir: directory.path().to_owned(), ..Config::default() }
}

fn once(files: Vec<PathBuf>) -> Replay {
    Replay {
        files,
        times: 1,
        pace: None,
        at_now: false,
        timeout: Duration::from_secs(20),
        data_dir: None,
        machine_id: None,
    }
}

/// Sums the given columns over all rows of a table.
fn sum(peer: &TestNode, table: &Table, columns: &[&str]) -> u64 {
    let fields: Vec<_> = columns.iter().map(|name| table.field(name).unwrap()).collect();
    peer.see(|seen| {
        let batches = seen.batches.iter().filter(|batch| batch.table == table.number);
        let cells = batches.flat_map(|batch| decode_batch(batch, table).unwrap().cells);
        cells.filter(|(field, _)| fields.contains(field)).flat_map(|(_, cells)| cells).sum()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_commits_everything_and_tables_agree() {
    let peer = TestNode::new(NodeBehavior::Commit);
    let (server, _task) = peer.serve().await;
    let directory = TempDir::new().unwrap();
    let files = vec![corpus("http/httpv1.pcap"), corpus("dns/dns.pcap")];
    let stop = CancellationToken::new();
    let (status, result) = replay(config(&directory, server), once(files), stop).await.unwrap();
    result.unwrap();
    assert!(status.packets > 0 && status.sessions > 0 && status.flows > 0, "{status:?}");
    assert_eq!((status.batches_pending, status.batches_committed), (0, status.batches_encoded));
    assert_eq!(status.rows.values().sum::<u64>(), status.rows_committed);
    let rows = |seen: &ReceivedMessages| {
        let log = seen.batches.iter().filter(|batch| batch.table == tables::L7_FLOW_LOG.number);
        log.map(|batch| u64::from(batch.rows)).sum::<u64>()
    };
    assert_eq!(peer.see(|seen| rows(seen)), status.sessions);
    let counted = sum(&peer, &tables::APPLICATION_MAP_1S, &["request"]);
    assert!(counted > 0);
    assert_eq!(sum(&peer, &tables::APPLICATION_MAP_1M, &["request"]), counted);
    let bytes = &["byte_tx", "byte_rx"];
    let transferred = sum(&peer, &tables::L4_FLOW_LOG, bytes);
    for table in [&tables::NETWORK_MAP_1S, &tables::NETWORK_MAP_1M] {
        assert_eq!(sum(&peer, table, bytes), transferred, "{}", table.name);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn uncommitted_batches_are_reported_and_sent_by_next_replay() {
    let peer = TestNode::new(NodeBehavior::ReceiveOnly);
    let (server, task) = peer.serve().await;
    let directory = TempDir::new().unwrap();
    let impatient = Replay { timeout: Duration::from_millis(300), ..once(vec![corpus("http/httpv1.pcap")]) };
    let (first, result) =
        replay(config(&directory, server), impatient, CancellationToken::new()).await.unwrap();
    let error = result.unwrap_err().to_string();
    assert!(error.contains("not committed") && first.batches_pending > 0, "{error} {first:?}");
    task.abort();

    let good = TestNode::new(NodeBehavior::Commit);
    let (server, _task) = good.serve().await;
    let (second, result) =
        replay(config(&directory, server), once(vec![]), CancellationToken::new()).await.unwrap();
    result.unwrap();
    assert_eq!(second.rows_committed, first.rows.values().sum::<u64>());
    assert!(good.see(|seen| seen.batches.iter().all(|batch| batch.resent)));
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_file_is_reported_and_earlier_packets_count() {
    let peer = TestNode::new(NodeBehavior::Commit);
    let (server, _task) = peer.serve().await;
    let directory = TempDir::new().unwrap();
    let whole = std::fs::read(corpus("http/httpv1.pcap")).unwrap();
    let damaged = directory.path().join("damaged.pcap");
    std::fs::write(&damaged, &whole[..whole.len() - 5]).unwrap();
    let (status, result) =
        replay(config(&directory, server), once(vec![damaged]), CancellationToken::new()).await.unwrap();
    let error = format!("{:#}", result.unwrap_err());
    assert!(error.contains("damaged.pcap"), "{error}");
    assert!(status.rows_committed > 0, "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_replay_exits_promptly_without_loss() {
    let directory = TempDir::new().unwrap();
    // No node listens there, and at this pace the replay would take hours.
    let slow = Replay { pace: Some(0.000_01), ..once(vec![corpus("http/httpv1.pcap")]) };
    let stop = CancellationToken::new();
    let stopping = stop.clone();
    let spooled = directory.path().join("replay/spool");
    let stopper = tokio::spawn(async move {
        crate::delivery::sender::test_node::until("spool", || spooled.exists()).await;
        stopping.cancel();
    });
    let (status, result) = replay(config(&directory, "127.0.0.1:1".to_owned()), slow, stop).await.unwrap();
    stopper.await.unwrap();
    assert!(result.is_err() == (status.batches_pending > 0), "{status:?}");
    assert_eq!(status.losses.total(), 0);
}
