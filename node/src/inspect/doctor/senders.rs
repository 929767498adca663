//! Reports the senders of third-party telemetry whose requests or items were refused.

use super::Check;
use crate::monitoring::offenses::Offenses;

/// `None` if nothing was refused recently.
pub(super) fn refused(offenses: &Offenses) -> Option<Check> {
    let (senders, list) = offenses.recent()?;
    let advice = "read the responses in the senders' logs; metaflow_receiver_rejected_items_total and \
                  metaflow_receiver_refused_requests_total have the amounts";
    Some(Check::warn(
        "senders",
        format!("refused data of {senders} sender(s) in the last hour: {list}"),
        advice,
    ))
}
