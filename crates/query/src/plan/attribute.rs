//! Resolves attribute names to their storage: row attributes, and resource attributes such as pod labels.

use metaflow_schema::{
    catalog::{LogicalTable, TAG_ALIASES, TagValue},
    enums::Kind,
    epochs::{SHORT_LIVED_KINDS, UsedSince},
    service::{self, ENVIRONMENT, NAMESPACE},
    tables::LOGS,
};

use super::tag::{self, Sides};
use crate::{
    error::{Error, Position},
    render::{Sql, attribute_text, has_attributes, search},
};

/// A class of attributes that queries can reference without naming the owning tag.
pub(crate) struct Shorthand {
    /// Prefix of the stored attribute names.
    pub(crate) attribute: &'static str,
    /// Additional prefix used in queries.
    pub(crate) prefix: &'static str,
    /// The tags that can own the attribute. The first one that is set on a row is used.
    pub(crate) tags: &'static [&'static str],
}

/// A row without a pod may still have a workload, or a service whose address was the destination.
const KUBERNETES_TAGS: &[&str] = &["pod", "pod_group", "pod_service"];

pub(crate) const SHORTHANDS: &[Shorthand] = &[
    // Static tags.
    Shorthand { attribute: "tag.", prefix: "", tags: &["host"] },
    Shorthand { attribute: "label.", prefix: "k8s.", tags: KUBERNETES_TAGS },
    Shorthand { attribute: "annotation.", prefix: "k8s.", tags: KUBERNETES_TAGS },
    Shorthand { attribute: "env.", prefix: "k8s.", tags: KUBERNETES_TAGS },
    Shorthand { attribute: "tag.", prefix: "cloud.", tags: &["chost", "lb", "natgw"] },
];

/// Attributes with a name of their own, or one from OpenTelemetry, with the owning tag.
const ALIASES: &[(&str, &str, &str)] = &[
    ("auto_environment", "auto_service", ENVIRONMENT),
    ("auto_namespace", "auto_service", NAMESPACE),
    ("deployment.environment.name", "auto_service", ENVIRONMENT),
    ("service.namespace", "auto_service", NAMESPACE),
    ("k8s.container.name", "container", "label.io.kubernetes.container.name"),
];

#[derive(Debug, Clone)]
pub(crate) enum Attribute {
    /// A row attribute such as `attribute.db.namespace`. Its value is empty on rows that lack it.
    OfRow(Sql),
    /// A resource attribute such as `host.os` or `k8s.label.app`.
    OfResource(OfResource),
}

/// An attribute of a resource that rows refer to.
#[derive(Debug, Clone)]
pub(crate) struct OfResource {
    pub(crate) name: String,
    /// The attribute's owners. On two-sided rows with no side specified: the client's, then the server's.
    pub(crate) owners: Vec<Owner>,
}

