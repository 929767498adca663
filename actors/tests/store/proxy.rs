//! Tests the writer behind a proxy that drops ClickHouse's responses.

use std::sync::{
    Arc,
    atomic::{AtomicU32, AtomicU64, Ordering::SeqCst},
};

use metaflow_actors::runtime::memory::Budget;
use metaflow_actors::runtime::rows::Outcome;
use metaflow_actors::store::{Servers, Store};
use metaflow_actors::writer::{Config, Writer, noop_before_insert};
use metaflow_schema::tables::NETWORK_MAP_1S;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::kit::{self, NEW_YEAR};

#[derive(Default)]
struct Faults {
    /// Number of upcoming inserts whose response is dropped after ClickHouse has sent it.
    cut: AtomicU32,
    cuts: AtomicU64,
}

/// Starts a proxy that forwards to `target` and injects `faults`. Returns its URL.
async fn start(target: String, faults: Arc<Faults>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve(client, target.clone(), Arc::clone(&faults)));
        }
    });
    url
}

async fn serve(mut client: TcpStream, target: String, faults: Arc<Faults>) {
    let Ok(mut server) = TcpStream::connect(target).await else { return };
    let (mut up, mut down) = ([0; 65_536], [0; 65_536]);
    let mut inserting = false;
    loop {
        tokio::select! {
            read = client.read(&mut up) => match read {
                Ok(length) if length > 0 => {
                    inserting |= String::from_utf8_lossy(&up[..length]).contains("INSERT+INTO");
                    if server.write_all(&up[..length]).await.is_err() { return }
                }
                _ => return,
            },
            read = server.read(&mut down) => match read {
                Ok(length) if length > 0 => {
                    let cut = inserting
                        && faults.cut.try_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok();
                    inserting = false;
                    if cut {
                        faults.cuts.fetch_add(1, SeqCst);
                        return;
                    }
                    if client.write_all(&down[..length]).await.is_err() { return }
                }
                _ => return,
            },
        }
    }
}

#[tokio::test]
async fn rows_are_stored_once_when_the_insert_response_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, direct) = kit::engine(dir.path()).await;
    let servers = engine.servers().borrow().clone();
    let faults = Arc::new(Faults::default());
    let target = servers.urls[0].trim_start_matches("http://").to_owned();
    let url = start(target, Arc::clone(&faults)).await;
    let store = Store::servers(Servers { urls: vec![url], compress: true, ..servers }, 1);

    let (report, mut outcomes) = kit::reports();
    let config = Config { rows_max: 10, ..Config::default() };
    let writer = Writer::start(store, config, noop_before_insert(), report, || ()).await;
    let budget = Budget::new(64 << 20);
    faults.cut.store(5, SeqCst);
    for seq in 0..30 {
        let batch = kit::labeled(&budget, seq, &[NEW_YEAR, NEW_YEAR + 1], false).await;
        writer.handle().write(batch).await.unwrap();
    }
    for _ in 0..30 {
        assert!(matches!(outcomes.recv().await.unwrap(), Outcome::Committed(_)));
    }
    assert_eq!(faults.cuts.load(SeqCst), 5, "the responses were truncated");
    let expected: Vec<_> = (0..30).map(|seq| (seq, 2)).collect();
    assert_eq!(kit::rows_per_batch(&direct, &NETWORK_MAP_1S).await.into_iter().collect::<Vec<_>>(), expected);
    assert_eq!(budget.available(), budget.capacity(), "every permit came back");
    writer.stop().await;
    engine.stop().await;
}
