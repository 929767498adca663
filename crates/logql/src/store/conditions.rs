//! Lowers matchers and filters to conditions that ClickHouse evaluates.

use std::collections::BTreeSet;

use metaflow_query::language::{Matcher, TAG_PREFIX, tags};
use metaflow_query::selection::{Expr, Operator, Predicate, field};

use super::columns;
use crate::pipeline::{LabelFilter, LineFilter, Needle};

/// The longest pattern that a selection accepts.
const PATTERN_BYTES_MAX: usize = 1_024;

/// Further matchers are only approximated, which leaves the line filters their share of a statement's budget
/// for regular expressions.
const EXACT_MATCHERS_MAX: usize = 8;

/// Loki without authentication gives all lines this tenant.
const NO_TENANT: &str = "fake";

fn on_tenants(tenants: &[String]) -> Option<Predicate> {
    let none = tenants.iter().any(|tenant| tenant == NO_TENANT).then_some("");
    (!tenants.is_empty()).then(|| field("tenant").is_in(tenants.iter().map(String::as_str).chain(none)))
}

/// Conditions that hold for every stream of these tenants that the matchers accept.
pub(super) fn on_streams<'a>(
    matchers: impl Iterator<Item = &'a Matcher>,
    tenants: &[String],
) -> impl Iterator<Item = Predicate> {
    let condition = |(at, matcher): (usize, &Matcher)| {
        let label = columns::stream_label(matcher.name());
        match columns::tag(matcher.name()) {
            // Such as `!=`. The tenant is left out for the same reason as in `on_label_or_tag`.
            Some(tag)
                if at < EXACT_MATCHERS_MAX && matcher.accepts("") && matcher.name() != columns::TENANT =>
            {
                tags::narrow_tag(matcher, tag).map(|it| Predicate::Any(vec![label.is_present(), it]))
            }
            Some(tag) => on_label_or_tag(matcher, label, tag),
            None => (at < EXACT_MATCHERS_MAX)
                .then(|| tags::exact(matcher, label.clone()))
                .flatten()
                .or_else(|| tags::narrow(matcher, label)),
        }
    };
    matchers.enumerate().filter_map(condition).chain(on_tenants(tenants))
}

/// A condition that holds for every line that the filter accepts. `keys` are attribute keys.
pub(super) fn on_labels(filter: &LabelFilter, keys: &BTreeSet<String>) -> Predicate {
    let each = |terms: &[LabelFilter]| terms.iter().map(|term| on_labels(term, keys)).collect();
    match filter {
        LabelFilter::All(terms) => Predicate::All(each(terms)),
        LabelFilter::Any(terms) => Predicate::Any(each(terms)),
        // An earlier filter may have set `__error__`.
        LabelFilter::Text(it) if columns::is_addressable(it.name()) && !it.name().starts_with("__") => {
            on_any(it, columns::sources(it.name(), keys).into_iter())
                .unwrap_or_else(|| Predicate::constant(true))
        }
        LabelFilter::Text(_) | LabelFilter::Number { .. } | LabelFilter::Address { .. } => {
            Predicate::constant(true)
        }
    }
}

/// The equivalent of a line filter, if there is one. Both `LIKE` and regular expressions use the text index.
pub(super) fn on_line(filter: &LineFilter) -> Option<Predicate> {
    let condition = |needle: &Needle| {
        let (operator, pattern) = match needle {
            Needle::Text(text) => {
                let text = text.replace('\\', r"\\").replace('%', r"\%").replace('_', r"\_");
                (Operator::Like, format!("%{text}%"))
            }
            // ClickHouse also finds it between the bytes of one character.
            Needle::Regex(regex) if regex.as_str().contains(r"\B") => return None,
            // In ClickHouse, a dot matches a line break by default.
            Needle::Regex(regex) if regex.as_str().contains('.') => {
                (Operator::Match, format!("(?-s){}", regex.as_str()))
            }
            Needle::Regex(regex) => (Operator::Match, regex.as_str().to_owned()),
            Needle::Pattern(_) | Needle::Address(_) => return None,
        };
        (pattern.len() <= PATTERN_BYTES_MAX).then(|| field("body").compare(operator, pattern))
    };
    let found = Predicate::Any(filter.needles.iter().map(condition).collect::<Option<_>>()?);
    Some(if filter.is_negated { found.negated() } else { found })
}

/// Hardly any stream has a label with a tag's name, and an index shows which do.
fn on_label_or_tag(matcher: &Matcher, label: Expr, tag: Expr) -> Option<Predicate> {
    let mut on_label = tags::narrow(matcher, label.clone())?;
    // Not for the tenant: its queries can read the stored counts of streams, which this might rule out.
    if matcher.name().starts_with(TAG_PREFIX) {
        on_label = Predicate::All(vec![label.is_present(), on_label]);
    }
    Some(Predicate::Any(vec![on_label, tags::narrow(matcher, tag)?]))
}

fn on_any(matcher: &Matcher, sources: impl Iterator<Item = Expr>) -> Option<Predicate> {
    sources.map(|source| tags::narrow(matcher, source)).collect::<Option<_>>().map(Predicate::Any)
}

#[cfg(test)]
mod tests {
    use metaflow_query::{Request, Selection, language::Regex};

    use super::*;

    #[test]
    fn clickhouse_leaves_out_the_lines_of_excluded_tags() {
        let matcher = Matcher::new("metaflow_pod".into(), "!=", "x".into()).unwrap();
        let lines = Selection::new("logs").select([field("body")]);
        let request =
            Request { database: None, now_seconds: 1_800_000_000, timezone: None, is_distributed: false };
        let lines = on_streams([&matcher].into_iter(), &[]).fold(lines, Selection::filter);
        let sql = lines.compile(&request).unwrap().sql;
        assert!(sql.contains("NOT (pod_id IN "), "{sql}");
    }

    #[test]
    fn the_node_searches_for_what_is_no_word_boundary() {
        let is_pushed = |pattern| {
            let needles = vec![Needle::Regex(Regex::new(pattern).unwrap())];
            on_line(&LineFilter { needles, is_negated: true }).is_some()
        };
        assert_eq!([r"\b", r"\B"].map(is_pushed), [true, false]);
    }
}
