//! Follows the services of incidents when their display names change.
//!
//! A service gains qualifiers when a second one gets its name, and loses them when that has expired. Its
//! incident must go on with the same baseline.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_schema::names::{is_named, plain_names};

use crate::Source;
use crate::incident::Record;
use crate::read::{Reader, Recent};

/// A service had requests within this time before its incident.
const BEFORE_SECONDS: u32 = 1_800;
/// Bounds the statement. Only services without requests are looked up.
const NAMES_MAX: usize = 300;

/// The current names of these incidents' services, by their recorded ones, where the two differ.
pub(super) async fn find<S: Source>(
    reader: &Reader<'_, S>,
    incidents: &[Record],
    recent: &Recent,
) -> Result<BTreeMap<String, String>, S::Error> {
    let is_missing = |name: &&String| !recent.services.contains_key(*name);
    let affected = || incidents.iter().filter(|it| it.symptoms.keys().any(|name| is_missing(&name)));
    let Some(start) = affected().map(|it| it.incident.start).min() else { return Ok(BTreeMap::new()) };
    let missing = affected().flat_map(|it| it.symptoms.keys()).filter(is_missing).take(NAMES_MAX);
    let missing = BTreeSet::from_iter(missing.map(String::as_str));
    // Until the last round, a plain name had only one service, so that has nearly all of these requests.
    let until = affected().map(|it| it.seen_at).max().unwrap_or(start);
    let names = Vec::from_iter(missing.iter().flat_map(|name| plain_names(name)));
    let current = reader.busiest(&names, start.saturating_sub(BEFORE_SECONDS)..until).await?;
    Ok(missing
        .into_iter()
        .filter_map(|old| Some((old.to_owned(), successor(old, &current)?.clone())))
        .collect())
}

/// `current` has the busiest service first.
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
