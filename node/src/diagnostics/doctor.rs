//! Diagnoses problems with this node, its machine and its store, and suggests fixes.
//!
//! Each check takes a measurement and passes it to a pure rule, so that every rule can be tested. The checks
//! have no side effects, apart from writing, syncing and removing one small file. Problems that only show
//! over time are left to metrics and alerts.

mod agents;
mod host;
mod network;
mod rules;
mod store;
mod timestamps;

use serde::Serialize;
use serde_json::{Value, json};

use super::{InspectResult, NodeResponse};
use crate::server::NodeHandle;

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Health {
    Ok,
    /// Works now, but will cause problems later.
    Warn,
    Fail,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Check {
    check: &'static str,
    health: Health,
    /// What was measured, and what it means.
    found: String,
    /// How to fix it, or empty if there is nothing to do.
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
pub(super) async fn run_checks(node_state: &NodeHandle) -> InspectResult {
    let mut checks = network::sockets(node_state).await;
    checks.extend(network::gossip(node_state));
    checks.extend(network::peers(node_state));
    checks.extend(host::disk(node_state).await);
    checks.push(host::files(node_state));
    checks.extend(host::certificates(node_state));
    checks.extend(store::store(node_state).await);
    checks.extend(store::state(node_state));
    checks.extend(timestamps::refused_rows(node_state).await);
    checks.extend(agents::machine_ids(node_state).await);
    checks.extend(agents::faults(node_state).await);
    checks.extend(agents::spools(node_state).await);
    checks.extend(agents::sources(node_state).await.unwrap_or_default());
    Ok(findings(&checks))
}

/// Converts a node's missing response to a failed check.
pub(super) fn fail_if_unresponsive(response: &mut NodeResponse) {
    if let Err(reason) = &response.answer {
        response.answer = Ok(findings(&[rules::unresponsive_node(&response.name, response.is_live, reason)]));
    }
}

fn findings(checks: &[Check]) -> Value {
    let worst = checks.iter().map(|check| check.health).max().unwrap_or(Health::Ok);
    json!({ "health": worst, "checks": checks })
}
