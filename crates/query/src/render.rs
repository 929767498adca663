//! ClickHouse SQL: a minimal AST, and the only code that renders it as text.
//!
//! Function, operator and column names are `&'static str`, so they come from this crate or the catalog and
//! never from a user. User input can only appear in [`Sql::Text`], which is escaped.

pub(crate) mod counting;
pub(crate) mod derived;
pub(crate) mod distributed;
pub(crate) mod export;
pub(crate) mod listing;
mod lookups;
pub(crate) mod other_side;
pub(crate) mod parts;

mod regexes;
mod registry;
pub(crate) mod select;
mod series;
#[cfg(test)]
mod tests;

use std::fmt::Write as _;

use metaflow_counting::{rules, sql::table_name};
use metaflow_schema::{Table, epochs::UsedSince};

pub(crate) use lookups::{
    Lookup, attribute_text, dictionary_entries, has_attributes, has_name, id_set, json_text, matches_name,
    may_be_short_lived, possible_kinds, resources, search, source_of,
};
pub use regexes::Regexes;
use registry::position;
pub(crate) use registry::{Aggregate, Registry};

/// Maximum statement length, apart from lists of names, which cost ClickHouse next to nothing to plan.
pub(crate) const SQL_BYTES_MAX: usize = (256 << 10) - 64;
/// The same with those lists. It leaves room to distribute the statement within `max_query_size`.
pub(crate) const STATEMENT_BYTES_MAX: usize = 7 << 19;
/// Shorter lists of IDs are cheap in any form.
const PACKED_IDS_MIN: usize = 100;

