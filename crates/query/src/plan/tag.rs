//! Maps tags to their columns and display values.

use metaflow_schema::{
    catalog::{LogicalTable, Lookup, ROW_ID, Tag, TagValue},
    enums::{EnumValue, Kind},
    epochs::UsedSince,
};

use crate::{
    error::{Error, Position, clip, nearest},
    render::{Registry, Sql, json_text, possible_kinds},
};

/// A resolved tag name: a single tag, or its client and server variants.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Sides {
    One(&'static Tag),
    Either(&'static Tag, &'static Tag),
}

impl Sides {
    /// The tag to display. Without a side suffix this is the server side, as in one-sided tables.
    pub(crate) fn displayed(self) -> &'static Tag {
        match self {
            Self::One(tag) | Self::Either(_, tag) => tag,
        }
    }
}

/// Resolves a tag name. Returns `None` if it is not a tag.
pub(crate) fn find(
    family: &'static LogicalTable,
    name: &str,
    position: Position,
) -> Result<Option<Sides>, Error> {
    match family.tag(name) {
        Lookup::One(tag) => Ok(Some(Sides::One(tag))),
        Lookup::Either(client, server) => Ok(Some(Sides::Either(client, server))),
        Lookup::Unknown => Ok(None),
        Lookup::ClientOfOneSided if family.tables[0].server_only_view.is_none() => {
            Err(unknown(family, name, position))
        }
        Lookup::ClientOfOneSided => {
            let message = format!("{} has no {}: it only describes the server side", family.name, clip(name));
            Err(Error::at(position, message).hint(format!("{}_map has both sides", family.name)))
        }
    }
}

/// The error for a name that is neither a tag nor a metric.
pub(crate) fn unknown(family: &LogicalTable, name: &str, position: Position) -> Error {
    let names = family
        .tags
        .iter()
        .map(|tag| tag.name.as_str())
        .chain(family.metrics.iter().map(|metric| metric.name));
    let otherwise =
        format!("SHOW TAGS FROM {0} and SHOW METRICS FROM {0} list the available names", family.name);
    let hint = nearest(name, names, &otherwise);
    Error::at(position, format!("{} has no tag or metric {}", family.name, clip(name))).hint(hint)
}

/// The grouping keys for this tag.
pub(crate) fn parts(value: &'static TagValue) -> Vec<Sql> {
    match value {
        TagValue::Number { column }
        | TagValue::Text { column }
        | TagValue::Address { column }
        | TagValue::Enum { column, .. }
        | TagValue::EnumName { column, .. }
        | TagValue::Name { column, .. } => vec![Sql::Column(column)],
        TagValue::Map { column } => vec![json_text(Sql::Column(column))],
        // Only group by the address if it serves as the name.
        TagValue::TypedName { kind, id, address, host: _ } => vec![
            Sql::Column(kind),
            Sql::Column(id),
            Sql::Call("if", vec![is_kind(Sql::Column(kind), Kind::Ip), Sql::Column(address), no_address()]),
        ],
        TagValue::Internet { epc } => {
            vec![Sql::Column(epc).equals(Sql::Integer(i128::from(metaflow_schema::tags::INTERNET_EPC)))]
        }
        TagValue::Time => vec![Sql::Call("toUnixTimestamp", vec![Sql::Column("time")])],
        TagValue::Micros { column } => vec![Sql::Call("toUnixTimestamp64Micro", vec![Sql::Column(column)])],
        TagValue::RowId => {
            let mut texts = Vec::with_capacity(2 * ROW_ID.len());
            for number in row_id() {
                if !texts.is_empty() {
                    texts.push(Sql::text("-"));
                }
                texts.push(Sql::Call("toString", vec![number]));
            }
            vec![Sql::Call("concat", texts)]
        }
    }
}

/// An extra key that distinguishes resources with the same [`parts`]: one program on two hosts is two
/// instances.
pub(crate) fn host(value: &'static TagValue) -> Option<Sql> {
    match value {
        TagValue::TypedName { host: Some(host), .. } => Some(Sql::Column(host)),
        _ => None,
    }
}

/// The numeric components of a row ID.
pub(crate) fn row_id() -> [Sql; ROW_ID.len()] {
    ROW_ID.map(|column| match column {
        "start_time" => Sql::Call("toUnixTimestamp64Micro", vec![Sql::Column(column)]),
        _ => Sql::Column(column),
    })
}

/// The tag's display value, given its [`parts`]. Names are looked up individually.
pub(crate) fn displayed(value: &'static TagValue, parts: &[Sql]) -> Sql {
    displayed_with(value, parts, |kind, id| {
        let key = Sql::Tuple(vec![Sql::Call("toUInt8", vec![kind]), Sql::Call("toUInt64", vec![id])]);
        Sql::Call("dictGet", vec![Sql::text("flow_tag.names"), Sql::text("shown"), key])
    })
}

/// The tag's display value in each row. This loads many names of its kind, so it is only for expressions that
/// compute with it.
pub(crate) fn displayed_in_row(value: &'static TagValue, since: Option<UsedSince>) -> Sql {
    displayed_with(value, &parts(value), |kind, id| {
        let is_kind = possible_kinds(&kind);
        let [kind, id, is_kind, value] = [kind, id, is_kind, Sql::Column("shown")].map(Box::new);
        Sql::AttributeOfRow { kind, id, is_kind, value, since }
    })
}

