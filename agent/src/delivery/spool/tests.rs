//! Spool tests: what survives a crash, a full disk and corrupt files.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;
use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_wire::PROTOCOL_VERSION;
use proptest::prelude::*;
use tempfile::TempDir;

use super::*;
use crate::delivery::sender::SharedSpool;

const NOW: u32 = 1_000;

fn batch(mark: u32, bytes: usize) -> Batch {
    let payload: Bytes = mark.to_le_bytes().iter().copied().cycle().take(bytes.max(4)).collect();
    Batch {
        protocol_version: PROTOCOL_VERSION,
        agent_id: 0,
        seq: 0,
        table: L7_FLOW_LOG.number,
        rows: 10,
        elements: 6,
        uncompressed_bytes: 9,
        crc: crc32fast::hash(&payload),
        payload,
        resent: false,
    }
}

fn config(directory: &Path, bytes_max: u64) -> Config {
    Config::new(directory.to_owned(), bytes_max)
}

pub(super) fn open(directory: &TempDir) -> (Spool, Recovery) {
    Spool::open(config(directory.path(), 1 << 30), NOW).unwrap()
}

/// Creates a spool with `count` flushed batches. Returns its directory, the segment file and the sequence
/// numbers.
pub(super) fn filled(count: u32) -> (TempDir, PathBuf, Vec<u64>) {
    let directory = TempDir::new().unwrap();
    let (mut spool, _) = open(&directory);
    let numbers = (0..count).map(|mark| spool.append(batch(mark, 60), NOW).unwrap()).collect();
    spool.flush().unwrap();
    let path = directory.path().join("spool/0000000000.segment");
    (directory, path, numbers)
}

pub(super) fn seqs(spool: &Spool) -> Vec<u64> {
    std::iter::successors(spool.next_after(None), |(seq, _)| spool.next_after(Some(*seq)))
        .map(|(seq, _)| seq)
        .collect()
}

#[test]
fn a_batch_can_be_read_only_when_it_is_durable() {
    let directory = TempDir::new().unwrap();
    let (mut spool, recovery) = open(&directory);
    assert!(recovery.created);
    let number = spool.append(batch(1, 60), NOW).unwrap();
    assert_eq!((number, spool.next_after(None)), (seq(NOW, 0), None));
    let flush = spool.begin_flush().unwrap().unwrap();
    assert_eq!(spool.next_after(None), None, "written, not synced");
    let synced = flush.sync();
    spool.end_flush(flush, synced).unwrap();
    let read = spool.read(number).unwrap().unwrap();
    assert_eq!(read, Batch { seq: number, ..batch(1, 60) });
    assert!(spool.read(number).unwrap().unwrap().resent, "read twice is sent twice");
}

#[test]
fn only_uncommitted_batches_are_resent_after_a_crash() {
    let (directory, _, numbers) = filled(5);
    let (mut spool, recovery) = open(&directory);
    assert_eq!((recovery.batches, recovery.created), (5, false));
    assert!(spool.read(numbers[0]).unwrap().unwrap().resent);
    spool.commit(numbers[1], numbers[2]);
    spool.reject(numbers[4], "bad");
    assert_eq!(spool.losses().get("rejected: bad"), 10);
    drop(spool);
    let (mut spool, _) = open(&directory);
    assert_eq!(seqs(&spool), [numbers[0], numbers[3]]);
    let next = spool.append(batch(9, 60), NOW).unwrap();
    assert!(next > numbers[4], "numbers go on");
    spool.commit(0, u64::MAX);
    spool.flush().unwrap();
    drop(spool);
    let (spool, recovery) = open(&directory);
    assert_eq!((seqs(&spool), recovery.created), (vec![next], false));
}

#[test]
fn only_what_is_not_stored_counts_as_pending() {
    let record = (record::RECORD_HEADER + 60) as u64;
    let check = |spool: &Spool, batches: u64| assert_eq!(spool.stats().pending_bytes, batches * record);
    let (directory, _, numbers) = filled(3);
    let (mut spool, _) = open(&directory);
    check(&spool, 3);
    spool.commit(numbers[0], numbers[1]);
    check(&spool, 1);
    spool.append(batch(4, 60), NOW).unwrap();
    check(&spool, 2);
    spool.flush().unwrap();
    check(&spool, 2);
    spool.commit(0, u64::MAX);
    check(&spool, 0);
    assert!(spool.stats().disk_bytes > 0, "a segment keeps its header");
}

