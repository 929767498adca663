//! Decides which rows are new to a tail.
//!
//! A row's own time cannot tell, so tails follow the IDs of inserts. An ID is taken when its insert begins,
//! and inserts become visible in any order. So a [`Cursor`] is a time before which all have ended, and the
//! set of the later ones that have been read. It names no node or server, and is valid on all of them.

use std::{collections::BTreeSet, fmt, str::FromStr};

use metaflow_schema::{
    Table,
    tables::telemetry::{INSERT_HASH_BITS, INSERT_ID},
};

use crate::{
    error::Error,
    request::ROWS_MAX,
    selection::{Aggregate, Operator, Predicate, Selection, TimeRange, field},
};

/// How long after the time in its ID an insert may become visible. Writers wait 150 s for one at most.
const VISIBILITY_DELAY_MS: u64 = 180_000;
/// Inserts that a cursor remembers, in about 8 bytes each. Beyond that, it waits for less time.
const SEEN_MAX: usize = 50_000;
/// Inserts that one statement names. Further ones are left to the next poll.
const NAMED_MAX: usize = 5_000;

/// An insert's ID, and the first and last Unix second of its rows.
pub type Listed = (u64, u64, u64);

/// The inserts that a tail has read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    /// All with a lower ID.
    since: u64,
    seen: BTreeSet<u64>,
}

/// One poll of a tail, before its inserts have been listed.
#[derive(Debug, Clone)]
pub struct Poll {
    cursor: Cursor,
    is_first: bool,
    /// All inserts with a lower ID have ended.
    settled: u64,
}

/// The rows that a poll reads.
#[derive(Debug, Clone)]
pub struct Inserts {
    pub filter: Predicate,
    /// Their first and last Unix second. `None` in the first poll, which has all rows stored so far.
    pub seconds: Option<(u64, u64)>,
}

impl Poll {
    pub fn new(cursor: Option<Cursor>, now_ms: u64) -> Self {
        let settled = now_ms.saturating_sub(VISIBILITY_DELAY_MS) << INSERT_HASH_BITS;
        let is_first = cursor.is_none();
        Self { cursor: cursor.unwrap_or(Cursor { since: settled, seen: BTreeSet::new() }), is_first, settled }
    }

    /// Selects a [`Listed`] for each insert that may be new. The tail's own filter is left out, so that it
    /// runs on each row only once.
    pub fn listing(&self, table: &Table) -> Selection {
        let limit = if self.is_first { ROWS_MAX } else { (self.cursor.seen.len() + NAMED_MAX) as u64 };
        Selection::new(table.family)
            .filter(field(INSERT_ID).compare(Operator::GreaterEqual, self.cursor.since))
            .group_by([field(INSERT_ID)])
            .select([Aggregate::Min("time".into()), Aggregate::Max("time".into())])
            .order_by(field(INSERT_ID))
            .limit(limit)
    }

    /// Returns what to read, if anything, and the cursor after that. A listing that lacks a shard is not
    /// `is_complete`, and the cursor then waits for that shard's inserts.
    pub fn advance(self, mut listed: Vec<Listed>, is_complete: bool) -> (Option<Inserts>, Cursor) {
        let Self { cursor: Cursor { mut since, mut seen }, is_first, mut settled } = self;
        listed.retain(|(id, ..)| !seen.contains(id));
        if !is_first && listed.len() >= NAMED_MAX {
            listed.truncate(NAMED_MAX);
            settled = settled.min(listed[NAMED_MAX - 1].0);
        }
        let ids = Vec::from_iter(listed.iter().map(|(id, ..)| *id));
        let inserts = if is_first {
            // An insert that ends after the listing is left to the next poll.
            let (older, named) = ids.split_at(ids.len().saturating_sub(NAMED_MAX));
            let earlier = field(INSERT_ID).compare(Operator::Less, older.last().map_or(since, |id| id + 1));
            let named = (!named.is_empty()).then(|| field(INSERT_ID).is_in(named.iter().copied()));
            Some(Inserts {
                filter: Predicate::Any([earlier].into_iter().chain(named).collect()),
                seconds: None,
            })
        } else {
            let first = listed.iter().map(|(_, first, _)| *first).min();
            let seconds = first.zip(listed.iter().map(|(.., last)| *last).max());
            seconds.map(|_| Inserts { filter: field(INSERT_ID).is_in(ids.iter().copied()), seconds })
        };
        seen.extend(ids);
        if is_complete {
            since = since.max(settled);
        }
        since = seen.iter().nth_back(SEEN_MAX).map_or(since, |id| since.max(id.saturating_add(1)));
        (inserts, Cursor { since, seen: seen.split_off(&since) })
    }
}

