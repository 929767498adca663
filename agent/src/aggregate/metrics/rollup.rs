//! Aggregates values by key per second and per minute, with a cardinality limit.

use std::{collections::BTreeMap, hash::Hash};

use metaflow_schema::tables::sides::BOUNDARY_SECONDS;
use rustc_hash::FxHashMap;

/// Maximum seconds (and minutes) open at once. More means that traffic timestamps are jumping, and the oldest
/// intervals are then flushed early.
const OPEN_INTERVALS_MAX: usize = 128;

/// An interval with this many times the detailed keys is flushed early, and continues with new rows. Merging
/// its servers instead would keep their rows from being matched with those of other hosts.
const FULL_FACTOR: usize = 3;

/// The seconds at which the parts of a minute start and end. Each part is flushed when it ends, so that a
/// killed agent loses at most one. Queries need the short ones to compare hosts at minute boundaries.
const MINUTE_PARTS: [u32; 6] = [0, BOUNDARY_SECONDS, 20, 40, 60 - BOUNDARY_SECONDS, 60];

/// A key that can drop dimensions when an interval has too many keys.
pub(in crate::aggregate) trait Key: Eq + Hash + Clone {
    /// Level 1 drops strings, and level 2 also the client.
    fn collapsed(&self, level: u8) -> Self;
}

/// Sums, counts and maxima.
pub(in crate::aggregate) trait Value: Default + Clone {
    fn merge(&mut self, other: &Self);
    /// The value's contribution to the per-minute row.
    fn for_minute(&self) -> Self;
}

/// The length of a flushed interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::aggregate) enum Interval {
    Second,
    Minute,
}

impl Interval {
    /// The `time` and `start_second` of rows that start at this second.
    pub(in crate::aggregate) fn split(self, start: u32) -> (u32, u32) {
        let second = if self == Self::Minute { start % 60 } else { 0 };
        (start - second, second)
    }
}

pub(in crate::aggregate) type Keys<K, V> = FxHashMap<K, V>;

#[derive(Debug)]
pub(in crate::aggregate) struct Rollup<K, V> {
    seconds: BTreeMap<u32, Keys<K, V>>,
    /// Parts of minutes, by their first second.
    minutes: BTreeMap<u32, Keys<K, V>>,
    keys_max: usize,
    /// Updates that went to a less detailed key.
    pub(in crate::aggregate) collapsed: u64,
}

impl<K: Key, V: Value> Rollup<K, V> {
    pub(in crate::aggregate) fn new(keys_max: usize) -> Self {
        Self { seconds: BTreeMap::new(), minutes: BTreeMap::new(), keys_max, collapsed: 0 }
    }

    pub(in crate::aggregate) fn add(&mut self, second: u32, key: K, value: &V) {
        let keys = self.seconds.entry(second).or_default();
        self.collapsed += u64::from(merge_bounded(keys, key, value, self.keys_max));
    }

    pub(in crate::aggregate) fn is_empty(&self) -> bool {
        self.seconds.is_empty() && self.minutes.is_empty()
    }

    /// Flushes the intervals that end at or before `until` or are full, and the oldest ones if too many are
    /// open.
    pub(in crate::aggregate) fn flush(
        &mut self,
        until: u32,
        mut sink: impl FnMut(Interval, u32, Keys<K, V>),
    ) {
        let Self { seconds, minutes, keys_max, collapsed } = self;
        let full = *keys_max * FULL_FACTOR;
        for (time, keys) in take_due(seconds, full, |time| time < until) {
            let minute = minutes.entry(minute_part(time).0).or_default();
            for (key, value) in &keys {
                *collapsed += u64::from(merge_bounded(minute, key.clone(), &value.for_minute(), *keys_max));
            }
            sink(Interval::Second, time, keys);
        }
        for (time, keys) in take_due(minutes, full, |time| minute_part(time).1 <= until) {
            sink(Interval::Minute, time, keys);
        }
    }
}

fn take_due<K, V>(
    intervals: &mut BTreeMap<u32, Keys<K, V>>,
    full: usize,
    has_ended: impl Fn(u32) -> bool,
) -> impl Iterator<Item = (u32, Keys<K, V>)> {
    let mut open = intervals.len();
    intervals.extract_if(.., move |time, keys| {
        let is_due = has_ended(*time) || keys.len() >= full || open > OPEN_INTERVALS_MAX;
        open -= usize::from(is_due);
        is_due
    })
}

/// The start and the exclusive end of the part of a minute that contains a second.
pub(in crate::aggregate) fn minute_part(second: u32) -> (u32, u32) {
    let next = MINUTE_PARTS.partition_point(|start| *start <= second % 60);
    let minute = second / 60 * 60;
    (minute + MINUTE_PARTS[next - 1], minute.saturating_add(MINUTE_PARTS[next]))
}

/// Merges a value into its key, or into a less detailed key if there are too many. Returns whether dimensions
/// were dropped.
fn merge_bounded<K: Key, V: Value>(keys: &mut Keys<K, V>, key: K, value: &V, keys_max: usize) -> bool {
    if let Some(sum) = keys.get_mut(&key) {
        sum.merge(value);
        return false;
    }
    let level = u8::try_from((keys.len() / keys_max.max(1)).min(2)).unwrap_or(2);
    if level == 0 {
        keys.entry(key).or_default().merge(value);
        return false;
    }
    for level in 1..level {
        if let Some(sum) = keys.get_mut(&key.collapsed(level)) {
            sum.merge(value);
            return true;
        }
    }
    keys.entry(key.collapsed(level)).or_default().merge(value);
    true
}
