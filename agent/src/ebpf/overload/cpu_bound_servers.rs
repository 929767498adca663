//! Finds CPU-bound servers, which constantly use a whole CPU. They cannot spare the time to report every
//! request, so their connections are sampled as under overload (`sampling`).

use std::time::Duration;

use rustc_hash::{FxHashMap, FxHashSet};

/// At this many requests per second, reporting all of them takes more than half a percent of a CPU: up to 30
/// µs each on a server that does a lot of other work in between (`bench/capture.txt`, flask).
const REQUESTS_PER_S_MIN: u64 = 200;
/// CPU usage, in percent of one CPU, at which a server becomes CPU-bound, and below which it stops being so.
/// The second is lower because sampling gives the server some time back.
const BEGIN_PERCENT: u128 = 90;
const END_PERCENT: u128 = 70;
/// How long a server's load must stay lower before it stops counting as CPU-bound, since its clients may just
/// be pausing.
const COOLDOWN: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct CpuBoundServers {
    /// Requests per process since the last update.
    served: FxHashMap<u32, u32>,
    /// CPU time of busy and CPU-bound processes at the last update.
    cpu_time: FxHashMap<u32, Duration>,
    /// CPU-bound processes, and how long their load has been lower.
    processes: FxHashMap<u32, Duration>,
}

impl CpuBoundServers {
    pub(super) fn record_served(&mut self, pid: u32, requests: u32) {
        let known = self.served.entry(pid).or_default();
        *known = known.saturating_add(requests);
    }

    pub(super) fn contains(&self, pid: u32) -> bool {
        self.processes.contains_key(&pid)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.processes.is_empty()
    }

    pub(super) fn update(&mut self, time: Duration, cpu_time: impl Fn(u32) -> Option<Duration>) {
        let milliseconds = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let many =
            |(_, requests): &(u32, u32)| u64::from(*requests) * 1_000 >= REQUESTS_PER_S_MIN * milliseconds;
        let busy: FxHashSet<u32> = self.served.drain().filter(many).map(|(pid, _)| pid).collect();
        let candidates = busy.iter().chain(self.processes.keys().filter(|pid| !busy.contains(pid)));
        let now: FxHashMap<_, _> = candidates.filter_map(|pid| Some((*pid, cpu_time(*pid)?))).collect();
        let at_limit = |(pid, now): (&u32, &Duration)| {
            let used = now.saturating_sub(*self.cpu_time.get(pid)?).as_millis() * 100;
            let computes = |percent: u128| busy.contains(pid) && used >= percent * time.as_millis();
            let calm = match self.processes.get(pid) {
                Some(_) if computes(END_PERCENT) => Duration::ZERO,
                Some(calm) => *calm + time,
                None => computes(BEGIN_PERCENT).then_some(Duration::ZERO)?,
            };
            (calm < COOLDOWN).then_some((*pid, calm))
        };
        self.processes = now.iter().filter_map(at_limit).collect();
        self.cpu_time = now;
    }
}
