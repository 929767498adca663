//! Reports rollups that are behind, which makes queries slow and their counts provisional.

use metaflow_counting::view::Progress;

use super::Check;

const NAME: &str = "rollups";
const ADVICE: &str = "queries read raw rows meanwhile, and say so; if the lag does not shrink, check that \
                      all shards respond and each region's first one has a running node, and then give \
                      ClickHouse more CPU";
/// While a shard is away, the job marks a whole week.
const UNKNOWN_SECONDS_MIN: u32 = 7 * 86_400;

/// `error` is why this node's last round failed.
pub(super) fn check(progress: Option<Progress>, error: Option<&str>, now_seconds: u32) -> Check {
    let lag = progress.and_then(|it| it.lag_seconds(now_seconds));
    let (from, until) = progress.unwrap_or_default().stale;
    let found = match (error, progress, lag) {
        (Some(error), ..) => format!("failed to compute the rollups: {error}"),
        (None, None, _) => "a region has no rollups yet, or its first shard does not respond".to_owned(),
        (None, _, Some(lag)) => format!("the rollups are {} minutes behind", lag / 60),
        // The job cannot know for which minutes a shard that it does not reach has rows.
        _ if until.saturating_sub(from) >= UNKNOWN_SECONDS_MIN => {
            "the rollups must be checked for the rows of a shard that was unreachable, or for very late ones"
                .to_owned()
        }
        _ if until > from => {
            let minutes = (until - from) / 60;
            format!(
                "{minutes} minutes must be checked for rows that arrived late or whose shard was unreachable"
            )
        }
        (None, Some(progress), None) => {
            let seconds = now_seconds.saturating_sub(progress.minutes_until);
            return Check::ok(NAME, format!("the rollups end {seconds} s ago"));
        }
    };
    Check::warn(NAME, found, ADVICE)
}

#[cfg(test)]
mod tests {
    use metaflow_api::inspect::Health;

    use super::*;

    #[test]
    fn every_kind_of_delay_is_a_warning() {
        let at = |minutes_until, stale| Some(Progress { minutes_until, stale, ..Progress::default() });
        for (progress, error, expected) in [
            (at(5_940, (0, 0)), Some("no space"), "failed to compute the rollups: no space"),
            (None, None, "no rollups yet"),
            (at(5_400, (0, 0)), None, "10 minutes behind"),
            (at(5_940, (600, 780)), None, "3 minutes must be checked"),
            (at(5_940, (0, UNKNOWN_SECONDS_MIN)), None, "a shard that was unreachable"),
        ] {
            let Check { health, found, .. } = check(progress, error, 6_000);
            assert!(health == Health::Warn && found.contains(expected), "{found}");
        }
        let Check { health, found, .. } = check(at(5_820, (0, 0)), None, 6_000);
        assert_eq!((health, found.as_str()), (Health::Ok, "the rollups end 180 s ago"));
    }
}
