//! Lowers `FROM`: tables, subqueries and joins.
//!
//! A joined table becomes a selection of the columns that the query uses. Conditions on that table alone move
//! into the selection, where they can use the time range, ID sets and the primary key.

use sqlparser::ast::{self, JoinConstraint, JoinOperator, TableAlias, TableFactor, TableWithJoins};

use super::{Clause, Lowerer, names::Input};
use crate::{
    error::{Error, Position, clip},
    plan::range,
    relation::{Derived, Join, Query, Source, UNLIMITED},
    selection::{Column, Expr, ExprKind, Literal, Operator, Predicate, Relation, Selection, call::Callee},
    sql::{
        deepflow,
        syntax::{object_name, query_start, unsupported},
        system,
    },
};

impl Lowerer<'_> {
    /// Returns each source, and the names that it provides. A table's selection has no columns yet.
    pub(super) fn sources(
        self,
        from: &[TableWithJoins],
        at: Position,
    ) -> Result<(Vec<Source>, Vec<Input>), Error> {
        let (mut sources, mut inputs) = (vec![], Vec::<Input>::new());
        for TableWithJoins { relation, joins } in from {
            let joined = joins.iter().map(|join| (&join.relation, Some(&join.join_operator)));
            for (factor, operator) in [(relation, None)].into_iter().chain(joined) {
                let (join, constraint) = operator.map_or(Ok((Join::Cross, None)), |it| join_kind(it, at))?;
                let (query, input, at) = self.factor(factor, at)?;
                if !inputs.is_empty() {
                    self.context.count_select(at)?;
                }
                if input.alias.is_some() && inputs.iter().any(|other| other.alias == input.alias) {
                    return Err(
                        Error::at(at, "two tables have the same name").hint("give each an alias with AS")
                    );
                }
                inputs.push(input);
                let on = match constraint {
                    None | Some(JoinConstraint::None) if join == Join::Cross => None,
                    Some(JoinConstraint::On(expr)) => {
                        Some(Lowerer { inputs: &inputs, clause: Clause::Rows, ..self }.predicate(expr)?)
                    }
                    Some(JoinConstraint::Using(names)) if join != Join::Full => {
                        Some(self.using(names, join, &mut inputs)?)
                    }
                    _ => {
                        return Err(
                            Error::at(at, "the join requires ON").hint("e.g. ON a.trace_id = b.trace_id")
                        );
                    }
                };
                sources.push(Source { query, join, on });
            }
        }
        Ok((sources, inputs))
    }

    fn factor(self, factor: &TableFactor, at: Position) -> Result<(Query, Input, Position), Error> {
        match factor {
            TableFactor::Table {
                name,
                alias,
                args,
                with_hints,
                version: None,
                with_ordinality: false,
                partitions,
                json_path: None,
                sample: None,
                index_directives,
                inheritance: None,
            } if with_hints.is_empty() && partitions.is_empty() && index_directives.is_empty() => {
                let mut name = object_name(name);
                let at = name.position;
                if args.is_some() {
                    return Err(Error::at(at, format!("{} is not a table", clip(&name.text)))
                        .hint("table functions are not supported; SHOW TABLES lists the tables"));
                }
                let alias = alias_name(alias.as_ref())?;
                if let Some((query, definitions)) = self.definitions.query(&name.text) {
                    let query = Lowerer { definitions, ..self }.query(query)?;
                    let input = Input::query(&query, alias.or(Some(name.text)));
                    return Ok((query, input, at));
                }
                if self.context.is_export
                    && let Some(query) = system::table(&name.text)
                {
                    let input = Input::query(&query, alias);
                    return Ok((query, input, at));
                }
                if let Some(hours) = deepflow::hours_table(&name.text) {
                    self.context.note("daily tables are computed from the hourly table");
                    name.text = hours;
                }
                let family = range::source(&name, self.context.request)?.family;
                let input = Input::table(family, alias.or_else(|| Some(family.name.to_owned())));
                Ok((Query::Table(Box::new(Selection::new(name).limit(UNLIMITED))), input, at))
            }
            TableFactor::Derived { lateral: false, subquery, alias, sample: None } => {
                let query = self.query(subquery)?;
                let input = Input::query(&query, alias_name(alias.as_ref())?);
                Ok((query, input, query_start(subquery)))
            }
            _ => Err(unsupported(
                at,
                "this form of FROM",
                "use a table or a subquery, and list joins in order",
            )),
        }
    }

    /// Lowers `USING` for the last input. An unqualified name then means the side that has all rows.
    fn using(self, names: &[ast::ObjectName], join: Join, inputs: &mut [Input]) -> Result<Predicate, Error> {
        let (right, mut terms) = (inputs.len() - 1, vec![]);
        for name in names.iter().map(object_name) {
            let (text, at) = (name.text, name.position);
            self.context.charge(1, text.len(), at)?;
            let (before, all) = (Lowerer { inputs: &inputs[..right], ..self }, Lowerer { inputs, ..self });
            let left = before.source_of(&text, at)?.ok_or_else(|| before.unknown(&text, at))?;
            let values = vec![all.column(right, &text, at)?.into_value()?];
            let relations = vec![Relation { operator: Operator::Equal, values }];
            terms.push(Predicate::Compare(all.column(left, &text, at)?.into_value()?, relations));
            inputs[if join == Join::Right { left } else { right }].merged.push(text);
        }
        Ok(Predicate::All(terms))
    }
}

