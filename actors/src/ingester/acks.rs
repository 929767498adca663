//! Buffers a stream's acknowledgments until the stream sends them.
//!
//! Sequence numbers are stored as runs, so ten thousand consecutive batches take no more space than one. Acks
//! are never dropped silently: if too many pile up, the stream is notified and closes, and its agent resends
//! whatever is unacknowledged.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

/// Maximum runs per ack type. Batches are numbered consecutively, so more means that the stream is not being
/// read.
const RUNS_MAX: usize = 16_384;
/// Maximum buffered rejections.
const REJECTED_MAX: usize = 4_096;

/// The acknowledgment of one batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ack {
    /// Durable in this node's WAL.
    Received(u64),
    /// Stored in ClickHouse.
    Committed(u64),
    /// Permanently rejected.
    Rejected { seq: u64, reason: String },
}

/// The acks accumulated since the last read.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Acks {
    pub received: Runs,
    pub committed: Runs,
    pub rejected: Vec<(u64, String)>,
    /// An ack was dropped, so the stream must close to make its agent resend.
    pub incomplete: bool,
}

/// The sending half of a stream's acks. Clones refer to the same stream.
#[derive(Debug, Clone)]
pub struct AckSender(Arc<SenderGuard>);

/// The receiving half of a [`AckSender`], held by the stream.
#[derive(Debug)]
pub struct AckReceiver(Arc<Mutex<Channel>>);

/// Shared by all clones of a [`AckSender`]. Dropping it closes the channel.
#[derive(Debug)]
struct SenderGuard(Arc<Mutex<Channel>>);

/// State shared by both halves. A runtime channel would take half a kilobyte for each of tens of thousands of
/// agents.
#[derive(Debug, Default)]
struct Channel {
    acks: Acks,
    /// The task waiting for acks.
    reader: Option<Waker>,
    /// All senders have been dropped.
    senders_dropped: bool,
    /// The receiver has been dropped.
    receiver_dropped: bool,
}

/// Creates the ack channel for a stream.
pub fn acks() -> (AckSender, AckReceiver) {
    let channel = Arc::default();
    (AckSender(Arc::new(SenderGuard(Arc::clone(&channel)))), AckReceiver(channel))
}

impl AckSender {
    /// Returns false if the stream is gone or its buffer is full; the agent will then resend.
    pub fn send(&self, ack: Ack) -> bool {
        self.0.change(|channel| !channel.receiver_dropped && channel.acks.add(ack))
    }

    /// Makes the agent resend all batches that are not known to be committed.
    pub(super) fn request_resend(&self) {
        self.0.change(|channel| channel.acks.incomplete = true);
    }

