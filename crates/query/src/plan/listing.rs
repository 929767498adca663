//! Plans the statements that list a tag's values and a table's attributes.

use metaflow_schema::{
    Table,
    catalog::{LogicalTable, Tag, TagValue},
    ddl::RESOURCES,
    enums::{EnumValue, Kind},
    epochs::SHORT_LIVED_KINDS,
    names, service,
};

use super::{
    attribute::{self, Attribute, SHORTHANDS},
    budget::Budget,
    filter::{Comparison, Scope, Subjects},
    range::{self, Range, Source},
    tag::{self, Sides},
};
use crate::{
    clock::Clock,
    column::ResultColumn,
    error::{Error, clip},
    render::{Registry, Sql, attribute_text, listing, source_of, text},
    request::{ROWS_DEFAULT, Request},
    selection::{Expr, ExprKind, Name, Predicate, Relation, Selection, field},
    statement::Statement,
};

pub(crate) use listing::Page;

/// Row attributes are discovered from the last hour of rows.
const AGE_SECONDS_MAX: u32 = 3_600;

/// A query for the values of a tag or attribute.
pub(crate) struct TagValues<'a> {
    pub(crate) table: &'a Name,
    pub(crate) source: &'a Source,
    pub(crate) tag: &'a Name,
    pub(crate) filter: Option<&'a Predicate>,
    pub(crate) page: Page,
    pub(crate) request: &'a Request<'a>,
    pub(crate) clock: &'a Clock,
}

