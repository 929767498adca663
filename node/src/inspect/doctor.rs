//! Finds problems of this node, its machine and its store, and says how to fix them.
//!
//! Each check first measures something, and then a rule without IO evaluates the result, so that every rule
//! can be tested. The checks change nothing, except that they write, sync and remove one small file. Problems
//! that only show over time are the business of metrics and alerts.

mod agents;
mod host;
mod network;
mod rules;
mod store;
mod timestamps;

use serde::Serialize;
use serde_json::{Value, json};

use super::{Answer, Answered};
use crate::node::Parts;

/// Result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Health {
    Ok,
    /// It works now, but will cause problems later.
    Warn,
    Fail,
}

/// One check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Check {
    check: &'static str,
    health: Health,
    /// What was measured, and what it means.
    found: String,
    /// What to do. Empty if there is nothing to do.
    advice: String,
}

impl Check {
    fn ok(check: &'static str, found: impl Into<String>) -> Self {
        Self { check, health: Health::Ok, found: found.into(), advice: String::new() }
    }

    fn warn(check: &'static str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { check, health: Health::Warn, found: found.into(), advice: advice.into() }
    }

    fn fail(check: &'static str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { check, health: Health::Fail, found: found.into(), advice: advice.into() }
    }
}

/// Runs all checks.
pub(super) async fn examine(parts: &Parts) -> Answer {
    let mut checks = network::sockets(parts).await;
    checks.extend(network::gossip(parts));
    checks.extend(network::peers(parts));
    checks.extend(host::disk(parts).await);
    checks.push(host::files(parts));
    checks.extend(host::certificates(parts));
    checks.extend(store::store(parts).await);
    checks.extend(store::state(parts));
    checks.extend(timestamps::refused_rows(parts).await);
    checks.extend(agents::machine_ids(parts).await);
    checks.extend(agents::faults(parts).await);
    checks.extend(agents::spools(parts).await);
    checks.extend(agents::sources(parts).await.unwrap_or_default());
    Ok(findings(&checks))
}

/// Turns a missing answer of a node into a failed check.
pub(super) fn silence(answered: &mut Answered) {
    if let Err(reason) = &answered.answer {
        answered.answer = Ok(findings(&[rules::silence(&answered.name, answered.is_live, reason)]));
    }
}

fn findings(checks: &[Check]) -> Value {
    let worst = checks.iter().map(|check| check.health).max().unwrap_or(Health::Ok);
    json!({ "health": worst, "checks": checks })
}
