//! Cardinality limit: which new tag values an agent's rows may introduce.
//!
//! Clients choose the path and domain of a request. A scanner that requests a million paths would fill the
//! kind ([`Config::names_max`](super::Config)), and new services on all hosts would become `(other)` from
//! then on. So a new value in a row gets an ID only if
//! * its agent has introduced fewer than [`NEW_VALUES_PER_HOUR`] values this hour and the kind is less than
//!   half full, or
//! * the same value was seen at least [`RECURRENCE_MINUTES`] minutes ago. Real endpoints recur; a scanner's
//!   guesses do not.
//!
//! All other values become [`OTHER`]. One-off values can therefore fill at most half of a kind, and a value
//! in real use gets an ID within minutes, even on the host being scanned.
//!
//! This state is lost on restart, which at worst admits another [`NEW_VALUES_PER_HOUR`] values.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::{Mutex, MutexGuard, PoisonError, atomic::Ordering},
};

use metaflow_schema::enums::Kind;

use super::{Dictionary, Error, OTHER, is_limited, truncated};
use crate::metadata::ids::IdResolver;

/// New values allowed per agent per hour. Even a newly added host rarely has this many.
const NEW_VALUES_PER_HOUR: u32 = 1_000;
/// Minutes before a value counts as recurring. A single request appears in both the per-second rows and the
/// per-minute rows, which arrive a minute or two later.
const RECURRENCE_MINUTES: u64 = 5;
/// Slots for tracking rejected values (2 MiB). A value that finds no free slot tries again each time it is
/// seen, so one in real use soon gets a slot, even next to a scanner that sends thousands of values per
/// second.
const REJECTED_SLOTS: usize = 1 << 18;
/// The low bits of a rejected-value slot hold the minute; the rest hold the value's hash.
const MINUTE_BITS: u64 = (1 << 24) - 1;

/// Tracks the new values from agents. Bounded by the number of agents and by [`REJECTED_SLOTS`].
#[derive(Default)]
pub(super) struct CardinalityLimiter {
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    hour: u64,
    /// New values this hour, by agent.
    new: HashMap<u32, u32>,
    /// When each rejected value was first seen. A value's hash picks its slot, which it keeps until it has
    /// had a chance to recur. Empty until the first rejection.
    rejected: Vec<u64>,
}

impl CardinalityLimiter {
    fn lock(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Usage {
    fn advance_to(&mut self, minute: u64) {
        if self.hour != minute / 60 {
            self.hour = minute / 60;
            self.new.clear();
        }
    }

    /// Whether a value was first seen long enough ago to count as recurring. Records the first sighting.
    fn is_recurring(&mut self, kind: Kind, name: &str, minute: u64) -> bool {
        self.rejected.resize(REJECTED_SLOTS, 0);
        let mut hasher = DefaultHasher::new();
        (kind as u8, name).hash(&mut hasher);
        let hash = hasher.finish();
        let entry = &mut self.rejected[hash as usize % REJECTED_SLOTS];
        let again_at = (*entry & MINUTE_BITS) + RECURRENCE_MINUTES;
        if *entry & !MINUTE_BITS == hash & !MINUTE_BITS {
            return minute >= again_at;
        }
        if *entry == 0 || minute > again_at {
            *entry = hash & !MINUTE_BITS | minute & MINUTE_BITS;
        }
        false
    }
}

/// A view of the dictionary that applies one agent's cardinality limit.
pub struct LimitedDictionary<'a> {
    dictionary: &'a Dictionary,
    agent_id: u32,
    minute: u64,
}

impl Dictionary {
    /// Returns a view for labeling one agent's rows. `minute` counts from any fixed point in the past.
    pub fn for_rows(&self, agent_id: u32, minute: u64) -> LimitedDictionary<'_> {
        LimitedDictionary { dictionary: self, agent_id, minute }
    }
}

impl LimitedDictionary<'_> {
    /// Replaces the values over the limit with [`OTHER`]. Returns the number of new values admitted.
    fn restrict(&self, wanted: &mut [(Kind, &str)], missing: &[usize]) -> u32 {
        let inner = &self.dictionary.inner;
        let half = inner.config.names_max / 2;
        let mut usage = inner.cardinality.lock();
        usage.advance_to(self.minute);
        let before = usage.new.get(&self.agent_id).copied().unwrap_or(0);
        let mut new = 0;
        for at in missing {
            let (kind, name) = wanted[*at];
            if !is_limited(kind) || name == OTHER {
                continue;
            }
            let shard = inner.shard(kind);
            let names = || shard.ids.read().unwrap_or_else(PoisonError::into_inner).len();
            if before + new < NEW_VALUES_PER_HOUR && names() + (new as usize) < half {
                new += 1;
            } else if !usage.is_recurring(kind, truncated(name).as_ref(), self.minute) {
                shard.overflowed.fetch_add(1, Ordering::Relaxed);
                wanted[*at].1 = OTHER;
            }
        }
        new
    }
}