impl TagValues<'_> {
    /// The values, if they are known without reading any data.
    pub(crate) fn enum_values(&self) -> Option<&'static [EnumValue]> {
        let sides = tag::find(self.source.family, &self.tag.text, self.tag.position).ok()??;
        match (&sides.displayed().value, self.filter) {
            (TagValue::Enum { values, .. } | TagValue::EnumName { values, .. }, None) => Some(values),
            _ => None,
        }
    }

    /// Values come from the dictionary, or from the rows if the filter references other tags or the tag has
    /// no dictionary kind.
    pub(crate) fn compile(&self) -> Result<Statement, Error> {
        let (family, Name { text, position }) = (self.source.family, self.tag);
        let mut budget = Budget::default();
        let sql = match tag::find(family, text, *position)? {
            Some(sides) => self.of_tag(sides, &mut budget)?,
            None => match attribute::find(family, text, *position)? {
                Some(attribute) => self.of_attribute(attribute, &budget)?,
                None => return Err(tag::unknown(family, text, *position)),
            },
        };
        budget.finish(sql, ResultColumn::tags(&["value", "display_name"]), self.page.limit)
    }

    fn of_tag(&self, sides: Sides, budget: &mut Budget) -> Result<String, Error> {
        let tag = sides.displayed();
        if let TagValue::Name { kind, .. } = tag.value {
            let (name, mut of_kind) = (Sql::Column("name"), tag::is_kind(Sql::Column("kind"), kind));
            if service::KINDS.contains(&kind) && !kind.has_keys() {
                // Qualified keys are values of `auto_service` only.
                let separator = Sql::Call("position", vec![name.clone(), Sql::text(service::SEPARATOR)]);
                of_kind = Sql::all(vec![of_kind, separator.equals(Sql::Integer(0))]);
            }
            if let Some(condition) = self.value_condition(&name, of_kind, budget)? {
                let columns = [Sql::Column("id"), name];
                return Ok(listing::dictionary_values(&self.names_of(kind), &columns, &condition, self.page));
            }
        }
        let mut registry = Registry::default();
        let keys: Vec<Sql> = tag::parts(&tag.value).into_iter().map(|part| registry.key(part)).collect();
        let shown = tag::displayed_from_keys(&tag.value, &keys, &mut registry);
        let columns = match &tag.value {
            TagValue::TypedName { .. } => [keys[1].clone(), shown],
            TagValue::Name { .. } | TagValue::EnumName { .. } => [keys[0].clone(), shown],
            TagValue::Enum { values, .. } => [keys[0].clone(), tag::enum_name(keys[0].clone(), values)],
            _ => [shown.clone(), Sql::Call("toString", vec![shown])],
        };
        let sides = match sides {
            Sides::One(tag) => vec![self.keys(tag, budget)?],
            Sides::Either(client, server) => vec![self.keys(client, budget)?, self.keys(server, budget)?],
        };
        Ok(listing::row_values(&registry, &columns, &sides, self.page))
    }

    /// The names of a kind, without the pods and containers that ended before the table's oldest row.
    fn names_of(&self, kind: Kind) -> String {
        let table = self.source.written_table(Range::default(), None, self.clock);
        let oldest = range::first_stored(range::longest_kept(table), self.clock);
        let since = Range { lower: Some(oldest), upper: None }.used_since(self.clock);
        match since.filter(|_| SHORT_LIVED_KINDS.contains(&kind)) {
            Some(since) => {
                format!("({})", names::of_used_ids(&text(&tag::is_kind(Sql::Column("kind"), kind)), since))
            }
            None => source_of(kind).to_owned(),
        }
    }

    /// A query for the distinct keys of one side's tag. It reads rollups or stored counts if a query that
    /// groups by the tag would, and otherwise every observation, which is cheaper than choosing one.
    fn keys(&self, tag: &'static Tag, budget: &mut Budget) -> Result<String, Error> {
        let filter = self.filter.map(|filter| for_side(filter, &self.tag.text, tag));
        let (value, keys) = (field(&tag.name), tag::parts(&tag.value));
        let selection = Selection { filter: filter.clone(), ..Selection::new(self.table.clone()) };
        let selection = selection.filter(Predicate::Exists(value.clone())).group_by([value]);
        let mut planned_budget = budget.clone();
        if let Ok((plan, _)) = super::plan(&selection, self.request, self.clock, &mut planned_budget, false)
            && !plan.registry.parts.is_empty()
            && plan.registry.keys == keys
        {
            *budget = planned_budget;
            return Ok(listing::planned_keys(&plan));
        }
        let (table, condition) = self.rows(filter.as_ref(), budget)?;
        let condition = Sql::all(condition.into_iter().chain([tag::exists(&tag.value)]).collect());
        Ok(listing::stored_keys(table, &keys, &condition))
    }

    fn of_attribute(&self, attribute: Attribute, budget: &Budget) -> Result<String, Error> {
        let is_set = |value: &Sql| value.clone().not_equals(Sql::text(""));
        match attribute {
            Attribute::OfRow(value) => {
                let (table, condition) = self.rows(self.filter, budget)?;
                let condition = Sql::all(condition.into_iter().chain([is_set(&value)]).collect());
                Ok(listing::row_attribute_values(&value, table, &condition, self.page))
            }
            Attribute::OfResource(attribute) => {
                let (value, of_kind) =
                    (attribute_text(&attribute.name), attribute.displayed_owner().is_kind());
                let Some(condition) = self.value_condition(&value, of_kind, budget)? else {
                    let message =
                        format!("the values of {} cannot be filtered by other tags", clip(&self.tag.text));
                    return Err(Error::at(self.tag.position, message));
                };
                let condition = Sql::all(vec![condition, is_set(&value)]);
                // Attribute values have no IDs.
                Ok(listing::dictionary_values(RESOURCES, &[value.clone(), value], &condition, self.page))
            }
        }
    }

    /// The table to read, and the filter as a condition on its rows.
    fn rows(
        &self,
        filter: Option<&Predicate>,
        budget: &Budget,
    ) -> Result<(&'static Table, Option<Sql>), Error> {
        let range = range::bounds(filter, self.clock);
        let (family, used_since) = (self.source.family, range.used_since(self.clock));
        let mut scope = Scope { family, columns: &[], clock: self.clock, budget, used_since };
        let condition = filter.map(|filter| scope.condition(filter)).transpose()?;
        Ok((self.source.table(range, None, self.clock), condition))
    }

    /// The filter as a condition on `value`, combined with `of_kind`. Returns `None` if the filter references
    /// other tags.
    fn value_condition(&self, value: &Sql, of_kind: Sql, budget: &Budget) -> Result<Option<Sql>, Error> {
        let Some(filter) = self.filter else { return Ok(Some(of_kind)) };
        let mut values = ValueFilter { query: self, value, budget, has_other_tags: false };
        // With other tags involved, errors are reported by the row filter, which can resolve all tags.
        let condition = values.condition(filter);
        if values.has_other_tags {
            return Ok(None);
        }
        Ok(Some(Sql::all(vec![of_kind, condition?])))
    }
}

/// Makes a filter's comparisons of the listed tag apply to one side. They would otherwise also select the
/// peers of the matching values.
fn for_side(filter: &Predicate, listed: &str, side: &Tag) -> Predicate {
    let each = |terms: &[Predicate]| terms.iter().map(|term| for_side(term, listed, side)).collect();
    match filter {
        Predicate::All(terms) => Predicate::All(each(terms)),
        Predicate::Any(terms) => Predicate::Any(each(terms)),
        Predicate::Not(term) => for_side(term, listed, side).negated(),
        Predicate::Compare(Expr { kind: ExprKind::Field(name), position }, relations) if name == listed => {
            Predicate::Compare(Expr { position: *position, ..field(&side.name) }, relations.clone())
        }
        Predicate::Compare(..) | Predicate::Exists(_) | Predicate::Holds(_) => filter.clone(),
    }
}

