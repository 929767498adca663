//! The YAML of rule files and of `PrometheusRule` objects.

use std::collections::BTreeMap;

use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_saphyr::Spanned;

pub(super) type Text = Spanned<String>;
pub(super) type Templates = Option<BTreeMap<String, Spanned<Option<String>>>>;

pub(super) struct Document {
    /// `NAMESPACE/NAME`, if it is a Kubernetes object.
    pub(super) object: Option<String>,
    pub(super) groups: Vec<GroupSyntax>,
}

/// A rule file, an object, its `spec`, or a list of objects.
#[derive(Deserialize)]
struct DocumentSyntax {
    groups: Option<Vec<GroupSyntax>>,
    kind: Option<String>,
    #[serde(default)]
    metadata: Metadata,
    spec: Option<Box<DocumentSyntax>>,
    items: Option<Vec<DocumentSyntax>>,
    /// Marks a specification for Sloth.
    slos: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
struct Metadata {
    name: Option<String>,
    namespace: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GroupSyntax {
    pub(super) name: Text,
    pub(super) interval: Option<Text>,
    #[serde(alias = "evaluation_delay")]
    pub(super) query_offset: Option<Text>,
    #[serde(default)]
    pub(super) limit: u32,
    pub(super) labels: Templates,
    pub(super) rules: Option<Vec<RuleSyntax>>,
    /// For Thanos. The operator also ignores it for Prometheus.
    #[serde(rename = "partial_response_strategy")]
    _strategy: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RuleSyntax {
    pub(super) alert: Option<Text>,
    pub(super) record: Option<Text>,
    pub(super) expr: Option<Text>,
    pub(super) promql: Option<Text>,
    pub(super) logql: Option<Text>,
    pub(super) sql: Option<Text>,
    pub(super) check: Option<Text>,
    pub(super) r#for: Option<Text>,
    pub(super) keep_firing_for: Option<Text>,
    pub(super) labels: Templates,
    pub(super) annotations: Templates,
}

fn read<T: DeserializeOwned>(yaml: &str) -> Result<Vec<T>, serde_saphyr::Error> {
    // Any number of rules may share one anchor. The library still limits what aliases expand to.
    let options =
        serde_saphyr::options! { budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false } };
    serde_saphyr::from_str_multiple_with_options(yaml, options)
}

/// The documents with rules, which are none in an empty file. Kubernetes objects of other kinds are skipped.
pub(super) fn documents(yaml: &str) -> Result<Vec<Document>, String> {
    let keys: Result<Vec<BTreeMap<String, IgnoredAny>>, _> = read(yaml);
    if keys.is_ok_and(|documents| documents.iter().all(BTreeMap::is_empty)) {
        return Ok(vec![]);
    }
    let all: Vec<DocumentSyntax> = read(yaml).map_err(|error| {
        let message = error.without_snippet().to_string();
        let Some(at) = error.location() else { return message };
        let position = format!("line {}, column {}", at.line(), at.column());
        format!("{position}: {}", message.trim_end_matches(&format!(" at {position}")))
    })?;
    let mut documents = vec![];
    for syntax in all.into_iter().flat_map(|mut it| it.items.take().unwrap_or_else(|| vec![it])) {
        let DocumentSyntax { groups, kind, metadata: Metadata { name, namespace }, spec, items: _, slos } =
            syntax;
        if slos.is_some() {
            return Err(
                "this is a specification for Sloth: apply what `sloth generate` makes of it".to_owned()
            );
        }
        let object = name.map(|name| format!("{}/{name}", namespace.as_deref().unwrap_or("default")));
        match groups.or_else(|| spec?.groups) {
            Some(groups) => documents.push(Document { object, groups }),
            None if kind.is_some_and(|kind| kind != "PrometheusRule") => {}
            None => {
                return Err(format!("{} lacks the field groups", object.as_deref().unwrap_or("a document")));
            }
        }
    }
    if documents.is_empty() {
        return Err("expected a rule file with groups, or a PrometheusRule".to_owned());
    }
    Ok(documents)
}
