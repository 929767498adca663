//! Cardinality limits: which new tag values an agent's rows may introduce.
//!
//! Clients choose the path and domain of a request. A scanner that requests a million paths would fill the
//! kind ([`Config::names_max`](super::Config)), and new services on all hosts would become `(other)` from
//! then on. So a new value in a row gets an ID only if
//! * the row's service is within its hourly limits for the kind ([`LimitScope`]) and the kind is less than
//!   half full, or
//! * the same value was seen at least [`RECURRENCE_MINUTES`] minutes ago. Real endpoints recur; a scanner's
//!   guesses do not. These have an hourly limit of their own, since a sender can repeat anything.
//!
//! All other values become [`OTHER`]. One-off values can therefore fill at most half of a kind, and a value
//! in real use gets an ID within minutes, even in the service being scanned.
//!
//! A collector stands for a whole fleet, so third-party telemetry is limited by the service that it names,
//! and by a larger total for its sender.
//!
//! This state is lost on restart, which at worst admits another hour's worth of values.

#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    fmt,
    hash::{DefaultHasher, Hash, Hasher as _},
    sync::{Mutex, MutexGuard, PoisonError, atomic::Ordering},
};

use metaflow_schema::enums::Kind;

use super::{Dictionary, Error, OTHER, is_limited, truncated};
use crate::metadata::ids::{IdResolver, Service, Source};

/// A scope that exceeded its limit gets only this fraction of it in the next hour. Otherwise one scanner
/// would fill half of a kind before its first values are garbage-collected.
const REPEAT_DIVISOR: u32 = 10;
/// Maximum counters (about 24 MiB). Further services count only toward their agent's or sender's limit.
const COUNTERS_MAX: usize = 200_000;
/// Minutes before a value counts as recurring. A single request appears in both the per-second rows and the
/// per-minute rows, which arrive a minute or two later.
const RECURRENCE_MINUTES: u32 = 5;
/// For how long an agent warns a sender after the last value that exceeded a limit.
const OVERFLOW_MINUTES: u32 = 1;
/// The services of one agent whose senders are warned. Every heartbeat's reply lists them.
const OVERFLOWS_MAX: usize = 16;
/// Slots for tracking rejected values (2 MiB). A value that finds no free slot tries again each time it is
/// seen, so one in real use soon gets a slot, even next to a scanner that sends thousands of values per
/// second.
const REJECTED_SLOTS: usize = 1 << 18;
/// The low bits of a rejected-value slot hold the minute; the rest hold the value's hash.
const MINUTE_BITS: u64 = (1 << 27) - 1;

/// The rows of one agent that share a limit. A new value counts toward all scopes of its row, so a
/// scanner gains little from more addresses or ports, and on one port it cannot exhaust the agent's limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum LimitScope {
    Service(Service),
    /// All services with this port.
    Port(u16),
    Agent,
    /// A service of third-party telemetry, by a hash of its name.
    Reported(u64),
    /// All third-party telemetry.
    Sender,
    /// The values that exceeded one of the other limits, and then recurred.
    Recurring,
}

impl LimitScope {
    /// Narrowest first.
    fn of(source: Source<'_>) -> impl Iterator<Item = Self> + use<> {
        let scopes = match source {
            Source::Observed(service) => {
                [Some(Self::Service(service)), Some(Self::Port(service.port)), Some(Self::Agent)]
            }
            Source::Reported(name) => [Some(Self::Reported(hash_of(name))), Some(Self::Sender), None],
            Source::Sender => [Some(Self::Sender), None, None],
        };
        scopes.into_iter().flatten()
    }

    /// New values allowed per kind and hour. Even a newly added service rarely has this many.
    pub fn limit(self) -> u32 {
        match self {
            Self::Service(_) | Self::Reported(_) => 1_000,
            Self::Port(_) => 3_000,
            Self::Agent | Self::Recurring => 10_000,
            // The first hour of 2,500 services, with their endpoints and those that they call.
            Self::Sender => 100_000,
        }
    }
}

