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

use std::sync::LazyLock;

use metaflow_counting::rules;
use metaflow_schema::epochs::UsedSince;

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

    /// Whether one of the nodes that [`Self::walk`] visits passes a test.
    pub(crate) fn contains(&self, test: impl Fn(&Self) -> bool) -> bool {
        let mut is_found = false;
        self.walk(&mut |part| is_found |= test(part));
        is_found
    }

    pub(crate) fn has_aggregate(&self) -> bool {
        self.contains(|part| matches!(part, Self::Aggregate(_) | Self::AggregateOfGroups(_)))
    }

    /// The memory of the tree in nodes. A string counts as the nodes that would fit into its bytes.
    pub(crate) fn weight(&self) -> usize {
        let string = |text: &str| text.len() / size_of::<Self>();
        let unvisited = |part: &Self| match part {
            Self::AggregateOfGroups(aggregate) => aggregate.arguments.iter().map(Self::weight).sum::<usize>(),
            Self::Lookup(lookup) => lookup.attribute.as_deref().map_or(0, string),
            Self::AttributeOfRow { is_kind, value, .. } => is_kind.weight() + value.weight(),
            Self::InDictionary { ids: text, .. } | Self::Text(text) | Self::Rendered(text) => string(text),
            _ => 0,
        };
        let mut nodes = 0;
        self.walk(&mut |part| nodes += 1 + unvisited(part));
        nodes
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

/// Renders the expressions of one layer of a statement.
#[derive(Clone, Copy)]
struct Writer<'a> {
    registry: &'a Registry,
    layer: Layer,
}

impl Writer<'_> {
    /// For expressions that refer to nothing in a [`Registry`].
    fn plain() -> Self {
        static EMPTY: LazyLock<Registry> = LazyLock::new(Registry::default);
        EMPTY.writer(Layer::Rows)
    }

    fn sql(self, sql: &Sql) -> String {
        let mut out = String::new();
        self.write(&mut out, sql);
        out
    }

    fn each(self, parts: &[Sql]) -> impl Iterator<Item = String> {
        parts.iter().map(move |part| self.sql(part))
    }

    /// A keyword and a list, or nothing if the list is empty.
    fn clause(self, keyword: &'static str, parts: &[Sql]) -> String {
        clause(keyword, self.each(parts))
    }

    fn write(self, out: &mut String, sql: &Sql) {
        // Keys and aggregates are written out at each use, so the text can be far larger than the tree. The
        // statement is rejected for its length afterwards.
        if out.len() > STATEMENT_BYTES_MAX {
            return;
        }
        if let Some(input) = self.registry.inputs.iter().position(|input| input == sql) {
            return out.push_str(&alias('i', input));
        }
        match sql {
            Sql::Column(name) => {
                let named = self.registry.peers.as_ref().and_then(|peers| peers.column(name));
                out.push_str(named.as_deref().unwrap_or(name));
            }
            Sql::Variable(name) => out.push_str(name),
            Sql::Stored(inner) => Self::plain().write(out, inner),
            Sql::Rendered(text) => out.push_str(text),
            Sql::Constant(number) => out.push_str(&alias('s', *number)),
            Sql::Computed(expression) => out.extend(["(", *expression, ")"]),
            Sql::Key(number) if self.layer == Layer::Rows => self.write(out, &self.registry.keys[*number]),
            Sql::Key(number) => out.push_str(&alias('k', *number)),
            Sql::Aggregate(number) => out.push_str(&self.aggregate(*number)),
            Sql::AggregateOfGroups(aggregate) => out.push_str(&self.aggregate_call(aggregate, "")),
            Sql::GroupTotal(number) => out.push_str(&alias('a', *number)),
            Sql::Lookup(lookup) => out.push_str(&self.lookup(lookup)),
            Sql::Text(text) => out.push_str(&literal(text)),
            Sql::Integer(number) => out.push_str(&number.to_string()),
            // `{:?}` keeps the decimal point or exponent, so that ClickHouse parses it as a float.
            Sql::Float(number) => out.push_str(&format!("{number:?}")),
            Sql::Call(function, arguments) => {
                out.push_str(function);
                self.write_list(out, ["(", ", ", ")"], arguments);
            }
            Sql::Infix(operator, operands) => {
                self.write_list(out, ["(", &format!(" {operator} "), ")"], operands);
            }
            Sql::Not(inner) => {
                let form =
                    if matches!(**inner, Sql::Infix(..)) { ["NOT ", "", ""] } else { ["NOT (", "", ")"] };
                self.write_list(out, form, std::slice::from_ref(&**inner));
            }
            Sql::In(subject, list) => {
                self.write(out, subject);
                self.write_list(out, [" IN (", ", ", ")"], list);
            }
            Sql::InDictionary { subject, ids } => {
                self.write(out, subject);
                out.extend([" IN (", ids.as_str(), ")"]);
            }
            Sql::AttributeOfRow { kind, id, is_kind, value, since } => {
                out.push_str(&self.attribute_of_row(kind, id, is_kind, value, *since));
            }
            Sql::Side => out.push_str(&rules::side()),
            Sql::Counts(counting) => out.push_str(&self.counts(counting)),
            Sql::Tuple(parts) => self.write_list(out, ["(", ", ", ")"], parts),
            Sql::Array(parts) => self.write_list(out, ["[", ", ", "]"], parts),
            Sql::Lambda(variables, body) => {
                out.extend(["(", variables.join(", ").as_str(), ") -> "]);
                self.write(out, body);
            }
        }
    }

    fn write_list(self, out: &mut String, [open, separator, close]: [&str; 3], parts: &[Sql]) {
        out.push_str(open);
        for (at, part) in parts.iter().enumerate() {
            out.push_str(if at > 0 { separator } else { "" });
            self.write(out, part);
        }
        out.push_str(close);
    }

    /// A partial aggregate for the outer query to merge: a sum, a maximum or an intermediate state.
    fn partial(self, number: usize) -> String {
        let aggregate = &self.registry.aggregates[number];
        self.aggregate_call(aggregate, if aggregate.total().is_some() { "" } else { "State" })
    }

    fn aggregate(self, number: usize) -> String {
        let aggregate = &self.registry.aggregates[number];
        match (self.layer, aggregate.total()) {
            (Layer::Rows, _) => self.aggregate_call(aggregate, ""),
            (Layer::Groups, _) => alias('a', number),
            (Layer::Outer, Some(total)) => format!("{total}(a{number})"),
            (Layer::Outer, None) => format!("{}(a{number})", self.function(aggregate, "Merge")),
        }
    }

    fn aggregate_call(self, aggregate: &Aggregate, suffix: &'static str) -> String {
        format!("{}({})", self.function(aggregate, suffix), commas(self.each(&aggregate.arguments)))
    }

    /// What precedes an aggregate's arguments.
    fn function(self, aggregate: &Aggregate, suffix: &'static str) -> String {
        let Aggregate { function, combinators, parameters, arguments: _ } = aggregate;
        let name = format!("{function}{combinators}{suffix}");
        if parameters.is_empty() { name } else { format!("{name}({})", commas(self.each(parameters))) }
    }
}

