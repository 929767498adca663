//! The tags of a service, and the tabs of its page.

use std::collections::{BTreeMap, HashMap};

use metaflow_api::services::{
    DetailKind, Page, ServiceDetail, ServiceDetails, ServiceNetwork, ServiceTag, ServiceTags,
};
use metaflow_query::filter::{identifier, quoted};

use super::{Error, Pages, QueryBackend, limit_note};
use crate::querier::cells::{Breakdown, CLIENT, Cell, Cells, Measure, SERVER};

/// The page sorts these, so they include the rare ones, which may be the slowest.
const ROWS_MAX: usize = 5_000;
/// The combinations of tags that describe a service.
const TAGGED_MAX: usize = 200;
const PENDING_ROWS_MAX: usize = 10_000;

/// An instance is a listening socket, because worker processes and their IDs come and go. Spans name their
/// instance instead, and often have no address.
const INSTANCE: [(&str, &str); 7] = [
    ("host", "host_1"),
    ("pod", "pod_1"),
    ("container", "container_1"),
    ("ip", "ip_1"),
    ("port", "server_port"),
    ("reported", "if(auto_instance_type_1 = 'app_instance', auto_instance_id_1, 0)"),
    ("instance", "Any(auto_instance_1)"),
];
const TAGS: [&str; 9] = [
    "pod_cluster",
    "pod_ns",
    "pod_group",
    "pod_service",
    "service",
    "unit",
    "container.image",
    "region",
    "az",
];
/// Each is a JSON object.
const LABEL_SETS: [&str; 4] = ["k8s.label", "container.label", "cloud.tag", "tag"];
/// A label with more values identifies instances, and does not describe their service.
const LABEL_VALUES_MAX: usize = 3;

impl<S: QueryBackend> Pages<S> {
    pub async fn details(self, name: &str, kind: DetailKind) -> Result<Page<ServiceDetails>, Error> {
        let (role, columns): (_, &[(&str, &str)]) = match kind {
            DetailKind::Endpoint => (SERVER, &[("endpoint", "endpoint"), ("method", "request_type")]),
            DetailKind::Instance => (SERVER, &INSTANCE),
            DetailKind::Caller => (SERVER, &[("service", CLIENT)]),
            DetailKind::Callee => (CLIENT, &[("service", SERVER)]),
        };
        let mut breakdown =
            self.breakdown(&Vec::from_iter(columns.iter().map(|(_, sql)| *sql)), Measure::All, ROWS_MAX);
        breakdown.focus = Some((role, name.to_owned()));
        let Cells { cells, plan } = self.reader.cells(&breakdown).await?;
        let mut peaks = HashMap::new();
        if cells.iter().any(|cell| cell.figures.pending > 0) {
            let breakdown = Breakdown { measure: Measure::Pending, limit: PENDING_ROWS_MAX, ..breakdown };
            let found = self.reader.cells(&breakdown).await?.cells;
            peaks.extend(found.iter().map(|cell| (detail_tags(columns, cell), cell.figures.pending)));
        }
        let row = |cell: &Cell| {
            let tags = detail_tags(columns, cell);
            let pending = peaks.get(&tags).copied().unwrap_or(0);
            ServiceDetail { tags, figures: cell.figures.over(plan.coverage.rate_seconds()), pending }
        };
        let rows = cells.iter().map(row).collect();
        Ok(self.page(ServiceDetails { rows }, plan, limit_note(&cells, ROWS_MAX, "5,000 busiest")))
    }

    /// The tags that it has as a server, or else as a client.
    pub async fn tags(self, name: &str) -> Result<Page<ServiceTags>, Error> {
        let of_side = |role, side: &str| Breakdown {
            keys: TAGS.iter().chain(&LABEL_SETS).map(|tag| identifier(&format!("{tag}{side}"))).collect(),
            focus: Some((role, name.to_owned())),
            ..self.breakdown(&[], Measure::Requests, TAGGED_MAX)
        };
        let mut found = self.census(of_side(SERVER, "_1")).await?;
        if found.cells.is_empty() {
            found = self.census(of_side(CLIENT, "_0")).await?;
        }
        let rows = Vec::from_iter(found.cells.into_iter().map(|cell| cell.keys));
        Ok(self.page(ServiceTags { tags: tags(&rows) }, found.plan, None))
    }

    /// Flows lack most tags of requests, so the filter does not apply.
    pub async fn network(self, name: &str) -> Result<Page<ServiceNetwork>, Error> {
        let sql = |range: &str| {
            format!(
                "SELECT Avg(byte) AS bytes_per_second, Sum(new_flow) AS connections, Avg(rtt) AS rtt,\n  \
                 Avg(retrans_ratio) AS retransmitted, Sum(syn_timeout) AS connect_timeouts,\n  \
                 Sum(client_reset) AS client_resets, Sum(server_reset) AS server_resets\n\
                 FROM network WHERE {range} AND auto_service = {}",
                quoted(name)
            )
        };
        let plan = self.reader.plan(&self.period, sql).await?;
        let network = self.reader.rows(&plan.sql).await?.pop().unwrap_or_default();
        Ok(self.page(network, plan, None))
    }
}

fn detail_tags(columns: &[(&str, &str)], cell: &Cell) -> BTreeMap<String, String> {
    let names = columns.iter().map(|(name, _)| (*name).to_owned());
    let mut tags = BTreeMap::from_iter(names.zip(cell.keys.iter().cloned()));
    if tags.remove("reported").is_some_and(|id| id == "0") {
        tags.remove("instance");
    }
    tags
}

/// The distinct values in rows of the [`TAGS`] and the [`LABEL_SETS`].
fn tags(rows: &[Vec<String>]) -> Vec<ServiceTag> {
    let mut tags = vec![];
    for (at, tag) in TAGS.into_iter().chain(LABEL_SETS).enumerate() {
        let mut by_label: BTreeMap<Option<String>, Vec<String>> = BTreeMap::new();
        for row in rows {
            let pairs = if at < TAGS.len() {
                vec![(None, row[at].clone())]
            } else {
                // An instance without labels has an empty text.
                let labels: BTreeMap<String, String> = serde_json::from_str(&row[at]).unwrap_or_default();
                labels.into_iter().map(|(label, value)| (Some(label), value)).collect()
            };
            for (label, value) in pairs.into_iter().filter(|(_, value)| !value.is_empty()) {
                let values = by_label.entry(label).or_default();
                if !values.contains(&value) {
                    values.push(value);
                }
            }
        }
        by_label.retain(|label, values| label.is_none() || values.len() <= LABEL_VALUES_MAX);
        tags.extend(by_label.into_iter().map(|(label, values)| ServiceTag {
            tag: tag.to_owned(),
            label,
            values,
        }));
    }
    tags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_has_the_tags_of_its_pods_except_for_labels_of_single_ones() {
        let pod = |(number, track): (usize, &str)| {
            let mut row = vec![String::new(); TAGS.len() + LABEL_SETS.len()];
            row[1] = "shop".to_owned();
            row[TAGS.len()] = format!(r#"{{"pod": "web-{number}", "track": "{track}"}}"#);
            row
        };
        let rows = Vec::from_iter(["old", "new", "", "old"].into_iter().enumerate().map(pod));
        let tag = |tag: &str, label: Option<&str>, values: &[&str]| ServiceTag {
            tag: tag.to_owned(),
            label: label.map(str::to_owned),
            values: values.iter().map(ToString::to_string).collect(),
        };
        assert_eq!(
            tags(&rows),
            [tag("pod_ns", None, &["shop"]), tag("k8s.label", Some("track"), &["old", "new"])]
        );
    }
}
