//! Tests of the actor: every batch is either labeled or rejected with a reason, and shutdown is clean.

use std::collections::HashMap;

use tokio::sync::mpsc;

use super::*;
use crate::local_state::Disk;
use crate::metadata::dictionary::{Config, NodeId};
use crate::runtime::memory::Budget;

fn accepted(budget: &Budget, id: BatchId, edit: fn(&mut wire::Batch)) -> Accepted {
    let columns = Columns {
        strings: vec![String::new(), "/pay".into()],
        elements: vec![],
        cells: APPLICATION_MAP_1S.cells([("endpoint_id", vec![1, 1]), ("request", vec![2, 3])]),
        ..Default::default()
    };
    let mut batch = wire::encode_batch(id.agent_id, id.seq, &APPLICATION_MAP_1S, 2, &columns);
    edit(&mut batch);
    Accepted { id, batch, maybe_duplicate: true, permit: budget.try_acquire(300_000).unwrap() }
}

#[tokio::test]
async fn valid_batches_are_labeled_and_malformed_ones_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let dictionary = Dictionary::open(disk, Config::new(NodeId::new(1).unwrap()), &HashMap::new()).unwrap();
    let agent_id = dictionary.id(Kind::Agent, "machine").unwrap();
    let budget = Budget::new(1 << 20);
    let (output, mut labeled) = mpsc::channel(8);
    let (outcomes, mut refused) = mpsc::channel(8);
    let labeler = Labeler::new(
        super::super::Config { workers: 2, ..super::super::Config::new(|| 0, std::time::Duration::ZERO) },
        dictionary.clone(),
        crate::metadata::resources::Resources::default(),
        SharedSnapshot::default(),
        writer::Handle::to(&output),
        Arc::new(move |outcome| outcomes.try_send(outcome).unwrap()),
    );
    let (counters, input) = (labeler.counters(), Mailbox::default());
    let supervisor = Supervisor::start().await.unwrap();
    labeler.start(&supervisor, &input, || ()).await.unwrap();
    let sound = BatchId { agent_id, seq: 1 };
    let damaged = BatchId { agent_id, seq: 2 };
    let stranger = BatchId { agent_id: agent_id + 1, seq: 3 };
    assert!(input.send(accepted(&budget, sound, |_| ())));
    assert!(input.send(accepted(&budget, damaged, |batch| batch.crc ^= 1)));
    assert!(input.send(accepted(&budget, stranger, |_| ())));
    input.close().await;
    supervisor.stop().await;
    drop((labeler, output));

    let Labeled { id, rows, maybe_duplicate, permit } = labeled.recv().await.unwrap();
    assert_eq!((id, maybe_duplicate), (sound, true));
    assert!((rows.bytes()..30_000).contains(&permit.bytes()), "unused memory is released: {permit:?}");
    let endpoint = dictionary.lookup(Kind::Endpoint, "/pay").unwrap();
    assert_eq!(rows.column("endpoint_id"), Some(&ColumnData::U32(vec![endpoint; 2])));
    assert_eq!(rows.column("request"), Some(&ColumnData::U32(vec![2, 3])));
    let mut reasons = HashMap::new();
    while let Some(Outcome::Rejected(id, reason)) = refused.recv().await {
        reasons.insert(id, reason);
    }
    assert!(reasons[&damaged].contains("checksum"), "{reasons:?}");
    assert!(reasons[&stranger].contains("was not assigned by any node"), "{reasons:?}");
    assert_eq!(counters.rows.load(Ordering::Relaxed), 2);
    assert_eq!(counters.rejected_batches.load(Ordering::Relaxed), 2);
    assert!(labeled.recv().await.is_none());
    drop(permit);
    assert_eq!(budget.available(), budget.capacity(), "refused batches give their memory back");
}
