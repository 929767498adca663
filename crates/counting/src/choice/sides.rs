//! Chooses the side that counts, for each link and second.
//!
//! A link's timeline is cut into spans, and in each span one side counts: the preferred one, unless another
//! side observed more. The choice depends only on the stored rows, so it corrects itself when late rows
//! arrive.
//!
//! Hosts stamp one request at different times, so a cut between the two would count it twice or not at all.
//! The timeline is therefore cut only around spans that no request can leave:
//!
//! * *Matched*: both sides observed the same requests. The running difference between the sides' checksums
//!   has the same value before and after such a span, whatever the latency and clock skew.
//! * *One-sided*: no other side has a row within [`APART_SECONDS`].
//!
//! If both sides have a gap and no such span separates the gaps, the shorter one stays unfilled. A request
//! can only leave a matched span if its stamps are more than [`MATCHED_SECONDS_MIN`] apart and a gap overlaps
//! them.
//!
//! * A busy link may always have requests in flight. Its reported gaps are filled anyway ([`Restarts`]).
//! * A server may finish a request minutes after its client gave up. Around timeouts that only the client
//!   saw, the client is preferred and the timeline is not cut.
//! * NAT that no agent sees changes the client address. A server's clients that only one side knows are
//!   therefore compared as one pool, as are all its clients if a row may merge several. If NAT changes the
//!   server's address, [`Matches`] adds the links of the other address to that pool.
//! * A host that forwards a connection is between its client and server. It also acts as the preferred client
//!   of the link that it forwards to, so that the rows of that link do not count again.

mod pools;
mod restarts;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Range,
};

use metaflow_schema::tables::sides::BOUNDARY_SECONDS;

use super::{
    matches::{Matches, Observer},
    observations::{Comparison, Difference, Observation},
};
use crate::rules::{Side, copies::recorded_client};
use pools::pools;
use restarts::Gaps;
pub(crate) use restarts::Restart;
pub use restarts::Restarts;

/// How long after a client's timeout the server may still report the request.
pub const LATE_SECONDS: u32 = 600;
/// How far apart two sides may otherwise stamp one request, due to clock skew and delayed or lost responses.
pub const APART_SECONDS: u32 = 120;
/// A shorter matched span does not separate its neighbors.
const MATCHED_SECONDS_MIN: u32 = 5;
const SIDES: [Side; 3] = [Side::Client, Side::Server, Side::Between];

/// Seconds of one minute in which a side other than the preferred one counts for a link.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Departure {
    pub server: u64,
    pub client: u32,
    pub preferred: Side,
    pub winner: Side,
    /// Unix seconds.
    pub seconds: Range<u32>,
    /// It changes no count, and only informs the open minutes: of the side that continues on a link where
    /// they could not tell, which may be the preferred one.
    pub is_idle: bool,
}

/// What all sides observed of a pool in one bucket.
#[derive(Debug, Clone, Copy, Default)]
struct Bucket {
    second: u32,
    /// By [`Side`].
    amounts: [u64; 3],
    /// 0 if the preferred side and the rest agree.
    difference: u64,
    /// The client's failures, less the server's.
    abandoned: i64,
    is_relayed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SpanKind {
    Undecided,
    Matched,
    OneSided(Side),
}

/// Compares the sides in a range of whole minutes.
#[derive(Debug, Clone)]
pub struct Chooser<'a> {
    pub comparison: Comparison,
    /// Observations outside it may have no counterpart among those that were read.
    pub range: Range<u32>,
    pub restarts: &'a Restarts,
    pub matches: &'a Matches,
}

impl Departure {
    /// The start of its minute.
    pub fn minute(&self) -> u32 {
        self.seconds.start / 60 * 60
    }

    /// A hash that is the same on all nodes and in all releases. Those of a minute are added up.
    pub fn digest(&self) -> u64 {
        let sides = (self.preferred as u64) << 8 | self.winner as u64;
        let fields =
            [self.server, self.client.into(), sides, self.seconds.start.into(), self.seconds.end.into()];
        let mix = |hash: u64, field: u64| (hash ^ field).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
        if self.is_idle { 0 } else { fields.into_iter().fold(1, mix) }
    }
}

