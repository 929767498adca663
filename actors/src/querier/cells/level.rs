//! The tags by which windows are kept, and the breakdowns that can be computed from each set.

use std::net::IpAddr;

use metaflow_query::filter::{Comparison, Operator};
use metaflow_schema::names::plain_names;

use super::breakdown::{Breakdown, CLIENT, Measure, PROTOCOL, SERVER};

#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Level {
    pub(super) table: &'static str,
    /// In the levels that serve breakdowns, the protocol comes first.
    pub(super) tags: &'static [&'static str],
    /// How many windows a range without a step is cut into.
    pub(super) windows: u32,
    /// Whether it has the sums that only the detector needs.
    pub(super) has_attempts: bool,
}

/// Declares a level that has the server's tags and these.
macro_rules! level {
    ($table:literal, $windows:literal $(, $tag:expr)*) => {
        Level {
            table: $table,
            windows: $windows,
            has_attempts: false,
            tags: &[
                PROTOCOL, SERVER, "auto_namespace_1", "auto_environment_1", "pod_cluster_1", "region_1",
                $($tag),*
            ],
        }
    };
}

/// Its windows are also the steps of the sparklines.
static SERVICES: Level = level!("application", 30);
/// Only kept for single services, because a fleet has too many.
static ENDPOINTS: Level = level!("application", 6, "endpoint", "request_type");
static EDGES: Level = level!(
    "application_map",
    6,
    CLIENT,
    "auto_namespace_0",
    "auto_environment_0",
    "pod_cluster_0",
    "region_0"
);
/// The detector keeps these loaded at all times, so they have no other tag. Failed connections are only
/// counted by the minute, which would not do for [`SERVICES`].
pub(super) static ATTEMPTS: Level =
    Level { table: "application.1m", tags: &[SERVER], windows: 30, has_attempts: true };

/// The tags whose values may be displayed with qualifiers.
const RESOURCE_TAGS: [&str; 3] = ["auto_service", "pod_cluster", "region"];

impl Level {
    pub(super) fn serving(breakdown: &Breakdown) -> Option<&'static Self> {
        let is_additive = breakdown.measure != Measure::Pending && breakdown.distinct.is_empty();
        let levels: &[&'static Self] = match breakdown.focus {
            _ if breakdown.names_clients() => &[&EDGES],
            Some(_) => &[&SERVICES, &ENDPOINTS],
            None => &[&SERVICES],
        };
        levels.iter().copied().find(|level| is_additive && level.has_tags_of(breakdown))
    }

    pub(super) fn position(&self, tag: &str) -> Option<usize> {
        self.tags.iter().position(|own| *own == tag)
    }

    /// Whether a comparison holds for the values of this level's tags.
    pub(super) fn holds(&self, comparison: &Comparison, values: &[&str]) -> bool {
        let is_resource = RESOURCE_TAGS.contains(&comparison.base());
        self.compared(comparison).any(|at| {
            comparison.accepts(values[at])
                || is_resource && plain_names(values[at]).any(|name| comparison.accepts(name))
        })
    }

    /// The positions of a comparison's tag. Without a side, it means each that the level has.
    fn compared(&self, comparison: &Comparison) -> impl Iterator<Item = usize> {
        let is_meant = |tag: &str| matches!(tag.strip_prefix(&*comparison.tag), Some("" | "_0" | "_1"));
        (0..self.tags.len()).filter(move |at| is_meant(self.tags[*at]))
    }

    fn has_tags_of(&self, breakdown: &Breakdown) -> bool {
        let can_compare =
            |comparison: &Comparison| is_textual(comparison) && self.compared(comparison).count() > 0;
        breakdown.keys.iter().all(|key| self.position(key).is_some())
            && breakdown.whole_filter().comparisons().all(can_compare)
    }
}

/// Whether a breakdown shows and compares only names whose changes are noticed. Labels may change any time.
pub(super) fn has_only_lasting_names(breakdown: &Breakdown) -> bool {
    EDGES.has_tags_of(breakdown) || ENDPOINTS.has_tags_of(breakdown)
}

/// Whether comparing with the displayed text gives the store's result. That also knows other spellings of an
/// address, and orders names.
fn is_textual(comparison: &Comparison) -> bool {
    let is_as_displayed = |value: &String| {
        !value.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().to_string() != *value)
    };
    match comparison.operator {
        Operator::Equal => comparison.values.iter().all(is_as_displayed),
        Operator::Is | Operator::StartsWith | Operator::Contains => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use metaflow_query::filter::{Filter, Scope};

    use super::*;
    use crate::querier::cells::Period;

    #[test]
    fn a_level_serves_the_breakdowns_whose_tags_it_has() {
        for (filter, key, is_focused, expected) in [
            ("", SERVER, false, Some(&SERVICES)),
            ("shop namespace=a,b -environment=dev protocol=http cluster~eu", SERVER, false, Some(&SERVICES)),
            ("server=10.0.0.1", SERVER, false, Some(&SERVICES)),
            ("client=cron", SERVER, false, Some(&EDGES)),
            ("region=eu", "auto_namespace_0", false, Some(&EDGES)),
            ("method=get", "endpoint", true, Some(&ENDPOINTS)),
            ("/cart", SERVER, false, None),
            ("client=cron", "endpoint", true, None),
            ("server=::ffff:10.0.0.1", SERVER, false, None),
            ("service>a", SERVER, false, None),
            ("k8s.label.app=a", SERVER, false, None),
            ("code=5xx", SERVER, false, None),
        ] {
            let parsed = Filter::parse(filter, Scope::Services).unwrap();
            let mut breakdown = Breakdown::new(&Period::new(0..60), &parsed, 1).by(&[key], Measure::All);
            breakdown.focus = is_focused.then(|| (SERVER, "cart".to_owned()));
            assert_eq!(Level::serving(&breakdown), expected, "{filter} by {key}");
        }
    }
}