fn alias_name(alias: Option<&TableAlias>) -> Result<Option<String>, Error> {
    match alias {
        Some(alias) if !alias.columns.is_empty() || alias.at.is_some() => {
            Err(unsupported(alias.name.span.into(), "a column list", "name the columns with AS"))
        }
        _ => Ok(alias.map(|alias| alias.name.value.clone())),
    }
}

fn join_kind(operator: &JoinOperator, at: Position) -> Result<(Join, Option<&JoinConstraint>), Error> {
    let (join, constraint) = match operator {
        JoinOperator::Join(on) | JoinOperator::Inner(on) => (Join::Inner, on),
        JoinOperator::Left(on) | JoinOperator::LeftOuter(on) => (Join::Left, on),
        JoinOperator::Right(on) | JoinOperator::RightOuter(on) => (Join::Right, on),
        JoinOperator::FullOuter(on) => (Join::Full, on),
        JoinOperator::CrossJoin(on) => (Join::Cross, on),
        JoinOperator::Semi(on) | JoinOperator::LeftSemi(on) => (Join::Semi, on),
        JoinOperator::Anti(on) | JoinOperator::LeftAnti(on) => (Join::Anti, on),
        JoinOperator::ArrayJoin | JoinOperator::LeftArrayJoin | JoinOperator::InnerArrayJoin => {
            return Err(unsupported(at, "ARRAY JOIN", "select arrayJoin(array) instead"));
        }
        _ => return Err(unsupported(at, "this kind of join", "use INNER, LEFT, RIGHT, FULL or CROSS JOIN")),
    };
    Ok((join, Some(constraint)))
}

/// Gives each joined table the columns and conditions that the query has for it.
pub(super) fn complete_tables(query: &mut Derived, inputs: &[Input], at: Position) {
    for (index, input) in inputs.iter().enumerate().filter(|(_, input)| input.family.is_some()) {
        // An outer join replaces the rows that a filter removes with default values, which WHERE then sees.
        let is_padded = !matches!(query.sources[index].join, Join::Cross | Join::Inner | Join::Right)
            || query.sources[index + 1..].iter().any(|later| matches!(later.join, Join::Right | Join::Full));
        let Source { query: Query::Table(selection), join, on } = &mut query.sources[index] else { continue };
        let names = input.columns.borrow();
        let mut terms = vec![];
        if !is_padded {
            take_conditions(&mut query.filter, index, &mut terms);
        }
        if !matches!(join, Join::Right | Join::Full) && on.is_some() {
            take_conditions(on, index, &mut terms);
            on.get_or_insert(Predicate::constant(true));
        }
        terms.iter_mut().flat_map(Predicate::operands_mut).for_each(|expr| to_fields(expr, &names));
        selection.filter = (!terms.is_empty()).then_some(Predicate::All(terms));
        let column = |name: &str, kind| Column { name: name.to_owned(), value: Expr { kind, position: at } };
        selection.columns = names.iter().map(|name| column(name, ExprKind::Field(name.clone()))).collect();
        if names.is_empty() {
            selection.columns.push(column("", ExprKind::Literal(Literal::Integer(0))));
        }
    }
}

/// Moves the `AND` terms that refer to this source and no other to `taken`.
fn take_conditions(predicate: &mut Option<Predicate>, source: usize, taken: &mut Vec<Predicate>) {
    let (mut open, mut kept) = (Vec::from_iter(predicate.take()), vec![]);
    while let Some(term) = open.pop() {
        let refers_to = |is_own: bool| {
            let is_input = |expr: &Expr| match expr.callee() {
                Some(Callee::Input { source: it, .. }) => (*it == source) == is_own,
                _ => false,
            };
            term.operands().into_iter().any(|operand| operand.contains(&is_input))
        };
        let is_own = refers_to(true) && !refers_to(false);
        match term {
            Predicate::All(terms) => open.extend(terms.into_iter().rev()),
            term if is_own => taken.push(term),
            term => kept.push(term),
        }
    }
    *predicate = (!kept.is_empty()).then_some(Predicate::All(kept));
}

fn to_fields(expr: &mut Expr, names: &[String]) {
    if let Some(&Callee::Input { column, .. }) = expr.callee() {
        expr.kind = ExprKind::Field(names[column].clone());
    }
    expr.children_mut().into_iter().for_each(|child| to_fields(child, names));
}