/// A limit that turned values into [`OTHER`] within the last hour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitReached {
    pub agent_id: u32,
    pub scope: LimitScope,
    /// The name of a [`LimitScope::Reported`] service.
    pub service: Option<Box<str>>,
    pub kind: Kind,
    /// Values that were replaced, counted once per batch.
    pub rejected: u64,
}

/// A value of third-party telemetry that became [`OTHER`]. It displays as the warning for its sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overflow {
    pub kind: Kind,
    pub value: String,
    pub service: String,
}

impl fmt::Display for Overflow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, value, service } = self;
        write!(
            f,
            "the spans are stored, but new {} values such as {value:?} of the service {service:?} count as \
             {OTHER}: the limit is {} an hour for a service, and {} for a sender",
            kind.name(),
            LimitScope::Reported(0).limit(),
            LimitScope::Sender.limit(),
        )
    }
}

/// Tracks the new values from agents. Bounded by [`COUNTERS_MAX`], the number of agents and
/// [`REJECTED_SLOTS`].
#[derive(Default)]
pub(super) struct CardinalityLimiter {
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    hour: u32,
    /// By agent, kind and scope.
    counters: HashMap<(u32, Kind, LimitScope), Counter>,
    /// When each rejected value was first seen. A value's hash picks its slot, which it keeps until it has
    /// had a chance to recur. Empty until the first rejection.
    rejected: Vec<u64>,
    /// By agent, the latest of each service with its minute, the oldest first.
    overflows: HashMap<u32, Vec<(u32, Overflow)>>,
}

#[derive(Default)]
struct Counter {
    /// The part of this hour's limit that is used.
    used: u32,
    rejected: u64,
    last_rejected_minute: u32,
    /// See [`LimitReached::service`].
    service: Option<Box<str>>,
}

impl Counter {
    fn has_rejected_recently(&self, minute: u32) -> bool {
        self.rejected > 0 && minute.abs_diff(self.last_rejected_minute) <= 60
    }
}