#[test]
fn sequence_continues_after_everything_is_committed() {
    let (directory, _, numbers) = filled(3);
    let (mut spool, _) = open(&directory);
    spool.commit(0, u64::MAX);
    for _ in 0..3 {
        drop(spool);
        spool = open(&directory).0;
    }
    assert!(spool.append(batch(1, 60), NOW).unwrap() > numbers[2]);
    let files = fs::read_dir(directory.path().join("spool")).unwrap().count();
    assert_eq!(files, 1, "only the active segment is left");
}

#[test]
fn a_tail_torn_at_any_byte_costs_only_its_record() {
    let (directory, path, numbers) = filled(3);
    let whole = fs::read(&path).unwrap();
    let record = record::RECORD_HEADER + 60;
    for length in whole.len() - record..whole.len() {
        fs::write(&path, &whole[..length]).unwrap();
        let (mut spool, recovery) = open(&directory);
        assert_eq!(seqs(&spool), numbers[..2], "cut at {length}");
        assert_eq!(recovery.torn_bytes, (length + record - whole.len()) as u64);
        assert_eq!(recovery.corrupt_records, 0);
        for number in &numbers[..2] {
            assert!(spool.read(*number).unwrap().is_some());
        }
        if length > whole.len() - record {
            assert!(spool.append(batch(8, 60), NOW).unwrap() > numbers[2], "a torn number is not used again");
        }
    }
}

#[test]
fn flipped_byte_loses_one_record_and_reuses_no_seq() {
    let (directory, path, numbers) = filled(4);
    let whole = fs::read(&path).unwrap();
    let record = record::RECORD_HEADER + 60;
    for at in 0..whole.len() {
        let mut damaged = whole.clone();
        damaged[at] ^= 0x10;
        fs::write(&path, &damaged).unwrap();
        fs::write(directory.path().join("generation"), {
            let number = NOW.to_string();
            format!("{number} {:08x}", crc32fast::hash(number.as_bytes()))
        })
        .unwrap();
        let (mut spool, recovery) = open(&directory);
        let hit = at.checked_sub(record::SEGMENT_HEADER).map(|offset| offset / record);
        let mut expected = numbers.clone();
        if let Some(hit) = hit {
            expected.remove(hit);
        }
        assert_eq!(seqs(&spool), expected, "byte {at}");
        assert_eq!(recovery.created, hit.is_none(), "a damaged header begins a generation");
        let next = spool.append(batch(7, 60), NOW + 1).unwrap();
        assert!(next > numbers[3], "byte {at}: {next} was used");
        drop(spool);
        for entry in fs::read_dir(directory.path().join("spool")).unwrap() {
            fs::remove_file(entry.unwrap().path()).unwrap();
        }
    }
}

#[test]
fn corruption_after_open_is_detected_on_read() {
    let (directory, path, numbers) = filled(2);
    let (mut spool, _) = open(&directory);
    let mut bytes = fs::read(&path).unwrap();
    bytes[record::SEGMENT_HEADER + record::RECORD_HEADER + 5] ^= 1;
    fs::write(&path, bytes).unwrap();
    assert_eq!(spool.read(numbers[0]).unwrap(), None);
    assert_eq!((spool.losses().get(reason::SPOOL_CORRUPT), spool.stats().corrupt_records), (10, 1));
    assert_eq!(seqs(&spool), numbers[1..]);
}

