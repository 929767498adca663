//! Tests of which batches the ingester marks as possible duplicates.

use super::*;
use crate::local_state;

#[test]
fn resent_batch_is_a_possible_duplicate() {
    let disk = Disk::in_memory(&local_state::Memory::default());
    let (mut core, _) = Core::open(disk, &Config::default()).unwrap();
    let (reply, _responses) = acks();
    for (seq, resent) in [(1, false), (2, true)] {
        let batch = wire::Batch {
            protocol_version: wire::PROTOCOL_VERSION,
            agent_id: 1,
            seq,
            table: metaflow_schema::tables::L7_FLOW_LOG.number,
            resent,
            ..wire::Batch::default()
        };
        core.batch(batch, Permit::default(), reply.clone());
        let entries = core.wal().take_group().unwrap().entries;
        assert_eq!(entries.iter().map(|entry| entry.maybe_duplicate).collect::<Vec<_>>(), [resent]);
    }
}

#[test]
fn one_agent_cannot_fill_the_wal_with_bytes_or_with_batches() {
    for (wal_bytes_max, batches_max) in [(100_000, usize::MAX), (1 << 30, 50)] {
        let disk = Disk::in_memory(&local_state::Memory::default());
        let (mut core, _) = Core::open(disk, &Config { wal_bytes_max, keep_free: 0 }).unwrap();
        core.limit_batches_per_agent(batches_max);
        let (reply, _responses) = acks();
        let mut is_taken = |agent_id, seq| {
            let batch = wire::Batch {
                protocol_version: wire::PROTOCOL_VERSION,
                agent_id,
                seq,
                table: metaflow_schema::tables::L7_FLOW_LOG.number,
                payload: vec![0; 1_000].into(),
                ..wire::Batch::default()
            };
            core.batch(batch, Permit::default(), reply.clone());
            core.find(BatchId { agent_id, seq }) != BatchStatus::Unknown
        };
        let taken = (0..200).filter(|seq| is_taken(1, *seq)).count();
        assert!((50..100).contains(&taken), "{taken}");
        assert!(is_taken(2, 0));
    }
}