impl CardinalityLimiter {
    fn lock(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Usage {
    fn advance_to(&mut self, minute: u32) {
        // Batches are labeled concurrently, so one may still have the previous hour.
        if [minute / 60, minute / 60 + 1].contains(&self.hour) {
            return;
        }
        self.hour = minute / 60;
        self.overflows.retain(|_, all| all.iter().any(|(at, _)| minute.abs_diff(*at) <= OVERFLOW_MINUTES));
        self.counters.retain(|(_, _, scope), counter| {
            counter.used = scope.limit() - scope.limit() / REPEAT_DIVISOR;
            counter.has_rejected_recently(minute)
        });
    }

    /// The narrowest of a source's scopes whose limit is used up.
    fn exhausted(&self, agent_id: u32, kind: Kind, source: Source<'_>) -> Option<LimitScope> {
        LimitScope::of(source).find(|scope| {
            self.counters.get(&(agent_id, kind, *scope)).is_some_and(|counter| counter.used >= scope.limit())
        })
    }

    /// Adds `values` to the usage of a source's scopes.
    fn charge(&mut self, agent_id: u32, kind: Kind, source: Source<'_>, values: i32) {
        for scope in LimitScope::of(source) {
            let key = (agent_id, kind, scope);
            if matches!(scope, LimitScope::Agent | LimitScope::Sender)
                || self.counters.len() < COUNTERS_MAX
                || self.counters.contains_key(&key)
            {
                let counter = self.counters.entry(key).or_default();
                counter.used = counter.used.saturating_add_signed(values);
            }
        }
    }

    fn record_rejection(&mut self, agent_id: u32, kind: Kind, source: Source<'_>, minute: u32) {
        let scope = self.exhausted(agent_id, kind, source);
        if let Some(counter) = scope.and_then(|scope| self.counters.get_mut(&(agent_id, kind, scope))) {
            counter.rejected += 1;
            counter.last_rejected_minute = minute;
            if let (Some(LimitScope::Reported(_)), Source::Reported(name)) = (scope, source) {
                counter.service.get_or_insert_with(|| truncated(name).into());
            }
        }
    }

    fn record_overflow(&mut self, agent_id: u32, overflow: Overflow, minute: u32) {
        let all = self.overflows.entry(agent_id).or_default();
        all.retain(|(_, known)| known.service != overflow.service);
        if all.len() == OVERFLOWS_MAX {
            all.remove(0);
        }
        all.push((minute, overflow));
    }

    /// Charges a recurring value, unless the agent has reached its limit of those.
    fn admit_recurring(&mut self, agent_id: u32, kind: Kind, minute: u32) -> bool {
        let counter = self.counters.entry((agent_id, kind, LimitScope::Recurring)).or_default();
        if counter.used < LimitScope::Recurring.limit() {
            counter.used += 1;
            return true;
        }
        (counter.rejected, counter.last_rejected_minute) = (counter.rejected + 1, minute);
        false
    }

    /// Whether a value was first seen long enough ago to count as recurring. Records the first sighting.
    fn is_recurring(&mut self, kind: Kind, name: &str, minute: u32) -> bool {
        self.rejected.resize(REJECTED_SLOTS, 0);
        let hash = hash_of((kind as u8, name));
        let entry = &mut self.rejected[hash as usize % REJECTED_SLOTS];
        // The clock may have been set back.
        let age = minute.abs_diff((*entry & MINUTE_BITS) as u32);
        if *entry & !MINUTE_BITS == hash & !MINUTE_BITS {
            return age >= RECURRENCE_MINUTES;
        }
        if *entry == 0 || age > RECURRENCE_MINUTES {
            *entry = hash & !MINUTE_BITS | u64::from(minute) & MINUTE_BITS;
        }
        false
    }
}

fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A view of the dictionary that applies the cardinality limits to one agent's rows.
pub struct LimitedDictionary<'a> {
    dictionary: &'a Dictionary,
    agent_id: u32,
    minute: u32,
}

impl Dictionary {
    /// Returns a view for labeling one agent's rows. `minute` is the Unix time in minutes.
    pub fn for_rows(&self, agent_id: u32, minute: u32) -> LimitedDictionary<'_> {
        LimitedDictionary { dictionary: self, agent_id, minute }
    }

    /// What the third-party telemetry of an agent has just exceeded a limit with. The agent has responded to
    /// the sender by then, so it can only warn of that in later responses.
    pub fn recent_overflows(&self, agent_id: u32, minute: u32) -> Vec<Overflow> {
        let usage = self.inner.cardinality.lock();
        let all = usage.overflows.get(&agent_id).into_iter().flatten();
        all.filter(|(at, _)| minute.abs_diff(*at) <= OVERFLOW_MINUTES).map(|(_, it)| it.clone()).collect()
    }

    /// The limits that were exceeded in the hour before `minute`, most rejections first.
    pub fn limits_reached(&self, minute: u32) -> Vec<LimitReached> {
        let usage = self.inner.cardinality.lock();
        let recent = usage.counters.iter().filter(|(_, counter)| counter.has_rejected_recently(minute));
        let mut reached: Vec<_> = recent
            .map(|(&(agent_id, kind, scope), counter)| LimitReached {
                agent_id,
                scope,
                service: counter.service.clone(),
                kind,
                rejected: counter.rejected,
            })
            .collect();
        reached.sort_unstable_by_key(|reached| std::cmp::Reverse(reached.rejected));
        reached
    }
}