impl Inserts {
    /// Limits a selection to these rows.
    pub fn restrict(&self, selection: Selection) -> Selection {
        let range = self.seconds.map_or(selection.range, |(first, last)| TimeRange::between(first, last));
        selection.range(range).filter(self.filter.clone())
    }
}

/// The differences between successive IDs, in hexadecimal.
impl fmt::Display for Cursor {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:x}", self.since)?;
        let earlier = [&self.since].into_iter().chain(&self.seen);
        self.seen.iter().zip(earlier).try_for_each(|(id, earlier)| write!(out, ".{:x}", id - earlier))
    }
}

impl FromStr for Cursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid = || Error::new("the cursor is not one that a tail has returned");
        let mut steps = text.split('.').map(|step| u64::from_str_radix(step, 16).ok());
        let since = steps.next().flatten().ok_or_else(invalid)?;
        let mut seen = BTreeSet::new();
        for (count, step) in steps.enumerate() {
            let id = step.and_then(|step| step.checked_add(seen.last().copied().unwrap_or(since)));
            seen.insert(id.filter(|_| count < SEEN_MAX).ok_or_else(invalid)?);
        }
        Ok(Self { since, seen })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_800_000_000;

    /// Polls a store whose visible inserts began at these seconds after [`START`], and returns the new ones.
    fn poll(cursor: &mut Option<Cursor>, now: u64, visible: &[u64], is_complete: bool) -> Vec<u64> {
        let id = |second: u64| ((START + second) * 1_000) << INSERT_HASH_BITS;
        let poll = Poll::new(cursor.take(), (START + now) * 1_000);
        let listed = visible.iter().map(|second| (id(*second), 0, 0)).filter(|it| it.0 >= poll.cursor.since);
        let listed = listed.take(poll.listing(&metaflow_schema::tables::LOGS).limit as usize).collect();
        let (inserts, next) = poll.advance(listed, is_complete);
        *cursor = Some(next.to_string().parse().unwrap());
        assert_eq!(cursor.as_ref(), Some(&next));
        let Some(Inserts { filter: Predicate::Compare(_, relations), .. }) = inserts else { return vec![] };
        let literal = |second| crate::selection::Literal::from(id(second)).into();
        let mut named = relations[0].values.iter().peekable();
        visible.iter().copied().filter(|second| named.next_if_eq(&&literal(*second)).is_some()).collect()
    }

    #[test]
    fn inserts_that_end_out_of_order_are_read_once() {
        let cursor = &mut None;
        poll(cursor, 10, &[5], true);
        assert_eq!(poll(cursor, 30, &[5, 20], true), [20]);
        assert_eq!(poll(cursor, 160, &[5, 8, 20], true), [8]);
        assert!(poll(cursor, 900, &[5, 8, 20], true).is_empty());
        assert!(cursor.as_ref().unwrap().seen.is_empty());
    }

    #[test]
    fn a_shard_that_was_missing_for_an_hour_is_caught_up_without_repeats() {
        let cursor = &mut None;
        poll(cursor, 10, &[5, 6], true);
        assert_eq!(poll(cursor, 3_600, &[5, 100], false), [100]);
        assert_eq!(poll(cursor, 3_601, &[5, 6, 50, 100], true), [50]);
    }

    #[test]
    fn a_long_pause_is_caught_up_in_several_polls() {
        let cursor = &mut None;
        poll(cursor, 0, &[], true);
        let visible = Vec::from_iter(1..12_000);
        assert_eq!([(); 4].map(|()| poll(cursor, 86_400, &visible, true)).concat(), visible);
    }

    #[test]
    fn other_text_is_no_cursor() {
        for text in ["", "x", "1..2", "ffffffffffffffff.1", &format!("1{}", ".1".repeat(SEEN_MAX + 1))] {
            assert!(text.parse::<Cursor>().is_err(), "{text}");
        }
    }
}
