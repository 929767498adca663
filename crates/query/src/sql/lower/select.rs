//! Lowers the clauses of one `SELECT`.

use sqlparser::ast::{
    self, Distinct, Fetch, GroupByExpr, LimitClause, OrderBy, OrderByExpr, OrderByKind, OrderBySort,
    SelectItem, SelectItemQualifiedWildcardKind, WildcardAdditionalOptions,
};

use super::{
    Clause, Lowerer,
    expr::Term,
    from,
    names::{Input, Item, ItemValue},
    select_all, table,
};
use crate::{
    error::{Error, Position, clip},
    relation::{Derived, FillStep, LimitBy, Query, UNLIMITED, WithFill},
    render::derived::COLUMNS_MAX,
    selection::{
        Column, Expr, Predicate,
        call::{Callee, Sort},
    },
    sql::{
        calendar::Interval,
        constant::Constant,
        statement::OFFSET_MAX,
        syntax::{dotted, error_at, identifier, object_name, start, strip_parens, unsupported},
    },
};

/// Larger expressions are not used as column names, because printing them is recursive.
const NAME_NODES_MAX: usize = 100;

/// The clauses that the parser attaches to the query instead of its `SELECT`.
#[derive(Clone, Copy, Default)]
pub(super) struct Tail<'a> {
    pub(super) order_by: Option<&'a OrderBy>,
    pub(super) limit: Option<&'a LimitClause>,
    pub(super) fetch: Option<&'a Fetch>,
}

