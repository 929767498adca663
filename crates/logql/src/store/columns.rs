//! Which columns provide an entry's labels.
//!
//! Stream labels are those that were sent. Attributes, the level and the trace context are structured
//! metadata. A tag is a label only if the query names it, by a name that senders do not use.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use metaflow_query::language::TAG_PREFIX;
use metaflow_query::language::{Backend, Error, SearchGuard, tags, text, unexpected_row};
use metaflow_query::selection::{Expr, Literal, Predicate, field};
use serde_json::Value;

use crate::{
    pipeline::entry::{EXTRACTED, Entry, Origin, escape},
    syntax::LogQuery,
};

/// The structured metadata that has its own columns.
const DEDICATED: [&str; 5] = ["detected_level", "severity_number", "severity_text", "span_id", "trace_id"];
/// The label that tells tenants apart. It appears if a query names it, or reads several of them.
pub(super) const TENANT: &str = "__tenant_id__";
/// The severity that the receivers give to the level name `critical`.
const CRITICAL: u8 = 22;
/// The stream label that every line has.
const SERVICE_NAME: &str = "service_name";

/// Columns in the order in which they are applied: first those that the selector sees.
pub(crate) struct Columns {
    stream: Vec<(Role, Expr)>,
    others: Vec<(Role, Expr)>,
}

enum Role {
    Labels,
    Label(String),
    Attributes,
    Attribute(String),
    /// A label that is used if the entry has none of that name.
    Fallback(String, Origin),
}

/// The tag behind a label. Custom tags are also spelled with underscores, as in `metaflow_k8s_label_team`.
pub(super) fn tag(label: &str) -> Option<Expr> {
    if label == TENANT {
        return Some(field("tenant"));
    }
    let label = label.strip_prefix(TAG_PREFIX)?;
    let custom = tags::PREFIXES.into_iter().find_map(|prefix| {
        let key = label.strip_prefix(&prefix.replace('.', "_")).filter(|key| !key.is_empty())?;
        Some(format!("{prefix}{key}"))
    });
    custom.as_deref().or_else(|| tags::of(label)).map(|tag| field(tags::one_sided(tag)))
}

pub(super) fn stream_label(name: &str) -> Expr {
    field(format!("label.{name}"))
}

/// The label that an attribute becomes, unless the name is taken.
pub(super) fn label_of(key: &str) -> Cow<'_, str> {
    if key == "otel.scope.name" { "scope_name".into() } else { escape(key.trim()) }
}

/// Whether to search for other spellings of the label among the attributes. That scan is not worth it for the
/// labels that Grafana adds to queries.
pub(super) fn may_be_escaped(name: &str) -> bool {
    name.contains('_') && name != SERVICE_NAME && dedicated(name).is_none() && !name.starts_with("__")
}

/// Whether the label's value depends only on the columns of its name.
pub(super) fn is_addressable(name: &str) -> bool {
    !name.ends_with(EXTRACTED)
}

/// Every column that may provide a label before any stage runs. `keys` are attribute keys.
pub(super) fn sources(name: &str, keys: &BTreeSet<String>) -> Vec<Expr> {
    let attributes = keys.iter().filter(|key| label_of(key) == name).map(|key| attribute(key));
    [stream_label(name)].into_iter().chain(attributes).chain(dedicated(name)).chain(tag(name)).collect()
}

fn attribute(key: &str) -> Expr {
    field(format!("attribute.{key}"))
}

fn dedicated(name: &str) -> Option<Expr> {
    let is_not_otlp = || field("severity_number").equals(0);
    let choose = |when: Predicate, text: &str, otherwise| {
        Expr::call("if", [when.into(), Literal::from(text).into(), otherwise])
    };
    Some(match name {
        "detected_level" => choose(
            Predicate::All(vec![field("severity").equals(CRITICAL), is_not_otlp()]),
            "critical",
            field("level_str"),
        ),
        "severity_number" => choose(is_not_otlp(), "", Expr::call("toString", [field(name)])),
        _ => DEDICATED.contains(&name).then(|| field(name))?,
    })
}