    pub(super) fn is_same_stream(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl SenderGuard {
    fn change<T>(&self, change: impl FnOnce(&mut Channel) -> T) -> T {
        let mut channel = lock(&self.0);
        let changed = change(&mut channel);
        let reader = channel.reader.take();
        drop(channel);
        if let Some(reader) = reader {
            reader.wake();
        }
        changed
    }
}

impl Drop for SenderGuard {
    fn drop(&mut self) {
        self.change(|channel| channel.senders_dropped = true);
    }
}

impl AckReceiver {
    /// Waits for acks; returns `None` once all senders are gone. Cancellation safe.
    pub async fn next(&mut self) -> Option<Acks> {
        poll_fn(|ctx| self.poll_next(ctx)).await
    }

    fn poll_next(&self, ctx: &Context<'_>) -> Poll<Option<Acks>> {
        let mut channel = lock(&self.0);
        if !channel.acks.is_empty() {
            return Poll::Ready(Some(std::mem::take(&mut channel.acks)));
        }
        if channel.senders_dropped {
            return Poll::Ready(None);
        }
        channel.reader = Some(ctx.waker().clone());
        Poll::Pending
    }

    /// Takes the buffered acks without waiting.
    pub fn take(&self) -> Acks {
        std::mem::take(&mut lock(&self.0).acks)
    }
}

impl Drop for AckReceiver {
    fn drop(&mut self) {
        let mut channel = lock(&self.0);
        channel.receiver_dropped = true;
        channel.acks = Acks::default();
    }
}

fn lock(channel: &Mutex<Channel>) -> MutexGuard<'_, Channel> {
    channel.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Acks {
    pub fn is_empty(&self) -> bool {
        self.received.is_empty() && self.committed.is_empty() && self.rejected.is_empty() && !self.incomplete
    }

    fn add(&mut self, ack: Ack) -> bool {
        let taken = match ack {
            Ack::Received(seq) => self.received.insert(seq),
            Ack::Committed(seq) => self.committed.insert(seq),
            Ack::Rejected { seq, reason } => {
                let has_capacity = self.rejected.len() < REJECTED_MAX;
                if has_capacity {
                    self.rejected.push((seq, reason));
                }
                has_capacity
            }
        };
        self.incomplete |= !taken;
        taken
    }
}

/// A set of numbers, stored as runs keyed by their first number.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Runs(BTreeMap<u64, u64>);

impl Runs {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The first and last number of each run, in order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().map(|(first, last)| (*first, *last))
    }

    /// The number of elements in the set.
    pub fn count(&self) -> u64 {
        self.iter().map(|(first, last)| (last - first).saturating_add(1)).fold(0, u64::saturating_add)
    }

    /// Returns false if this would exceed the limit on runs.
    fn insert(&mut self, seq: u64) -> bool {
        let before = self.0.range(..=seq).next_back().map(|(first, last)| (*first, *last));
        if before.is_some_and(|(_, last)| seq <= last) {
            return true;
        }
        let joins_before = before.filter(|(_, last)| last + 1 == seq);
        let after = seq.checked_add(1).and_then(|next| self.0.get(&next).map(|last| (next, *last)));
        if joins_before.is_none() && after.is_none() && self.0.len() >= RUNS_MAX {
            return false;
        }
        if let Some((next, _)) = after {
            self.0.remove(&next);
        }
        let first = joins_before.map_or(seq, |(first, _)| first);
        self.0.insert(first, after.map_or(seq, |(_, last)| last));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs(numbers: impl IntoIterator<Item = u64>) -> Runs {
        let mut runs = Runs::default();
        for number in numbers {
            assert!(runs.insert(number));
        }
        runs
    }

    #[test]
    fn consecutive_numbers_merge_in_any_order() {
        #[track_caller]
        fn check(numbers: &[u64], expected: &[(u64, u64)], count: u64) {
            let runs = runs(numbers.iter().copied());
            assert_eq!(runs.iter().collect::<Vec<_>>(), expected);
            assert_eq!(runs.count(), count);
        }
        check(&[], &[], 0);
        check(&[7, 5, 6, 6, 10], &[(5, 7), (10, 10)], 4);
        check(&[1, 3, 2, 0], &[(0, 3)], 4);
        check(&[u64::MAX, 0, u64::MAX - 1], &[(0, 0), (u64::MAX - 1, u64::MAX)], 3);
        check(&[4, 3, 2, 2, 3, 4], &[(2, 4)], 3);
    }

    #[tokio::test]
    async fn a_million_unread_acks_are_retained() {
        let (reply, mut responses) = acks();
        for seq in 0..1_000_000 {
            assert!(reply.send(Ack::Received(seq)) && reply.send(Ack::Committed(seq)));
        }
        assert!(reply.send(Ack::Rejected { seq: 1_000_000, reason: "checksum".into() }));
        let all = responses.next().await.unwrap();
        assert_eq!(
            (all.received.count(), all.committed.count(), all.incomplete),
            (1_000_000, 1_000_000, false)
        );
        assert_eq!(all.rejected, [(1_000_000, "checksum".to_owned())]);
        assert!(responses.take().is_empty());
        drop(reply);
        assert!(responses.next().await.is_none());
    }

    #[tokio::test]
    async fn overflow_is_reported() {
        let (reply, mut responses) = acks();
        for seq in 0..RUNS_MAX as u64 {
            assert!(reply.send(Ack::Committed(2 * seq)));
        }
        assert!(!reply.send(Ack::Committed(2 * RUNS_MAX as u64)));
        assert!(reply.send(Ack::Committed(1)), "merging runs needs no capacity");
        drop(reply);
        let acks = responses.next().await.unwrap();
        assert!(acks.incomplete);
        assert!(responses.next().await.is_none());
    }

    #[test]
    fn send_fails_after_receiver_is_dropped() {
        let (reply, responses) = acks();
        let (other, _kept) = acks();
        assert!(reply.is_same_stream(&reply.clone()) && !reply.is_same_stream(&other));
        reply.request_resend();
        assert!(responses.take().incomplete);
        drop(responses);
        assert!(!reply.send(Ack::Received(1)));
    }
}
