//! A bounded in-memory list of this node's recent events, for `metaflow ctl events` and the debug bundle.
//!
//! An event is a state change that an operator may want to look up: when n2 died, who was rejected, when
//! ClickHouse was unreachable. Events are for humans; use a metric for anything that must be counted and log
//! output for anything that must be kept. Code that causes a change records it, and `node/change_events`
//! detects the rest.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

pub(crate) use metaflow_api::inspect::{Event, EventKind as Kind};

use crate::clock;

/// Number of events retained. This covers hours in a quiet cluster and minutes in a very unhealthy one.
const EVENTS_MAX: usize = 2_048;
/// Maximum length of the subject and message. Longer ones are truncated.
const TEXT_CHARS_MAX: usize = 400;

/// The node's events. Clones share the same list.
#[derive(Debug, Clone, Default)]
pub(crate) struct Events {
    ring: Arc<Mutex<Ring>>,
}

#[derive(Debug, Default)]
struct Ring {
    events: VecDeque<Event>,
    last: u64,
}

impl Events {
    /// Records an event, evicting the oldest one if the list is full.
    pub(crate) fn record(&self, kind: Kind, subject: impl Into<String>, text: impl Into<String>) {
        self.record_at(clock::milliseconds(), kind, subject.into(), text.into());
    }

    fn record_at(&self, time_ms: u64, kind: Kind, subject: String, text: String) {
        let (subject, text) = (truncate(subject), truncate(text));
        let mut ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        ring.last += 1;
        let event = Event { number: ring.last, time_ms, kind, subject, text };
        if ring.events.len() >= EVENTS_MAX {
            ring.events.pop_front();
        }
        ring.events.push_back(event);
    }

    /// Returns up to `events_max` of the most recent events numbered above `after`, oldest first. Also
    /// returns the latest event number of any kind, as the cursor for the next call.
    pub(crate) fn after(&self, after: u64, kind: Option<Kind>, events_max: usize) -> (Vec<Event>, u64) {
        let ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        // A cursor beyond the last event predates a restart, so all events are new.
        let after = if after > ring.last { 0 } else { after };
        let wanted = |event: &&Event| event.number > after && kind.is_none_or(|kind| event.kind == kind);
        let mut events: Vec<Event> =
            ring.events.iter().rev().filter(wanted).take(events_max).cloned().collect();
        events.reverse();
        (events, ring.last)
    }
}

fn truncate(text: String) -> String {
    match text.char_indices().nth(TEXT_CHARS_MAX) {
        Some((at, _)) => format!("{}...", &text[..at]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_events_are_kept_and_filtered_by_number_and_kind() {
        let events = Events::default();
        for number in 1..=EVENTS_MAX as u64 + 10 {
            let kind = if number.is_multiple_of(2) { Kind::Store } else { Kind::Member };
            events.record_at(number, kind, format!("n{number}"), "x".to_owned());
        }
        let last = EVENTS_MAX as u64 + 10;
        let (all, next) = events.after(0, None, usize::MAX);
        assert_eq!((all.len(), all[0].number, next), (EVENTS_MAX, 11, last));
        let (some, _) = events.after(last - 4, Some(Kind::Store), 10);
        assert_eq!(some.iter().map(|event| event.number).collect::<Vec<_>>(), [last - 2, last]);
        let (few, _) = events.after(0, None, 3);
        assert_eq!(few.iter().map(|event| event.number).collect::<Vec<_>>(), [last - 2, last - 1, last]);
        assert_eq!(events.after(last, None, 10), (vec![], last));
        assert_eq!(events.after(last + 5, None, 1).0.len(), 1, "a number of an earlier life");
    }

    #[test]
    fn long_strings_are_truncated_at_a_char_boundary() {
        let events = Events::default();
        events.record(Kind::Agent, "é".repeat(1000), "short");
        let (all, _) = events.after(0, None, 1);
        assert_eq!(all[0].subject.chars().count(), TEXT_CHARS_MAX + 3);
        assert_eq!(all[0].text, "short");
    }
}