/// An expression.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Sql {
    /// A column from the catalog.
    Column(&'static str),
    /// An expression on a row's stored tags, without those of [`rules::peers`].
    Stored(Box<Sql>),
    /// The result of a subquery that the statement evaluates once, by its index in [`with_constants`].
    Constant(usize),
    /// The expression of a computed column in the catalog.
    Computed(&'static str),
    /// Text that this module has rendered already, such as a subquery. It refers to no stored column.
    Rendered(String),
    /// A grouping key, by its index in [`Registry`].
    Key(usize),
    /// An aggregate, by its index in [`Registry`].
    Aggregate(usize),
    /// An aggregate over the groups of the inner query, whose arguments can be names.
    AggregateOfGroups(Box<Aggregate>),
    /// A sum over the rows of one of those groups. Created by [`Registry::group_total`].
    GroupTotal(usize),
    /// A value looked up by ID and joined to the groups. Created by [`Registry::lookup`].
    Lookup(Box<Lookup>),
    /// A lambda parameter, or a column alias defined by the statement itself.
    Variable(&'static str),
    Text(String),
    Integer(i128),
    Float(f64),
    Call(&'static str, Vec<Sql>),
    /// Operands joined by one operator.
    Infix(&'static str, Vec<Sql>),
    Not(Box<Sql>),
    In(Box<Sql>, Vec<Sql>),
    /// Whether an ID or a (kind, ID) pair is among the results of a [`search`].
    InDictionary {
        subject: Box<Sql>,
        ids: String,
    },
    /// An attribute of the resource identified by `kind` and `id`, evaluated per row.
    AttributeOfRow {
        kind: Box<Sql>,
        id: Box<Sql>,
        /// A condition that selects the resource's possible kinds.
        is_kind: Box<Sql>,
        /// The expression to evaluate on the attributes.
        value: Box<Sql>,
        since: Option<UsedSince>,
    },
    /// The side that observed a row.
    Side,
    /// Whether a row is the observation that counts.
    Counts(Box<counting::Counts>),
    Tuple(Vec<Sql>),
    Array(Vec<Sql>),
    Lambda(&'static [&'static str], Box<Sql>),
}

/// The query layer, which determines how keys and aggregates are rendered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layer {
    /// Selects directly from a table.
    Rows,
    /// Selects from a subquery that exposes keys as `k0` and partial aggregates as `a0`.
    Outer,
    /// The same, but the aggregates are final.
    Groups,
}

impl Sql {
    pub(crate) fn text(text: impl Into<String>) -> Self {
        Self::Text(text.into())
    }

    pub(crate) fn equals(self, other: Self) -> Self {
        Self::Infix("=", vec![self, other])
    }

    pub(crate) fn not_equals(self, other: Self) -> Self {
        Self::Infix("!=", vec![self, other])
    }

    /// `self / other`, or null if `other` is 0.
    pub(crate) fn divided_by(self, other: Self) -> Self {
        let never_zero = match other {
            Self::Integer(number) => number != 0,
            Self::Float(number) => number != 0.0,
            Self::Call("greatest", ref operands) => operands.contains(&Self::Integer(1)),
            _ => false,
        };
        if never_zero {
            return Self::Infix("/", vec![self, other]);
        }
        Self::Infix("/", vec![self, Self::Call("nullIf", vec![other, Self::Integer(0)])])
    }

    /// `self symbol other`, or null on division by zero.
    pub(crate) fn arithmetic(self, symbol: &'static str, other: Self) -> Self {
        match symbol {
            "/" => self.divided_by(other),
            "%" => Self::Infix("%", vec![self, Self::Call("nullIf", vec![other, Self::Integer(0)])]),
            _ => Self::Infix(symbol, vec![self, other]),
        }
    }

    pub(crate) fn element(self, number: i128) -> Self {
        Self::Call("tupleElement", vec![self, Self::Integer(number)])
    }

    /// The conjunction of the operands; true if there are none.
    pub(crate) fn all(mut operands: Vec<Self>) -> Self {
        match operands.len() {
            0 => Self::Integer(1),
            1 => operands.remove(0),
            _ => Self::Infix("AND", operands),
        }
    }

    /// The disjunction of the operands; false if there are none.
    pub(crate) fn any(mut operands: Vec<Self>) -> Self {
        match operands.len() {
            0 => Self::Integer(0),
            1 => operands.remove(0),
            _ => Self::Infix("OR", operands),
        }
    }

    /// The top-level `AND` terms of a condition.
    pub(crate) fn terms(&self) -> Vec<&Self> {
        match self {
            Self::Infix("AND", terms) => terms.iter().flat_map(Self::terms).collect(),
            _ => vec![self],
        }
    }

    /// The grouping keys that this expression references.
    pub(crate) fn keys(&self) -> Vec<Self> {
        let mut keys = vec![];
        self.walk(&mut |part| {
            if matches!(part, Self::Key(_)) && !keys.contains(part) {
                keys.push(part.clone());
            }
        });
        keys
    }

    pub(crate) fn has_aggregate(&self) -> bool {
        let mut found = false;
        self.walk(&mut |part| found |= matches!(part, Self::Aggregate(_) | Self::AggregateOfGroups(_)));
        found
    }

    /// The memory of the tree in nodes. A string counts as the nodes that would fit into its bytes.
    pub(crate) fn weight(&self) -> usize {
        let sum = |parts: &[Self]| parts.iter().map(Self::weight).sum::<usize>();
        let string = |text: &str| text.len() / size_of::<Self>();
        1 + match self {
            Self::Call(_, parts) | Self::Infix(_, parts) | Self::Tuple(parts) | Self::Array(parts) => {
                sum(parts)
            }
            Self::AggregateOfGroups(aggregate) => sum(&aggregate.arguments),
            Self::Lookup(lookup) => {
                lookup.kind.weight() + lookup.id.weight() + lookup.attribute.as_deref().map_or(0, string)
            }
            Self::Not(inner) | Self::Stored(inner) | Self::Lambda(_, inner) => inner.weight(),
            Self::In(subject, list) => subject.weight() + sum(list),
            Self::InDictionary { subject, ids } => subject.weight() + string(ids),
            Self::AttributeOfRow { kind, id, is_kind, value, since: _ } => {
                kind.weight() + id.weight() + is_kind.weight() + value.weight()
            }
            Self::Text(text) | Self::Rendered(text) => string(text),
            Self::Column(_)
            | Self::Constant(_)
            | Self::Computed(_)
            | Self::Side
            | Self::Counts(_)
            | Self::Key(_)
            | Self::Aggregate(_)
            | Self::GroupTotal(_)
            | Self::Variable(_)
            | Self::Integer(_)
            | Self::Float(_) => 0,
        }
    }

    /// Replaces each `old` among the operands of functions and operators.
    pub(crate) fn replace(&mut self, old: &Self, new: &Self) {
        match self {
            _ if self == old => *self = new.clone(),
            Self::Call(_, parts) | Self::Infix(_, parts) | Self::Tuple(parts) | Self::Array(parts) => {
                parts.iter_mut().for_each(|part| part.replace(old, new));
            }
            Self::Not(inner) | Self::Lambda(_, inner) | Self::In(inner, _) => inner.replace(old, new),
            _ => {}
        }
    }

    /// Calls `visit` on this node and all its descendants, other than the arguments of aggregates.
    pub(crate) fn walk(&self, visit: &mut impl FnMut(&Self)) {
        visit(self);
        match self {
            Self::Call(_, parts) | Self::Infix(_, parts) | Self::Tuple(parts) | Self::Array(parts) => {
                parts.iter().for_each(|part| part.walk(visit));
            }
            Self::Lookup(lookup) => {
                lookup.kind.walk(visit);
                lookup.id.walk(visit);
            }
            Self::Not(inner) | Self::Stored(inner) | Self::Lambda(_, inner) => inner.walk(visit),
            Self::In(subject, list) => {
                subject.walk(visit);
                list.iter().for_each(|part| part.walk(visit));
            }
            Self::InDictionary { subject, .. } => subject.walk(visit),
            Self::AttributeOfRow { kind, id, .. } => {
                kind.walk(visit);
                id.walk(visit);
            }
            Self::Column(_)
            | Self::Constant(_)
            | Self::Computed(_)
            | Self::Side
            | Self::Counts(_)
            | Self::Key(_)
            | Self::Aggregate(_)
            | Self::AggregateOfGroups(_)
            | Self::GroupTotal(_)
            | Self::Variable(_)
            | Self::Rendered(_)
            | Self::Text(_)
            | Self::Integer(_)
            | Self::Float(_) => {}
        }
    }
}

/// Renders SQL.
struct Writer<'a> {
    registry: &'a Registry,
    layer: Layer,
    out: String,
}

impl<'a> Writer<'a> {
    fn new(registry: &'a Registry, layer: Layer) -> Self {
        Self { registry, layer, out: String::with_capacity(1024) }
    }

    fn raw(&mut self, text: &'static str) {
        self.out.push_str(text);
    }

    /// Writes an alias such as `k0`, `a1` or `c2`.
    fn alias(&mut self, prefix: char, number: usize) {
        write!(self.out, "{prefix}{number}").expect("writing to a string cannot fail");
    }

    fn number(&mut self, number: impl std::fmt::Display) {
        write!(self.out, "{number}").expect("writing to a string cannot fail");
    }

    fn table(&mut self, table: &'static Table) {
        self.out.push_str(&table_name(table));
    }

    fn column(&mut self, name: &'static str) {
        let named = self.registry.peers.as_ref().and_then(|peers| peers.column(name));
        self.out.push_str(named.as_deref().unwrap_or(name));
    }

    fn list(&mut self, parts: &[Sql]) {
        for (at, part) in parts.iter().enumerate() {
            if at > 0 {
                self.raw(", ");
            }
            self.sql(part);
        }
    }

    fn sql(&mut self, sql: &Sql) {
        // Keys and aggregates are written out at each use, so the text can be far larger than the tree. The
        // statement is rejected for its length afterwards.
        if self.out.len() > STATEMENT_BYTES_MAX {
            return;
        }
        if let Some(input) = self.registry.inputs.iter().position(|input| input == sql) {
            return self.alias('i', input);
        }
        match sql {
            Sql::Column(name) => self.column(name),
            Sql::Variable(name) => self.raw(name),
            Sql::Stored(inner) => self.out.push_str(&text(inner)),
            Sql::Rendered(text) => self.out.push_str(text),
            Sql::Constant(number) => self.alias('s', *number),
            Sql::Computed(expression) => {
                self.raw("(");
                self.raw(expression);
                self.raw(")");
            }
            Sql::Key(number) => match self.layer {
                Layer::Outer | Layer::Groups => self.alias('k', *number),
                Layer::Rows => self.sql(&self.registry.keys[*number]),
            },
            Sql::Aggregate(number) => self.aggregate(*number),
            Sql::AggregateOfGroups(aggregate) => self.aggregate_call(aggregate, ""),
            Sql::GroupTotal(number) => self.alias('a', *number),
            Sql::Lookup(lookup) => self.lookup(lookup),
            Sql::Text(text) => self.literal(text),
            Sql::Integer(number) => self.number(number),
            // `{:?}` keeps the decimal point or exponent, so that ClickHouse parses it as a float.
            Sql::Float(number) => self.number(format_args!("{number:?}")),
            Sql::Call(function, arguments) => {
                self.raw(function);
                self.bracketed("(", arguments, ")");
            }
            Sql::Infix(operator, operands) => self.infix(operator, operands),
            Sql::Not(inner) if matches!(**inner, Sql::Infix(..)) => {
                self.raw("NOT ");
                self.sql(inner);
            }
            Sql::Not(inner) => {
                self.raw("NOT (");
                self.sql(inner);
                self.raw(")");
            }
            Sql::In(subject, list) => {
                self.sql(subject);
                self.bracketed(" IN (", list, ")");
            }
            Sql::InDictionary { subject, ids } => {
                self.sql(subject);
                self.raw(" IN (");
                self.out.push_str(ids);
                self.raw(")");
            }
            Sql::AttributeOfRow { kind, id, is_kind, value, since } => {
                self.attribute_of_row(kind, id, is_kind, value, *since);
            }
            Sql::Side => self.out.push_str(&rules::side()),
            Sql::Counts(counting) => self.counts(counting),
            Sql::Tuple(parts) => self.bracketed("(", parts, ")"),
            Sql::Array(parts) => self.bracketed("[", parts, "]"),
            Sql::Lambda(variables, body) => self.lambda(variables, body),
        }
    }

    fn lambda(&mut self, variables: &[&'static str], body: &Sql) {
        self.raw("(");
        for (at, variable) in variables.iter().enumerate() {
            self.raw(if at > 0 { ", " } else { "" });
            self.raw(variable);
        }
        self.raw(") -> ");
        self.sql(body);
    }

    /// Writes a partial aggregate for the outer query to merge: a sum, a maximum or an intermediate state.
    fn partial(&mut self, number: usize) {
        let aggregate = &self.registry.aggregates[number];
        self.aggregate_call(aggregate, if aggregate.total().is_some() { "" } else { "State" });
    }

    fn aggregate(&mut self, number: usize) {
        let aggregate = &self.registry.aggregates[number];
        match self.layer {
            Layer::Rows => return self.aggregate_call(aggregate, ""),
            Layer::Groups => return self.alias('a', number),
            Layer::Outer => {}
        }
        match aggregate.total() {
            Some(total) => self.raw(total.function()),
            None => {
                self.raw(aggregate.function);
                self.raw(aggregate.combinators);
                self.raw("Merge");
                if !aggregate.parameters.is_empty() {
                    self.bracketed("(", &aggregate.parameters, ")");
                }
            }
        }
        self.raw("(");
        self.alias('a', number);
        self.raw(")");
    }

    fn aggregate_call(&mut self, aggregate: &Aggregate, suffix: &'static str) {
        self.raw(aggregate.function);
        self.raw(aggregate.combinators);
        self.raw(suffix);
        if !aggregate.parameters.is_empty() {
            self.bracketed("(", &aggregate.parameters, ")");
        }
        self.bracketed("(", &aggregate.arguments, ")");
    }

    fn infix(&mut self, operator: &'static str, operands: &[Sql]) {
        self.raw("(");
        for (at, operand) in operands.iter().enumerate() {
            if at > 0 {
                self.raw(" ");
                self.raw(operator);
                self.raw(" ");
            }
            self.sql(operand);
        }
        self.raw(")");
    }

    fn bracketed(&mut self, open: &'static str, parts: &[Sql], close: &'static str) {
        self.raw(open);
        self.list(parts);
        self.raw(close);
    }

    /// Writes a string literal. `?` is also escaped, because clients treat it as a bind placeholder.
    fn literal(&mut self, text: &str) {
        self.out.push('\'');
        for letter in text.chars() {
            match letter {
                '\\' => self.out.push_str("\\\\"),
                '\'' => self.out.push_str("\\'"),
                '?' => self.out.push_str("\\x3F"),
                '\0' => self.out.push_str("\\0"),
                letter => self.out.push(letter),
            }
        }
        self.out.push('\'');
    }
}

/// If the term is a long list of 64-bit IDs, the same with one string literal. ClickHouse analyzes that in a
/// third of the time.
pub(crate) fn packed_ids(term: Sql) -> Sql {
    let Sql::In(subject, list) = &term else { return term };
    if !matches!(**subject, Sql::Column("series_id" | "id")) || list.len() < PACKED_IDS_MIN {
        return term;
    }
    let id = |item: &Sql| match item {
        Sql::Integer(id) => u64::try_from(*id).ok().map(|id| id.to_string()),
        _ => None,
    };
    let Some(ids) = list.iter().map(id).collect::<Option<Vec<_>>>() else { return term };
    let array =
        Sql::Call("CAST", vec![Sql::Text(format!("[{}]", ids.join(","))), Sql::text("Array(UInt64)")]);
    Sql::Infix("IN", vec![(**subject).clone(), array])
}

/// Renders an expression on the stored columns.
pub(crate) fn text(sql: &Sql) -> String {
    let registry = Registry::default();
    let mut writer = Writer::new(&registry, Layer::Rows);
    writer.sql(sql);
    writer.out
}

/// Defines the subqueries that [`Sql::Constant`] refers to. ClickHouse would otherwise analyze each copy.
pub(crate) fn with_constants<'a>(
    subqueries: impl Iterator<Item = (usize, &'a String)>,
    statement: String,
) -> String {
    let define = |(at, subquery)| format!("({subquery}) AS s{at}");
    let definitions: Vec<_> = subqueries.map(define).collect();
    if definitions.is_empty() { statement } else { format!("WITH {} {statement}", definitions.join(", ")) }
}
