//! Estimates clock skew between hosts from requests that were observed on both.
//!
//! As in NTP (RFC 5905), the request and response are assumed to take equally long in transit, so the
//! midpoints seen by the client and the server coincide. The median over many requests is used, since any one
//! may have been queued.

use std::collections::{BTreeMap, VecDeque};

use super::{assemble::Request, row::Row};

/// How far each agent's clock is ahead of the first agent's, in microseconds.
#[derive(Debug, Default)]
pub(super) struct ClockOffsets {
    ahead: BTreeMap<u32, i64>,
    /// The agent on each host, whose clock the applications there share.
    agents: BTreeMap<u32, u32>,
}

impl ClockOffsets {
    pub(super) fn estimate(rows: &[Row], requests: &[Request]) -> Self {
        let mut seen: BTreeMap<(u32, u32), Vec<i64>> = BTreeMap::new();
        for pair in requests.iter().flat_map(|request| request.rows.windows(2)) {
            let (near, far) = (&rows[pair[0]], &rows[pair[1]]);
            if near.agent_id != far.agent_id {
                let ahead = midpoint(far) - midpoint(near);
                seen.entry((near.agent_id, far.agent_id)).or_default().push(ahead);
                seen.entry((far.agent_id, near.agent_id)).or_default().push(-ahead);
            }
        }
        let medians: BTreeMap<(u32, u32), i64> = seen
            .into_iter()
            .map(|(agents, mut samples)| {
                samples.sort_unstable();
                (agents, samples[samples.len() / 2])
            })
            .collect();
        let mut ahead = BTreeMap::new();
        for row in rows {
            if ahead.contains_key(&row.agent_id) {
                continue;
            }
            ahead.insert(row.agent_id, 0);
            let mut open = VecDeque::from([row.agent_id]);
            while let Some(agent) = open.pop_front() {
                let known = ahead[&agent];
                for ((_, other), median) in medians.range((agent, 0)..=(agent, u32::MAX)) {
                    if !ahead.contains_key(other) {
                        ahead.insert(*other, known + median);
                        open.push_back(*other);
                    }
                }
            }
        }
        let of_processes = rows.iter().filter(|row| row.is_client_process() || row.is_server_process());
        let agents = of_processes.map(|row| (row.own_host(), row.agent_id)).filter(|(host, _)| *host != 0);
        Self { ahead, agents: agents.collect() }
    }

    pub(super) fn start(&self, row: &Row) -> u64 {
        self.corrected(row, row.start_time)
    }

    pub(super) fn end(&self, row: &Row) -> u64 {
        self.corrected(row, row.end_time.max(row.start_time))
    }

    fn corrected(&self, row: &Row, time: u64) -> u64 {
        let agent = if row.is_app_span() { self.agents.get(&row.own_host()) } else { Some(&row.agent_id) };
        let ahead = agent.and_then(|agent| self.ahead.get(agent)).copied().unwrap_or(0);
        time.saturating_add_signed(ahead.saturating_neg())
    }
}

/// A row's midpoint. Rounding loses half a microsecond, which is negligible.
fn midpoint(row: &Row) -> i64 {
    let start = i64::try_from(row.start_time).unwrap_or(i64::MAX / 4);
    let end = i64::try_from(row.end_time).unwrap_or(i64::MAX / 4);
    start + (end - start).max(0) / 2
}
