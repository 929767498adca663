//! Tells for how long results stay incomplete after an outage.
//!
//! While nodes or the store are down, rows wait with their senders, where no node can see them. A result
//! that lacks them looks like a recovery.

use std::ops::Range;

/// The rollup job finds late rows within 150 seconds, and the detector reads its minutes once in 60.
pub(super) const CATCH_UP_SECONDS_MAX: u32 = 210;

/// Consecutive rounds that failed, had gaps or did not take place.
#[derive(Default)]
pub(super) struct Outage {
    since: Option<u32>,
    affected: Range<u32>,
}

impl Outage {
    /// One in which no round was complete, from `since` until `now`.
    pub(super) fn between(since: u32, now: u32) -> Self {
        let mut outage = Self::default();
        if since < now {
            outage.since = Some(since);
            outage.is_catching_up(true, now);
        }
        outage
    }

    /// Dates the start of an outage before the round that is its first, unless one is already under way.
    pub(super) fn began(&mut self, since: u32) {
        self.since.get_or_insert(since);
    }

    /// Records a round. One without gaps is still affected for as long as the outage lasted, up to a limit.
    pub(super) fn is_catching_up(&mut self, has_gaps: bool, now: u32) -> bool {
        self.since = has_gaps.then(|| self.since.unwrap_or(now));
        if let Some(since) = self.since {
            let end = now + now.saturating_sub(since).min(CATCH_UP_SECONDS_MAX) + 1;
            self.affected = now..if self.affected.contains(&now) { end.max(self.affected.end) } else { end };
        }
        !has_gaps && self.affected.contains(&now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_stay_incomplete_after_an_outage_for_as_long_as_it_lasted_up_to_a_limit() {
        let mut outage = Outage::default();
        for (gaps, held_until) in [(0..=600, Some(810)), (1_500..=1_560, Some(1_620)), (3_000..=3_000, None)]
        {
            let rounds = (*gaps.start()..gaps.end() + 600).step_by(15);
            let held = Vec::from_iter(rounds.filter(|now| outage.is_catching_up(gaps.contains(now), *now)));
            assert_eq!(held.first().copied(), held_until.map(|_| gaps.end() + 15), "{gaps:?}");
            assert_eq!(held.last().copied(), held_until, "{gaps:?}");
        }
    }

    #[test]
    fn brief_lags_do_not_prolong_the_wait_after_an_outage() {
        let mut outage = Outage::default();
        let rounds = (0..3_600).step_by(15);
        let held = rounds.filter(|now| outage.is_catching_up(*now <= 600 || now % 60 == 0, *now));
        assert_eq!(held.max(), Some(810));
    }

    #[test]
    fn rounds_that_did_not_take_place_count_as_an_outage() {
        let held_until = |since| {
            let mut outage = Outage::between(since, 1_000);
            (1_000..2_000).filter(|now| outage.is_catching_up(false, *now)).max()
        };
        assert_eq!([0, 950, 1_000, 1_050].map(held_until), [Some(1_210), Some(1_050), None, None]);
    }
}
