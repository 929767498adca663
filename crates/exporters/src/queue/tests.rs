//! Tests of what a queue keeps, and of what it counts.

use metaflow_schema::{ColumnData, tables::SAMPLES};

use super::*;

const MIB: u64 = 1 << 20;

fn reopen(directory: &Path) -> (Inlet, Outlet, Arc<Status>) {
    let status = Arc::new(Status::new("test".to_owned()));
    let (inlet, appender, outlet) = open(directory.join("queue"), MIB, Arc::clone(&status)).unwrap();
    tokio::spawn(appender.run());
    (inlet, outlet, status)
}

/// Offers samples at `time`, which take eight bytes each when they are compressed.
async fn offer(inlet: &Inlet, time: i64, rows: usize) {
    let ids = (0..rows).map(|at| std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), at));
    let columns =
        [("time", ColumnData::I64(vec![time; rows])), ("series_id", ColumnData::U64(ids.collect()))];
    assert!(inlet.offer(Signal::Metrics, &Rows::with_columns(&SAMPLES, rows, columns).unwrap()).await);
}

/// Takes up to `count` segments, and returns the time of each batch.
async fn take(outlet: &mut Outlet, count: usize) -> Vec<i64> {
    let mut times = Vec::new();
    for _ in 0..count {
        let Ok(segment) = outlet.segments.try_recv() else { break };
        let batches = outlet.read(&segment).await;
        times.extend(batches.iter().map(|(_, rows)| rows.column("time").unwrap().number(0)));
        outlet.remove(&segment);
    }
    times
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory.join("queue")).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

#[tokio::test]
async fn what_was_not_removed_comes_back_in_order() {
    let directory = tempfile::tempdir().unwrap();
    let (inlet, mut outlet, _) = reopen(directory.path());
    for time in 1..=3 {
        offer(&inlet, time, 10).await;
    }
    assert_eq!(take(&mut outlet, 1).await, [1]);
    let being_sent = outlet.segments.try_recv().unwrap();
    assert_eq!(outlet.read(&being_sent).await.len(), 1);
    fs::write(directory.path().join("queue/0000000000000003-10.zst.new"), "torn").unwrap();

    let (inlet, mut outlet, status) = reopen(directory.path());
    assert_eq!(status.queued_bytes(), 2 * BLOCK_BYTES);
    offer(&inlet, 4, 1).await;
    assert_eq!(take(&mut outlet, 9).await, [2, 3, 4]);
    assert_eq!((status.queued_bytes(), files(directory.path()).len()), (0, 0));
    assert_eq!(status.state().lost.iter().sum::<u64>(), 0);
}

#[tokio::test]
async fn rows_beyond_the_limit_are_counted() {
    let directory = tempfile::tempdir().unwrap();
    let (inlet, mut outlet, status) = reopen(directory.path());
    for time in 1..=5 {
        offer(&inlet, time, 35_000).await;
    }
    let bytes: u64 = files(directory.path()).iter().map(|path| fs::metadata(path).unwrap().len()).sum();
    assert!(bytes <= MIB, "{bytes}");
    assert_eq!(status.state().lost[Loss::QueueFull as usize], 70_000);
    assert_eq!(take(&mut outlet, 1).await, [1]);
    offer(&inlet, 6, 35_000).await;
    assert_eq!(take(&mut outlet, 9).await, [2, 3, 6]);
}

#[tokio::test]
async fn the_rows_of_damaged_segments_are_counted() {
    let directory = tempfile::tempdir().unwrap();
    let (inlet, mut outlet, status) = reopen(directory.path());
    for time in 1..=4 {
        offer(&inlet, time, 100).await;
    }
    let paths = files(directory.path());
    let mut content = fs::read(&paths[0]).unwrap();
    content[400] ^= 1;
    fs::write(&paths[0], content).unwrap();
    fs::write(&paths[1], "").unwrap();
    fs::remove_file(&paths[2]).unwrap();
    assert_eq!(take(&mut outlet, 9).await, [4]);
    assert_eq!((status.state().lost[Loss::Damaged as usize], status.queued_bytes()), (300, 0));
}