#[test]
fn orphaned_and_torn_marks_are_harmless() {
    let (directory, path, numbers) = filled(3);
    let (mut spool, _) = open(&directory);
    spool.commit(numbers[0], numbers[0]);
    spool.commit(numbers[1], numbers[1]);
    drop(spool);
    let marks = path.with_extension("marks");
    let bytes = fs::read(&marks).unwrap();
    fs::write(&marks, &bytes[..bytes.len() - 3]).unwrap();
    let orphan = path.with_file_name("0000000099.marks");
    fs::write(&orphan, &bytes).unwrap();
    let (mut spool, _) = open(&directory);
    assert_eq!(seqs(&spool), numbers[1..]);
    assert!(!orphan.exists());
    spool.commit(numbers[1], numbers[1]);
    drop(spool);
    assert_eq!(seqs(&open(&directory).0), numbers[2..]);
}

#[test]
fn full_spool_drops_and_counts_the_oldest_batches() {
    let directory = TempDir::new().unwrap();
    let (mut spool, _) = Spool::open(config(directory.path(), 64 << 10), NOW).unwrap();
    let mut numbers = Vec::new();
    for mark in 0..200 {
        numbers.push(spool.append(batch(mark, 1_000), NOW).unwrap());
        spool.flush().unwrap();
        assert!(spool.stats().disk_bytes <= 64 << 10, "{:?}", spool.stats());
    }
    let kept = seqs(&spool);
    assert!(kept.len() > 40 && numbers.ends_with(&kept), "the newest stay");
    let record = record::RECORD_HEADER + 1_000;
    assert_eq!(spool.stats().pending_bytes, (kept.len() * record) as u64);
    assert_eq!(spool.losses().get(reason::SPOOL_FULL), 10 * (200 - kept.len() as u64));
    drop(spool);
    assert_eq!(seqs(&open(&directory).0), kept);
}

#[test]
fn dropping_received_batches_is_not_a_loss() {
    let directory = TempDir::new().unwrap();
    let (mut spool, _) = Spool::open(config(directory.path(), 64 << 10), NOW).unwrap();
    for mark in 0..200 {
        let number = spool.append(batch(mark, 1_000), NOW).unwrap();
        spool.flush().unwrap();
        spool.receive(number, number);
    }
    assert_eq!(spool.losses().total(), 0);
}

#[test]
fn a_failed_sync_sends_the_same_batches_under_the_same_numbers_later() {
    let directory = TempDir::new().unwrap();
    let (mut spool, _) = open(&directory);
    let first = spool.append(batch(1, 60), NOW).unwrap();
    let flush = spool.begin_flush().unwrap().unwrap();
    let second = spool.append(batch(2, 60), NOW).unwrap();
    spool.end_flush(flush, Err(io::Error::other("no"))).unwrap_err();
    assert_eq!(spool.next_after(None), None);
    spool.flush().unwrap();
    assert_eq!(seqs(&spool), [first, second]);
    assert_eq!(&spool.read(first).unwrap().unwrap().payload[..4], [1, 0, 0, 0]);
    drop(spool);
    assert_eq!(seqs(&open(&directory).0), [first, second]);
}

#[test]
fn unwritable_disk_keeps_memory_bounded() {
    let directory = TempDir::new().unwrap();
    let limits = Config { memory_bytes_max: 5_000, ..config(directory.path(), 1 << 30) };
    let (mut spool, _) = Spool::open(limits, NOW).unwrap();
    spool.active = None;
    let dir = directory.path().join("spool");
    fs::remove_dir_all(&dir).unwrap();
    let mut numbers = Vec::new();
    for mark in 0..20 {
        numbers.push(spool.append(batch(mark, 1_000), NOW).unwrap());
        spool.flush().unwrap_err();
        assert!(spool.waiting_bytes <= 5_000);
    }
    assert_eq!(spool.losses().get(reason::DISK_FULL), 160);
    fs::create_dir(&dir).unwrap();
    spool.flush().unwrap();
    assert_eq!(seqs(&spool), numbers[16..]);
}

#[test]
fn a_request_that_is_repeated_after_a_failed_write_is_spooled_once() {
    let directory = TempDir::new().unwrap();
    let (mut spool, _) = open(&directory);
    spool.active = None;
    spool.append(batch(0, 60), NOW).unwrap();
    let (dir, spool) = (directory.path().join("spool"), SharedSpool::new(spool));
    fs::remove_dir_all(&dir).unwrap();
    spool.append_durably([batch(1, 60)], NOW).unwrap_err();
    fs::create_dir(&dir).unwrap();
    spool.append_durably([batch(1, 60)], NOW).unwrap();
    let spool = &mut *spool.lock();
    let marks = seqs(spool).into_iter().map(|seq| spool.read(seq).unwrap().unwrap().payload[0]);
    assert_eq!(Vec::from_iter(marks), [0, 1]);
    assert_eq!(spool.waiting_bytes, 0);
}

