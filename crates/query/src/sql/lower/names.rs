//! Resolves names: columns of tables and subqueries, aliases, and definitions from `WITH`.

use std::cell::{Cell, OnceCell, RefCell};

use metaflow_schema::catalog::LogicalTable;
use sqlparser::{
    ast::{self, Cte, Ident, SelectItem, SetExpr, With},
    tokenizer::Span,
};

use super::{Clause, Lowerer, expr::Term};
use crate::{
    error::{Error, Position, clip, nearest},
    plan::star_metrics,
    relation::Query,
    selection::{Expr, ExprKind, call::Callee},
    sql::{
        deepflow,
        statement::parse_expr,
        syntax::{dotted, unsupported},
    },
};

/// The entries of the enclosing `WITH` clauses. Each sees only those before it, so none is recursive.
#[derive(Clone, Copy, Default)]
pub(super) struct Definitions<'a> {
    entries: &'a [Cte],
    outer: Option<&'a Definitions<'a>>,
}

/// A table or subquery in `FROM`.
pub(super) struct Input {
    /// The name that qualifies its columns.
    pub(super) alias: Option<String>,
    pub(super) family: Option<&'static LogicalTable>,
    /// A subquery's columns, or those of a joined table that have been used so far.
    pub(super) columns: RefCell<Vec<String>>,
    /// Columns that `USING` has merged into those of another input.
    pub(super) merged: Vec<String>,
}

/// An entry of the select list, after `*` has been expanded.
pub(super) struct Item<'a> {
    pub(super) value: ItemValue<'a>,
    pub(super) alias: Option<&'a str>,
    /// The name of its result column, once it has been lowered.
    pub(super) name: OnceCell<String>,
    /// Set while it is being lowered, so that `a + 1 AS a` does not refer to itself.
    is_open: Cell<bool>,
}

pub(super) enum ItemValue<'a> {
    Written(&'a ast::Expr),
    Column(Expr),
}

impl<'a> Definitions<'a> {
    pub(super) fn with(&'a self, with: Option<&'a With>) -> Result<Self, Error> {
        let Some(With { with_token, recursive, cte_tables }) = with else { return Ok(*self) };
        if *recursive {
            return Err(unsupported(
                with_token.0.span.into(),
                "WITH RECURSIVE",
                "use one join for each level",
            ));
        }
        if let Some(cte) = cte_tables.iter().find(|cte| !cte.alias.columns.is_empty()) {
            return Err(unsupported(cte.alias.name.span.into(), "a column list", "name the columns with AS"));
        }
        Ok(Self { entries: cte_tables, outer: Some(self) })
    }

    /// The query with this name, and the definitions that it sees.
    pub(super) fn query(self, name: &str) -> Option<(&'a ast::Query, Self)> {
        self.find(name, |query| value_of(query).is_none().then_some(query))
    }

    fn find<T>(mut self, name: &str, get: impl Fn(&'a ast::Query) -> Option<T>) -> Option<(T, Self)> {
        loop {
            let named = self.entries.iter().enumerate().rev().filter(|(_, it)| it.alias.name.value == name);
            if let Some((at, found)) = named.filter_map(|(at, it)| Some((at, get(&it.query)?))).next() {
                return Some((found, Self { entries: &self.entries[..at], ..self }));
            }
            self = *self.outer?;
        }
    }
}

/// The value, if this query was rewritten from `WITH value AS name`.
fn value_of(query: &ast::Query) -> Option<&ast::Expr> {
    let SetExpr::Select(select) = &*query.body else { return None };
    let is_value = select.select_token.0.span == Span::empty() && select.from.is_empty();
    match select.projection.as_slice() {
        [SelectItem::UnnamedExpr(expr)] if is_value && select.selection.is_none() => Some(expr),
        _ => None,
    }
}

impl Input {
    pub(super) fn table(family: &'static LogicalTable, alias: Option<String>) -> Self {
        Self { alias, family: Some(family), columns: RefCell::default(), merged: vec![] }
    }

