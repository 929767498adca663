//! Notices when the agent loses data, and says what helps.

use std::time::{Duration, Instant};

use super::{Losses, reason};

/// How long a loss is news. For this long the agent counts as losing data, and is silent about more of it.
const RECENT: Duration = Duration::from_secs(60);

/// What was lost for each reason, and what helps. Other reasons are no losses: that something cannot be read,
/// or is left out to keep the agent's limits, is told elsewhere.
const WORDS: [(&str, &str); 10] = [
    (
        reason::SHORTENED_TRANSFERS,
        "long transfers were read in part, because they came faster than the agent read: raise ebpf.ring",
    ),
    (
        reason::EVENT_DROPS,
        "events of processes were lost, because they came faster than the agent read them: raise ebpf.ring",
    ),
    (
        reason::KERNEL_DROPS,
        "packets were lost, because they came faster than the agent read them: raise capture.ring",
    ),
    (
        reason::EMIT_BACKLOG,
        "rows were lost, because they came faster than the agent wrote them: raise guard.cpu_percent_max",
    ),
    (reason::SPOOL_FULL, "rows were lost, because no node took them in time: raise spool.bytes_max"),
    (reason::DISK_FULL, "rows were lost, because the disk had no room for them: make room below data_dir"),
    (reason::PARSER_PANICS, "connections or files were skipped, because a parser panicked: report this bug"),
    (
        reason::SPOOL_CORRUPT,
        "rows were lost, because spool files were damaged or deleted: check the disk and cleanup jobs",
    ),
    (reason::REJECTED, "rows were lost, because a node refused them: its log says why"),
    (
        reason::EXCESS_SOCKETS,
        "events were lost, because there are more sockets than the agent follows: raise ebpf.sockets_max",
    ),
];

#[derive(Debug, Default)]
pub(crate) struct RecentLosses {
    /// For each reason in [`WORDS`].
    seen: [Seen; WORDS.len()],
    /// The latest loss in words, and when it was noticed.
    last: Option<(Instant, &'static str)>,
}

#[derive(Debug, Default)]
struct Seen {
    count: u64,
    /// The count when it was told last, and when that was.
    told: u64,
    told_at: Option<Instant>,
}

impl RecentLosses {
    /// Takes in the losses since the agent's start. Returns what is to be told of them now.
    pub(crate) fn look(&mut self, losses: &Losses, now: Instant) -> Vec<String> {
        let mut news = Vec::new();
        for ((reason, words), seen) in WORDS.iter().zip(&mut self.seen) {
            let count = losses.of(reason);
            if count > seen.count {
                (seen.count, self.last) = (count, Some((now, *words)));
            }
            if count > seen.told && seen.told_at.is_none_or(|at| now.duration_since(at) >= RECENT) {
                news.push(format!("{} {words}", count - seen.told));
                (seen.told, seen.told_at) = (count, Some(now));
            }
        }
        news
    }

    /// What was lost within the last minute, and what helps; empty: nothing.
    pub(crate) fn words(&self, now: Instant) -> &'static str {
        self.last.filter(|(at, _)| now.duration_since(*at) < RECENT).map_or("", |(_, words)| words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_told_at_once_and_then_once_a_minute() {
        let begin = Instant::now();
        let (mut losses, mut recent) = (Losses::default(), RecentLosses::default());
        let mut look = |second, reason, more| {
            losses.add(reason, more);
            let now = begin + Duration::from_secs(second);
            let news = recent.look(&losses, now);
            let counts = news.iter().filter_map(|words| words.split(' ').next()?.parse().ok());
            (counts.collect::<Vec<u64>>(), recent.words(now).split(' ').next().unwrap_or_default())
        };
        assert_eq!(look(0, reason::UNSEEN_TLS, 7), (vec![], ""));
        assert_eq!(look(1, reason::EVENT_DROPS, 7), (vec![7], "events"));
        assert_eq!(look(2, reason::EVENT_DROPS, 3), (vec![], "events"));
        assert_eq!(look(3, "rejected: too old", 2), (vec![2], "rows"));
        assert_eq!(look(61, reason::EVENT_DROPS, 0), (vec![3], "rows"));
        assert_eq!(look(63, reason::EVENT_DROPS, 0), (vec![], ""));
    }
}
