//! Reports where the store keeps rows for longer or shorter than this node is configured to.

use metaflow_actors::store::SETTING_DAYS;

use super::Check;
use crate::config::Size;
use crate::maintenance::{Status, Step};

const NAME: &str = "retention";
/// Dropped partitions are reported for this long.
const RECENT_SECONDS: u32 = 86_400;

pub(super) fn checks(status: &Status, now_seconds: u32) -> Vec<Check> {
    let mut checks = Vec::new();
    for (step, error) in &status.errors {
        let what = match step {
            Step::Retention => "apply the retention",
            // It has a check of its own.
            Step::Rollup => continue,
            Step::OpenMinutes => "decide which requests count in the last minute",
            Step::Summaries => "summarize samples for long PromQL queries",
            Step::Duplicates => "remove the retries that two shards have stored",
            Step::Space => "check or free the disk space of ClickHouse",
        };
        let advice = if error.contains("NOT_ENOUGH_SPACE") {
            "free some space on the disk of ClickHouse"
        } else {
            "if ClickHouse responds, check that store.user owns MetaFlow's databases and may read system.*"
        };
        checks.push(Check::warn(NAME, format!("failed to {what}: {error}"), advice));
    }
    for (signal, days, node_id) in &status.retention.overridden {
        let found =
            format!("retention.{} is {days}d, because node {node_id} has that setting", signal.name());
        let advice = format!(
            "the longest setting applies: give all nodes the same one; that of a removed node is forgotten \
             after {SETTING_DAYS} days"
        );
        checks.push(Check::warn(NAME, found, advice));
    }
    let recent =
        status.dropped.iter().filter(|(_, it)| now_seconds.abs_diff(it.last_seconds) < RECENT_SECONDS);
    let dropped: Vec<_> = recent
        .map(|(table, it)| format!("{} partition(s) of {table} with {} rows", it.partitions, it.rows))
        .collect();
    if !dropped.is_empty() {
        let found = format!("the disk of ClickHouse was nearly full: dropped {}", dropped.join(", "));
        checks.push(Check::warn(NAME, found, "add disk space, or shorten the retention"));
    }
    if status.missing_bytes > 0 {
        let (cause, advice) = if status.is_foreign_shortage {
            ("something else has filled the disk", "add disk space, or find out what else fills the disk")
        } else {
            ("all of it would not free that much", "add disk space")
        };
        let found = format!(
            "the disk of ClickHouse is {} short of retention.keep_free; no history is dropped, because \
             {cause}",
            Size(status.missing_bytes).rounded()
        );
        checks.push(Check::warn(NAME, found, advice));
    }
    if checks.is_empty() {
        let mut found = match status.retention.custom.as_slice() {
            [] => "all tables keep their rows as configured".to_owned(),
            tables => format!("as configured, except for the custom TTL of {}", tables.join(", ")),
        };
        for (signal, days) in &status.inherited {
            found += &format!("; retention.{} is not set, and stays at {days}d", signal.name());
        }
        checks.push(Check::ok(NAME, found));
    }
    checks
}