#[test]
fn evicted_rows_are_counted_across_restarts_until_they_are_reported() {
    let directory = TempDir::new().unwrap();
    let open = || Spool::open(config(directory.path(), 32 << 10), NOW).unwrap().0;
    let mut spool = open();
    for mark in 0..100 {
        spool.append(batch(mark, 1_000), NOW).unwrap();
        spool.flush().unwrap();
    }
    drop(spool);
    let mut spool = open();
    assert_eq!(spool.losses().get(reason::SPOOL_FULL), 10 * (100 - seqs(&spool).len() as u64));
    spool.losses_reported();
    drop(spool);
    assert_eq!(open().losses().total(), 0);
}

#[test]
fn nearly_full_disk_limits_spool_to_minimum_capacity() {
    const ROWS: usize = 1 << 20;
    let directory = TempDir::new().unwrap();
    let (mut spool, _) = Spool::open(config(directory.path(), 64 << 20), NOW).unwrap();
    let add = |spool: &mut Spool| {
        let number = spool.append(batch(1, ROWS), NOW).unwrap();
        spool.flush().unwrap();
        number
    };
    spool.allow_growth(false);
    let last = (0..45).map(|_| add(&mut spool)).last().unwrap();
    assert!(
        spool.disk_bytes() <= MIN_CAPACITY_BYTES + spool.config.segment_bytes(),
        "{}",
        spool.disk_bytes()
    );
    assert!(spool.losses().get(reason::SPOOL_FULL) > 0 && seqs(&spool).last() == Some(&last));
    let kept = seqs(&spool).len();
    spool.allow_growth(true);
    (0..10).for_each(|_| {
        add(&mut spool);
    });
    assert_eq!(seqs(&spool).len(), kept + 10);
}

#[test]
fn generations_are_never_reused() {
    let directory = TempDir::new().unwrap();
    let (spool, _) = open(&directory);
    assert_eq!(spool.generation(), NOW);
    drop(spool);
    fs::remove_dir_all(directory.path().join("spool")).unwrap();
    let (mut spool, recovery) = open(&directory);
    assert_eq!((spool.generation(), recovery.created), (NOW + 1, true), "recreated in the same second");
    spool.next_counter = u32::MAX - 1;
    let last = spool.append(batch(1, 60), NOW).unwrap();
    let next = spool.append(batch(2, 60), NOW).unwrap();
    assert_eq!((last, next), (seq(NOW + 1, u32::MAX - 1), seq(NOW + 2, 0)));
    spool.flush().unwrap();
    drop(spool);
    fs::remove_file(directory.path().join("generation")).unwrap();
    let (spool, _) = open(&directory);
    assert_eq!((seqs(&spool), spool.generation()), (vec![last, next], NOW + 3));
}

#[test]
fn a_second_process_is_refused() {
    let directory = TempDir::new().unwrap();
    let _first = open(&directory);
    let error = Spool::open(config(directory.path(), 1 << 30), NOW).unwrap_err();
    assert!(error.to_string().contains("locked by another process"), "{error}");
}

#[test]
fn batches_encoded_before_registration_keep_the_first_id() {
    let directory = TempDir::new().unwrap();
    let (mut spool, _) = open(&directory);
    let early = spool.append(batch(1, 60), NOW).unwrap();
    spool.set_agent_id(7).unwrap();
    let late = spool.append(batch(2, 60), NOW).unwrap();
    spool.flush().unwrap();
    spool.set_agent_id(8).unwrap();
    drop(spool);
    let (mut spool, _) = open(&directory);
    assert_eq!(spool.agent_id(), 8);
    for number in [early, late] {
        assert_eq!(spool.read(number).unwrap().unwrap().agent_id, 7);
    }
}

