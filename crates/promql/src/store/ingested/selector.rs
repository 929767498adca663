//! Lowers the matchers of a selector to conditions on the table `series`.

use metaflow_query::language::{Error, Matcher, NAME, Pattern, tags};
use metaflow_query::{
    Selection,
    selection::{Expr, Predicate, field},
};

use crate::store::{Search, families::FAMILIES, seconds};

/// The label, and column, that separates series whose own labels do not identify their source.
pub(super) const SENDER: &str = "sender";
/// Further matchers only narrow by their own label, which keeps a statement within the budget for regular
/// expressions.
const MATCHERS_MAX: usize = 16;
/// A longer matcher is not compared with a tag, because the statement would repeat it several times.
const TAG_MATCHER_BYTES_MAX: usize = 2 << 10;

pub(super) struct Selector<'a> {
    /// The labels that the query names and tags may provide, and those tags.
    pub(super) tags: Vec<(&'a str, Expr)>,
    /// The matchers that see only what was sent, whatever a series' tags are.
    pub(super) own_matchers: Vec<&'a Matcher>,
    /// Those of `own_matchers` whose conditions may admit other series too.
    pub(super) inexact_matchers: Vec<&'a Matcher>,
    /// At least the series that `own_matchers` select.
    pub(super) allowed: Selection,
    /// At least the series that all matchers select.
    pub(super) candidates: Selection,
    /// The candidates that were sent with the labels that tags could also provide. The label index finds
    /// them, and no tag is looked up. If there are any, no other series matches, because sent labels win.
    pub(super) labeled: Option<Selection>,
}

impl<'a> Selector<'a> {
    pub(super) fn new(search: &Search<'a>) -> Result<Self, Error> {
        let named = search.named_labels.iter().filter_map(|name| Some((name.as_str(), tag(name)?)));
        let tags = Vec::from_iter(named);
        tags::check_count(tags.len())?;
        let mut allowed = Selection::new("series").range(seconds(search.start_ms, search.end_ms));
        let (mut own_matchers, mut inexact_matchers, mut conditions) = (vec![], vec![], vec![]);
        let (mut on_labels, mut others) = (vec![], vec![]);
        for (at, matcher) in search.matchers.iter().enumerate() {
            let label = column(&matcher.name);
            let is_pushed = at < MATCHERS_MAX && !matcher.name.is_empty();
            let exact = is_pushed.then(|| tags::exact(matcher, label.clone())).flatten();
            let is_exact = exact.is_some();
            let on_label = exact.or_else(|| tags::narrow(matcher, label.clone()));
            let Some(fallback) =
                tag(&matcher.name).or_else(|| (matcher.name == SENDER).then(|| field(SENDER)))
            else {
                own_matchers.push(matcher);
                inexact_matchers.extend((!is_exact).then_some(matcher));
                allowed = on_label.into_iter().fold(allowed, Selection::filter);
                continue;
            };
            // Without the label, the value is the fallback's or empty, and only the former can be narrowed.
            let is_narrowed = is_pushed && matcher.text.len() <= TAG_MATCHER_BYTES_MAX;
            let on_fallback = is_narrowed.then(|| tags::narrow(matcher, fallback)).flatten();
            let without_label = [Predicate::Exists(label).negated()].into_iter().chain(on_fallback).collect();
            let Some(on_label) = on_label else { continue };
            let condition = Predicate::Any(vec![on_label.clone(), Predicate::All(without_label)]);
            if matcher.name == SENDER || matcher.accepts("") {
                others.push(condition);
            } else {
                on_labels.push(on_label);
                conditions.push(condition);
            }
        }
        let with = |terms: Vec<Predicate>| {
            terms.into_iter().chain(others.iter().cloned()).fold(allowed.clone(), Selection::filter)
        };
        // Sent labels win per metric. One that is computed rarely has any ingested series.
        let is_one_metric = search.matchers.iter().any(|it| {
            let is_equality = it.name == NAME && matches!(it.pattern, Pattern::Equal) && !it.is_negated;
            is_equality && !FAMILIES.iter().any(|family| family.has_name(|name| name == it.text))
        });
        let labeled = (is_one_metric && !on_labels.is_empty()).then(|| with(on_labels));
        let candidates = with(conditions);
        Ok(Self { tags, own_matchers, inexact_matchers, allowed, candidates, labeled })
    }
}

/// The value of a series' own label.
pub(super) fn column(label: &str) -> Expr {
    if label == NAME { field("metric") } else { field(format!("label.{label}")) }
}

fn tag(label: &str) -> Option<Expr> {
    // The side is explicit, because the name of a custom tag may itself end in `_0` or `_1`.
    Some(field(format!("{}_1", tags::of(label)?)))
}