/// Compiles a filter on the values of a single tag.
struct ValueFilter<'a> {
    query: &'a TagValues<'a>,
    value: &'a Sql,
    budget: &'a Budget,
    has_other_tags: bool,
}

impl Subjects for ValueFilter<'_> {
    fn compare(&mut self, subject: &Expr, relations: &[Relation]) -> Result<Sql, Error> {
        let is_value = |name: &str| name == self.query.tag.text || name == "display_name";
        if !matches!(&subject.kind, ExprKind::Field(name) if is_value(name)) {
            self.has_other_tags = true;
            return Ok(Sql::Integer(1));
        }
        let condition =
            |relation| Comparison::new(relation, self.query.clock, self.budget)?.on_text(self.value.clone());
        Ok(Sql::all(relations.iter().map(condition).collect::<Result<_, _>>()?))
    }

    fn exists(&mut self, _: &Expr) -> Result<Sql, Error> {
        self.has_other_tags = true;
        Ok(Sql::Integer(1))
    }

    fn holds(&mut self, subject: &Expr) -> Result<Sql, Error> {
        self.exists(subject)
    }
}

/// One tag per base name, ignoring the side suffix.
pub(crate) fn bases(family: &'static LogicalTable) -> impl Iterator<Item = &'static Tag> {
    family.tags.iter().filter(|tag| tag.side != "_1" || !family.two_sided)
}

/// Extra rows for `SHOW TAGS`: the current attributes of hosts, containers and other resources, and recently
/// seen row attributes.
pub(crate) fn attributes(
    family: &'static LogicalTable,
    columns: Vec<ResultColumn>,
    operators: &str,
    clock: &Clock,
) -> Option<Statement> {
    let of_rows = attribute::row_maps(family).map(|map| row_attributes(family, map, clock));
    let statements: Vec<String> = resource_attributes(family).into_iter().chain(of_rows).collect();
    let sql = (!statements.is_empty()).then(|| listing::attributes(&statements, operators, ROWS_DEFAULT))?;
    Some(Statement::new(sql, columns, ROWS_DEFAULT))
}

fn row_attributes(
    family: &'static LogicalTable,
    (prefix, column): (&str, &'static str),
    clock: &Clock,
) -> String {
    let begin = Sql::Integer(i128::from(clock.now_seconds.saturating_sub(AGE_SECONDS_MAX)));
    let begin = Sql::Call("toDateTime", vec![begin, Sql::text("UTC")]);
    let name = Sql::Call("concat", vec![Sql::text(format!("{prefix}.")), Sql::Variable("attribute")]);
    listing::row_attributes(
        &name,
        family.tables[0],
        column,
        &Sql::Infix(">=", vec![Sql::Column("time"), begin]),
    )
}

/// Lists the current attributes of hosts, containers and other resources. Returns `None` if the table
/// references no resources.
fn resource_attributes(family: &'static LogicalTable) -> Option<String> {
    let mut tags: Vec<(Kind, &str)> = vec![];
    for tag in bases(family) {
        // Two tags can share a kind, like `vpc` and `l2_vpc`. List the attributes under the first.
        if let TagValue::Name { kind, .. } = tag.value
            && kind.has_keys()
            && tags.iter().all(|(known, _)| *known != kind)
        {
            tags.push((kind, &tag.base));
        }
    }
    if tags.is_empty() {
        return None;
    }
    let text = Sql::text;
    let kinds: Vec<Sql> = tags.iter().map(|(kind, _)| Sql::Integer(*kind as u8 as i128)).collect();
    let names = tags.iter().map(|(_, name)| Sql::text(*name)).collect();
    let of = vec![Sql::Column("kind"), Sql::Array(kinds.clone()), Sql::Array(names), text("")];
    let mut name = vec![];
    for short in SHORTHANDS {
        // The other tags are only fallbacks for rows that lack the first.
        let Some((kind, _)) = tags.iter().find(|(_, name)| *name == short.tags[0]) else { continue };
        let begins = Sql::Call("startsWith", vec![Sql::Column("attribute"), text(short.attribute)]);
        name.push(Sql::all(vec![tag::is_kind(Sql::Column("kind"), *kind), begins]));
        name.push(Sql::Call("concat", vec![text(short.prefix), Sql::Column("attribute")]));
    }
    name.push(Sql::Call("concat", vec![Sql::Call("transform", of), text("."), Sql::Column("attribute")]));
    Some(listing::resource_attributes(&Sql::Call("multiIf", name), kinds, family.two_sided))
}
