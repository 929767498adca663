//! Arbitrary framing, exhausted budgets, and slow or broken senders.

use std::convert::Infallible;

use futures::{FutureExt as _, StreamExt as _, stream};

use super::*;

const MIB: usize = 1 << 20;

/// A message in wire format.
fn message(length: usize) -> Vec<u8> {
    let mut bytes = vec![0];
    bytes.extend(u32::try_from(length).unwrap().to_be_bytes());
    bytes.extend((0..length).map(|at| at as u8));
    bytes
}

fn policy(budget: usize) -> Arc<AdmissionPolicy> {
    AdmissionPolicy::new(Budget::new(budget), ingester::intake, Duration::from_millis(50))
}

/// A body of these frames, which never ends unless `whole` is set.
fn gate(frames: Vec<Vec<u8>>, whole: bool, policy: &Arc<AdmissionPolicy>) -> (Gate, MessagePermit) {
    let frames = stream::iter(frames.into_iter().map(Ok::<_, Infallible>));
    let frames = if whole { frames.boxed() } else { frames.chain(stream::pending()).boxed() };
    let admitted = MessagePermit::default();
    let body = Body::new(axum::body::Body::from_stream(frames));
    (Gate::new(body, Arc::clone(policy), ConnectionLock::default(), admitted.clone()), admitted)
}

async fn next(gate: &mut Gate) -> Option<Result<Vec<u8>, Status>> {
    let frame = std::future::poll_fn(|ctx| Pin::new(&mut *gate).poll_frame(ctx)).await?;
    Some(frame.map(|frame| frame.into_data().unwrap().to_vec()))
}

#[tokio::test]
async fn messages_survive_any_framing_and_each_gets_a_permit() {
    let lengths = [0, 1, 3_000, 7, 70_000];
    let bytes: Vec<u8> = lengths.iter().flat_map(|length| message(*length)).collect();
    for size in [1, 2, 5, 6, 1_000, bytes.len()] {
        let limits = policy(16 * MIB);
        let frames = bytes.chunks(size).map(<[u8]>::to_vec).collect();
        let (mut gate, admitted) = gate(frames, true, &limits);
        let (mut passed, mut permits) = (Vec::new(), Vec::new());
        while let Some(chunk) = next(&mut gate).await {
            passed.extend(chunk.unwrap());
            let permit = admitted.take();
            if permit.bytes() > 0 {
                permits.push(permit.bytes());
            }
        }
        assert_eq!(passed, bytes, "in frames of {size}");
        let expected: Vec<_> =
            lengths.iter().map(|length| ingester::intake(*length).next_multiple_of(64)).collect();
        assert_eq!(permits, expected);
        drop(gate);
        assert_eq!(limits.budget.available(), 16 * MIB);
    }
}

#[tokio::test]
async fn message_is_held_until_memory_is_available() {
    let limits = policy(16 * MIB);
    let held = limits.budget.acquire(16 * MIB - 4_096).await;
    let (mut gate, admitted) = gate(vec![[message(10), message(MIB), message(10)].concat()], true, &limits);
    // The first message fits. The second waits, even though it has arrived in full.
    assert_eq!(next(&mut gate).await.unwrap().unwrap().len(), PREFIX_BYTES);
    assert_eq!(next(&mut gate).await.unwrap().unwrap().len(), 10);
    assert!(next(&mut gate).now_or_never().is_none());
    drop(held);
    assert!(next(&mut gate).await.unwrap().is_ok());
    assert!(admitted.take().bytes() > 0);
    assert_eq!(next(&mut gate).await.unwrap().unwrap().len(), MIB);
    let second = admitted.take();
    assert!(second.bytes() >= 3 * MIB);
    assert_eq!(limits.budget.available() + second.bytes(), 16 * MIB);
}

#[tokio::test]
async fn slow_sender_times_out_only_under_contention() {
    let limits = policy(16 * MIB);
    let (mut slow, _admitted) = gate(vec![message(10)[..9].to_vec()], false, &limits);
    let pass = async {
        loop {
            match next(&mut slow).await {
                Some(Ok(_)) => {}
                Some(Err(status)) => break status,
                None => panic!("it does not end"),
            }
        }
    };
    tokio::pin!(pass);
    // Without contention there is no timeout.
    let waited = tokio::time::timeout(limits.grace * 4, &mut pass).await;
    assert!(waited.is_err());
    let _others = limits.budget.acquire(15 * MIB).await;
    let status = tokio::time::timeout(Duration::from_secs(30), &mut pass).await.expect("it ends");
    assert_eq!(status.code(), tonic::Code::DeadlineExceeded);
}

#[tokio::test]
async fn stalled_senders_do_not_block_complete_messages_or_other_connections() {
    let announce = || vec![message(MIB)[..PREFIX_BYTES].to_vec()];
    for (is_one_connection, victim) in [(false, vec![message(1_000)]), (true, announce())] {
        let (policy, lock) = (policy(16 * MIB), ConnectionLock::default());
        let mut stalled: Vec<_> = (0..32).map(|_| gate(announce(), false, &policy).0).collect();
        for gate in &mut stalled {
            if is_one_connection {
                gate.lock = Arc::clone(&lock);
            }
            next(gate).now_or_never();
        }
        let (mut victim, _) = gate(victim, false, &policy);
        let admitted = tokio::task::unconstrained(next(&mut victim)).now_or_never();
        assert!(admitted.is_some(), "one connection: {is_one_connection}");
    }
}

#[tokio::test]
async fn oversized_and_truncated_messages_fail() {
    let limits = policy(MIB);
    let mut head = message(0);
    head[1] = 0xff;
    let (mut endless, admitted) = gate(vec![head], false, &limits);
    assert_eq!(next(&mut endless).await.unwrap().unwrap().len(), PREFIX_BYTES);
    assert_eq!((admitted.take().bytes(), limits.budget.available()), (0, MIB));

    let (mut cut, _) = gate(vec![message(10)[..3].to_vec()], true, &limits);
    assert_eq!(next(&mut cut).await.unwrap().unwrap_err().code(), tonic::Code::Internal);
    let (mut empty, _) = gate(vec![], true, &limits);
    assert!(next(&mut empty).await.is_none());
}

#[test]
fn hello_is_free_and_huge_inventory_takes_the_whole_budget() {
    assert_eq!(control_cost(CONTROL_BYTES_FREE), 0);
    assert!(control_cost(MESSAGE_BYTES_MAX) >= CONTROL_BUDGET);
    // An empty process is two bytes, and a list that has just grown has twice the capacity it needs.
    let process = size_of::<metaflow_wire::Process>();
    assert!(process <= MEMORY_PER_CONTROL_BYTE, "{process}");
}
