//! Fills the gap of a restarted agent on a link that always has requests in flight.
//!
//! Such a link has no exact cut. A cut between any two seconds misses or repeats the requests that are in
//! flight at that moment, but those are far fewer than the gap's. Between hosts with clock skew, a lull in
//! the traffic looks like a gap, so only gaps that an agent has reported are filled this way.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Range,
};

use metaflow_schema::tables::{
    PROCESS_EVENT,
    process::{AGENT_CRASH, AGENT_RESTART},
};
use serde::Deserialize;

use super::{APART_SECONDS, Bucket, Observation, Side, index};
use crate::{
    sql::{table_name, within},
    store::Row,
};

/// 20 requests and their responses in a second. A slower link lacks exact cuts only if its sides stamp a
/// request so far apart that the error of a cut would approach the size of a gap.
const BUSY_AMOUNT_MIN: u64 = 40;
/// An agent ends its gap when it first captures packets, and may attach its eBPF programs later.
const ATTACH_SECONDS: u32 = 10;
/// Bounds the memory for an agent in a crash loop.
const GAPS_PER_AGENT_MAX: usize = 16;

/// The gaps that agents have reported, in Unix seconds by agent ID.
#[derive(Debug, Clone, Default)]
pub struct Restarts(HashMap<u32, Vec<Range<u32>>>);

/// A row of [`Restarts::select`].
#[derive(Row, Deserialize)]
pub(crate) struct Restart {
    agent_id: u32,
    end: u32,
    seconds: u32,
}

/// Those of one pool's agents, with their side.
pub(super) struct Gaps(Vec<(Side, Range<u32>)>);

impl Restarts {
    /// A statement for the gaps that end in or soon after a range.
    pub fn select(range: &Range<u32>) -> String {
        format!(
            "SELECT agent_id, toUInt32(time) AS end, toUInt32(intDiv(duration, 1000000)) AS seconds FROM {} \
             PREWHERE event_type IN ('{AGENT_RESTART}', '{AGENT_CRASH}') WHERE {} \
             ORDER BY end DESC LIMIT {GAPS_PER_AGENT_MAX} BY agent_id",
            table_name(&PROCESS_EVENT),
            within(&(range.start..range.end.saturating_add(APART_SECONDS))),
        )
    }

    pub(crate) fn add(&mut self, Restart { agent_id, end, seconds }: Restart) {
        self.insert(agent_id, end.saturating_sub(seconds)..end);
    }

    /// The IDs of the agents that have any.
    pub fn agents(&self) -> BTreeSet<u64> {
        self.0.keys().copied().map(u64::from).collect()
    }

    pub(super) fn insert(&mut self, agent: u32, gap: Range<u32>) {
        self.0.entry(agent).or_default().push(gap.start..gap.end.saturating_add(ATTACH_SECONDS));
    }

    pub(super) fn of(&self, pool: &[&Observation]) -> Gaps {
        let restarted = pool.iter().filter(|it| self.0.contains_key(&it.agent));
        let agents: BTreeSet<_> = restarted.map(|it| (it.side, it.agent)).collect();
        let gaps = |(side, agent)| self.0[&agent].iter().map(move |gap| (side, gap.clone()));
        Gaps(agents.into_iter().flat_map(gaps).collect())
    }
}

impl Gaps {
    /// Divides a span whose `winner` may have gaps into parts, each with the side that counts there.
    pub(super) fn divide<'a>(&self, span: &'a [Bucket], winner: Side) -> Vec<(&'a [Bucket], Side)> {
        // While a forwarding host restarts, the link that leads to it has these requests.
        let may_fill = !self.0.is_empty() && !span.iter().any(|it| it.is_relayed);
        let other = match winner {
            Side::Client if may_fill => Side::Server,
            Side::Server if may_fill => Side::Client,
            _ => return vec![(span, winner)],
        };
        let around = |at: usize| at.saturating_sub(1)..span.len().min(at + 2);
        let total =
            |range: Range<usize>, side| span[range].iter().map(|it| u128::from(amount(it, side))).sum();
        let surplus =
            |range: Range<usize>| u128::saturating_sub(total(range.clone(), other), total(range, winner));
        let abandoned: u128 = span.iter().map(|it| u128::from(it.abandoned.max(0).unsigned_abs())).sum();
        // Sampled requests may be reported a second late, so the adjacent seconds must not make up for it.
        let is_missing = |at: usize| {
            let expected = amount(&span[at], other);
            // While the client's agent reports, a surplus may be the requests that the client gave up on.
            let late =
                if winner == Side::Client && amount(&span[at], winner) > 0 { 2 * abandoned } else { 0 };
            expected >= BUSY_AMOUNT_MIN
                && surplus(at..at + 1).min(surplus(around(at))) > u128::from(expected / 2) + late
                && self.0.iter().any(|(side, gap)| *side == winner && gap.contains(&span[at].second))
        };
        // A gap starts and ends within a second.
        let side_at = |at| if surplus(at..at + 1) > 0 && around(at).any(is_missing) { other } else { winner };
        let (sides, mut rest) = (Vec::from_iter((0..span.len()).map(side_at)), span);
        let part = |run: &[Side]| {
            let part;
            (part, rest) = rest.split_at(run.len());
            (part, run[0])
        };
        sides.chunk_by(Side::eq).map(part).collect()
    }
}

/// A request that only its client has given up on lacks a response there, but is not missing.
fn amount(bucket: &Bucket, side: Side) -> u64 {
    let abandoned = if side == Side::Client { bucket.abandoned.max(0) } else { 0 };
    bucket.amounts[index(side)].saturating_add_signed(abandoned)
}
