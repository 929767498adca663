//! Makes tags and attributes the keys of a statement.

use super::{
    attribute::Attribute,
    tag::{self, Sides},
};
use crate::{
    column::ColumnKind,
    render::{Registry, Sql, select::Output},
};

pub(super) fn tag(registry: &mut Registry, sides: Sides) -> Output {
    let tag = sides.displayed();
    let keys: Vec<Sql> = tag::parts(&tag.value).into_iter().map(|part| registry.key(part)).collect();
    let looked_up = tag::is_looked_up(&tag.value);
    let kind = if tag.name == "time" { ColumnKind::Time } else { ColumnKind::Tag };
    let sql = tag::displayed_from_keys(&tag.value, &keys, registry);
    Output { kind, looked_up, tag: Some(&tag.value), ..Output::tag(sql) }
}

pub(super) fn attribute(registry: &mut Registry, attribute: &Attribute) -> Output {
    let attribute = match attribute {
        Attribute::OfRow(value) => {
            let sql = registry.key(value.clone());
            return Output { is_attribute: true, ..Output::tag(sql) };
        }
        Attribute::OfResource(attribute) => attribute,
    };
    let owner = attribute.displayed_owner();
    let kind = match owner.kind() {
        number @ Sql::Integer(_) => number,
        of_row => registry.key(of_row),
    };
    let id = registry.key(owner.id());
    let sql = registry.lookup(kind, id, Some(attribute.name.clone()));
    Output { looked_up: true, is_attribute: true, ..Output::tag(sql) }
}
