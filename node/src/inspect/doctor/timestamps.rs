//! Reports the agents whose rows were refused for their timestamps.

use std::cmp::Reverse;

use metaflow_actors::controller::Controller;
use metaflow_actors::labeler;

use super::Check;
use crate::clock;

const NAME: &str = "row timestamps";
/// A refusal is reported for this long, so that the warning ends some time after a clock is corrected.
const RECENT_SECONDS: u32 = 3_600;
/// If the node's own clock is wrong, every agent is affected.
const AGENTS_NAMED_MAX: usize = 10;

pub(super) async fn refused_rows(labeler: &labeler::Counters, controller: &Controller) -> Check {
    let mut refused: Vec<_> = labeler.out_of_range.by_agent().into_iter().collect();
    refused.retain(|(_, counts)| clock::seconds().saturating_sub(counts.last_seconds) <= RECENT_SECONDS);
    if refused.is_empty() {
        return Check::ok(NAME, "no row was refused for its timestamp in the last hour");
    }
    refused.sort_by_key(|(_, counts)| Reverse(counts.rows()));
    let agents = controller.agents().await.unwrap_or_default();
    let named = refused.iter().take(AGENTS_NAMED_MAX).map(|(id, counts)| {
        let host = agents.iter().find(|agent| agent.agent_id == *id).map_or("unknown", |agent| &agent.host);
        format!("{host} (agent {id}): {counts}")
    });
    let found =
        format!("refused rows of {} agent(s): {}", refused.len(), named.collect::<Vec<_>>().join("; "));
    let advice = "synchronize the clocks of these hosts and this node; expired rows are expected after an \
                  outage longer than the retention, or from a replay without --at now";
    Check::warn(NAME, found, advice)
}