impl Chooser<'_> {
    /// Appends the departures of one [group](Matches::group) of servers, given all its observations.
    pub fn choose(&self, observations: &[Observation], out: &mut Vec<Departure>) {
        let copies = self.matches.copies(observations, self.comparison);
        let recorded = copies.iter().filter(|(_, minute)| self.range.contains(minute));
        out.extend(recorded.map(|&(observer, minute)| Departure {
            server: observer.server,
            client: recorded_client(observer.agent, observer.client, observer.side),
            preferred: Side::Neither,
            winner: Side::Neither,
            seconds: minute..minute + 60,
            is_idle: false,
        }));
        let is_original = |it: &&Observation| !copies.contains(&(Observer::of(it), it.second / 60 * 60));
        for preferred in [Side::Client, Side::Server] {
            let is_eligible = |it: &&Observation| {
                if preferred == Side::Client { it.is_for_edges } else { it.is_for_services }
            };
            for pool in pools(observations.iter().filter(is_eligible).filter(is_original), self.matches) {
                if pool.iter().any(|it| it.side != preferred || it.is_relayed || it.failures > 0) {
                    self.choose_for_pool(&pool, preferred, out);
                }
            }
        }
    }

    /// Appends what [`Self::choose`] would for a link that has a [`Difference::only_side`].
    pub fn choose_only_side(&self, link: &Difference, winner: Side, out: &mut Vec<Departure>) {
        let Difference { server, client, .. } = *link;
        for start in self.minutes_of(link) {
            for preferred in [Side::Client, Side::Server].into_iter().filter(|side| *side != winner) {
                let seconds = start..start + 60;
                out.push(Departure { server, client, preferred, winner, seconds, is_idle: false });
            }
        }
    }

    /// The starts of the minutes in which a link has rows.
    fn minutes_of(&self, &Difference { minutes, .. }: &Difference) -> impl Iterator<Item = u32> {
        let starts = self.range.clone().step_by(60).zip(0..u64::BITS);
        starts.filter(move |(_, bit)| minutes >> bit & 1 == 1).map(|(start, _)| start)
    }

    fn choose_for_pool(&self, pool: &[&Observation], preferred: Side, out: &mut Vec<Departure>) {
        let mut buckets = buckets(pool, preferred);
        cancel_shared_failures(&mut buckets, self.comparison.bucket_seconds);
        let spans = self.winners(&buckets, &self.restarts.of(pool), preferred);
        let minutes: BTreeSet<_> =
            pool.iter().map(|it| ((it.server, it.client), it.second / 60 * 60)).collect();
        // The open minutes would take such links for one-sided ones.
        let is_translated = pool.iter().any(|it| self.matches.is_translated(it));
        let mut depart = |(server, client), winner, seconds: Range<u32>, is_idle| {
            if (winner != preferred || is_idle) && !seconds.is_empty() && self.range.contains(&seconds.start)
            {
                out.push(Departure { server, client, preferred, winner, seconds, is_idle });
            }
        };
        for &(link, minute) in &minutes {
            let first = spans.partition_point(|(seconds, _)| seconds.end <= minute);
            for (seconds, winner) in spans[first..].iter().take_while(|(it, _)| it.start < minute + 60) {
                let seconds = seconds.start.max(minute)..seconds.end.min(minute + 60);
                depart(link, *winner, seconds, is_translated && *winner == preferred);
            }
        }
        // The server may yet report requests that its client has given up on.
        let last = self.range.end.saturating_sub(60);
        let is_late = |it: &Bucket| it.abandoned > 0 && it.second + LATE_SECONDS >= self.range.end;
        if let Some((_, winner)) = spans.last().filter(|_| buckets.iter().any(is_late)) {
            let links: BTreeSet<_> = minutes.iter().map(|(link, _)| *link).collect();
            for link in links.into_iter().filter(|link| !minutes.contains(&(*link, last))) {
                depart(link, *winner, last..self.range.end, true);
            }
        }
    }

    /// The side that counts in each stretch of time. Stretches cover whole minutes where they can, because
    /// those are cheaper to look up.
    fn winners(&self, buckets: &[Bucket], gaps: &Gaps, preferred: Side) -> Vec<(Range<u32>, Side)> {
        let (mut parts, mut rest) = (vec![], buckets);
        for run in self.kinds(buckets).chunk_by(|left, right| left == right) {
            let span;
            (span, rest) = rest.split_at(run.len());
            match (run[0], self.winner(span, preferred)) {
                // Longer buckets would replace more than the gap.
                (SpanKind::Undecided, winner) if self.comparison.bucket_seconds == 1 => {
                    parts.extend(gaps.divide(span, winner));
                }
                (_, winner) => parts.push((span, winner)),
            }
        }
        let mut spans = Vec::<(Range<u32>, Side)>::new();
        for (at, &(part, winner)) in parts.iter().enumerate() {
            let start = part[0].second;
            let next = parts.get(at + 1).map_or(u32::MAX, |(next, _)| next[0].second);
            let end = part[part.len() - 1].second.saturating_add(self.comparison.bucket_seconds);
            let end = end.div_ceil(60).saturating_mul(60).min(next);
            match spans.last_mut() {
                Some((seconds, side)) if *side == winner => seconds.end = end,
                last => {
                    let start = (start / 60 * 60).max(last.map_or(0, |(seconds, _)| seconds.end));
                    spans.push((start..end, winner));
                }
            }
        }
        spans
    }

    fn kinds(&self, buckets: &[Bucket]) -> Vec<SpanKind> {
        let seconds_where = |holds: &dyn Fn(&Bucket) -> bool| -> Vec<u32> {
            buckets.iter().filter(|it| holds(it)).map(|it| it.second).collect()
        };
        let abandoned = seconds_where(&|it| it.abandoned > 0);
        let observed = SIDES.map(|side| seconds_where(&|it| it.amounts[index(side)] > 0));
        let has_around = |seconds: &[u32], second: u32, before: u32| {
            let first = seconds.partition_point(|it| *it < second.saturating_sub(before));
            seconds.get(first).is_some_and(|it| *it <= second.saturating_add(APART_SECONDS))
        };
        let kind = |(bucket, is_matched): (&Bucket, bool)| {
            let is_near = |side: &Side| has_around(&observed[index(*side)], bucket.second, APART_SECONDS);
            let mut nearby = SIDES.into_iter().filter(is_near);
            match (nearby.next(), nearby.next()) {
                _ if has_around(&abandoned, bucket.second, LATE_SECONDS) => SpanKind::Undecided,
                _ if is_matched => SpanKind::Matched,
                (Some(side), None) => SpanKind::OneSided(side),
                _ => SpanKind::Undecided,
            }
        };
        buckets.iter().zip(self.matched(buckets)).map(kind).collect()
    }

    /// Which buckets lie between the first and the last occurrence of a running difference.
    fn matched(&self, buckets: &[Bucket]) -> Vec<bool> {
        let mut balances = vec![0_u64];
        balances.extend(buckets.iter().scan(0_u64, |balance, bucket| {
            *balance = balance.wrapping_add(bucket.difference);
            Some(*balance)
        }));
        let last: HashMap<u64, usize> = balances.iter().enumerate().map(|(at, it)| (*it, at)).collect();
        let mut until = 0;
        let is_matched = |at: usize| {
            until = until.max(last[&balances[at]]);
            at < until
        };
        let mut matched: Vec<bool> = (0..buckets.len()).map(is_matched).collect();
        let mut start = 0_usize;
        for run in matched.chunk_by_mut(|left, right| left == right) {
            let before = start.checked_sub(1).map(|at| buckets[at].second + self.comparison.bucket_seconds);
            start += run.len();
            if before
                .zip(buckets.get(start))
                .is_some_and(|(end, next)| next.second - end < MATCHED_SECONDS_MIN)
            {
                run.fill(false);
            }
        }
        matched
    }

    fn winner(&self, span: &[Bucket], preferred: Side) -> Side {
        let total = |side: Side, with_margins: bool| {
            let buckets = span.iter().filter(|it| with_margins || self.range.contains(&it.second));
            buckets.map(|it| it.amounts[index(side)] as f64).sum::<f64>()
        };
        let abandoned: f64 = span.iter().map(|it| it.abandoned.max(0) as f64).sum();
        let first =
            if abandoned > 0.0 || span.iter().any(|it| it.is_relayed) { Side::Client } else { preferred };
        SIDES.into_iter().fold(first, |best, side| {
            // A late request adds itself and its response.
            let late = if side == Side::Client { 0.0 } else { 2.0 * abandoned };
            // With its margins, a side has all that another one stamped within the range.
            let enough = total(best, true);
            let has_more = total(side, false) > enough * self.comparison.tolerance + late;
            if has_more || enough == 0.0 && total(side, true) > 0.0 { side } else { best }
        })
    }
}