#[test]
fn batches_with_unknown_id_are_sent_with_the_new_id() {
    let directory = TempDir::new().unwrap();
    let (mut spool, _) = open(&directory);
    let welcome = |agent_id, agent_id_unknown| Welcome {
        agent_id,
        agent_id_unknown,
        agent_id_proof: vec![agent_id as u8; 32],
        ..Welcome::default()
    };
    spool.store_identity(&welcome(7, false)).unwrap();
    let old = spool.append(batch(1, 60), NOW).unwrap();
    spool.flush().unwrap();
    // The node knows the ID, but it belongs to another machine. Batches encoded with it may already be
    // stored.
    spool.store_identity(&welcome(8, false)).unwrap();
    assert_eq!(spool.read(old).unwrap().unwrap().agent_id, 7);
    spool.store_identity(&welcome(7, false)).unwrap();
    spool.store_identity(&welcome(9, true)).unwrap();
    drop(spool);
    let (mut spool, _) = open(&directory);
    assert_eq!((spool.agent_id(), spool.agent_id_proof()), (9, &[9; 32][..]));
    assert_eq!(spool.read(old).unwrap().unwrap().agent_id, 9);
    let late = spool.append(batch(2, 60), NOW).unwrap();
    spool.flush().unwrap();
    spool.store_identity(&welcome(11, true)).unwrap();
    drop(spool);
    let (mut spool, _) = open(&directory);
    for number in [old, late] {
        assert_eq!(spool.read(number).unwrap().unwrap().agent_id, 11, "none of its earlier ids is known");
    }
}

#[test]
fn unknown_id_is_invalidated_unless_it_is_current() {
    let directory = TempDir::new().unwrap();
    let (mut spool, _) = open(&directory);
    spool.set_agent_id(7).unwrap();
    let old = spool.append(batch(1, 60), NOW).unwrap();
    spool.set_agent_id(8).unwrap();
    spool.flush().unwrap();
    spool.invalidate_agent_id(8).unwrap();
    assert_eq!(spool.read(old).unwrap().unwrap().agent_id, 7);
    for unknown in 7..=7 + VOID_IDS_MAX as u32 {
        spool.invalidate_agent_id(unknown).unwrap();
    }
    assert_eq!(spool.read(old).unwrap().unwrap().agent_id, 8, "the latest are kept");
    spool.invalidate_agent_id(100).unwrap();
    assert_eq!(spool.read(old).unwrap().unwrap().agent_id, 7, "the list has an end");
}

/// Copies the agent's data directory, as if to another host.
fn copied(directory: &TempDir) -> TempDir {
    let copy = TempDir::new().unwrap();
    fs::create_dir(copy.path().join("spool")).unwrap();
    for dir in ["", "spool"] {
        for entry in fs::read_dir(directory.path().join(dir)).unwrap() {
            let entry = entry.unwrap();
            if entry.file_type().unwrap().is_file() {
                fs::copy(entry.path(), copy.path().join(dir).join(entry.file_name())).unwrap();
            }
        }
    }
    copy
}

#[test]
fn clones_share_old_seqs_but_not_new_ones() {
    let (directory, _, shared) = filled(3);
    let copy = copied(&directory);
    // Both start in the same second.
    let mut spools = [(&directory, 5_000), (&copy, 900_000)].map(|(directory, first_counter)| {
        let config = Config { first_counter, ..config(directory.path(), 1 << 30) };
        Spool::open(config, NOW + 9).unwrap().0
    });
    let own = spools.each_mut().map(|spool| {
        let own = [4, 5].map(|mark| spool.append(batch(mark, 60), NOW).unwrap());
        spool.flush().unwrap();
        assert_eq!(seqs(spool), [&shared[..], &own].concat(), "nothing is lost");
        own
    });
    assert!(own[0].iter().all(|number| !own[1].contains(number)), "{own:?}");
    assert_eq!(spools[0].read(shared[1]).unwrap(), spools[1].read(shared[1]).unwrap());
}

