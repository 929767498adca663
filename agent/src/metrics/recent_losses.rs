//! Detects when the agent loses data and suggests a remedy.

use std::time::{Duration, Instant};

use super::{Losses, reason};

/// How long the agent counts as losing data after a loss. Further losses are not logged during this time.
const RECENT_LOSS_WINDOW: Duration = Duration::from_secs(60);

/// Description and remedy for the reasons that make an agent's status `losing`. Load shedding has a status of
/// its own.
const LOSS_MESSAGES: [(&str, &str); 13] = [
    (
        reason::LOG_POSITIONS,
        "log files were gone before they were read to their end: the agent's log names them",
    ),
    (
        reason::LOG_RECORDS,
        "log records were lost because they were too large or arrived too fast: send syslog over TCP",
    ),
    (
        reason::TELEMETRY_REJECTED,
        "samples, log records or spans were rejected: the agent's log names the sender and the reason",
    ),
    (
        reason::SHORTENED_TRANSFERS,
        "long transfers were truncated because the agent could not keep up: increase ebpf.ring",
    ),
    (
        reason::EVENT_DROPS,
        "events from processes were lost because the agent could not keep up: increase ebpf.ring",
    ),
    (reason::KERNEL_DROPS, "packets were lost because the agent could not keep up: increase capture.ring"),
    (
        reason::EMIT_BACKLOG,
        "rows were lost because the agent could not write them fast enough: increase limits.cpu_percent_max",
    ),
    (reason::SPOOL_FULL, "rows were lost because no node accepted them in time: increase spool.bytes_max"),
    (reason::DISK_FULL, "rows were lost because the disk was full: free up space under data_dir"),
    (reason::PARSER_PANICS, "connections or files were skipped, because a parser panicked: report this bug"),
    (
        reason::SPOOL_CORRUPT,
        "rows were lost, because spool files were damaged or deleted: check the disk and cleanup jobs",
    ),
    (reason::REJECTED, "rows were lost because a node rejected them: see the node's logs for the reason"),
    (
        reason::EXCESS_SOCKETS,
        "events were lost because there are more sockets than the agent tracks: increase ebpf.sockets_max",
    ),
];

#[derive(Debug, Default)]
pub(crate) struct RecentLosses {
    /// One entry per reason in [`LOSS_MESSAGES`].
    seen: [LossCounter; LOSS_MESSAGES.len()],
    /// When the latest loss was detected, and its description.
    last: Option<(Instant, &'static str)>,
}

#[derive(Debug, Default)]
struct LossCounter {
    count: u64,
    /// The count when it was last reported, and the time of that report.
    reported: u64,
    reported_at: Option<Instant>,
}

impl RecentLosses {
    /// Takes the cumulative losses since the agent started and returns the messages to log now.
    pub(crate) fn look(&mut self, losses: &Losses, now: Instant) -> Vec<String> {
        let mut messages = Vec::new();
        for ((reason, words), seen) in LOSS_MESSAGES.iter().zip(&mut self.seen) {
            let count = losses.get_with_details(reason);
            if count > seen.count {
                (seen.count, self.last) = (count, Some((now, *words)));
            }
            if count > seen.reported
                && seen.reported_at.is_none_or(|at| now.duration_since(at) >= RECENT_LOSS_WINDOW)
            {
                messages.push(format!("{} {words}", count - seen.reported));
                (seen.reported, seen.reported_at) = (count, Some(now));
            }
        }
        messages
    }

    /// Describes data lost in the last minute and the remedy; empty if nothing was lost.
    pub(crate) fn words(&self, now: Instant) -> &'static str {
        self.last
            .filter(|(at, _)| now.duration_since(*at) < RECENT_LOSS_WINDOW)
            .map_or("", |(_, words)| words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_reported_immediately_and_then_once_a_minute() {
        let begin = Instant::now();
        let (mut losses, mut recent) = (Losses::default(), RecentLosses::default());
        let mut look = |second, reason, more| {
            losses.add(reason, more);
            let now = begin + Duration::from_secs(second);
            let messages = recent.look(&losses, now);
            let counts = messages.iter().filter_map(|words| words.split(' ').next()?.parse().ok());
            (counts.collect::<Vec<u64>>(), recent.words(now).split(' ').next().unwrap_or_default())
        };
        assert_eq!(look(0, reason::SHED_PACKETS, 7), (vec![], ""));
        assert_eq!(look(1, reason::EVENT_DROPS, 7), (vec![7], "events"));
        assert_eq!(look(2, reason::EVENT_DROPS, 3), (vec![], "events"));
        assert_eq!(look(3, "rejected: too old", 2), (vec![2], "rows"));
        assert_eq!(look(61, reason::EVENT_DROPS, 0), (vec![3], "rows"));
        assert_eq!(look(63, reason::EVENT_DROPS, 0), (vec![], ""));
    }
}