impl Lowerer<'_> {
    pub(super) fn select(self, select: &ast::Select, tail: Tail<'_>) -> Result<Query, Error> {
        let at = Position::from(select.select_token.0.span);
        self.context.count_select(at)?;
        check_clauses(select, at)?;
        let (sources, inputs) = self.sources(&select.from, at)?;
        let this = Lowerer { inputs: &inputs, windows: &select.named_window, ..self };
        let items = this.items(&select.projection, at)?;
        let this = Lowerer { items: &items, ..this };
        let mut query = Box::new(Derived { sources, ..Derived::new(this.columns(at)?) });
        this.clauses(select, &mut query, at)?;
        this.tail(tail, &mut query, at)?;
        let limits = self.context.series_limits;
        let series_limit = limits.iter().find(|(it, _)| Position::from(*it) == at).map(|(_, limit)| *limit);
        if let Some(family) = this.table() {
            return table::lower(query, family, series_limit);
        }
        if series_limit.is_some() {
            return Err(
                Error::at(at, "SLIMIT requires a table").hint("use it in the SELECT that reads the table")
            );
        }
        from::complete_tables(&mut query, &inputs, at);
        Ok(Query::Derived(query))
    }

    /// Sorts and limits a query in parentheses.
    pub(super) fn sorted(self, query: Query, tail: Tail<'_>, at: Position) -> Result<Query, Error> {
        let inputs = [Input::query(&query, None)];
        let mut query = Box::new(select_all(query));
        let item = |column: &Column| Item::new(ItemValue::Column(column.value.clone()), None);
        let items: Vec<_> = query.columns.iter().map(item).collect();
        Lowerer { inputs: &inputs, items: &items, ..self }.tail(tail, &mut query, at)?;
        Ok(Query::Derived(query))
    }

    fn items<'s>(self, projection: &'s [SelectItem], at: Position) -> Result<Vec<Item<'s>>, Error> {
        let mut items = vec![];
        for item in projection {
            match item {
                SelectItem::UnnamedExpr(expr) => items.push(Item::new(ItemValue::Written(expr), None)),
                SelectItem::ExprWithAlias { expr, alias } => {
                    items.push(Item::new(ItemValue::Written(expr), Some(&alias.value)));
                }
                SelectItem::Wildcard(options) => self.expand(None, options, &mut items)?,
                SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(name), options) => {
                    self.expand(Some(object_name(name).text), options, &mut items)?;
                }
                _ => return Err(unsupported(at, "this form of column", "use an expression and AS name")),
            }
            check_length(items.len(), at)?;
        }
        Ok(items)
    }

    /// Expands `*` or `qualifier.*`.
    fn expand(
        self,
        qualifier: Option<String>,
        options: &WildcardAdditionalOptions,
        items: &mut Vec<Item<'_>>,
    ) -> Result<(), Error> {
        let (at, count) = (Position::from(options.wildcard_token.0.span), items.len());
        let except = options
            .opt_except
            .iter()
            .flat_map(|it| [&it.first_element].into_iter().chain(&it.additional_elements));
        let except: Vec<&str> = except.map(|ident| ident.value.as_str()).collect();
        if let Some(name) = except.iter().find(|name| !self.inputs.iter().any(|input| input.has(name))) {
            return Err(self.unknown(name, at));
        }
        for (source, input) in self.inputs.iter().enumerate() {
            if qualifier.is_some() && qualifier != input.alias {
                continue;
            }
            for (column, name) in input.all().into_iter().enumerate() {
                self.context.charge(1, name.len(), at)?;
                if except.contains(&name.as_str()) || (qualifier.is_none() && input.merged.contains(&name)) {
                    continue;
                }
                // A subquery may have several columns with the same name.
                let value = match input.family {
                    Some(_) => self.column(source, &name, at)?.into_value()?,
                    None => Callee::Input { source, column }.with(vec![], at),
                };
                let item = Item::new(ItemValue::Column(value), None);
                item.name.get_or_init(|| name);
                items.push(item);
            }
        }
        if items.len() == count {
            return Err(Error::at(at, "* matches no columns").hint("add FROM, or check the table's alias"));
        }
        Ok(())
    }

    fn columns(self, select: Position) -> Result<Vec<Column>, Error> {
        let mut columns = Vec::with_capacity(self.items.len());
        for item in self.items {
            let (nodes, selects) = (self.context.nodes.get(), self.context.selects.get());
            let value = self.item(item, item.written().map_or(select, start))?.into_value()?;
            // A subquery may have parts that were never lowered, such as an unused entry of `WITH`.
            let is_small =
                self.context.nodes.get() - nodes <= NAME_NODES_MAX && self.context.selects.get() == selects;
            let name = match (item.alias, item.written()) {
                (Some(alias), _) => alias.to_owned(),
                (None, Some(expr)) if is_small || identifier(expr).is_some() => self.column_name(expr),
                _ => item.name.get().cloned().unwrap_or_else(|| format!("column_{}", columns.len() + 1)),
            };
            self.context.charge(0, name.len(), select)?;
            columns.push(Column { name, value });
        }
        for (item, column) in self.items.iter().zip(&columns) {
            item.name.get_or_init(|| column.name.clone());
        }
        Ok(columns)
    }

    /// The expression as written. A column loses its qualifier, so that an outer query can refer to it.
    fn column_name(self, expr: &ast::Expr) -> String {
        let is_alias = |name: &String| self.inputs.iter().any(|input| input.alias.as_ref() == Some(name));
        match identifier(expr) {
            Some([qualifier, rest @ ..]) if !rest.is_empty() && is_alias(&qualifier.value) => dotted(rest),
            Some(parts) => dotted(parts),
            None => expr.to_string().replace(['`', '"'], ""),
        }
    }

    fn clauses(self, select: &ast::Select, query: &mut Derived, at: Position) -> Result<(), Error> {
        let [rows, groups] = [Clause::Rows, Clause::Groups].map(|clause| Self { clause, ..self });
        for expr in select.prewhere.iter().chain(&select.selection) {
            query.filter = Some(rows.predicate(expr)?.after(query.filter.take()));
        }
        query.group_by = match &select.group_by {
            GroupByExpr::All(modifiers) | GroupByExpr::Expressions(_, modifiers) if !modifiers.is_empty() => {
                return Err(unsupported(at, &modifiers[0].to_string(), "add the totals with UNION ALL"));
            }
            GroupByExpr::All(_) => {
                let is_key = |value: &&Expr| {
                    !value.is_aggregated() && !value.contains(&Expr::is_window) && !value.is_literal()
                };
                query.columns.iter().map(|column| &column.value).filter(is_key).cloned().collect()
            }
            // Only a bare name prefers an alias, so that `lower(pod) AS pod` can be repeated here.
            GroupByExpr::Expressions(exprs, _) => {
                check_length(exprs.len(), at)?;
                let key = |expr| if identifier(expr).is_some() { groups.key(expr) } else { rows.key(expr) };
                exprs.iter().map(key).collect::<Result<_, _>>()?
            }
        };
        if let Some(key) =
            query.group_by.iter().find(|key| key.is_aggregated() || key.contains(&Expr::is_window))
        {
            return Err(Error::at(key.position, "an aggregate cannot be a group key").hint("use a subquery"));
        }
        let condition = |expr: &Option<ast::Expr>| -> Result<Option<Predicate>, Error> {
            expr.as_ref().map(|expr| groups.predicate(expr)).transpose()
        };
        (query.having, query.qualify) = (condition(&select.having)?, condition(&select.qualify)?);
        match &select.distinct {
            None | Some(Distinct::All) => {}
            Some(Distinct::Distinct) => query.distinct = true,
            Some(Distinct::On(keys)) => {
                query.limit_by = Some(LimitBy { keys: groups.keys(keys, at)?, limit: 1, offset: 0 })
            }
        }
        Ok(())
    }

    fn tail(
        self,
        Tail { order_by, limit, fetch }: Tail<'_>,
        query: &mut Derived,
        at: Position,
    ) -> Result<(), Error> {
        let groups = Self { clause: Clause::Groups, ..self };
        match order_by {
            None => {}
            Some(OrderBy { kind: OrderByKind::Expressions(exprs), interpolate: None }) => {
                check_length(exprs.len(), at)?;
                for order in exprs {
                    let fill = order.with_fill.as_ref().map(|fill| groups.with_fill(fill)).transpose()?;
                    query.order_by.push((sort(order, groups.key(&order.expr)?)?, fill));
                }
            }
            Some(_) => return Err(unsupported(at, "this form of ORDER BY", "list the sort keys")),
        }
        let (limit, offset, by) = match limit {
            None => (None, None, &[][..]),
            Some(LimitClause::OffsetCommaLimit { offset, limit }) => (Some(limit), Some(offset), &[][..]),
            Some(LimitClause::LimitOffset { limit, offset, limit_by }) => {
                (limit.as_ref(), offset.as_ref().map(|offset| &offset.value), &limit_by[..])
            }
        };
        let limit = limit.map_or(Ok(UNLIMITED), |expr| self.count(expr))?;
        let offset = offset.map_or(Ok(0), |expr| match self.count(expr)? {
            offset if offset <= OFFSET_MAX => Ok(offset),
            _ => Err(error_at(expr, "the offset is too large").hint(format!("the maximum is {OFFSET_MAX}"))),
        })?;
        if by.is_empty() {
            (query.limit, query.offset) = (limit, offset);
        } else if limit == UNLIMITED || query.limit_by.is_some() {
            return Err(unsupported(at, "this form of LIMIT BY", "use either LIMIT n BY key or DISTINCT ON"));
        } else {
            query.limit_by = Some(LimitBy { keys: groups.keys(by, at)?, limit, offset });
        }
        match fetch {
            None => {}
            Some(Fetch { with_ties: false, percent: false, quantity: Some(count) })
                if query.limit == UNLIMITED =>
            {
                query.limit = self.count(count)?;
            }
            Some(_) => return Err(unsupported(at, "this form of FETCH", "use LIMIT")),
        }
        Ok(())
    }

    fn with_fill(self, ast::WithFill { from, to, step }: &ast::WithFill) -> Result<WithFill, Error> {
        let invalid = |expr| {
            error_at(expr, "expected a constant")
                .hint("e.g. WITH FILL FROM now() - 3600 STEP INTERVAL 1 MINUTE")
        };
        let bound =
            |expr| self.term(expr)?.constant().and_then(Constant::literal).ok_or_else(|| invalid(expr));
        let width = |expr| match self.term(expr)?.constant() {
            Some(Constant::Interval(Interval { months: 0, days: 0, micros })) => {
                Ok(FillStep::Micros(*micros))
            }
            Some(Constant::Interval(Interval { months: 0, days, micros: 0 })) => Ok(FillStep::Days(*days)),
            Some(Constant::Interval(Interval { months, days: 0, micros: 0 })) => {
                Ok(FillStep::Months(*months))
            }
            other => other.and_then(Constant::number).map(FillStep::Number).ok_or_else(|| invalid(expr)),
        };
        Ok(WithFill {
            from: from.as_ref().map(bound).transpose()?,
            to: to.as_ref().map(bound).transpose()?,
            step: step.as_ref().map(width).transpose()?,
        })
    }

    fn keys(self, exprs: &[ast::Expr], at: Position) -> Result<Vec<Expr>, Error> {
        check_length(exprs.len(), at)?;
        exprs.iter().map(|expr| self.key(expr)).collect()
    }

    /// Lowers a group or sort key, where `2` means the second selected column.
    fn key(self, expr: &ast::Expr) -> Result<Expr, Error> {
        let ast::Expr::Value(ast::ValueWithSpan { value: ast::Value::Number(digits, _), .. }) =
            strip_parens(expr)
        else {
            return self.value(expr);
        };
        match digits.parse::<usize>().ok().and_then(|number| self.items.get(number.checked_sub(1)?)) {
            Some(item) => {
                Self { clause: Clause::Groups, ..self }.item(item, start(expr)).and_then(Term::into_value)
            }
            None => Err(error_at(expr, format!("column position {} is out of range", clip(digits)))
                .hint(format!("positions range from 1 to {}", self.items.len()))),
        }
    }
}

