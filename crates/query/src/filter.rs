//! The filter language of `docs/filters.md`, such as `shop code=5xx duration>1s -curl`.
//!
//! [`syntax`] splits a text into terms, [`meaning`] resolves each to comparisons of tags, and [`condition`]
//! writes those as SQL. Whether a table has their tags is checked when that is compiled.

mod condition;
mod meaning;
pub mod scan;
pub mod syntax;
#[cfg(test)]
mod tests;

use std::{cmp::Ordering, fmt};

use metaflow_schema::catalog;

use crate::{
    error::{Error, Position},
    plan::has_field,
};
pub use condition::{identifier, quoted};
pub use meaning::{ALIASES, STATUSES, tag_named};

/// What is filtered. It decides what free text searches, and which tags apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Scope {
    /// Request metrics, as on Services and the map.
    Services,
    Requests,
    /// The stream of requests that are not stored yet, which have few tags.
    Live,
    Spans,
    Logs,
}

/// Terms that must all hold.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Filter {
    pub scope: Scope,
    pub terms: Vec<Term>,
}

/// It holds if any comparison does or, if it is negated, none.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Term {
    /// As it was typed.
    pub text: String,
    pub is_free_text: bool,
    pub is_negated: bool,
    pub any: Vec<Comparison>,
}

/// It holds if any of the values matches.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Comparison {
    /// The name in SQL, unquoted, such as `auto_service_1` or `k8s.label.app`.
    pub tag: String,
    pub operator: Operator,
    /// In the tag's unit and with an enum's names: `250000` for `250ms`, and `normal` for `ok`.
    pub values: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Operator {
    Equal,
    Less,
    LessEqual,
    Greater,
    GreaterEqual,
    /// This and the next two ignore case.
    Is,
    StartsWith,
    Contains,
    /// The hundred status codes from the value on.
    Class,
}

/// An invalid term.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub text: String,
    /// The character at which it starts, from 1.
    pub column: usize,
    pub message: String,
}

impl Filter {
    /// Fails at the first invalid term.
    pub fn parse(text: &str, scope: Scope) -> Result<Self, Problem> {
        let (filter, problems) = Self::parse_leniently(text, scope);
        problems.into_iter().next().map_or(Ok(filter), Err)
    }

    /// Leaves out invalid terms. In the UI, a filter carries over to pages where some do not apply.
    pub fn parse_leniently(text: &str, scope: Scope) -> (Self, Vec<Problem>) {
        let mut terms = vec![];
        let mut problems = vec![];
        for written in syntax::terms(text) {
            match meaning::resolve(&written, scope) {
                Ok(term) => terms.push(term),
                Err(message) => {
                    problems.push(Problem { text: written.text.to_owned(), column: written.column, message });
                }
            }
        }
        (Self { scope, terms }, problems)
    }

    /// Parses the parameters `filter` and `lenient` of an endpoint.
    pub fn from_parameters(text: &str, is_lenient: bool, scope: Scope) -> Result<Self, Error> {
        if is_lenient { Ok(Self::parse_leniently(text, scope).0) } else { Ok(Self::parse(text, scope)?) }
    }

    /// One SQL condition for each term, to be joined by `AND`.
    pub fn conditions(&self) -> Vec<String> {
        self.terms.iter().map(|term| condition::of_term(term, self.scope)).collect()
    }

    /// Evaluates the filter without the store, given which comparisons hold; see [`Comparison::accepts`].
    pub fn matches(&self, holds: impl Fn(&Comparison) -> bool) -> bool {
        self.terms.iter().all(|term| term.any.iter().any(&holds) != term.is_negated)
    }

    pub fn comparisons(&self) -> impl Iterator<Item = &Comparison> {
        self.terms.iter().flat_map(|term| &term.any)
    }

    /// The terms whose comparisons all pass a test.
    pub fn only(&self, test: impl Fn(&Comparison) -> bool) -> Self {
        let terms = self.terms.iter().filter(|term| term.any.iter().all(&test));
        Self { scope: self.scope, terms: terms.cloned().collect() }
    }

    /// Whether it has a tag that request metrics lack, such as `code` or `duration`.
    pub fn needs_request_log(&self) -> bool {
        self.comparisons().any(|comparison| !comparison.is_tag_of("application_map"))
    }

    /// Whether it names the client, which makes a query report the clients' figures.
    pub fn has_client_tag(&self) -> bool {
        self.comparisons().any(|comparison| comparison.side() == "_0")
    }
}

impl Comparison {
    /// `_0` for the client and `_1` for the server. Without one, a tag that both have matches either.
    pub fn side(&self) -> &'static str {
        ["_0", "_1"].into_iter().find(|side| self.tag.ends_with(side)).unwrap_or_default()
    }

    /// The tag without its [`Self::side`].
    pub fn base(&self) -> &str {
        &self.tag[..self.tag.len() - self.side().len()]
    }

    /// Whether a logical table has it as a tag or attribute.
    fn is_tag_of(&self, table: &str) -> bool {
        let family = catalog::family(table);
        family.is_some_and(|family| has_field(family, &self.tag) && family.metric(&self.tag).is_none())
    }

    /// Whether it holds for this value of its tag. Pass each of a resource's `names::plain_names`.
    pub fn accepts(&self, found: &str) -> bool {
        let difference = |value: &str| found.parse::<i64>().ok()?.checked_sub(value.parse().ok()?);
        self.values.iter().any(|value| match self.operator {
            Operator::Equal => found == value,
            Operator::Is => found.to_lowercase() == value.to_lowercase(),
            Operator::StartsWith => found.to_lowercase().starts_with(&value.to_lowercase()),
            Operator::Contains => found.to_lowercase().contains(&value.to_lowercase()),
            Operator::Class => difference(value).is_some_and(|above| (0..100).contains(&above)),
            order => difference(value).is_some_and(|above| order.allows(above.cmp(&0))),
        })
    }
}

impl Operator {
    /// Its sign in filters and SQL, unless it ignores case or is a class.
    pub fn sign(self) -> Option<&'static str> {
        match self {
            Self::Equal => Some("="),
            Self::Less => Some("<"),
            Self::LessEqual => Some("<="),
            Self::Greater => Some(">"),
            Self::GreaterEqual => Some(">="),
            Self::Is | Self::StartsWith | Self::Contains | Self::Class => None,
        }
    }

    fn allows(self, ordering: Ordering) -> bool {
        let symbol = match ordering {
            Ordering::Less => '<',
            Ordering::Equal => '=',
            Ordering::Greater => '>',
        };
        self.sign().is_some_and(|sign| sign.contains(symbol))
    }
}

impl Scope {
    /// The SQL for a field, which is named as in a filter.
    pub fn field(self, name: &str) -> String {
        let tag = tag_named(name);
        identifier(if self == Self::Spans { condition::span_tag(tag) } else { tag })
    }

    /// The name that compares only what [`Self::field`] shows. In a term, `pod` also matches the client's.
    pub fn exact_name(self, name: &str) -> String {
        if self == Self::Logs && name == "service" {
            return tag_named(name).to_owned();
        }
        let (filter, _) = Filter::parse_leniently(&format!("{name}~x"), self);
        if self != Self::Requests || !filter.lists_client_side() || filter.has_client_tag() {
            return name.to_owned();
        }
        if name == "service" { "server".to_owned() } else { format!("{}_1", tag_named(name)) }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.text, self.message)
    }
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        Self::at(Position { line: 1, column: problem.column as u64 }, problem.to_string())
    }
}
