//! Batches that this node has taken and that are not stored yet: which, since when, and who is to be told.
//!
//! Pure decisions, no IO. Whether a batch is in the store already is not known here: the writer asks the
//! store.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use tokio::time::Instant;

use super::{PLACE_BYTES, Reply};
use crate::{memory::Permit, rows::BatchId, wal::Left};

/// Streams that wait for the same batch: the one that brought it and those that sent it again. The oldest
/// goes first: its stream is probably broken.
const REPLIES_MAX: usize = 4;

/// Refusals that are remembered for whoever asks what became of a batch; older ones are in the agent's log.
const REFUSALS_MAX: usize = 1_024;

/// Where a batch is, as this node knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// Not here: never seen, or stored.
    Unknown,
    /// On its way into the log, for this long.
    Logging(Duration),
    /// In the log for this long, and not yet in the store.
    Logged(Duration),
    /// Refused for good.
    Refused(String),
}

/// What to do with a batch that came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// New: log it.
    Accept,
    /// New, and the log is full.
    NoRoom,
    /// It is on its way into the log.
    Logging,
    /// It is in the log.
    Logged,
}

#[derive(Debug)]
struct Taken {
    entry: Left,
    is_logged: bool,
    /// It may have been stored before, by this node or another.
    uncertain: bool,
    replies: Vec<Reply>,
    /// When it came, or when the ingester started that found it in its log.
    since: Instant,
    /// Memory for this, as long as it is here.
    place: Permit,
}

/// What one agent has in the WAL.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    pub(super) batches: usize,
    pub(super) bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct InFlight {
    batches: HashMap<BatchId, Taken>,
    /// By agent, for those that have batches here.
    usage: HashMap<u32, Usage>,
    /// The latest refusals, the oldest first.
    refused: VecDeque<(BatchId, String)>,
}

impl InFlight {
    /// Starts with what a previous run left in the log: it may be stored already.
    pub(super) fn new(left: &[Left], now: Instant) -> Self {
        let known = |entry: &Left| Taken {
            entry: *entry,
            is_logged: true,
            uncertain: true,
            replies: Vec::new(),
            since: now,
            place: Permit::default(),
        };
        let mut in_flight = Self::default();
        left.iter().for_each(|entry| in_flight.insert(known(entry)));
        in_flight
    }

    pub(super) fn usage(&self, agent_id: u32) -> Usage {
        self.usage.get(&agent_id).copied().unwrap_or_default()
    }

    fn insert(&mut self, taken: Taken) {
        let id = taken.entry.id();
        self.remove(id);
        let usage = self.usage.entry(id.agent_id).or_default();
        usage.batches += 1;
        usage.bytes += taken.entry.bytes;
        self.batches.insert(id, taken);
    }

    /// Shares memory out among what is here.
    pub(super) fn place(&mut self, mut places: Permit) {
        for known in self.batches.values_mut() {
            known.place = places.split(PLACE_BYTES);
        }
    }

    /// Where a batch is.
    pub(super) fn find(&self, id: BatchId, now: Instant) -> Found {
        if let Some(known) = self.batches.get(&id) {
            let age = now.saturating_duration_since(known.since);
            return if known.is_logged { Found::Logged(age) } else { Found::Logging(age) };
        }
        let refused = self.refused.iter().rfind(|(refused, _)| *refused == id);
        refused.map_or(Found::Unknown, |(_, reason)| Found::Refused(reason.clone()))
    }

    /// Age of the oldest batch that waits for the store; none when none waits.
    pub(super) fn oldest(&self, now: Instant) -> Option<Duration> {
        let since = self.batches.values().map(|known| known.since).min()?;
        Some(now.saturating_duration_since(since))
    }

    /// Whether a batch that is here may have been stored before; none when it is not here.
    pub(super) fn is_uncertain(&self, id: BatchId) -> Option<bool> {
        self.batches.get(&id).map(|known| known.uncertain)
    }

    /// Everything in the log, in the order of arrival. Where it got to is not known any more, so it may be
    /// stored.
    pub(super) fn doubt_all(&mut self) -> VecDeque<Left> {
        let logged = self.batches.values_mut().filter(|known| known.is_logged);
        let mut all: Vec<_> = logged
            .map(|known| {
                known.uncertain = true;
                known.entry
            })
            .collect();
        all.sort_unstable_by_key(|left| left.key);
        all.into()
    }

    /// Remembers that a batch was refused, and why.
    pub(super) fn refuse(&mut self, id: BatchId, reason: &str) {
        if self.refused.len() >= REFUSALS_MAX {
            self.refused.pop_front();
        }
        self.refused.push_back((id, reason.to_owned()));
    }

    pub(super) fn offer(&mut self, id: BatchId, reply: &Reply, has_room: bool) -> Decision {
        let Some(known) = self.batches.get_mut(&id) else {
            return if has_room { Decision::Accept } else { Decision::NoRoom };
        };
        if !known.replies.iter().any(|other| other.is_same_stream(reply)) {
            if known.replies.len() >= REPLIES_MAX {
                known.replies.remove(0);
            }
            known.replies.push(reply.clone());
        }
        if known.is_logged { Decision::Logged } else { Decision::Logging }
    }

    pub(super) fn accept(&mut self, entry: Left, uncertain: bool, place: Permit, reply: Reply, now: Instant) {
        let known = Taken { entry, is_logged: false, uncertain, replies: vec![reply], since: now, place };
        self.insert(known);
    }

    /// Who is to be told that the batch is in the log.
    pub(super) fn logged(&mut self, id: BatchId) -> Vec<Reply> {
        self.batches.get_mut(&id).map_or_else(Vec::new, |known| {
            known.is_logged = true;
            known.replies.clone()
        })
    }

    /// The batch came to its end: its place in the log, and who is to be told.
    pub(super) fn remove(&mut self, id: BatchId) -> Option<(Left, Vec<Reply>)> {
        let Taken { entry, replies, .. } = self.batches.remove(&id)?;
        match self.usage.get_mut(&id.agent_id) {
            Some(usage) if usage.batches > 1 => {
                usage.batches -= 1;
                usage.bytes -= entry.bytes;
            }
            _ => drop(self.usage.remove(&id.agent_id)),
        }
        Some((entry, replies))
    }
}
