//! Decides which batch goes from the WAL to the store next, so that one agent's backlog does not delay the
//! others.
//!
//! Agents are served round-robin, and each may hold only a share of the pipeline memory. No I/O.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::Bound::{Excluded, Unbounded},
};

use crate::ingester::wal::EntryRef;
use crate::runtime::rows::BatchId;

#[derive(Debug)]
pub(super) struct Backlog {
    /// Bytes that one agent may hold. A single larger batch is allowed.
    share: usize,
    /// Batches that are only in the WAL, oldest first, each with the memory that it needs. No queue is empty.
    /// Entries are charged to the intake budget, so no separate bound is needed.
    queues: BTreeMap<u32, VecDeque<(EntryRef, usize)>>,
    len: usize,
    /// The agent that was served last.
    last: u32,
    /// The memory of batches that were forwarded and are not settled yet.
    forwarded: HashMap<BatchId, usize>,
    /// The memory in `forwarded`, summed by agent.
    held: HashMap<u32, usize>,
}

impl Backlog {
    /// Starts with batches whose memory is not known until they are read.
    pub(super) fn new(share: usize, waiting: impl IntoIterator<Item = EntryRef>) -> Self {
        let (queues, forwarded, held) = Default::default();
        let mut backlog = Self { share, queues, len: 0, last: 0, forwarded, held };
        waiting.into_iter().for_each(|entry| backlog.push(entry, 0));
        backlog
    }

    /// Batches that wait.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Whether a new batch of this agent may be forwarded without waiting.
    pub(super) fn admits(&self, agent_id: u32, bytes: usize) -> bool {
        !self.queues.contains_key(&agent_id) && self.fits(agent_id, bytes)
    }

    pub(super) fn push(&mut self, entry: EntryRef, bytes: usize) {
        self.queues.entry(entry.id().agent_id).or_default().push_back((entry, bytes));
        self.len += 1;
    }

    /// The oldest batch of the next agent that is within its share.
    pub(super) fn pop(&mut self) -> Option<EntryRef> {
        let later = self.queues.range((Excluded(self.last), Unbounded));
        let (&agent_id, _) = later.chain(self.queues.range(..=self.last)).find(|(agent_id, queue)| {
            queue.front().is_some_and(|(_, bytes)| self.fits(**agent_id, *bytes))
        })?;
        let queue = self.queues.get_mut(&agent_id)?;
        let (entry, _) = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&agent_id);
        }
        (self.last, self.len) = (agent_id, self.len - 1);
        Some(entry)
    }

    pub(super) fn forwarded(&mut self, id: BatchId, bytes: usize) {
        self.settled(id);
        self.forwarded.insert(id, bytes);
        *self.held.entry(id.agent_id).or_default() += bytes;
    }

    pub(super) fn settled(&mut self, id: BatchId) {
        let Some((bytes, held)) = self.forwarded.remove(&id).zip(self.held.get_mut(&id.agent_id)) else {
            return;
        };
        *held -= bytes;
        if *held == 0 {
            self.held.remove(&id.agent_id);
        }
    }

    fn fits(&self, agent_id: u32, bytes: usize) -> bool {
        self.held.get(&agent_id).is_none_or(|held| held + bytes <= self.share)
    }
}
