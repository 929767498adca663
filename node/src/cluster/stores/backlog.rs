//! Finds the rows that nodes have received, but not stored. Without a word on them, queries would show a
//! lull.

use std::ops::Range;

use metaflow_actors::runtime::demand::UNREAD_AGE_MAX;
use metaflow_actors::store::regions::Topology;
use metaflow_api::cluster::MemberState;
use metaflow_query::format_time;

use crate::cluster::membership::{Member, NodeMetadata, View};

/// Nodes normally store rows within this time.
const LAG_SECONDS_MAX: i64 = 15;
/// After a longer outage, the WAL is likely to have batches that waited elsewhere before, or in an earlier
/// process. Their rows can have any time.
const RECENT_LAG_SECONDS_MAX: i64 = 290;
/// A row is at most this much older than the lag: per-minute rows have the time of their minute's start, and
/// the time for which nobody has read them is no lag.
pub(crate) const ROW_AGE_SECONDS_MAX: i64 = 90 + UNREAD_AGE_MAX.as_secs().cast_signed();
/// Agents have moved on from a dead node after this time.
const FAILOVER_SECONDS: i64 = 60;

/// A note if a running node is behind with rows of these Unix seconds.
pub(crate) fn delayed(view: &View, read: &Range<i64>, now: i64) -> Option<String> {
    let slowest = view.live().map(|member| &member.metadata).max_by_key(|node| lag_seconds(node))?;
    let (name, lag) = (&slowest.name, lag_seconds(slowest));
    (lag > LAG_SECONDS_MAX && read.end > first_waiting(slowest, now))
        .then(|| format!("storage is {lag} s behind on node {name}, so the latest data is incomplete"))
}

/// A warning if rows of these Unix seconds may wait for a node that is dead or has only just returned. Agents
/// resend a batch only to the shard that they first sent it to, so it stays in their spools if that has no
/// other node.
pub(crate) fn stranded(view: &View, topology: &Topology, read: &Range<i64>) -> Option<String> {
    stranded_by(view, view.members.iter().filter(|it| it.live || is_read(it, topology)), read)
}

/// Like [`stranded`], for the nodes that have left in an orderly way, which nothing else reports.
pub(super) fn stranded_by_leaving(view: &View, topology: &Topology) -> Option<String> {
    let left = view.members.iter().filter(|it| it.state() == MemberState::Left && is_read(it, topology));
    stranded_by(view, left, &(i64::MAX - 1..i64::MAX))
}

/// Whether queries read the member's shard. Nothing waits for one that was removed.
fn is_read(member: &Member, topology: &Topology) -> bool {
    topology.accounts_for(&member.metadata.shard(), &member.metadata.store)
}

fn stranded_by<'a>(
    view: &View,
    mut members: impl Iterator<Item = &'a Member>,
    read: &Range<i64>,
) -> Option<String> {
    members.find_map(|member| {
        let mut ended = member.before_restart.iter().chain((!member.live).then_some(&member.metadata));
        let last = ended.find(|last| {
            stranded_seconds(view, member, last).is_some_and(|it| read.start < it.end && read.end > it.start)
        })?;
        Some(format!(
            "node {} {} since {} UTC and its shard has no other, so rows that it had not stored may wait in \
             the agents' spools{}",
            last.name,
            if member.live { "has just returned after being gone" } else { "has been gone" },
            format_time(i64::try_from(last.clock_ms / 1_000).ok()? * 1_000_000, None).unwrap_or_default(),
            if member.live { "" } else { "; if it is gone for good, run metaflow ctl member remove" },
        ))
    })
}