pub(super) fn sort(order: &OrderByExpr, value: Expr) -> Result<Sort, Error> {
    let descending = match order.options.sort {
        None | Some(OrderBySort::Asc) => false,
        Some(OrderBySort::Desc) => true,
        Some(OrderBySort::Using(_)) => return Err(unsupported(value.position, "USING", "use ASC or DESC")),
    };
    Ok(Sort { value, descending, nulls_first: order.options.nulls_first == Some(true) })
}

fn check_length(length: usize, at: Position) -> Result<(), Error> {
    if length <= COLUMNS_MAX {
        return Ok(());
    }
    Err(Error::at(at, format!("a clause has more than {COLUMNS_MAX} columns"))
        .hint("name only those you need"))
}

/// Rejects the clauses of other dialects. Most cannot even be parsed, because their keywords are not ours.
fn check_clauses(select: &ast::Select, at: Position) -> Result<(), Error> {
    let ast::Select {
        select_token: _,
        distinct: _,
        projection: _,
        from: _,
        prewhere: _,
        selection: _,
        group_by: _,
        having: _,
        named_window: _,
        qualify: _,
        top_before_distinct: _,
        window_before_qualify: _,
        flavor: _,
        optimizer_hints: _,
        select_modifiers,
        top,
        exclude,
        into,
        lateral_views,
        connect_by,
        cluster_by,
        distribute_by,
        sort_by,
        value_table_mode,
    } = select;
    let options = [select_modifiers.is_some(), top.is_some(), exclude.is_some(), value_table_mode.is_some()];
    let lists = [lateral_views.len(), connect_by.len(), cluster_by.len(), distribute_by.len(), sort_by.len()];
    if into.is_some() || options.contains(&true) || lists.iter().any(|length| *length > 0) {
        return Err(unsupported(at, "this clause", "use WHERE, GROUP BY, HAVING, ORDER BY and LIMIT"));
    }
    Ok(())
}