#[test]
fn a_clone_keeps_its_new_key_across_restarts() {
    let directory = TempDir::new().unwrap();
    let (mut spool, _) = open(&directory);
    spool.set_agent_id(7).unwrap();
    let before = spool.append(batch(1, 60), NOW).unwrap();
    let shared = spool.key().to_vec();
    spool.replace_key().unwrap();
    let own = spool.key().to_vec();
    assert_ne!(own, shared);
    let between = spool.append(batch(2, 60), NOW).unwrap();
    spool.flush().unwrap();
    drop(spool);
    let (mut spool, _) = open(&directory);
    assert_eq!((spool.key(), spool.agent_id()), (&own[..], 0));
    spool.set_agent_id(8).unwrap();
    for number in [before, between] {
        assert_eq!(spool.read(number).unwrap().unwrap().agent_id, 7, "nodes know it by the shared id");
    }
}

#[derive(Debug, Clone)]
enum Operation {
    Append(usize),
    Flush,
    FailedFlush,
    Commit(usize, u64),
    Read(usize),
    /// The process is killed, leaving this many bytes of an unsynced record at the end of the newest segment.
    Crash(usize),
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        4 => (4usize..600).prop_map(Operation::Append),
        3 => Just(Operation::Flush),
        1 => Just(Operation::FailedFlush),
        2 => (0usize..20, 0u64..4).prop_map(|(at, more)| Operation::Commit(at, more)),
        2 => (0usize..20).prop_map(Operation::Read),
        2 => (0usize..200).prop_map(Operation::Crash),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]
    #[test]
    fn any_sequence_of_operations_keeps_every_durable_batch(
        operations in prop::collection::vec(operation(), 1..60),
    ) {
        let directory = TempDir::new().unwrap();
        let limits = || config(directory.path(), 1 << 20);
        let (mut spool, _) = Spool::open(limits(), NOW).unwrap();
        let mut durable: BTreeMap<u64, Bytes> = BTreeMap::new();
        let mut waiting: BTreeMap<u64, Bytes> = BTreeMap::new();
        let mut ever_durable = 0;
        for (mark, operation) in operations.into_iter().enumerate() {
            match operation {
                Operation::Append(bytes) => {
                    let made = batch(u32::try_from(mark).unwrap(), bytes);
                    let number = spool.append(made.clone(), NOW).unwrap();
                    prop_assert!(number >= ever_durable && !waiting.contains_key(&number));
                    waiting.insert(number, made.payload);
                }
                Operation::Flush => {
                    spool.flush().unwrap();
                    durable.append(&mut waiting);
                    let last = durable.last_key_value();
                    ever_durable = last.map_or(ever_durable, |(seq, _)| ever_durable.max(seq + 1));
                }
                Operation::FailedFlush => {
                    if let Some(flush) = spool.begin_flush().unwrap() {
                        spool.end_flush(flush, Err(io::Error::other("no"))).unwrap_err();
                    }
                }
                Operation::Commit(at, more) => {
                    if let Some(first) = durable.keys().nth(at).copied() {
                        spool.commit(first, first + more);
                        durable.retain(|seq, _| *seq < first || *seq > first + more);
                    }
                }
                Operation::Read(at) => {
                    if let Some((seq, payload)) = durable.iter().nth(at) {
                        prop_assert_eq!(&spool.read(*seq).unwrap().unwrap().payload, payload);
                    }
                }
                Operation::Crash(torn) => {
                    let newest = segment::list(&directory.path().join("spool")).unwrap().pop().unwrap();
                    drop(spool);
                    waiting.clear();
                    let path = directory.path().join(format!("spool/{newest:010}.segment"));
                    let mut bytes = fs::read(&path).unwrap();
                    let mut record = Vec::new();
                    record::encode_record(&Batch { seq: u64::MAX, ..batch(1, 300) }, &mut record);
                    bytes.extend(&record[..torn]);
                    fs::write(&path, bytes).unwrap();
                    spool = Spool::open(limits(), NOW).unwrap().0;
                }
            }
            prop_assert_eq!(seqs(&spool), durable.keys().copied().collect::<Vec<_>>());
        }
        prop_assert_eq!(spool.losses().total(), 0);
    }
}
