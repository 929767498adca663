//! Reports rollups that are behind, which makes queries slow and their counts provisional.

use metaflow_query::rollup::Progress;

use super::Check;

const NAME: &str = "rollups";
const ADVICE: &str = "queries read raw rows meanwhile, and say so; if the lag does not shrink, check that \
                      each region's first shard has a running node, and give ClickHouse more CPU";

/// `error` is why this node's last round failed.
pub(super) fn check(progress: Option<Progress>, error: Option<&str>, now_seconds: u32) -> Check {
    let lag = progress.and_then(|it| it.lag_seconds(now_seconds));
    let (from, until) = progress.unwrap_or_default().stale;
    let found = match (error, progress, lag) {
        (Some(error), ..) => format!("failed to compute the rollups: {error}"),
        (None, None, _) => "the rollups have not been computed yet in every region".to_owned(),
        (None, _, Some(lag)) => format!("the rollups are {} minutes behind", lag / 60),
        _ if until > from => {
            format!("late rows in a range of {} minutes are not counted yet", (until - from) / 60)
        }
        _ => return Check::ok(NAME, "all closed minutes are computed"),
    };
    Check::warn(NAME, found, ADVICE)
}