/// The resource on one side of a row that has the attribute.
#[derive(Debug, Clone, Default)]
pub(crate) struct Owner {
    /// The candidates, by kind and ID column. The first one that is set is used.
    candidates: Vec<(Kind, &'static str)>,
    /// The column that says which candidate applies, if they share their ID column.
    kind_column: Option<&'static str>,
}

/// Resolves an attribute name, or returns `None` if it is not one. The side suffix may follow the tag or, as
/// with other tags, the whole name: `host_0.os`, `host.os_0`.
pub(crate) fn find(
    family: &'static LogicalTable,
    text: &str,
    position: Position,
) -> Result<Option<Attribute>, Error> {
    if let Some((prefix, key)) = text.split_once('.').filter(|(_, key)| !key.is_empty())
        && let Some((_, column)) = row_maps(family).find(|(name, _)| *name == prefix)
    {
        // The request log stores keys in lower case, because header names are case-insensitive.
        let key = if family.two_sided { key.to_ascii_lowercase() } else { key.to_owned() };
        let value = Sql::Call("arrayElement", vec![Sql::Column(column), Sql::Text(key)]);
        return Ok(Some(Attribute::OfRow(value)));
    }
    if let Some(path) =
        text.strip_prefix("body.").filter(|path| !path.is_empty() && family.name == LOGS.family)
    {
        return Ok(Some(Attribute::OfRow(body_field(path))));
    }
    let found = find_resource_attribute(family, text, position)?;
    Ok(found.map(Attribute::OfResource))
}

/// The condition that a row has an [`Attribute::OfRow`]. Some tables index attribute names.
pub(crate) fn exists(family: &LogicalTable, value: Sql) -> Sql {
    let is_indexed = family.tables[0].indexes.iter().any(|index| index.column == "attributes");
    let hint = match &value {
        Sql::Call("arrayElement", operands)
            if is_indexed && operands.first() == Some(&Sql::Column("attributes")) =>
        {
            Some(Sql::Call("indexHint", vec![Sql::Call("mapContains", operands.clone())]))
        }
        _ => None,
    };
    Sql::all([value.not_equals(Sql::text(""))].into_iter().chain(hint).collect())
}

/// A field of a JSON body, as text. A dot may lead into an object or be part of a key.
fn body_field(path: &str) -> Sql {
    /// Each dot doubles the readings, so beyond this many, all dots are read in the same way.
    const MIXED_DOTS_MAX: usize = 3;
    let mut readings: Vec<Vec<String>> = vec![path.split('.').map(str::to_owned).collect()];
    match readings[0].len() - 1 {
        dots @ ..=MIXED_DOTS_MAX => {
            for dot in (0..dots).rev() {
                for mut keys in readings.clone() {
                    let next = keys.remove(dot + 1);
                    keys[dot].extend([".", &next]);
                    readings.push(keys);
                }
            }
        }
        _ => readings.push(vec![path.to_owned()]),
    }
    let values = readings.into_iter().map(|keys| {
        let arguments = [Sql::Column("body")].into_iter().chain(keys.into_iter().map(Sql::Text));
        Sql::Call("nullIf", vec![Sql::Call("JSONExtractString", arguments.collect()), Sql::text("")])
    });
    Sql::Call("coalesce", values.chain([Sql::text("")]).collect())
}

/// The maps on a table's rows: the name that precedes their keys (`attribute`, `label`), and the column.
pub(crate) fn row_maps(family: &'static LogicalTable) -> impl Iterator<Item = (&'static str, &'static str)> {
    family.tags.iter().filter_map(|tag| match &tag.value {
        TagValue::Map { column } => Some((tag.name.as_str(), column.as_str())),
        _ => None,
    })
}

fn find_resource_attribute(
    family: &'static LogicalTable,
    text: &str,
    position: Position,
) -> Result<Option<OfResource>, Error> {
    let (without_side, side) = split_side(text);
    for short in SHORTHANDS {
        let Some(name) = without_side.strip_prefix(short.prefix) else { continue };
        // `k8s.label` alone means all labels.
        let is_all = short.attribute.strip_suffix('.') == Some(name);
        if is_all || name.strip_prefix(short.attribute).is_some_and(|name| !name.is_empty()) {
            return resolve(family, short.tags, side, name, position);
        }
    }
    if let Some((_, tag, name)) = ALIASES.iter().find(|(alias, ..)| *alias == without_side) {
        return resolve(family, &[tag], side, name, position);
    }
    // In OpenTelemetry, a pod is `k8s.pod.name` and its label is `k8s.pod.label.x`.
    let aliased = TAG_ALIASES.iter().find_map(|(alias, tag)| {
        let name = text.strip_prefix(alias.strip_suffix("name")?)?;
        Some((*tag, name))
    });
    // OpenTelemetry's `service.name` is `auto_service`, but `service.tags` refers to the `service` tag.
    for (tag, name) in aliased.into_iter().chain(text.split_once('.')).filter(|(_, name)| !name.is_empty()) {
        let found = match split_side(tag) {
            (_, "") => {
                let (name, side) = split_side(name);
                resolve(family, &[tag], side, name, position)?
            }
            (tag, side) => resolve(family, &[tag], side, name, position)?,
        };
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Resolves the attribute on these tags. Returns `None` if the table has none of them.
fn resolve(
    family: &'static LogicalTable,
    tags: &[&str],
    side: &str,
    name: &str,
    position: Position,
) -> Result<Option<OfResource>, Error> {
    let mut owners: Vec<Owner> = vec![];
    for tag in tags {
        let found = match tag::find(family, &format!("{tag}{side}"), position)? {
            Some(Sides::One(tag)) => vec![tag],
            Some(Sides::Either(client, server)) => vec![client, server],
            None => continue,
        };
        owners.resize_with(found.len(), Owner::default);
        for (owner, tag) in owners.iter_mut().zip(found) {
            match &tag.value {
                TagValue::Name { kind, column } if kind.has_keys() => owner.candidates.push((*kind, column)),
                TagValue::TypedName { kind, id, host: None, .. }
                    if [ENVIRONMENT, NAMESPACE].contains(&name) =>
                {
                    let kinds = service::KINDS.into_iter().chain([Kind::Host]);
                    owner.candidates.extend(kinds.map(|kind| (kind, id.as_str())));
                    owner.kind_column = Some(kind);
                }
                _ => return Ok(None),
            }
        }
    }
    Ok((!owners.is_empty()).then(|| OfResource { name: name.to_owned(), owners }))
}

fn split_side(text: &str) -> (&str, &str) {
    match text.strip_suffix("_0").or_else(|| text.strip_suffix("_1")) {
        Some(name) => text.split_at(name.len()),
        None => (text, ""),
    }
}

impl Attribute {
    /// Its displayed value for each row.
    pub(crate) fn in_row(self, since: Option<UsedSince>) -> Sql {
        match self {
            Self::OfRow(value) => value,
            Self::OfResource(attribute) => attribute.displayed_owner().value(&attribute.name, since),
        }
    }
}

impl OfResource {
    /// The owner whose attribute is displayed. As with tags, the server side is the default.
    pub(crate) fn displayed_owner(&self) -> &Owner {
        self.owners.last().expect("an attribute has an owner")
    }
}

impl Owner {
    /// The kind of the effective resource. A constant if it is the same for all rows.
    pub(crate) fn kind(&self) -> Sql {
        self.kind_column.map_or_else(|| self.first(|kind, _| number(kind)), Sql::Column)
    }

    /// The ID of the effective resource, or 0 if the row has none.
    pub(crate) fn id(&self) -> Sql {
        self.first(|_, column| Sql::Column(column))
    }

    /// A condition that the resource has the attribute. Too many do for the caller to look them up.
    pub(crate) fn has(&self, attribute: &str, since: Option<UsedSince>) -> Sql {
        let (subject, is_set) = (self.subject(), attribute_text(attribute).not_equals(Sql::text("")));
        search(subject, &self.with_attributes(&is_set, since))
    }

    /// A condition that a dictionary row is that of a candidate whose attributes satisfy a condition.
    pub(crate) fn with_attributes(&self, condition: &Sql, since: Option<UsedSince>) -> Sql {
        let is_short_lived = self.candidates.iter().any(|(kind, _)| SHORT_LIVED_KINDS.contains(kind));
        has_attributes(&self.is_kind(), since.filter(|_| is_short_lived), condition)
    }

    /// The attribute's value for each row, or an empty string if it is missing.
    pub(crate) fn value(&self, attribute: &str, since: Option<UsedSince>) -> Sql {
        let [kind, id, is_kind, value] =
            [self.kind(), self.id(), self.is_kind(), attribute_text(attribute)].map(Box::new);
        Sql::AttributeOfRow { kind, id, is_kind, value, since }
    }

    /// The resource's ID, after its kind if that varies.
    pub(crate) fn subject(&self) -> Sql {
        match self.kind() {
            Sql::Integer(_) => self.id(),
            kind => Sql::Tuple(vec![kind, self.id()]),
        }
    }

    /// A condition that a dictionary row has one of these resource kinds.
    pub(crate) fn is_kind(&self) -> Sql {
        match self.candidates.as_slice() {
            [(kind, _)] => tag::is_kind(Sql::Column("kind"), *kind),
            several => Sql::In(
                Box::new(Sql::Column("kind")),
                several.iter().map(|(kind, _)| number(*kind)).collect(),
            ),
        }
    }

    fn first(&self, part: impl Fn(Kind, &'static str) -> Sql) -> Sql {
        let Some(((kind, column), before)) = self.candidates.split_last() else { return Sql::Integer(0) };
        if before.is_empty() || self.kind_column.is_some() {
            return part(*kind, column);
        }
        let choices = before.iter().flat_map(|(kind, column)| [is_set(column), part(*kind, column)]);
        Sql::Call("multiIf", choices.chain([part(*kind, column)]).collect())
    }
}

fn is_set(column: &'static str) -> Sql {
    Sql::Column(column).not_equals(Sql::Integer(0))
}

fn number(kind: Kind) -> Sql {
    Sql::Integer(kind as u8 as i128)
}