/// `?` is also escaped, because clients treat it as a bind placeholder.
fn literal(text: &str) -> String {
    let escaped = text.replace('\\', r"\\").replace('\'', r"\'").replace('?', r"\x3F").replace('\0', r"\0");
    format!("'{escaped}'")
}

/// An alias such as `k0`, `a1` or `c2`.
fn alias(prefix: char, number: usize) -> String {
    format!("{prefix}{number}")
}

/// The first aliases with a prefix.
fn aliases(prefix: char, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |number| alias(prefix, number))
}

/// Gives each value one of those aliases.
fn aliased(prefix: char, values: impl Iterator<Item = String>) -> impl Iterator<Item = String> {
    values.enumerate().map(move |(number, value)| format!("{value} AS {prefix}{number}"))
}

/// Like [`Writer::write`], it stops once the statement is too long.
fn commas(parts: impl Iterator<Item = String>) -> String {
    let mut out = String::new();
    for (at, part) in parts.enumerate() {
        out.extend([if at > 0 { ", " } else { "" }, part.as_str()]);
        if out.len() > STATEMENT_BYTES_MAX {
            break;
        }
    }
    out
}

/// A keyword and a list, or nothing if the list is empty.
fn clause(keyword: &'static str, parts: impl Iterator<Item = String>) -> String {
    let list = commas(parts);
    if list.is_empty() { list } else { format!("{keyword}{list}") }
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
    Writer::plain().sql(sql)
}

/// Defines the subqueries that [`Sql::Constant`] refers to. ClickHouse would otherwise analyze each copy.
pub(crate) fn with_constants(subqueries: &[String], statement: String) -> String {
    let definitions = commas(aliased('s', subqueries.iter().map(|subquery| format!("({subquery})"))));
    if definitions.is_empty() { statement } else { format!("WITH {definitions} {statement}") }
}