    pub(super) fn query(query: &Query, alias: Option<String>) -> Self {
        let columns = query.columns().iter().map(|column| column.name.clone()).collect();
        Self { alias, family: None, columns: RefCell::new(columns), merged: vec![] }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        match self.family {
            Some(family) => deepflow::is_column(family, name),
            None => self.columns.borrow().iter().any(|column| column == name),
        }
    }

    /// The columns that `*` stands for.
    pub(super) fn all(&self) -> Vec<String> {
        let Some(family) = self.family else { return self.columns.borrow().clone() };
        let tags = crate::sql::system::star_tags(family).map(|tag| tag.name.clone());
        tags.chain(star_metrics(family).map(|metric| metric.name.to_owned())).collect()
    }
}

impl<'a> Item<'a> {
    pub(super) fn new(value: ItemValue<'a>, alias: Option<&'a str>) -> Self {
        Self { value, alias, name: OnceCell::new(), is_open: Cell::new(false) }
    }

    pub(super) fn written(&self) -> Option<&'a ast::Expr> {
        match self.value {
            ItemValue::Written(expr) => Some(expr),
            ItemValue::Column(_) => None,
        }
    }
}

impl Lowerer<'_> {
    /// The table, if the query reads exactly one and nothing else.
    pub(super) fn table(self) -> Option<&'static LogicalTable> {
        match self.inputs {
            [input] => input.family,
            _ => None,
        }
    }

    pub(super) fn name(self, parts: &[Ident], at: Position) -> Result<Term, Error> {
        match self.find(parts, at)? {
            Some(term) => Ok(term),
            // The planner knows best why the table has no such column.
            None if self.table().is_some() => self.column(0, &dotted(parts), at),
            None => Err(self.unknown(&dotted(parts), at)),
        }
    }

    pub(super) fn find(self, parts: &[Ident], at: Position) -> Result<Option<Term>, Error> {
        let name = dotted(parts);
        // Each further input is searched too.
        self.context.charge(self.inputs.len().saturating_sub(1), name.len(), at)?;
        if let Some(index) = self.variables.iter().rposition(|variable| *variable == name) {
            return Ok(Some(Callee::Variable(index).with(vec![], at).into()));
        }
        let mut items = self.items.iter().filter(|item| !item.is_open.get());
        let is_named = |item: &&Item<'_>| item.alias == Some(&name) || item.name.get() == Some(&name);
        let item = items.find(is_named);
        if let Some(item) = item.filter(|_| self.clause == Clause::Groups) {
            return self.item(item, at).map(Some);
        }
        if let Some((expr, definitions)) = self.definitions.find(&name, value_of) {
            return Lowerer { definitions, variables: &[], ..self }.term(expr).map(Some);
        }
        if let [qualifier, rest @ ..] = parts
            && !rest.is_empty()
            && let Some(source) =
                self.inputs.iter().position(|it| it.alias.as_ref() == Some(&qualifier.value))
            && (self.inputs[source].has(&dotted(rest)) || !self.inputs.iter().any(|input| input.has(&name)))
        {
            return self.column(source, &dotted(rest), at).map(Some);
        }
        // Almost any dotted name can be an attribute, so those come after aliases.
        let may_be_attribute = name.contains('.') && self.table().is_some();
        if !(may_be_attribute && item.is_some())
            && let Some(source) = self.source_of(&name, at)?
        {
            return self.column(source, &name, at).map(Some);
        }
        if self.clause != Clause::Rows && name.eq_ignore_ascii_case("time_interval") && item.is_none() {
            return Ok(Some(Expr { kind: ExprKind::Seconds, position: at }.into()));
        }
        item.map(|item| self.item(item, at)).transpose()
    }

    /// The only input that has this column.
    pub(super) fn source_of(self, name: &str, at: Position) -> Result<Option<usize>, Error> {
        let has = |input: &Input| input.has(name) && input.merged.iter().all(|merged| merged != name);
        let mut sources = (0..self.inputs.len()).filter(|source| has(&self.inputs[*source]));
        match (sources.next(), sources.next()) {
            (Some(first), Some(_)) => {
                let alias = self.inputs[first].alias.as_deref().unwrap_or("alias");
                Err(Error::at(at, format!("{} is ambiguous", clip(name))).hint(format!(
                    "qualify it with its table's alias, as in {}.{}",
                    clip(alias),
                    clip(name)
                )))
            }
            (source, _) => Ok(source),
        }
    }

    /// A column of one input.
    pub(super) fn column(self, source: usize, name: &str, at: Position) -> Result<Term, Error> {
        let input = &self.inputs[source];
        if let Some(definition) = input.family.and_then(|family| deepflow::definition(family, name)) {
            return self.defined_column(source, &definition, at);
        }
        if self.table().is_some() {
            return Ok(Expr { kind: ExprKind::Field(name.to_owned()), position: at }.into());
        }
        if !input.has(name) {
            return Err(Self { inputs: &self.inputs[source..=source], ..self }.unknown(name, at));
        }
        let mut columns = input.columns.borrow_mut();
        let column = columns.iter().position(|column| column == name).unwrap_or_else(|| {
            columns.push(name.to_owned());
            columns.len() - 1
        });
        Ok(Callee::Input { source, column }.with(vec![], at).into())
    }

    /// Lowers a column that is defined by an expression on the table's own.
    fn defined_column(
        self,
        source: usize,
        definition: &deepflow::Definition,
        at: Position,
    ) -> Result<Term, Error> {
        fn relocate(this: Lowerer<'_>, source: usize, expr: &mut Expr, at: Position) -> Result<(), Error> {
            expr.position = at;
            if let Some(name) = expr.as_field() {
                *expr = this.column(source, &name.text, at)?.into_value()?;
            }
            expr.children_mut().into_iter().try_for_each(|child| relocate(this, source, child, at))
        }
        definition.note.iter().for_each(|note| self.context.note(note));
        let inputs: Vec<_> = self.inputs[source].family.iter().map(|it| Input::table(it, None)).collect();
        let table = Lowerer { inputs: &inputs, depth: self.depth, ..self.context.lowerer() };
        let mut value = table.value(&parse_expr(&definition.sql)?)?;
        relocate(self, source, &mut value, at)?;
        Ok(value.into())
    }

    /// Lowers an entry of the select list, which is used at `at`.
    pub(super) fn item(self, item: &Item<'_>, at: Position) -> Result<Term, Error> {
        let term = match &item.value {
            ItemValue::Column(value) => value.clone().into(),
            ItemValue::Written(expr) => {
                item.is_open.set(true);
                let term = Lowerer { clause: Clause::Select, variables: &[], ..self }.term(expr);
                item.is_open.set(false);
                term?
            }
        };
        match term {
            Term::Value(value) if self.clause == Clause::Rows && value.contains(&needs_groups) => {
                let name = item.alias.or_else(|| item.name.get().map(String::as_str)).unwrap_or_default();
                Err(Error::at(at, format!("{} is an aggregate and cannot be used here", clip(name)))
                    .hint("conditions on aggregates belong in HAVING"))
            }
            Term::Value(value) => Ok(Expr { position: at, ..value }.into()),
            Term::Constant(constant, _) => Ok(Term::Constant(constant, at)),
        }
    }

    pub(super) fn unknown(self, name: &str, at: Position) -> Error {
        let known: Vec<String> = self.inputs.iter().flat_map(Input::all).collect();
        let otherwise = match self.inputs {
            [] => "add FROM with a table; strings need single quotes",
            _ => "a query sees only the columns of its own FROM; name a subquery's columns with AS",
        };
        Error::at(at, format!("unknown column {}", clip(name))).hint(nearest(
            name,
            known.iter().map(String::as_str),
            otherwise,
        ))
    }
}

fn needs_groups(expr: &Expr) -> bool {
    expr.is_aggregate() || expr.is_window() || matches!(expr.kind, ExprKind::PerSecond(_))
}
