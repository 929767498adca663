//! Tests of the WAL on real RocksDB: ordering, group commit, and torn or corrupt entries.

use metaflow_testkit::disk::SmallDisk;

use super::*;
use crate::runtime::memory::Budget;

fn entry(wal: &Wal, seq: u64) -> Entry {
    let key = wal.key(BatchId { agent_id: 7, seq });
    let batch = wire::Batch { agent_id: 7, seq, payload: vec![9; 1000].into(), ..Default::default() };
    let permit = Budget::new(1 << 20).try_acquire(1).unwrap();
    Entry { key, batch, maybe_duplicate: false, permit }
}

fn seqs(left: &[EntryRef]) -> Vec<u64> {
    left.iter().map(|left| left.key.id().seq).collect()
}

fn opened(disk: &Disk) -> (Wal, Vec<EntryRef>) {
    let wal = Wal::new(disk.clone(), 1 << 20, 0);
    let left = wal.load().unwrap();
    (wal, left)
}

#[test]
fn entries_are_replayed_in_arrival_order_until_removed() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let (wal, left) = opened(&disk);
    assert!(left.is_empty());
    for seq in [5, 1, 3] {
        wal.append(entry(&wal, seq));
    }
    assert_eq!(wal.available_bytes(), (1 << 20) - 3 * 1064);
    let group = wal.take_group().unwrap();
    wal.write(&group).unwrap();
    wal.remove(group.entries[1].reference());
    wal.write(&wal.take_group().unwrap()).unwrap();
    assert!(wal.take_group().is_none());

    let (wal, left) = opened(&disk);
    assert_eq!(seqs(&left), [5, 3]);
    assert!(wal.metrics().bytes.load(Relaxed) >= 2 * 1064);
    assert_eq!(wal.read(left[1]).unwrap().unwrap().seq, 3);
    let next = wal.key(BatchId { agent_id: 7, seq: 9 });
    assert!(next > left[1].key, "new entries follow old ones");
}

#[test]
fn a_wal_that_has_filled_its_disk_takes_batches_again_once_it_is_empty_as_root() {
    let dir = tempfile::tempdir().unwrap();
    let _disk = SmallDisk::mount(dir.path(), 1 << 30).unwrap();
    let wal = Wal::new(Disk::open(dir.path()).unwrap(), 10 << 30, u64::MAX);
    wal.load().unwrap();
    let (mut written, payload) = (vec![], bytes::Bytes::from(vec![9; 1 << 20]));
    while wal.available_bytes() > 0 {
        let mut entry = entry(&wal, written.len() as u64);
        entry.batch.payload = payload.clone();
        written.push(entry.reference());
        wal.append(entry);
        wal.write(&wal.take_group().unwrap()).unwrap();
    }
    written.into_iter().for_each(|entry| wal.remove(entry));
    wal.write(&wal.take_group().unwrap()).unwrap();
    assert_eq!(wal.available_bytes(), 10 << 30);
}

#[test]
fn many_entries_share_a_sync() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, _) = opened(&Disk::open(dir.path()).unwrap());
    for seq in 0..100 {
        wal.append(entry(&wal, seq));
    }
    let group = wal.take_group().unwrap();
    wal.write(&group).unwrap();
    assert_eq!(group.entries.len(), 100);
    assert_eq!(wal.metrics().syncs.load(Relaxed), 1);
}

#[test]
fn corrupt_entries_are_counted_and_the_rest_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let (wal, _) = opened(&disk);
    let mut changes = Changes::default();
    changes.put(ColumnFamily::Wal, wal.key(BatchId { agent_id: 1, seq: 1 }).encode(), *b"\xff\xff\xff");
    changes.put(ColumnFamily::Wal, *b"short", *b"");
    let good = entry(&wal, 2);
    changes.put(ColumnFamily::Wal, good.key.encode(), good.batch.encode_to_vec());
    disk.write(changes, Durability::Synced).unwrap();

    let (wal, left) = opened(&disk);
    assert_eq!(seqs(&left), [1, 2]);
    assert_eq!(wal.read(left[0]).unwrap(), None);
    assert_eq!(wal.read(left[1]).unwrap().unwrap().seq, 2);
    assert_eq!(wal.metrics().corrupt.load(Relaxed), 1);
}

#[test]
fn writes_from_a_failed_ingester_are_rejected() {
    let disk = Disk::in_memory(&crate::local_state::Memory::default());
    let (wal, _) = opened(&disk);
    wal.append(entry(&wal, 1));
    wal.append(entry(&wal, 2));
    let group = wal.take_group().unwrap();
    wal.append(entry(&wal, 3));
    assert!(wal.load().unwrap().is_empty());
    assert!(matches!(wal.write(&group), Err(WriteError::Stale)));
    assert!(wal.take_group().is_none(), "agents resend what was only queued");
    assert_eq!((wal.available_bytes(), wal.load().unwrap().len()), (1 << 20, 0));
}

/// Simulates a crash during a write by truncating the tail of RocksDB's own log.
#[test]
fn a_torn_tail_costs_only_what_was_not_synced() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let (wal, _) = opened(&disk);
    for seq in 0..3 {
        let entry = entry(&wal, seq);
        let mut changes = Changes::default();
        changes.put(ColumnFamily::Wal, entry.key.encode(), entry.batch.encode_to_vec());
        disk.write(changes, Durability::Synced).unwrap();
    }
    drop((wal, disk));
    let log = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .max_by_key(|path| path.metadata().unwrap().len())
        .unwrap();
    let length = log.metadata().unwrap().len();
    std::fs::OpenOptions::new().write(true).open(&log).unwrap().set_len(length - 10).unwrap();
    let (_, left) = opened(&Disk::open(dir.path()).unwrap());
    assert_eq!(seqs(&left), [0, 1]);
}
