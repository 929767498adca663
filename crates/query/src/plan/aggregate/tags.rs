//! Aggregates of tags and attributes: `Uniq`, `Any` and `TopK`.
//!
//! They work on IDs where they can. Where they need names, the inner query groups by the IDs, and the outer
//! one aggregates those groups. Naming each row instead would read every name of its kind, including those of
//! all pods that ever existed.

use metaflow_schema::{catalog::TagValue, enums::Kind};

use super::Aggregates;
use crate::{
    error::Error,
    plan::{
        attribute::{self, Attribute},
        keys,
        metric::{positive, row_value, weight},
        tag,
    },
    render::{Aggregate, Sql, select::Output},
    selection::Name,
};

/// A function argument that is a tag or attribute rather than a metric.
pub(super) enum Dimension {
    Tag(&'static TagValue),
    Attribute(Attribute),
    /// A tag that is compared by its name instead of its ID.
    Named(&'static TagValue),
}

/// The arguments of one aggregate.
struct Operands {
    /// Each dimension with its values.
    dimensions: Vec<(Dimension, Vec<Sql>)>,
    /// Whether at least one of them is set.
    exists: Sql,
    /// The number of rows that the values stand for, if they are those of a group.
    group_rows: Option<Sql>,
}

impl Dimension {
    fn needs_names(&self) -> bool {
        matches!(self, Self::Named(_) | Self::Attribute(Attribute::OfResource(_)))
    }
}

impl Operands {
    fn values(&self) -> Vec<Sql> {
        self.dimensions.iter().flat_map(|(_, values)| values).cloned().collect()
    }

    /// Formats a tuple of all values.
    fn display(&self, tuple: &Sql) -> Sql {
        let mut elements = (1..).map(|at| tuple.clone().element(at));
        let text = |(dimension, values): &(Dimension, Vec<Sql>)| {
            let mut own: Vec<Sql> = elements.by_ref().take(values.len()).collect();
            match dimension {
                Dimension::Tag(value) => tag::displayed(value, &own),
                Dimension::Attribute(_) | Dimension::Named(_) => own.remove(0),
            }
        };
        let mut texts: Vec<Sql> = self.dimensions.iter().map(text).collect();
        if texts.len() == 1 {
            return texts.remove(0);
        }
        let texts = texts.into_iter().map(|text| Sql::Call("toString", vec![text])).collect();
        Sql::Call("arrayStringConcat", vec![Sql::Array(texts), Sql::text(" ")])
    }
}

impl Aggregates<'_> {
    pub(super) fn dimension(&self, name: &Name, by_name: bool) -> Result<Dimension, Error> {
        if tag::find(self.context.family, &name.text, name.position)?.is_none()
            && let Some(attribute) = attribute::find(self.context.family, &name.text, name.position)?
        {
            return Ok(Dimension::Attribute(attribute));
        }
        let value = &self.context.tag_argument(name)?.displayed().value;
        Ok(if by_name && tag::is_looked_up(value) { Dimension::Named(value) } else { Dimension::Tag(value) })
    }

    /// A name rarely has several IDs in one region, which is within the error of an estimate.
    pub(super) fn distinct(&mut self, is_exact: bool, tags: &[Name]) -> Result<Output, Error> {
        let function = if is_exact { "uniqExact" } else { "uniq" };
        let operands = self.operands(
            tags,
            is_exact || self.context.is_distributed && !self.context.clock.store.is_one_region,
        )?;
        let mut arguments = operands.values();
        for (dimension, _) in &operands.dimensions {
            let (Dimension::Tag(value) | Dimension::Named(value)) = dimension else { continue };
            let Some(host) = tag::host(value) else { continue };
            let id = self.operand(host, operands.group_rows.is_some());
            arguments.push(match dimension {
                Dimension::Named(_) => self.registry.lookup(Sql::Integer(Kind::Host as i128), id, None),
                _ => id,
            });
        }
        Ok(Output::metric(self.apply(function, vec![], arguments, &operands), ""))
    }

    pub(super) fn any_value(&mut self, tags: &[Name]) -> Result<Output, Error> {
        // `dictGet`, which would name the result, reads only one shard.
        let operands = self.operands(tags, self.context.is_distributed)?;
        let any = self.apply("any", vec![], vec![Sql::Call("tuple", operands.values())], &operands);
        Ok(Output::tag(operands.display(&any)))
    }

    pub(super) fn most_frequent(&mut self, tags: &[Name], count: Sql) -> Result<Output, Error> {
        let operands = self.operands(tags, self.context.is_distributed)?;
        let value = Sql::Call("tuple", operands.values());
        let weight = match operands.group_rows {
            Some(_) => Some(self.registry.group_total(self.traffic().unwrap_or(Sql::Integer(1)))),
            None => self.traffic(),
        };
        let top = match weight {
            Some(weight) => self.apply("topKWeighted", vec![count], vec![value, weight], &operands),
            None => self.apply("topK", vec![count], vec![value], &operands),
        };
        let one = Sql::Call("toString", vec![operands.display(&Sql::Variable("x"))]);
        let texts = Sql::Call("arrayMap", vec![Sql::Lambda(&["x"], Box::new(one)), top]);
        Ok(Output::tag(Sql::Call("arrayStringConcat", vec![texts, Sql::text(",")])))
    }

    /// The requests or bytes of a row. In metrics and sampled logs, a busy link may have no more rows than a
    /// quiet one.
    fn traffic(&self) -> Option<Sql> {
        if self.context.table.interval.is_none() {
            return weight(self.context.family);
        }
        let counter = ["request", "byte"].into_iter().find_map(|name| self.context.family.metric(name))?;
        Some(row_value(counter, self.context.family))
    }

    fn operands(&mut self, tags: &[Name], by_name: bool) -> Result<Operands, Error> {
        let all = tags.iter().map(|tag| self.dimension(tag, by_name)).collect::<Result<Vec<_>, _>>()?;
        let of_groups = all.iter().any(Dimension::needs_names);
        let (mut dimensions, mut exists) = (vec![], vec![]);
        for dimension in all {
            let values = match &dimension {
                Dimension::Tag(value) | Dimension::Named(value) => {
                    exists.push(self.operand(tag::exists(value), of_groups));
                    let parts: Vec<_> =
                        tag::parts(value).into_iter().map(|part| self.operand(part, of_groups)).collect();
                    match dimension {
                        Dimension::Named(_) => {
                            vec![tag::displayed_from_keys(value, &parts, self.registry)]
                        }
                        _ => parts,
                    }
                }
                Dimension::Attribute(attribute) => {
                    let value = match attribute {
                        Attribute::OfRow(value) => self.operand(value.clone(), of_groups),
                        Attribute::OfResource(_) => keys::attribute(self.registry, attribute).sql,
                    };
                    exists.push(value.clone().not_equals(Sql::text("")));
                    vec![value]
                }
            };
            dimensions.push((dimension, values));
        }
        let group_rows = of_groups.then(|| self.registry.group_total(Sql::Integer(1)));
        Ok(Operands { dimensions, exists: Sql::any(exists), group_rows })
    }

    /// An expression on a row, as an aggregate of rows or of groups sees it.
    fn operand(&mut self, value: Sql, of_groups: bool) -> Sql {
        if of_groups && !matches!(value, Sql::Integer(_)) { self.registry.key(value) } else { value }
    }

    /// Aggregates the rows or groups in which one of the operands is set.
    fn apply(
        &mut self,
        function: &'static str,
        parameters: Vec<Sql>,
        mut arguments: Vec<Sql>,
        Operands { exists, group_rows, .. }: &Operands,
    ) -> Sql {
        // A group has no rows if the aggregate's filter rejects them all.
        let conditions = [exists.clone()].into_iter().chain(group_rows.clone().map(positive));
        arguments.push(Sql::all(conditions.collect()));
        let aggregate = Aggregate { function, combinators: "If", parameters, arguments };
        match group_rows {
            Some(_) => Sql::AggregateOfGroups(Box::new(aggregate)),
            None => self.registry.aggregate(aggregate),
        }
    }
}
