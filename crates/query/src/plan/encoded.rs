//! Derives the [`Encoded`] form of a plan, if its names are only displayed.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use super::{budget::Budget, counting::columns, tag};
use crate::{
    ROWS_DEFAULT,
    encoded::{Encoded, Groups, Merging, NameColumn},
    relation::UNLIMITED,
    render::{
        Lookup, Sql,
        select::{self, Ordering, Output, Plan},
    },
};

/// Bounds the caller's work and memory. In a larger result, the analysis is the smaller part of the cost.
const CELLS_MAX: u64 = 100_000;

pub(super) fn encode(mut plan: Plan, budget: &Budget) -> Option<Box<Encoded>> {
    // These would hide or add groups before their names are compared.
    let reshapes = plan.distinct || plan.fill.is_some() || plan.series_limit.is_some();
    if reshapes || !plan.registry.take_lookups() {
        return None;
    }
    let is_shown = |part: &Sql| matches!(part, Sql::Key(_)) || plan.outputs.iter().any(|it| it.sql == *part);
    // Many resources have the same attribute, so such groups are nearly always merged.
    let merging = merging(&plan);
    let may_merge_many = merging.is_some() && !plan.registry.may_have_many_pods;
    let is_attribute = |part: &Sql| matches!(part, Sql::Lookup(lookup) if lookup.attribute.is_some());
    if !plan.group.iter().flatten().all(|part| is_shown(part) && (may_merge_many || !is_attribute(part))) {
        return None;
    }
    let (width, mut names) = (plan.outputs.len(), vec![]);
    for (at, output) in plan.outputs.iter_mut().enumerate() {
        let is_aggregate = output.sql.has_aggregate();
        if let Some(lookup) = replace_name(&mut output.sql) {
            names.push(NameColumn {
                at,
                has_keys: lookup.has_keys(),
                attribute: lookup.attribute,
                is_aggregate,
            });
        }
    }
    let groups = if plan.group.is_some() { Some(defer_clauses(&mut plan, &names, merging)?) } else { None };
    let mut rest = plan.outputs.iter().map(|it| &it.sql).chain(plan.order.iter().map(|it| &it.sql));
    if rest.any(has_lookup) {
        return None;
    }
    let rows_limit = ROWS_DEFAULT.min(CELLS_MAX / plan.outputs.len() as u64) + 1;
    plan.limit = plan.limit.min(rows_limit);
    let sql = if groups.is_some() { select::unmerged(&plan) } else { select::statement(&plan) };
    let keys = Vec::from_iter(plan.registry.keys.iter().map(columns));
    let shape =
        BuildHasherDefault::<DefaultHasher>::new().hash_one((plan.table.name, keys, plan.outputs.len()));
    Some(Box::new(Encoded {
        sql: budget.with_constants(sql).ok()?,
        shape,
        rows_limit,
        width,
        columns: names,
        groups,
    }))
}

/// `None` if a column or a clause needs more than the merged groups' sums, minima and maxima.
fn merging(plan: &Plan) -> Option<Merging> {
    let mut totals = vec![];
    for (at, output) in plan.outputs.iter().enumerate().filter(|(_, it)| it.sql.has_aggregate()) {
        let Sql::Aggregate(number) = output.sql else { return None };
        totals.push((at, plan.registry.aggregates[number].total()?));
    }
    plan.having.is_none().then_some(Merging { totals, order: columns_of(&plan.order)? })
}

/// The result columns that sort rows in this order, and whether each is descending.
fn columns_of(order: &[Ordering]) -> Option<Vec<(usize, bool)>> {
    order.iter().map(|it| Some((it.output.filter(|_| !it.by_number)?, it.descending))).collect()
}

/// Makes the plan return all its groups, with the columns that [`Groups`] needs.
fn defer_clauses(plan: &mut Plan, names: &[NameColumn], merging: Option<Merging>) -> Option<Groups> {
    let last_name = plan.order.iter().rposition(|order| names.iter().any(|it| Some(it.at) == order.output));
    let order = columns_of(plan.order.drain(..last_name.map_or(0, |at| at + 1)).as_slice())?;
    let keys = plan.group.iter().flatten().filter(|part| matches!(part, Sql::Key(_))).cloned().collect();
    // The hash of a null would be null, but that of its text is not.
    let hash = Sql::Call("cityHash64", vec![Sql::Call("toString", vec![Sql::Call("tuple", keys)])]);
    let is_kept = match plan.having.take() {
        Some(having) => Sql::Call("if", vec![having, Sql::Integer(1), Sql::Integer(0)]),
        None => Sql::Integer(1),
    };
    plan.outputs.extend([Sql::Call("toString", vec![hash]), is_kept].map(Output::tag));
    let (limit, offset) = (std::mem::replace(&mut plan.limit, UNLIMITED), std::mem::take(&mut plan.offset));
    Some(Groups { order, limit, offset, merging })
}

/// If the expression displays a tag or a list of its values, makes it yield IDs, and returns their lookup.
fn replace_name(sql: &mut Sql) -> Option<Lookup> {
    let is_typed_name = tag::is_typed_name(sql);
    let lookup = match sql {
        Sql::Lookup(lookup) => (**lookup).clone(),
        Sql::Call(function, arguments) => match (*function, arguments.as_mut_slice()) {
            // That of `Any` and `TopK`.
            ("dictGet", [.., Sql::Tuple(key)]) => {
                Lookup { kind: key.first()?.clone(), id: key.get(1)?.clone(), attribute: None }
            }
            ("multiIf", [.., name]) if is_typed_name => return replace_name(name),
            ("toString", [name]) => return replace_name(name),
            ("arrayStringConcat", [Sql::Call("arrayMap", mapping), Sql::Text(comma)]) if comma == "," => {
                let Sql::Lambda(_, name) = mapping.first_mut()? else { return None };
                return replace_name(name);
            }
            _ => return None,
        },
        _ => return None,
    };
    *sql = Sql::Call("toString", vec![lookup.packed_id()]);
    Some(lookup)
}

fn has_lookup(sql: &Sql) -> bool {
    let mut found = false;
    sql.walk(&mut |part| found |= matches!(part, Sql::Lookup(_)));
    found
}
