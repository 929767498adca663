//! Limits how many requests per second become rows of the log.
//!
//! Metrics count every request. When requests exceed the limit, the log has only a sample of them, so that a
//! burst costs a bounded amount on the host, on the network and in the store. The choice depends only on what
//! all views of a request share (as in the kernel's own sampling), so a request is logged with all its views
//! or not at all.
//!
//! A row says how many requests with the same server, client and outcome had no row since the last one that
//! has, so that sums over the log agree with the metrics. If no other row follows within a second, the last
//! of these requests gets one. Where that would be too many rows, clients are not told apart.

use std::net::IpAddr;

use metaflow_schema::enums::{L7Type, ObservationPoint, ResponseStatus};
use rustc_hash::FxHashMap;

use super::{logs::Origin, row_ends::RowEnds};
use crate::{
    flow::FlowFacts,
    session::{Session, SessionBox},
};

/// Shares are fractions of this number.
const WHOLE: u64 = 1 << 32;
/// Most groups whose requests without a row are remembered. Those of others are missing in sums over the
/// log.
const GROUPS_MAX: usize = 4_096;

/// How long requests without a row wait for the next row of their group.
const WAIT_US: u64 = 1_000_000;

/// One in so many rows may be added to tell clients apart.
const ROWS_PER_GROUP: u32 = 10;

/// Requests for which one row can stand.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Group {
    /// With the place where the requests were seen.
    server: (IpAddr, u16, ObservationPoint),
    outcome: (L7Type, ResponseStatus),
    /// Address and process; none: any.
    client: Option<(IpAddr, u32)>,
}

impl Group {
    /// The narrow and the wide group of a request.
    fn both(row_ends: &RowEnds, session: &Session) -> [Self; 2] {
        let server = (row_ends.server_ip, row_ends.server_port, row_ends.point);
        let outcome = (session.l7_type, session.status);
        [Some((row_ends.client_ip, row_ends.client_pid)), None].map(|client| Self { server, outcome, client })
    }
}

/// Requests of one group that have no row.
#[derive(Debug)]
pub(super) struct LeftOut {
    pub requests: u32,
    pub since: u64,
    /// The last of them.
    pub row_ends: RowEnds,
    pub facts: FlowFacts,
    pub session: SessionBox,
    pub origin: Origin,
}

#[derive(Debug)]
pub(super) struct RowSampler {
    /// 0 means no bound.
    rows_max: u32,
    second: u64,
    /// Rows of this second that the share selects, and rows that were kept.
    chosen: u32,
    kept: u32,
    /// Share of the requests that is kept in this second.
    share: u64,
    /// Requests that have no row, since the start.
    pub(super) left_out: u64,
    /// Those since the last row of each group.
    waiting: FxHashMap<Group, LeftOut>,
}

impl RowSampler {
    pub(super) fn new(rows_max: u32) -> Self {
        Self {
            rows_max,
            second: 0,
            chosen: 0,
            kept: 0,
            share: WHOLE,
            left_out: 0,
            waiting: FxHashMap::default(),
        }
    }

    pub(super) fn set(&mut self, rows_max: u32) {
        self.rows_max = rows_max;
    }

    /// Whether a request gets a row; if so, how many others without a row this one stands for. `now` is in
    /// microseconds; `rank` is that of the request.
    pub(super) fn admit(
        &mut self,
        now: u64,
        rank: u32,
        row_ends: &RowEnds,
        session: &Session,
    ) -> Option<u32> {
        self.admits(now, rank).then(|| {
            let groups = Group::both(row_ends, session);
            let waiting = groups.iter().filter_map(|group| self.waiting.remove(group));
            waiting.map(|left_out| left_out.requests).fold(0, u32::saturating_add)
        })
    }

    /// Notes requests that get no row.
    pub(super) fn leave_out(&mut self, mut left_out: LeftOut) {
        self.left_out += u64::from(left_out.requests);
        let [narrow, wide] = Group::both(&left_out.row_ends, &left_out.session);
        let has_room = self.waiting.len() < (GROUPS_MAX / 2).min((self.rows_max / ROWS_PER_GROUP) as usize);
        let group = if has_room || self.waiting.contains_key(&narrow) { narrow } else { wide };
        if let Some(known) = self.waiting.get_mut(&group) {
            left_out.requests = left_out.requests.saturating_add(known.requests);
            left_out.since = known.since;
            *known = left_out;
        } else if self.waiting.len() < GROUPS_MAX {
            self.waiting.insert(group, left_out);
        }
    }

