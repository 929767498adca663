//! The map: calls between services, or between groups of them.

use metaflow_api::services::{MapCall, Page, ServiceMap};
use metaflow_query::filter::identifier;
use serde_json::Value;

use super::{Error, Pages, QueryBackend, keys, limit_note};
use crate::querier::cells::{Breakdown, Cell, Cells, Measure};

pub(super) const BY_SERVICE: (&str, &str) = ("service", "auto_service");
/// The groupings and their tags, the preferred first.
const GROUPS: [(&str, &str); 7] = [
    BY_SERVICE,
    ("namespace", "auto_namespace"),
    ("unit", "unit"),
    ("host", "host"),
    ("cluster", "pod_cluster"),
    ("zone", "az"),
    ("region", "region"),
];
/// This many boxes fit on a screen.
const BOXES_MAX: u64 = 100;
const CALLS_MAX: usize = 3_000;

impl<S: QueryBackend> Pages<S> {
    pub async fn map(mut self, group: &str) -> Result<Page<ServiceMap>, Error> {
        self.limit_scan(None).await?;
        let (counts, attributes) =
            tokio::try_join!(Box::pin(self.group_counts()), Box::pin(self.attributes()))?;
        let (group, tag) = grouping(group).unwrap_or_else(|| default_grouping(&counts));
        self.limit_scan(Some(tag)).await?;
        let [client, server] = ["_0", "_1"].map(|side| identifier(&format!("{tag}{side}")));
        let breakdown = self.breakdown(&[&client, &server], Measure::All, CALLS_MAX);
        let Cells { cells, plan } = self.reader.cells(&breakdown).await?;
        let call = |cell: &Cell| {
            let [client, server] = keys(cell).map(str::to_owned);
            let protocol = cell.figures.protocols().next().unwrap_or_default();
            MapCall { client, server, protocol, figures: cell.figures.over(plan.coverage.rate_seconds()) }
        };
        let is_offered = |name: &str, count: u64| count > 0 || [group, BY_SERVICE.0].contains(&name);
        let groups = GROUPS.iter().zip(counts).filter(|((name, _), count)| is_offered(name, *count));
        let map = ServiceMap {
            group: group.to_owned(),
            groups: groups.map(|((name, _), _)| (*name).to_owned()).collect(),
            attributes,
            calls: cells.iter().map(call).collect(),
        };
        Ok(self.page(map, plan, limit_note(&cells, CALLS_MAX, "3,000 busiest calls")))
    }

    /// The number of boxes in each of the [`GROUPS`].
    async fn group_counts(&self) -> Result<[u64; GROUPS.len()], Error> {
        let distinct = GROUPS.iter().map(|(_, tag)| format!("{tag}_1")).collect();
        let found = self.census(Breakdown { distinct, ..self.breakdown(&[], Measure::Requests, 1) }).await?;
        let counts = found.cells.first().map(keys).unwrap_or_default();
        Ok(counts.map(|count: &str| count.parse().unwrap_or(0)))
    }

    async fn attributes(&self) -> Result<Vec<String>, Error> {
        let tags: Vec<Vec<Value>> = self.reader.rows_by_minute("SHOW TAGS FROM application_map").await?;
        let names = tags.iter().filter_map(|tag| tag.first()?.as_str());
        Ok(names.filter(|name| name.contains('.')).map(str::to_owned).collect())
    }
}

/// The grouping with this name, and its tag. An attribute's name must not be able to end its quotes.
pub(super) fn grouping(name: &str) -> Option<(&str, &str)> {
    let is_attribute = name.contains('.') && !name.contains(['`', '\\']);
    GROUPS.into_iter().find(|(own, _)| *own == name).or_else(|| is_attribute.then_some((name, name)))
}

/// The first grouping that has several boxes and still fits on a screen.
fn default_grouping(counts: &[u64; GROUPS.len()]) -> (&'static str, &'static str) {
    let fitting = counts.iter().position(|count| (2..=BOXES_MAX).contains(count));
    fitting.filter(|_| counts[0] > BOXES_MAX).map_or(BY_SERVICE, |at| GROUPS[at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_services_are_grouped_by_the_first_tag_that_fits() {
        for (counts, expected) in [
            ([20, 2, 0, 3, 0, 0, 0], "service"),
            ([1, 1, 0, 3, 0, 0, 0], "service"),
            ([2_000, 40, 0, 700, 0, 0, 3], "namespace"),
            ([2_000, 0, 900, 700, 0, 0, 3], "region"),
            ([2_000, 1, 0, 700, 0, 0, 1], "service"),
        ] {
            assert_eq!(default_grouping(&counts).0, expected, "{counts:?}");
        }
    }

    #[test]
    fn a_link_cannot_put_sql_into_the_grouping() {
        let label = "k8s.label.app.kubernetes.io/part-of";
        assert_eq!(grouping(label), Some((label, label)));
        assert_eq!(grouping("zone"), Some(("zone", "az")));
        for name in ["nothing", "host_0` AS client, 1 AS server -- .", "cloud.tag.x\\"] {
            assert_eq!(grouping(name), None);
        }
    }
}
