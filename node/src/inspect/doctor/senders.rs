//! Reports the senders of third-party telemetry whose requests or items were refused.

use std::{collections::BTreeMap, net::IpAddr};

use super::Check;
use crate::monitoring::receivers::Offense;

const NAME: &str = "senders";
/// A refusal is reported for this long.
const RECENT_SECONDS: u32 = 3_600;
const SENDERS_NAMED_MAX: usize = 10;

/// `None` if nothing was refused recently.
pub(super) fn refused(offenses: BTreeMap<Offense, u32>, now_seconds: u32) -> Option<Check> {
    let mut senders: BTreeMap<IpAddr, Vec<&str>> = BTreeMap::new();
    for ((sender, reason), seconds) in offenses {
        if now_seconds.abs_diff(seconds) < RECENT_SECONDS {
            senders.entry(sender).or_default().push(reason);
        }
    }
    let named = senders.iter().take(SENDERS_NAMED_MAX);
    let named: Vec<_> = named.map(|(sender, reasons)| format!("{sender} ({})", reasons.join(", "))).collect();
    let found = format!("refused data of {} sender(s) in the last hour: {}", senders.len(), named.join("; "));
    let advice = "read the responses in the senders' logs; metaflow_receiver_rejected_items_total and \
                  metaflow_receiver_refused_requests_total have the amounts";
    (!senders.is_empty()).then(|| Check::warn(NAME, found, advice))
}