impl Columns {
    /// The stream labels that the selector or `names` mention, or all that are stored.
    pub(crate) fn of_streams(query: &LogQuery, names: &[&str], wants_all: bool) -> Result<Self, Error> {
        let mut names: BTreeSet<&str> =
            query.matchers.iter().map(|it| it.name()).chain(names.to_vec()).collect();
        names.extend((query.tenants.len() > 1).then_some(TENANT));
        let labels = match wants_all {
            true => vec![(Role::Labels, field("label"))],
            false => names.iter().map(|name| (Role::Label((*name).to_owned()), stream_label(name))).collect(),
        };
        tags::check_count(names.len())?;
        let stream = labels.into_iter().chain(fallbacks(&names, tag, Origin::Stream)).collect();
        Ok(Self { stream, others: vec![] })
    }

    pub(super) fn all(query: &LogQuery, names: &BTreeSet<&str>) -> Result<Self, Error> {
        let tagged = fallbacks(names, tag, Origin::Tag);
        tags::check_count(tagged.len())?;
        let mut others = vec![(Role::Attributes, field("attribute"))];
        others.extend(fallbacks(&DEDICATED.into(), dedicated, Origin::Metadata));
        others.extend(tagged);
        Ok(Self { others, ..Self::of_streams(query, &[], true)? })
    }

    pub(super) fn named(
        query: &LogQuery,
        names: &BTreeSet<&str>,
        keys: &BTreeSet<String>,
    ) -> Result<Self, Error> {
        tags::check_count(names.len())?;
        let labels = names.iter().map(|name| (Role::Label((*name).to_owned()), stream_label(name)));
        let others = labels
            .chain(keys.iter().map(|key| (Role::Attribute(key.clone()), attribute(key))))
            .chain(fallbacks(names, dedicated, Origin::Metadata))
            .chain(fallbacks(names, tag, Origin::Tag));
        let mut columns = Self { others: others.collect(), ..Self::of_streams(query, &[], false)? };
        if columns.values().next().is_none() {
            // Without a group key, an empty table would also have a group.
            columns.stream.push((Role::Label(SERVICE_NAME.to_owned()), stream_label(SERVICE_NAME)));
        }
        Ok(columns)
    }

    /// Whether a tag may provide one of the stream labels.
    pub(super) fn has_tags(&self) -> bool {
        self.stream.iter().any(|(role, _)| matches!(role, Role::Fallback(name, _) if name != TENANT))
    }

    pub(super) fn values(&self) -> impl Iterator<Item = Expr> {
        self.stream.iter().chain(&self.others).map(|(_, value)| value.clone())
    }

    /// Consumes the cells of these columns. `None` if the selector does not match.
    pub(super) fn decode(
        &self,
        query: &LogQuery,
        backend: &dyn Backend,
        cells: &mut impl Iterator<Item = Value>,
    ) -> Result<Option<Entry>, Error> {
        let mut entry = Entry::default();
        let mut read = |columns: &[(Role, Expr)], entry: &mut Entry| {
            let mut roles = columns.iter().map(|(role, _)| role);
            roles.try_for_each(|role| role.apply(text(cells.next()?), entry)).ok_or_else(unexpected_row)
        };
        read(&self.stream, &mut entry)?;
        let is_selected = |guard: &SearchGuard<'_>| {
            query.matchers.iter().all(|matcher| matcher.matches(entry.get(matcher.name()), guard))
        };
        if !SearchGuard::run(|| backend.check_canceled(), is_selected)? {
            return Ok(None);
        }
        read(&self.others, &mut entry).map(|()| Some(entry))
    }
}

fn fallbacks(names: &BTreeSet<&str>, column: fn(&str) -> Option<Expr>, origin: Origin) -> Vec<(Role, Expr)> {
    names
        .iter()
        .filter_map(|name| Some((Role::Fallback((*name).to_owned(), origin), column(name)?)))
        .collect()
}

impl Role {
    fn apply(&self, cell: String, entry: &mut Entry) -> Option<()> {
        let map = || serde_json::from_str::<BTreeMap<String, String>>(&cell).ok();
        match self {
            _ if cell.is_empty() => {}
            Self::Labels => map()?.into_iter().for_each(|(name, it)| entry.set(&name, it, Origin::Stream)),
            Self::Label(name) => entry.set(name, cell, Origin::Stream),
            Self::Attributes => {
                map()?.iter().for_each(|(key, it)| entry.add(&label_of(key), it, Origin::Metadata))
            }
            Self::Attribute(key) => entry.add(&label_of(key), &cell, Origin::Metadata),
            Self::Fallback(name, origin) if entry.get(name).is_empty() => entry.set(name, cell, *origin),
            Self::Fallback(..) => {}
        }
        Some(())
    }
}
