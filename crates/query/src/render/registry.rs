//! What the expressions of one statement share.

use metaflow_counting::rules::peers;
use metaflow_schema::epochs::UsedSince;

use super::{Layer, Lookup, Sql, Writer, counting, other_side, parts};

/// An aggregate function over rows.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Aggregate {
    pub(crate) function: &'static str,
    /// Combinator suffixes, such as `If` or `OrNullIf`.
    pub(crate) combinators: &'static str,
    pub(crate) parameters: Vec<Sql>,
    pub(crate) arguments: Vec<Sql>,
}

/// The keys, aggregates and lookups shared by a statement's expressions.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    pub(crate) keys: Vec<Sql>,
    pub(crate) aggregates: Vec<Aggregate>,
    pub(super) lookups: Vec<Lookup>,
    /// Whether lookups yield their IDs, for `EXPLAIN`. Looking them up would run the query and hide its plan.
    pub(crate) omits_names: bool,
    /// Whether the statement has an [`Sql::AggregateOfGroups`].
    pub(super) aggregates_groups: bool,
    /// Whether the rows come from several shards.
    pub(crate) is_distributed: bool,
    pub(crate) used_since: Option<UsedSince>,
    /// Whether they may refer to thousands of pods.
    pub(crate) may_have_many_pods: bool,
    pub(crate) peers: Option<peers::Peers>,
    /// The tables whose union is read instead of the planned one.
    pub(crate) parts: Vec<parts::Part>,
    /// The columns and computed values that [`Self::parts`] supply.
    pub(crate) inputs: Vec<Sql>,
    /// Set if a listing shows the other side of its requests.
    pub(crate) other_side: Option<other_side::OtherSide>,
    /// Set if a listing shows the clients of server spans.
    pub(crate) callers: Option<counting::ListedCallers>,
    /// A row filter applied to aggregates registered from now on. `None` means all rows.
    pub(crate) condition: Option<Sql>,
    /// Narrows `condition` to the rows that satisfy this one, in the groups that have any. An aggregate's
    /// own condition must then be one of the terms of `condition`, or it could choose other rows than the
    /// aggregates that it is combined with.
    pub(crate) preferred_rows: Option<Sql>,
}

impl Aggregate {
    /// One without parameters.
    pub(crate) fn new(function: &'static str, combinators: &'static str, arguments: Vec<Sql>) -> Self {
        Self { function, combinators, parameters: vec![], arguments }
    }

    /// The function that merges its partial results, if that needs no intermediate state.
    pub(super) fn total(&self) -> Option<&'static str> {
        match self.function {
            _ if self.combinators.contains("ArgMax") => None,
            "sum" | "count" => Some("sum"),
            "min" | "max" => Some(self.function),
            _ => None,
        }
    }
}

impl Registry {
    pub(super) fn writer(&self, layer: Layer) -> Writer<'_> {
        Writer { registry: self, layer }
    }

    /// For expressions on rows whose peers are named.
    pub(crate) fn of_peers(peers: Option<peers::Peers>) -> Self {
        Self { peers, ..Self::default() }
    }

    /// The arguments of all aggregates.
    pub(crate) fn arguments(&self) -> impl Iterator<Item = &Sql> {
        self.aggregates.iter().flat_map(|aggregate| &aggregate.arguments)
    }

    pub(crate) fn key(&mut self, expression: Sql) -> Sql {
        Sql::Key(position(&mut self.keys, expression))
    }

    /// Registers the keys that show the other side of listed requests.
    pub(crate) fn other_side(&mut self) -> other_side::OtherSide {
        *self.other_side.insert(other_side::OtherSide::new(|key| position(&mut self.keys, key)))
    }

    /// Registers a lookup of a resource's name or attribute. `kind` and `id` must be keys or constants.
    pub(crate) fn lookup(&mut self, kind: Sql, id: Sql, attribute: Option<String>) -> Sql {
        let lookup = Lookup { kind, id, attribute };
        position(&mut self.lookups, lookup.clone());
        Sql::Lookup(Box::new(lookup))
    }

    pub(crate) fn aggregate(&mut self, aggregate: Aggregate) -> Sql {
        let aggregate = self.filtered(aggregate);
        Sql::Aggregate(position(&mut self.aggregates, aggregate))
    }

    /// Registers a weight of a group in an [`Sql::AggregateOfGroups`]: the sum of a value over its rows.
    pub(crate) fn group_total(&mut self, value: Sql) -> Sql {
        self.aggregates_groups = true;
        let total = self.filtered(Aggregate::new("sum", "", vec![value]));
        Sql::GroupTotal(position(&mut self.aggregates, total))
    }

    /// Registers one level of a function such as `quantiles`. All levels of the same values share a state.
    pub(crate) fn quantile(&mut self, aggregate: Aggregate, level: f64) -> Sql {
        let aggregate = self.filtered(aggregate);
        let is_same =
            |it: &Aggregate| it.function == aggregate.function && it.arguments == aggregate.arguments;
        let known = self.aggregates.iter().position(is_same);
        let at = known.unwrap_or_else(|| position(&mut self.aggregates, aggregate));
        let level = position(&mut self.aggregates[at].parameters, Sql::Float(level));
        Sql::Call("arrayElement", vec![Sql::Aggregate(at), Sql::Integer(level as i128 + 1)])
    }

    fn filtered(&self, mut aggregate: Aggregate) -> Aggregate {
        let Some(condition) = self.condition.clone() else { return aggregate };
        // If the aggregate already has a condition, it is the last argument.
        let own = if aggregate.combinators.is_empty() { None } else { aggregate.arguments.pop() };
        let own = own.filter(|own| !condition.terms().contains(&own));
        debug_assert!(own.is_none() || self.preferred_rows.is_none(), "{own:?} would choose other rows");
        // `ArgMax` aggregates only the rows with the highest value of one more argument.
        aggregate.combinators = match (aggregate.combinators, &self.preferred_rows) {
            ("", None) => "If",
            (same, None) => same,
            ("OrNullIf", Some(_)) => "OrNullArgMaxIf",
            ("ArrayIf", Some(_)) => "ArrayArgMaxIf",
            (_, Some(_)) => "ArgMaxIf",
        };
        aggregate.arguments.extend(self.preferred_rows.clone());
        aggregate.arguments.push(Sql::all(own.into_iter().chain([condition]).collect()));
        aggregate
    }
}

pub(super) fn position<T: PartialEq>(entries: &mut Vec<T>, entry: T) -> usize {
    entries.iter().position(|known| *known == entry).unwrap_or_else(|| {
        entries.push(entry);
        entries.len() - 1
    })
}
