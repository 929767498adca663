//! Reports exporters that cannot deliver or have dropped rows.

use metaflow_exporters::{Loss, Status};

use super::Check;

const NAME: &str = "exporter";
/// A loss is reported for this long.
const RECENT_SECONDS: u32 = 3_600;

pub(super) fn check(status: &Status, now_seconds: u32) -> Check {
    let (name, state) = (&status.name, status.state());
    let found = format!("{name} has sent {} rows and dropped {}", state.sent, state.lost.iter().sum::<u64>());
    let loss = state.last_loss.filter(|(_, seconds, _)| now_seconds.abs_diff(*seconds) < RECENT_SECONDS);
    let unreachable =
        format!("check exporters.{name}.url, its token, and that the back end and ClickHouse are running");
    match (state.failure, loss) {
        (None, None) => Check::ok(NAME, found),
        (Some(cause), Some((Loss::QueueFull, ..))) => {
            Check::fail(NAME, format!("{found}; its queue is full while it retries: {cause}"), unreachable)
        }
        (Some(cause), _) => Check::warn(NAME, format!("{found}; it is retrying: {cause}"), unreachable),
        (None, Some((loss, _, cause))) => {
            let advice = match loss {
                Loss::QueueFull => format!(
                    "make the back end faster, or give its queue more disk: exporters.{name}.queue_size"
                ),
                Loss::Rejected => "check the back end's log and limits".to_owned(),
                Loss::UnknownSeries => "check this node's log for failed inserts into series".to_owned(),
                Loss::Unsupported => "export metrics by remote write".to_owned(),
                Loss::Damaged => "check the disk of data_dir, and exclude it from cleanup jobs".to_owned(),
            };
            Check::warn(NAME, format!("{found}, most recently because: {cause}"), advice)
        }
    }
}