    /// Takes out the requests that have waited too long for the next row.
    pub(super) fn overdue(&mut self, now: u64) -> Vec<LeftOut> {
        let is_overdue = |_: &Group, left_out: &mut LeftOut| left_out.since.saturating_add(WAIT_US) <= now;
        self.waiting.extract_if(is_overdue).map(|(_, left_out)| left_out).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    fn admits(&mut self, now: u64, rank: u32) -> bool {
        if self.rows_max == 0 {
            return true;
        }
        let second = now / 1_000_000;
        if second != self.second {
            let share = self.share * u64::from(self.rows_max) / u64::from(self.chosen.max(1));
            // After a pause the rate is unknown.
            self.share = if second == self.second + 1 { share.clamp(1, WHOLE) } else { WHOLE };
            (self.second, self.chosen, self.kept) = (second, 0, 0);
        }
        let is_chosen = u64::from(rank) < self.share;
        self.chosen = self.chosen.saturating_add(is_chosen.into());
        let is_kept = is_chosen && self.kept < self.rows_max;
        self.kept += u32::from(is_kept);
        is_kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rank(request: u64) -> u32 {
        crate::events::rank(40_000, 80, request as u32)
    }

    /// Rows that are kept in each second, given as `(second, number of rows)`.
    fn kept(limit: &mut RowSampler, seconds: &[(u64, u64)]) -> Vec<usize> {
        let each = |(second, rows): &(u64, u64)| {
            (0..*rows).filter(|row| limit.admits(second * 1_000_000 + row, rank(*row))).count()
        };
        seconds.iter().map(each).collect()
    }

    #[test]
    fn below_the_bound_all_rows_are_kept() {
        assert_eq!(kept(&mut RowSampler::new(100), &[(1, 100), (2, 99), (9, 100)]), [100, 99, 100]);
        assert_eq!(kept(&mut RowSampler::new(0), &[(1, 5_000)]), [5_000]);
    }

    #[test]
    fn beyond_it_the_bound_holds_and_a_second_is_sampled_evenly_once_the_rate_is_known() {
        let mut limit = RowSampler::new(100);
        assert_eq!(kept(&mut limit, &[(1, 1_000)]), [100]);
        let places: Vec<u64> = (0..1_000).filter(|row| limit.admits(2_000_000, rank(*row))).collect();
        assert!((60..=100).contains(&places.len()), "{}", places.len());
        assert!(places.iter().any(|row| *row > 700) && places.iter().any(|row| *row < 300));
        assert_eq!(kept(&mut limit, &[(3, 10), (4, 10)])[1], 10, "the storm is over");
    }

    #[test]
    fn views_of_a_request_are_kept_or_left_out_together() {
        let mut limit = RowSampler::new(1_000);
        kept(&mut limit, &[(1, 3_000)]);
        let first: Vec<bool> = (0..900).map(|key| limit.admits(2_000_000, rank(key))).collect();
        let second: Vec<bool> = (0..900).map(|key| limit.admits(2_500_000, rank(key))).collect();
        assert_eq!(first, second);
        assert!(first.contains(&true) && first.contains(&false));
    }

    #[test]
    fn the_bound_is_kept_evenly_where_some_views_come_of_a_sample_alone() {
        let mut limit = RowSampler::new(1_000);
        // Each request has one view, and a tenth of them have another one, sampled by the kernel.
        let second = |limit: &mut RowSampler, second: u64| {
            let mut kept = [0; 2];
            for request in 0..20_000 {
                let now = second * 1_000_000 + request;
                let is_told = rank(request) < u32::MAX / 10;
                let rows = if is_told { 2 } else { 1 };
                kept[request as usize / 10_000] +=
                    (0..rows).filter(|_| limit.admits(now, rank(request))).count();
            }
            kept
        };
        let seconds: Vec<[usize; 2]> = (1..6).map(|at| second(&mut limit, at)).collect();
        let [first, last] = seconds[4];
        assert!((400..=600).contains(&first) && (400..=600).contains(&last), "{first} {last}");
    }
}
