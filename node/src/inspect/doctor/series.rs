//! Reports the senders that have reached a limit on active series.

use std::cmp::Reverse;

use metaflow_intake::SenderUsage;

use super::Check;

const NAME: &str = "active series";
const SENDERS_NAMED_MAX: usize = 5;

/// `None` if no sender has series.
pub(super) fn limits(mut senders: Vec<SenderUsage>) -> Option<Check> {
    senders.sort_by_key(|sender| Reverse(sender.series));
    let describe = |sender: &SenderUsage| format!("{} ({} series)", sender.principal, sender.series);
    let total: usize = senders.iter().map(|sender| sender.series).sum();
    let found = format!("{total} in total, most from {}", describe(senders.first()?));
    let refused = senders.iter().filter(|sender| sender.refused_at > 0).take(SENDERS_NAMED_MAX);
    let refused: Vec<_> = refused.map(describe).collect();
    if refused.is_empty() {
        return Some(Check::ok(NAME, found));
    }
    let advice = "drop high-cardinality labels at the sender, or raise receivers.sender_series_max and \
                  receivers.series_max";
    Some(Check::warn(NAME, format!("{found}; new series were rejected from {}", refused.join(", ")), advice))
}
