//! Finds the rows that nodes have received, but not stored. Without a word on them, queries would show a
//! lull.

use std::ops::Range;

use metaflow_query::format_time;

use crate::cluster::membership::{Member, View};

/// Nodes normally store rows within this time.
const LAG_SECONDS_MAX: i64 = 15;
/// A longer lag is reported as this long.
const MEASURED_LAG_SECONDS_MAX: i64 = 290;
/// A row is at most this much older than its batch: per-minute rows have the time of their minute's start.
const ROW_AGE_SECONDS_MAX: i64 = 90;
/// Agents have moved on from a dead node after this time.
const FAILOVER_SECONDS: i64 = 60;

/// A note if a running node is behind with rows of these Unix seconds.
pub(crate) fn delayed(view: &View, read: &Range<i64>, now: i64) -> Option<String> {
    let slowest = view.live().max_by_key(|member| lag_seconds(member))?;
    let (name, lag) = (&slowest.metadata.name, lag_seconds(slowest));
    (lag > LAG_SECONDS_MAX && read.end > first_waiting(slowest, now))
        .then(|| format!("storage is {lag} s behind on node {name}, so the latest figures are too low"))
}

/// A warning if rows of these Unix seconds may wait for a dead node. Agents resend a batch only to the shard
/// that they first sent it to, so it stays in their spools if that has no other node.
pub(crate) fn stranded(view: &View, read: &Range<i64>) -> Option<String> {
    let left_with_rows = view.members.iter().filter(|it| !it.live && it.metadata.load.store_lag_ms > 0);
    view.dead().chain(left_with_rows).find_map(|dead| {
        let own = &dead.metadata;
        let death = i64::try_from(own.clock_ms / 1_000).ok().filter(|it| *it > 0)?;
        if own.store.is_empty() || view.live().any(|it| it.metadata.store == own.store) {
            return None;
        }
        let can_move = view.live().any(|it| it.metadata.region == own.region);
        let (start, end) =
            (first_waiting(dead, death), if can_move { death + FAILOVER_SECONDS } else { i64::MAX });
        (read.start < end && read.end > start).then(|| {
            format!(
                "node {} has been gone since {} UTC and its shard has no other, so rows that it had not \
                 stored may wait in the agents' spools",
                own.name,
                format_time(death * 1_000_000, None).unwrap_or_default(),
            )
        })
    })
}

fn lag_seconds(member: &Member) -> i64 {
    i64::try_from(member.metadata.load.store_lag_ms / 1_000).unwrap_or(i64::MAX)
}

/// The first Unix second that a member's waiting rows may have, if it reported its lag at `time`.
fn first_waiting(member: &Member, time: i64) -> i64 {
    match lag_seconds(member) {
        MEASURED_LAG_SECONDS_MAX.. => 0,
        lag => time - lag - ROW_AGE_SECONDS_MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::{Load, NodeMetadata, State};

    const NOW: i64 = 10_000;

    /// Each node has a store and a lag in seconds. The last one died at `NOW` unless all are live.
    fn view(nodes: &[(&str, u64)], are_all_live: bool) -> View {
        let member = |(at, (store, lag)): (usize, &(&str, u64))| Member {
            node_id: at as u16,
            gossip: ([127, 0, 0, 1], 1).into(),
            generation: 1,
            metadata: NodeMetadata {
                name: format!("n{at}"),
                store: (*store).to_owned(),
                state: State::Ready,
                load: Load { store_lag_ms: lag * 1_000, ..Load::default() },
                clock_ms: NOW as u64 * 1_000,
                ..NodeMetadata::default()
            },
            live: are_all_live || at + 1 < nodes.len(),
            ready_since: None,
            flaps: 0,
            skew_ms: None,
        };
        let members = nodes.iter().enumerate().map(member).collect();
        View { cluster: String::new(), own: 0, members, duplicates: vec![] }
    }

    #[test]
    fn a_lag_is_reported_for_the_ranges_that_it_affects() {
        let note = |lag, end| delayed(&view(&[("a", 0), ("a", lag)], true), &(0..end), NOW);
        assert!(note(60, NOW - 100).unwrap().contains("60 s behind on node n1"));
        assert_eq!([note(5, NOW), note(60, NOW - 600)], [None, None]);
        assert!(note(295, NOW - 3_600).is_some(), "the lag may be much longer than it was measured");
    }

    #[test]
    fn rows_are_stranded_only_if_the_shard_has_no_other_node() {
        let is_stranded = |store, read| stranded(&view(&[("a", 0), (store, 55)], false), &read).is_some();
        assert!(is_stranded("b", NOW - 60..NOW));
        assert!(!is_stranded("a", NOW - 60..NOW));
        for (lag, expected) in [(0, false), (55, true)] {
            let mut left = view(&[("a", 0), ("b", lag)], false);
            left.members[1].metadata.state = State::Drained;
            assert_eq!(stranded(&left, &(0..NOW)).is_some(), expected);
        }
        assert!(!is_stranded("b", 0..NOW - 600) && !is_stranded("b", NOW + 600..i64::MAX));
    }
}