impl LimitedDictionary<'_> {
    /// Gives IDs to values of third-party telemetry ahead of their rows, each with the name of its service.
    /// Returns the position of the first that is over a limit. Blocks like [`Dictionary::ids`].
    pub fn admit(&self, values: &[(Kind, &str, &str)]) -> Result<Option<usize>, Error> {
        let wanted = Vec::from_iter(values.iter().map(|&(kind, value, _)| (kind, value)));
        let uses = values.iter().map(|&(_, _, service)| Source::Reported(service)).enumerate();
        let ids = self.ids_in_rows(&wanted, uses)?;
        Ok(wanted.iter().zip(ids).position(|(&(kind, value), id)| {
            value != OTHER && self.dictionary.lookup(kind, OTHER) == Some(id)
        }))
    }

    /// Replaces the values over the limit with [`OTHER`], and returns what was charged for the others. `uses`
    /// is sorted. A value in the rows of several services is admitted if any of them is within its limits.
    fn restrict<'s>(
        &self,
        wanted: &mut [(Kind, &str)],
        uses: &[(usize, Source<'s>)],
    ) -> Vec<(Kind, Source<'s>)> {
        let Self { dictionary: Dictionary { inner }, agent_id, minute } = *self;
        let mut usage = inner.cardinality.lock();
        usage.advance_to(minute);
        let mut capacities: HashMap<Kind, usize> = HashMap::new();
        let (mut charged, mut overflows) = (Vec::new(), HashMap::new());
        for uses in uses.chunk_by(|one, other| one.0 == other.0) {
            let (kind, name) = &mut wanted[uses[0].0];
            let (kind, shard) = (*kind, inner.shard(*kind));
            let capacity = capacities.entry(kind).or_insert_with(|| {
                let names = shard.ids.read().unwrap_or_else(PoisonError::into_inner).len();
                (inner.config.names_max / 2).saturating_sub(names)
            });
            let sources = || uses.iter().map(|(_, source)| *source);
            if *capacity > 0
                && let Some(source) =
                    sources().find(|source| usage.exhausted(agent_id, kind, *source).is_none())
            {
                *capacity -= 1;
                usage.charge(agent_id, kind, source, 1);
                charged.push((kind, source));
            } else if !usage.is_recurring(kind, truncated(name).as_ref(), minute)
                || !usage.admit_recurring(agent_id, kind, minute)
            {
                shard.overflowed.fetch_add(1, Ordering::Relaxed);
                sources().for_each(|source| usage.record_rejection(agent_id, kind, source, minute));
                for source in sources() {
                    if let Source::Reported(service) = source {
                        overflows.insert(service, (kind, *name));
                    }
                }
                *name = OTHER;
            }
        }
        for (service, (kind, value)) in overflows {
            let (value, service) = (truncated(value).into_owned(), truncated(service).into_owned());
            usage.record_overflow(agent_id, Overflow { kind, value, service }, minute);
        }
        charged
    }
}

impl IdResolver for LimitedDictionary<'_> {
    type Error = Error;

    fn ids(&self, wanted: &[(Kind, &str)]) -> Result<Vec<u32>, Error> {
        self.ids_in_rows(wanted, (0..wanted.len()).map(|at| (at, Source::Sender)))
    }

    fn ids_in_rows<'s>(
        &self,
        wanted: &[(Kind, &str)],
        uses: impl Iterator<Item = (usize, Source<'s>)>,
    ) -> Result<Vec<u32>, Error> {
        let (ids, missing) = self.dictionary.known(wanted);
        if missing.is_empty() {
            return Ok(ids);
        }
        let is_new =
            |at: usize| ids[at] == 0 && is_limited(wanted[at].0) && !["", OTHER].contains(&wanted[at].1);
        let mut uses: Vec<_> = uses.filter(|(at, _)| is_new(*at)).collect();
        uses.sort_unstable();
        uses.dedup();
        let mut wanted = wanted.to_vec();
        let charged = self.restrict(&mut wanted, &uses);
        // Rows that must wait for IDs are retried, and must not be charged each time.
        self.dictionary.ids(&wanted).inspect_err(|_| {
            let mut usage = self.dictionary.inner.cardinality.lock();
            charged.into_iter().for_each(|(kind, source)| usage.charge(self.agent_id, kind, source, -1));
        })
    }

    fn existing_id(&self, kind: Kind, name: &str) -> Option<u32> {
        self.dictionary.lookup(kind, name)
    }

    fn may_exist(&self, kind: Kind, id: u32) -> bool {
        self.dictionary.may_exist(kind, id)
    }
}