/// The Unix seconds whose rows may wait since a process of the member ended. `last` is what that advertised.
fn stranded_seconds(view: &View, member: &Member, last: &NodeMetadata) -> Option<Range<i64>> {
    let death = i64::try_from(last.clock_ms / 1_000).ok().filter(|it| *it > 0)?;
    let others = || view.members.iter().filter(|it| it.node_id != member.node_id);
    let running =
        || others().filter(|it| it.live && it.before_restart.iter().all(NodeMetadata::has_stored_all));
    let can_move = running().any(|it| it.metadata.region == last.region);
    // In a rolling restart, the node that took over may already be the next to stop.
    let could_move = can_move || member.live && others().any(|it| it.metadata.region == last.region);
    let has_successor = last.store.is_empty() || running().any(|it| it.metadata.store == last.store);
    let end = if can_move { death + FAILOVER_SECONDS } else { i64::MAX };
    (!(has_successor || could_move && last.has_stored_all())).then(|| first_waiting(last, death)..end)
}

fn lag_seconds(node: &NodeMetadata) -> i64 {
    i64::try_from(node.load.store_lag_ms / 1_000).unwrap_or(i64::MAX)
}

/// The first Unix second that a node's waiting rows may have, if it reported its lag at `time`.
fn first_waiting(node: &NodeMetadata, time: i64) -> i64 {
    match lag_seconds(node) {
        RECENT_LAG_SECONDS_MAX.. => 0,
        lag => time - lag - ROW_AGE_SECONDS_MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::{Load, State};

    const NOW: i64 = 10_000;

    fn stranded(view: &View, read: &Range<i64>) -> Option<String> {
        stranded_by(view, view.members.iter(), read)
    }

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
            before_restart: vec![],
        };
        let members = nodes.iter().enumerate().map(member).collect();
        View { cluster: String::new(), own: 0, members, duplicates: vec![] }
    }

    #[test]
    fn a_region_whose_last_node_has_left_is_reported_until_its_store_is_removed() {
        let mut view = view(&[("a", 0), ("b", 0)], false);
        let last = &mut view.members[1].metadata;
        (last.state, last.region) = (State::Drained, "us".to_owned());
        for (origin, expected) in [("b", true), ("a", false)] {
            let mut topology = Topology::default();
            origin.clone_into(&mut topology.origin);
            assert_eq!(stranded_by_leaving(&view, &topology).is_some(), expected);
            assert_eq!(super::stranded(&view, &topology, &(0..NOW)).is_some(), expected);
        }
    }

    #[test]
    fn a_lag_is_reported_for_the_ranges_that_it_affects() {
        let note = |lag, end| delayed(&view(&[("a", 0), ("a", lag)], true), &(0..end), NOW);
        assert!(note(60, NOW - 200).unwrap().contains("60 s behind on node n1"));
        assert_eq!([note(5, NOW), note(60, NOW - 600)], [None, None]);
        assert!(note(295, NOW - 3_600).is_some(), "the rows may be much older than the lag");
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
            left.members[1].metadata.region = "without other nodes".to_owned();
            assert!(stranded(&left, &(0..NOW)).is_some());
        }
        assert!(!is_stranded("b", 0..NOW - 600) && !is_stranded("b", NOW + 600..i64::MAX));
    }

    #[test]
    fn rows_remain_stranded_while_a_restarted_node_catches_up() {
        for (store, expected) in [("a", false), ("b", true)] {
            let mut view = view(&[("a", 0), (store, 0)], true);
            view.members[1].before_restart = vec![view.members[1].metadata.clone()];
            assert_eq!(stranded(&view, &(0..NOW)).is_some(), expected);
        }
    }

    #[test]
    fn an_orderly_restart_strands_nothing_and_hides_no_later_crash() {
        let restarted = |store, at: usize| {
            let mut view = view(&[("a", 0), (store, 0)], false);
            let stopped = NodeMetadata { state: State::Drained, ..view.members[at].metadata.clone() };
            view.members[at].before_restart = vec![stopped];
            view
        };
        assert!(stranded(&restarted("b", 1), &(0..NOW)).is_some());
        let mut rolling = restarted("a", 0);
        rolling.members[1].metadata.state = State::Drained;
        assert_eq!(stranded(&rolling, &(0..NOW)), None);
    }
}