/// The tag's display value, given its [`parts`] as keys. Names are joined to the groups.
pub(crate) fn displayed_from_keys(value: &'static TagValue, keys: &[Sql], registry: &mut Registry) -> Sql {
    displayed_with(value, keys, |kind, id| registry.lookup(kind, id, None))
}

fn displayed_with(value: &'static TagValue, parts: &[Sql], name: impl FnOnce(Sql, Sql) -> Sql) -> Sql {
    let part = |at: usize| parts[at].clone();
    match value {
        TagValue::Number { .. }
        | TagValue::Text { .. }
        | TagValue::Map { .. }
        | TagValue::Enum { .. }
        | TagValue::Internet { .. }
        | TagValue::Time
        | TagValue::Micros { .. }
        | TagValue::RowId => part(0),
        TagValue::Address { .. } => address_text(part(0)),
        TagValue::EnumName { values, .. } => enum_name(part(0), values),
        TagValue::Name { kind, .. } => name(Sql::Integer(*kind as u8 as i128), part(0)),
        TagValue::TypedName { .. } => typed_name(&parts[0], part(2), name(part(0), part(1))),
    }
}

fn typed_name(kind: &Sql, address: Sql, name: Sql) -> Sql {
    let [is_address, is_internet] = [Kind::Ip, Kind::Internet].map(|it| is_kind(kind.clone(), it));
    Sql::Call(
        "multiIf",
        vec![is_address, address_text(address), is_internet, Sql::text(Kind::Internet.name()), name],
    )
}

/// Whether the tag needs a name lookup, which runs per group rather than per row.
pub(crate) fn is_looked_up(value: &TagValue) -> bool {
    matches!(value, TagValue::Name { .. } | TagValue::TypedName { .. })
}

/// A condition that the tag is set on a row.
pub(crate) fn exists(value: &'static TagValue) -> Sql {
    match value {
        // 0 may be a valid enum value, e.g. a response status.
        TagValue::Enum { values, .. } | TagValue::EnumName { values, .. }
            if values.iter().any(|value| value.value == 0) =>
        {
            Sql::Integer(1)
        }
        TagValue::Number { column }
        | TagValue::Enum { column, .. }
        | TagValue::EnumName { column, .. }
        | TagValue::Name { column, .. } => Sql::Column(column).not_equals(Sql::Integer(0)),
        TagValue::Text { column } => Sql::Column(column).not_equals(Sql::text("")),
        TagValue::Map { column } => Sql::Call("notEmpty", vec![Sql::Column(column)]),
        TagValue::Address { column } => Sql::Column(column).not_equals(no_address()),
        TagValue::TypedName { kind, .. } => Sql::Column(kind).not_equals(Sql::Integer(0)),
        TagValue::Internet { .. } => parts(value).remove(0),
        TagValue::Time | TagValue::Micros { .. } | TagValue::RowId => Sql::Integer(1),
    }
}

/// Maps an underlying value to its display value.
type DisplayFn = fn(Sql) -> Sql;

/// The expression and formatter for the resource kind of a tag, or `None` if the kind is the same for all
/// rows.
pub(crate) fn node_type(value: &'static TagValue) -> Option<(Sql, DisplayFn)> {
    match value {
        TagValue::TypedName { kind, .. } => Some((Sql::Column(kind), |kind| enum_name(kind, Kind::VALUES))),
        TagValue::Internet { .. } => Some((parts(value).remove(0), |outside| {
            let (internet, ip) = (Sql::text(Kind::Internet.name()), Sql::text(Kind::Ip.name()));
            Sql::Call("if", vec![outside, internet, ip])
        })),
        _ => None,
    }
}

pub(crate) fn is_kind(subject: Sql, kind: Kind) -> Sql {
    subject.equals(Sql::Integer(kind as u8 as i128))
}

/// Formats an IP address, unmapping IPv4 addresses.
pub(crate) fn address_text(address: Sql) -> Sql {
    let text = Sql::Call("toString", vec![address]);
    let v4 = Sql::Call("substring", vec![text.clone(), Sql::Integer(8)]);
    let mapped = Sql::all(vec![
        Sql::Call("startsWith", vec![text.clone(), Sql::text("::ffff:")]),
        Sql::Call("isIPv4String", vec![v4.clone()]),
    ]);
    Sql::Call("if", vec![mapped, v4, text])
}

/// The first address of the network that contains a displayed address. IPv4 prefixes end at 32 bits.
pub(crate) fn masked(text: Sql, bits: u8) -> Sql {
    let address = Sql::Call("toIPv6OrDefault", vec![text.clone()]);
    let first =
        |bits: u8| Sql::Call("IPv6CIDRToRange", vec![address.clone(), Sql::Integer(bits.into())]).element(1);
    let (v4, v6) = (address_text(first(96 + bits.min(32))), Sql::Call("toString", vec![first(bits)]));
    Sql::Call("if", vec![Sql::Call("isIPv4String", vec![text]), v4, v6])
}

/// The name of a stored enum value. Unknown values are displayed as numbers.
pub(crate) fn enum_name(number: Sql, values: &'static [EnumValue]) -> Sql {
    let numbers = values.iter().map(|value| Sql::Integer(i128::from(value.value))).collect();
    let names = values.iter().map(|value| Sql::text(value.name)).collect();
    let otherwise = Sql::Call("toString", vec![number.clone()]);
    Sql::Call("transform", vec![number, Sql::Array(numbers), Sql::Array(names), otherwise])
}

fn no_address() -> Sql {
    Sql::Call("toIPv6", vec![Sql::text("::")])
}
