//! The tags that exported data carries, and their names in each protocol.

use std::{borrow::Cow, collections::HashMap, sync::Arc};

use metaflow_actors::store::TagValue;
use metaflow_schema::{ColumnData, Rows, catalog::RESOURCE_ATTRIBUTES, enums::Kind};

/// A kind and an ID. The ID 0 stands for no value.
pub(super) type Key = (u8, u32);
pub(super) type Names = HashMap<Key, Arc<TagValue>>;

/// Each tag's kind, and its label as in PromQL. Its column is named after the label.
const TAGS: [(Kind, &str); 14] = [
    (Kind::Az, "az"),
    (Kind::Chost, "chost"),
    (Kind::Container, "container"),
    (Kind::Host, "host"),
    (Kind::Pod, "pod"),
    (Kind::PodCluster, "pod_cluster"),
    (Kind::PodGroup, "pod_group"),
    (Kind::PodNode, "pod_node"),
    (Kind::PodNs, "pod_ns"),
    (Kind::PodService, "pod_service"),
    (Kind::Process, "process"),
    (Kind::Region, "region"),
    (Kind::Subnet, "subnet"),
    (Kind::Vpc, "vpc"),
];
/// Custom tags: the kind of their resource, the prefix of its attributes, and what SQL puts before that.
const CUSTOM: [(Kind, &str, &str); 3] =
    [(Kind::Host, "tag.", ""), (Kind::Pod, "label.", "k8s."), (Kind::Chost, "tag.", "cloud.")];

/// The IDs of one side of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct TagIds {
    /// The name that the sender gave, or else the service that the labeler found.
    pub(super) service: Key,
    others: [u32; TAGS.len()],
}

/// A resolved tag.
#[derive(Debug)]
pub(super) struct Tag<'a> {
    pub(super) label: Cow<'static, str>,
    pub(super) attribute: Cow<'static, str>,
    pub(super) value: &'a str,
}

/// The columns of a side's tags, in the order of [`TagIds::new`].
pub(super) fn columns(side: &str) -> Vec<String> {
    let service =
        ["app_service_id".to_owned(), format!("auto_service_type{side}"), format!("auto_service_id{side}")];
    service.into_iter().chain(TAGS.map(|(_, label)| format!("{label}_id{side}"))).collect()
}

/// The IDs of one side of each row.
pub(super) fn of_rows(rows: &Rows, side: &str) -> Vec<TagIds> {
    let cells: Vec<Option<&ColumnData>> = columns(side).iter().map(|name| rows.column(name)).collect();
    let ids = |row| TagIds::new(cells.iter().map(|cells| cells.map_or(0, |it| it.number(row) as u32)));
    (0..rows.len()).map(ids).collect()
}

impl TagIds {
    pub(super) fn new(values: impl IntoIterator<Item = u32>) -> Self {
        let mut values = values.into_iter();
        let mut next = || values.next().unwrap_or(0);
        let service = match [next(), next(), next()] {
            // An address is not a service.
            [0, kind, _] if kind >= Kind::Internet as u32 => (0, 0),
            [0, kind, id] => (kind as u8, id),
            [id, ..] => (Kind::AppService as u8, id),
        };
        Self { service, others: TAGS.map(|_| next()) }
    }

    pub(super) fn keys(self) -> impl Iterator<Item = Key> {
        TAGS.iter().map(|(kind, ..)| *kind as u8).zip(self.others).chain([self.service])
    }

    pub(super) fn resolve(self, names: &Names) -> Vec<Tag<'_>> {
        let declared = TAGS.iter().map(|(_, label)| (*label, *label));
        let mut tags = Vec::new();
        for (at, (key, (label, tag))) in
            self.keys().zip(declared.chain([("service", "auto_service")])).enumerate()
        {
            let Some(TagValue { name, attributes }) = names.get(&key).map(Arc::as_ref) else { continue };
            tags.push(Tag { label: label.into(), attribute: attribute(tag), value: name });
            for (_, prefix, before) in
                CUSTOM.iter().filter(|(kind, ..)| at < TAGS.len() && *kind as u8 == key.0)
            {
                for (name, value) in attributes.iter().filter(|(name, _)| name.starts_with(prefix)) {
                    let attribute = format!("{before}{name}");
                    let label = attribute.replace(|it: char| !it.is_ascii_alphanumeric(), "_");
                    tags.push(Tag { label: label.into(), attribute: attribute.into(), value });
                }
            }
        }
        tags.retain(|tag| !tag.value.is_empty());
        tags
    }
}

/// OpenTelemetry's name for a tag, if it has exactly one.
fn attribute(tag: &str) -> Cow<'static, str> {
    let mut names = RESOURCE_ATTRIBUTES.iter().filter(|(_, known)| *known == tag);
    match (names.next(), names.next()) {
        (Some((name, _)), None) => (*name).into(),
        _ => format!("metaflow.{tag}").into(),
    }
}