impl IdResolver for LimitedDictionary<'_> {
    type Error = Error;

    fn ids(&self, wanted: &[(Kind, &str)]) -> Result<Vec<u32>, Error> {
        let (ids, missing) = self.dictionary.known(wanted);
        if missing.is_empty() {
            return Ok(ids);
        }
        let mut wanted = wanted.to_vec();
        let new = self.restrict(&mut wanted, &missing);
        let ids = self.dictionary.ids(&wanted)?;
        // Count only on success, because rows that must wait for IDs are retried.
        if new > 0 {
            *self.dictionary.inner.cardinality.lock().new.entry(self.agent_id).or_default() += new;
        }
        Ok(ids)
    }

    fn may_exist(&self, kind: Kind, id: u32) -> bool {
        self.dictionary.may_exist(kind, id)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::{
        super::{Config, NodeId},
        *,
    };
    use crate::local_state::{Disk, Memory};

    const KIND: Kind = Kind::Endpoint;

    fn open(names_max: usize) -> Dictionary {
        let config = Config { names_max, ..Config::new(NodeId::new(7).unwrap()) };
        Dictionary::open(Disk::in_memory(&Memory::default()), config, &HashMap::new()).unwrap()
    }

    fn ids_for(dictionary: &Dictionary, agent_id: u32, minute: u64, names: &[String]) -> Vec<u32> {
        let wanted: Vec<_> = names.iter().map(|name| (KIND, name.as_str())).collect();
        dictionary.for_rows(agent_id, minute).ids(&wanted).unwrap()
    }

    fn names(of: &str, count: usize) -> Vec<String> {
        (0..count).map(|name| format!("{of}{name}")).collect()
    }

    #[test]
    fn scanner_exhausts_only_its_own_limit() {
        let dictionary = open(1_000_000);
        let scanned = ids_for(&dictionary, 1, 0, &names("/guess/", 50_000));
        let other = dictionary.lookup(KIND, OTHER).unwrap();
        assert_eq!(scanned.iter().filter(|id| **id != other).count(), NEW_VALUES_PER_HOUR as usize);
        let honest = ids_for(&dictionary, 2, 0, &names("/shop/", 100));
        assert!(!honest.contains(&other), "another host is not concerned");
        assert_eq!(ids_for(&dictionary, 1, 1, &names("/shop/", 100)), honest, "what is known stays known");
        let stats = dictionary.stats();
        assert_eq!((stats[0].names, stats[0].overflowed), (1_101, 49_000));
        let next_hour = ids_for(&dictionary, 1, 60, &names("/later/", 10));
        assert!(!next_hour.contains(&other), "there is a new allowance every hour");
    }

    #[test]
    fn recurring_value_gets_an_id_during_a_scan() {
        let dictionary = open(1_000_000);
        let used = names("/shop/", 20);
        let mut named = HashSet::new();
        for minute in 0..30 {
            ids_for(&dictionary, 1, minute, &names(&format!("/guess/{minute}/"), 5_000));
            let ids = ids_for(&dictionary, 1, minute, &used);
            let other = dictionary.lookup(KIND, OTHER).unwrap();
            named.extend(used.iter().zip(ids).filter(|(_, id)| *id != other).map(|(name, _)| name));
            assert!(
                minute >= RECURRENCE_MINUTES || named.is_empty(),
                "the rows of a minute do not count as again"
            );
        }
        assert_eq!(named.len(), used.len());
        assert!(dictionary.stats()[0].names < 1_100, "{:?}", dictionary.stats());
    }

    #[test]
    fn one_off_values_fill_at_most_half_of_a_kind() {
        let dictionary = open(10_000);
        for hour in 0..24 * 7 {
            ids_for(&dictionary, 1, hour * 60, &names(&format!("/guess/{hour}/"), 1_100));
        }
        let other = dictionary.lookup(KIND, OTHER).unwrap();
        assert!(dictionary.stats()[0].names <= 5_001, "{:?}", dictionary.stats());
        let used = names("/shop/", 1_000);
        let now = 24 * 7 * 60;
        assert!(ids_for(&dictionary, 2, now, &used).iter().all(|id| *id == other));
        // Values that share a slot get their IDs one after another.
        let unnamed = |minute: u64| {
            ids_for(&dictionary, 2, now + minute, &used).into_iter().filter(|id| *id == other).count()
        };
        assert!(unnamed(RECURRENCE_MINUTES) < 20, "a new service gets its names");
        let minutes = RECURRENCE_MINUTES..RECURRENCE_MINUTES * 5;
        assert_eq!(minutes.map(unnamed).collect::<Vec<_>>().last(), Some(&0));
    }
}
