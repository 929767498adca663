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

use super::{Components, NodeResponse};
use crate::cluster::membership::Membership;
use crate::config::Config;

/// What it means that the embedded engine runs without its sandbox.
pub(crate) const NO_SANDBOX: &str = "Landlock is not available, so anyone with a password of the embedded \
    ClickHouse can read files and run programs as this user";
pub(crate) const NO_SANDBOX_ADVICE: &str =
    "use Linux 5.19 or later with Landlock enabled (lsm=landlock,...), and allow its system calls";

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

/// Runs all checks. Until startup is complete, `running` names the current stage.
pub(super) async fn run_checks(
    config: &Config,
    membership: &Membership,
    has_sandbox: bool,
    running: Result<&Components, String>,
) -> Value {
    let mut checks = network::sockets(membership).await;
    checks.extend(network::gossip(&config.cluster, membership));
    checks.extend(network::peers(membership));
    checks.extend(host::disk(config).await);
    checks.push(host::files(config));
    checks.extend(host::certificates(config));
    checks.extend(
        store::store(&config.store, has_sandbox, running.clone().map(|running| &running.store)).await,
    );
    if let Ok(Components { controller, dictionary, pipeline, fleet, .. }) = running {
        checks.extend(store::state(&pipeline.ingester, dictionary));
        checks.push(timestamps::refused_rows(&pipeline.labeler, controller).await);
        checks.extend(agents::machine_ids(fleet).await);
        checks.extend(agents::faults(controller).await);
        checks.extend(agents::spools(controller).await);
        checks.extend(agents::sources(controller).await.unwrap_or_default());
    }
    findings(&checks)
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
