//! Crashes the node that evaluates an alerting rule, and checks what the node that takes over does.

use std::{collections::BTreeMap, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tokio::sync::mpsc;

use super::{Options, Sandbox, WAIT_TIMEOUT};
use crate::wait_for;

/// Enough that some have the same owner as the rule that fires.
const PENDING_RULES: usize = 12;

/// The owner of each rule, and since when its alert has been active.
type Owners = BTreeMap<String, (Value, Value)>;

/// `notifications` are the bodies that the webhook at `url` receives.
pub async fn run(dir: &Path, url: &str, mut notifications: mpsc::Receiver<Value>) -> Result<()> {
    let mut sandbox =
        Sandbox::start(Options { nodes: 3, faults: Duration::ZERO, mutual_tls: false }, dir).await?;
    wait_for("all nodes to be assigned work", WAIT_TIMEOUT, async || {
        let members = sandbox.ctl(&sandbox.members[0], &["member", "list", "-o", "json"]).await?;
        ensure!(members.as_array().into_iter().flatten().all(|it| it["eligible"] == true), "{members}");
        Ok(())
    })
    .await?;
    let pending = (0..PENDING_RULES).map(|number| format!("{{alert: P{number}, expr: vector(1), for: 1h}}"));
    let rules = pending.collect::<Vec<_>>().join(", ");
    let yaml =
        format!("groups: [{{name: g, interval: 1s, rules: [{{alert: F, expr: fault_level > 0}}, {rules}]}}]");
    let file = dir.join("rules.yaml");
    std::fs::write(&file, yaml)?;
    for command in
        [&["alert", "receiver", "set", "hook", url][..], &["alert", "rule", "apply", &file.to_string_lossy()]]
    {
        let (output, _) = sandbox.try_ctl(&sandbox.members[0], command).await?;
        ensure!(output.status.success(), "{output:?}");
    }
    sandbox.set_fault(0, 1).await?;
    let firing = next(&mut notifications, "firing").await?;
    let before =
        wait_for("all rules to be evaluated", WAIT_TIMEOUT, async || sandbox.owners(0).await).await?;
    ensure!(notifications.is_empty(), "more than one node sent the notification");

    let members = sandbox.ctl(&sandbox.members[0], &["member", "list", "-o", "json"]).await?;
    let owner = members.as_array().and_then(|all| all.iter().position(|it| it["name"] == before["F"].0));
    let owner = owner.context("the owner is not a member")?;
    let survivor = (owner + 1) % sandbox.members.len();
    sandbox.members[owner].kill();
    // The next owner never sees the condition.
    sandbox.set_fault(survivor, 0).await?;
    let resolved = next(&mut notifications, "resolved").await?;
    ensure!(resolved["startsAt"] == firing["startsAt"], "{firing} was resolved as {resolved}");
    let after =
        wait_for("all rules to be taken over", WAIT_TIMEOUT, async || sandbox.owners(survivor).await).await?;
    ensure!(before.iter().any(|(name, (node, _))| name != "F" && *node != after[name].0), "{before:?}");
    ensure!(before.iter().all(|(name, (_, since))| *since == after[name].1), "{before:?} became {after:?}");

    sandbox.members[owner].start()?;
    wait_for("the rules to return, with their alerts", WAIT_TIMEOUT, async || {
        let owners = sandbox.owners(survivor).await?;
        ensure!(owners == before, "{before:?} became {owners:?}");
        Ok(())
    })
    .await?;
    ensure!(notifications.is_empty(), "the restarted node repeated a notification");
    Ok(())
}

/// The alert in the next notification, which must have this status.
async fn next(notifications: &mut mpsc::Receiver<Value>, status: &str) -> Result<Value> {
    let body = tokio::time::timeout(WAIT_TIMEOUT, notifications.recv()).await.ok().flatten();
    let mut body = body.with_context(|| format!("no {status} notification arrived"))?;
    ensure!(body["status"] == status, "expected {status}: {body}");
    Ok(body["alerts"][0].take())
}

impl Sandbox {
    /// Writes the metric `fault_level` through a node.
    async fn set_fault(&self, node: usize, value: u8) -> Result<()> {
        let client = metaflow_tls::http::builder().no_proxy().build()?;
        let request = client.post(format!("http://{}/write", self.members[node].http));
        request.body(format!("fault,instance=10.0.0.1:80 level={value}")).send().await?.error_for_status()?;
        Ok(())
    }

    /// Fails unless a node reports that each of the test's rules is evaluated and has an alert.
    async fn owners(&self, node: usize) -> Result<Owners> {
        let rules = self.ctl(&self.members[node], &["alert", "rule", "list", "-o", "json"]).await?;
        let mut owners = Owners::new();
        for rule in rules.as_array().into_iter().flatten().filter(|rule| rule["group"] == "g") {
            let since = &rule["alerts"][0]["active_at"];
            ensure!(rule["health"] == "ok" && since.is_number(), "{rule}");
            owners.insert(
                rule["name"].as_str().unwrap_or_default().to_owned(),
                (rule["node"].clone(), since.clone()),
            );
        }
        ensure!(owners.len() == PENDING_RULES + 1, "{rules}");
        Ok(owners)
    }
}
