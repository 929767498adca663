//! Looks up the label values that a selector's regular expressions match.
//!
//! ClickHouse has an index of those values, but cannot use it for a pattern. The lookup reads the stored
//! counts of streams, which are far fewer than their lines.

use std::{collections::BTreeSet, ops::Range};

use metaflow_query::{
    Selection,
    language::{Backend, Error, Matcher, Pattern, SearchGuard, text},
    selection::{Aggregate, Expr, Predicate, TimeRange},
};

use super::{columns, conditions};
use crate::syntax::LogQuery;

/// The labels that are looked up at most.
const LABELS_MAX: usize = 4;
/// With this many combinations of values, the lookup is given up.
const ROWS_MAX: u64 = 10_000;
/// Each value has a false positive in one of 1,000 blocks, so a longer list would hardly skip any.
const VALUES_MAX: usize = 500;
/// Bounds the lists, which must fit into a statement.
const BYTES_MAX: usize = 64 << 10;

/// Conditions with lists of values, which hold for every stream that the selector accepts in a range of Unix
/// seconds. That range must consist of whole hours.
pub(super) fn list(
    backend: &dyn Backend,
    query: &LogQuery,
    seconds: Range<u64>,
) -> Result<Vec<Predicate>, Error> {
    let matchers = Vec::from_iter(query.matchers.iter().filter(|it| is_worth_listing(it)).take(LABELS_MAX));
    if matchers.is_empty() || seconds.is_empty() {
        return Ok(vec![]);
    }
    let labels = || matchers.iter().map(|matcher| columns::stream_label(matcher.name()));
    // The counts have no tags.
    let on_labels = query.matchers.iter().filter(|matcher| columns::tag(matcher.name()).is_none());
    let selection = Selection::new("logs").range(TimeRange::between(seconds.start, seconds.end - 1));
    let selection = conditions::on_streams(on_labels, &query.tenants).fold(selection, Selection::filter);
    let (mut lists, mut rows) = (vec![BTreeSet::new(); matchers.len()], 0);
    let selection = selection.group_by(labels()).select([Aggregate::Count]).limit(ROWS_MAX);
    backend.rows(selection, &mut |row| {
        rows += 1;
        let values = Vec::from_iter(row.into_iter().map(text));
        let accepts = |guard: &SearchGuard<'_>| {
            matchers.iter().zip(&values).all(|(it, value)| it.matches(value, guard))
        };
        if SearchGuard::run(|| backend.check_canceled(), accepts)? {
            for (list, value) in lists.iter_mut().zip(values).filter(|(list, _)| list.len() <= VALUES_MAX) {
                list.insert(value);
            }
        }
        Ok(())
    })?;
    let is_short = |list: &BTreeSet<String>| {
        list.len() <= VALUES_MAX && list.iter().map(String::len).sum::<usize>() <= BYTES_MAX / matchers.len()
    };
    let lists = labels().zip(lists).filter(|(_, list)| rows < ROWS_MAX && is_short(list));
    let condition = |(label, list): (Expr, BTreeSet<String>)| {
        if list.is_empty() { Predicate::constant(false) } else { label.is_in(&list) }
    };
    Ok(lists.map(condition).collect())
}

/// The index has neither tags nor absent labels, and `.+` matches nearly every stream.
fn is_worth_listing(matcher: &Matcher) -> bool {
    matches!(matcher.pattern, Pattern::Regex(_))
        && !matcher.is_negated
        && matcher.text != ".+"
        && !matcher.accepts("")
        && columns::tag(matcher.name()).is_none()
}
