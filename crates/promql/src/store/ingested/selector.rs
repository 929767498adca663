//! Lowers the matchers of a selector to conditions on the table `series`.

use metaflow_query::language::TAG_PREFIX;
use metaflow_query::language::{Error, Matcher, NAME, tags};
use metaflow_query::{
    Selection,
    selection::{Expr, Operator, Predicate, field},
};

use crate::source::{SENDER, TENANT};
use crate::store::{Search, seconds};

pub(super) struct Selector<'a> {
    /// The labels that the query names and tags may provide, and those tags.
    pub(super) tags: Vec<(&'a str, Expr)>,
    /// The matchers that see only what was sent, whatever a series' tags are.
    pub(super) own_matchers: Vec<&'a Matcher>,
    /// At least the series that all matchers select.
    pub(super) candidates: Selection,
}

impl<'a> Selector<'a> {
    pub(super) fn new(search: &Search<'a>, tenants: &[String]) -> Result<Self, Error> {
        let named = search.named_labels.iter().filter_map(|name| Some((name.as_str(), tag(name)?)));
        let tags = Vec::from_iter(named);
        tags::check_count(tags.len())?;
        let mut candidates = Selection::new("series").range(seconds(search.start_ms, search.end_ms));
        if !tenants.is_empty() {
            // Rules record their series without a tenant.
            let is_listed = column(TENANT).is_in(tenants.iter().map(String::as_str));
            let has_none = Predicate::Exists(column(TENANT)).negated();
            candidates = candidates.filter(Predicate::Any(vec![is_listed, has_none]));
        }
        let mut own_matchers = vec![];
        for (at, matcher) in search.matchers.iter().enumerate() {
            let label = column(&matcher.name);
            let is_pushed = at < tags::MATCHERS_MAX && !matcher.name.is_empty();
            let exact = is_pushed.then(|| tags::exact(matcher, label.clone())).flatten();
            let on_label = exact.or_else(|| tags::narrow(matcher, label.clone()));
            // A rule may have recorded a display name, which the plain one also matches.
            let is_qualified = label.clone().compare(Operator::Like, "% (%)");
            let Some(fallback) = tag(&matcher.name) else {
                own_matchers.push(matcher);
                let on_label = match on_label {
                    Some(it) if matcher.is_on_resources => Some(Predicate::Any(vec![it, is_qualified])),
                    other => other,
                };
                candidates = on_label.into_iter().fold(candidates, Selection::filter);
                continue;
            };
            // Without the label, the fallback decides, even if the matcher accepts the empty label.
            let is_narrowed = is_pushed && matcher.text.len() <= tags::MATCHER_BYTES_MAX;
            let on_fallback = is_narrowed.then(|| tags::narrow_tag(matcher, fallback)).flatten();
            let has_label = Predicate::Exists(label);
            let without_label = [has_label.clone().negated()].into_iter().chain(on_fallback).collect();
            let Some(on_label) = on_label else { continue };
            candidates = candidates.filter(Predicate::Any(vec![
                if matcher.accepts("") { Predicate::All(vec![has_label, on_label]) } else { on_label },
                is_qualified,
                Predicate::All(without_label),
            ]));
        }
        Ok(Self { tags, own_matchers, candidates })
    }
}

/// The value of a series' own label.
pub(super) fn column(label: &str) -> Expr {
    if label == NAME { field("metric") } else { field(format!("label.{label}")) }
}

/// What provides a label to the series that were sent without it.
pub(crate) fn tag(label: &str) -> Option<Expr> {
    if label == SENDER {
        return Some(field("sender"));
    }
    Some(field(tags::one_sided(tags::of(label.strip_prefix(TAG_PREFIX)?)?)))
}