const fn index(side: Side) -> usize {
    side as usize - 1
}

/// A pool's buckets in order.
fn buckets(pool: &[&Observation], preferred: Side) -> Vec<Bucket> {
    let mut buckets = BTreeMap::<u32, Bucket>::new();
    for &&Observation { second, side, amount, checksum, failures, is_relayed, .. } in pool {
        let bucket = buckets.entry(second).or_insert_with(|| Bucket { second, ..Bucket::default() });
        let requests = amount.wrapping_add(u64::from(checksum) << 32);
        let requests = if side == preferred { requests } else { requests.wrapping_neg() };
        bucket.difference = bucket.difference.wrapping_add(requests);
        bucket.amounts[index(side)] = bucket.amounts[index(side)].saturating_add(amount);
        bucket.abandoned += i64::from(failures) * [1, -1, 0][index(side)];
        bucket.is_relayed |= is_relayed;
    }
    buckets.into_values().collect()
}

/// Both sides may report a timeout, but in different buckets.
fn cancel_shared_failures(buckets: &mut [Bucket], bucket_seconds: u32) {
    let mut rest = buckets;
    while let Some((bucket, later)) = rest.split_first_mut() {
        let end = bucket.second.saturating_add(bucket_seconds.max(BOUNDARY_SECONDS));
        for other in later.iter_mut().take_while(|it| it.second <= end) {
            if bucket.abandoned.signum() == -other.abandoned.signum() {
                let shared = bucket.abandoned.signum() * bucket.abandoned.abs().min(other.abandoned.abs());
                (bucket.abandoned, other.abandoned) = (bucket.abandoned - shared, other.abandoned + shared);
            }
        }
        rest = later;
    }
}
