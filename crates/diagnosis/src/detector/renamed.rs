//! Follows the services of incidents when their display names change.
//!
//! A service gains qualifiers when a second one gets its name, and loses them when that has expired. Its
//! incident must go on with the same baseline.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::diagnosis::Diagnosis;
use metaflow_schema::names::{is_named, plain_names};

use super::Round;
use crate::Source;
use crate::incident::Record;
use crate::read::Reader;

/// A service had requests within this time before its incident.
const BEFORE_SECONDS: u32 = 1_800;
/// Bounds the statement.
const NAMES_MAX: usize = 300;

/// The current names of these incidents' services, by their recorded ones, where the two differ.
pub(super) async fn find<S: Source>(
    reader: &Reader<'_, S>,
    incidents: &[Record],
    round: &Round,
) -> BTreeMap<String, String> {
    let Diagnosis { services, findings, .. } = &round.diagnosis;
    let seen = services.iter().map(|it| &it.service).chain(round.symptoms.keys());
    let seen = BTreeSet::from_iter(seen.chain(findings.iter().map(|it| &it.service)).map(String::as_str));
    let unqualified = BTreeSet::from_iter(seen.iter().flat_map(|name| without_qualifiers(name)));
    let is_suspect = |name: &&String| {
        unqualified.contains(name.as_str()) || without_qualifiers(name).any(|it| seen.contains(it))
    };
    let affected = || incidents.iter().filter(|it| it.symptoms.keys().any(|name| is_suspect(&name)));
    let Some(start) = affected().map(|it| it.incident.start).min() else { return BTreeMap::new() };
    let suspects = affected().flat_map(|it| it.symptoms.keys()).filter(is_suspect).take(NAMES_MAX);
    let suspects = BTreeSet::from_iter(suspects.map(String::as_str));
    let until = affected().map(|it| it.seen_at).max().unwrap_or(start);
    let names = Vec::from_iter(suspects.iter().flat_map(|name| plain_names(name)));
    let current = reader.display_names(&names, start.saturating_sub(BEFORE_SECONDS)..until).await;
    let current = reader.optional("the names of services", current).unwrap_or_default();
    suspects.into_iter().filter_map(|old| Some((old.to_owned(), successor(old, &current)?.clone()))).collect()
}

fn without_qualifiers(shown: &str) -> impl Iterator<Item = &str> {
    plain_names(shown).filter(move |name| *name != shown)
}

/// `current` has the oldest service first. Until the last round, that was the only one with a plain name.
fn successor<'a>(old: &str, current: &'a [String]) -> Option<&'a String> {
    let is_unchanged = current.iter().any(|name| name == old);
    current.iter().find(|name| is_named(name, old) || is_named(old, name)).filter(|_| !is_unchanged)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_gains_or_loses_its_qualifiers() {
        for (old, current, expected) in [
            ("api", &["web", "api (prod)", "api (test)"][..], Some("api (prod)")),
            ("api (prod)", &["api"], Some("api")),
            ("api (prod)", &["api (test)"], None),
            ("api", &["api (old)", "api"], None),
        ] {
            let current = Vec::from_iter(current.iter().map(|name| (*name).to_owned()));
            assert_eq!(successor(old, &current).map(String::as_str), expected, "{old} {current:?}");
        }
    }
}
