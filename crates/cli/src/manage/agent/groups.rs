//! Prints agent groups, and waits for their agents to apply a change.

use std::time::{Duration, UNIX_EPOCH};

use metaflow_api::groups::{GroupSummary, GroupsResponse, Rollout, Share};
use metaflow_api::{NoParams, endpoints as v1};
use serde_json::Value;

use super::describe_missing;
use crate::{
    Client, Failure,
    arguments::{Progress, Rendered},
    output::{self, Column, Format, column, document, fields, list, object, objects},
};

const COLUMNS: [Column; 13] = [
    column("GROUP", "name"),
    column("PARENT", "parent"),
    column("VERSION", "current"),
    column("ROLLOUT", "rollout.version"),
    column("STOPPED", "rollout.stopped"),
    column("DISABLED", "is_off"),
    column("AGENTS", "agents"),
    column("APPLIED", "applied"),
    column("WAITING", "waiting"),
    column("RESTART", "restart"),
    column("REFUSED", "refused"),
    column("SILENT", "silent"),
    column("RULES", "matches").wide(),
];

pub(super) async fn all(client: &Client, format: Format) -> Result<Rendered, Failure> {
    let GroupsResponse { groups, missing } = client.call(&v1::GROUPS, &NoParams {}).await?;
    Ok(Rendered { text: list(&objects(&groups), &COLUMNS, format)?, problem: describe_missing(&missing) })
}

pub(super) async fn one(client: &Client, name: &str, format: Format) -> Result<String, Failure> {
    let detail = client.get_named(&v1::GROUP, name).await?;
    detail.problems.iter().for_each(|problem| crate::client::warn(problem));
    let mut group = object(&detail);
    if matches!(format, Format::Json | Format::Yaml) {
        return document(&group, format);
    }
    group.remove("problems");
    let versions = group.remove("versions");
    if format == Format::Csv {
        return output::one(&group, format);
    }
    let effective = group.remove("effective");
    if let Some(Value::Object(rollout)) = group.get_mut("rollout") {
        let number = |name: &str| rollout.get(name).and_then(Value::as_u64);
        let (share, at) = (number("share"), number("at"));
        let share = share.and_then(|share| u16::try_from(share).ok()).map(|share| Share(share).to_string());
        rollout.extend(share.map(|share| ("share".to_owned(), share.into())));
        rollout.extend(at.map(|at| ("at".to_owned(), time(at).into())));
    }
    let mut text = fields(&group);
    for version in versions.iter().flat_map(|versions| versions.as_array().into_iter().flatten()) {
        let part = |name: &str| version.get(name).map_or_else(String::new, crate::output::text);
        let at = time(version.get("at").and_then(Value::as_u64).unwrap_or(0));
        text.push_str(&format!(
            "\n# version {} from {at} {}\n{}\n",
            part("number"),
            part("note"),
            part("settings").trim()
        ));
    }
    let effective = effective.as_ref().and_then(Value::as_str).unwrap_or_default();
    let effective = if effective.is_empty() { "# all settings have their defaults\n" } else { effective };
    text.push_str(&format!(
        "\n# effective settings, including those inherited from parent groups\n{effective}"
    ));
    Ok(text)
}

fn time(seconds: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
}

/// Silent agents are not waited for. They receive the change when they reconnect.
pub(super) fn progress(group: &GroupSummary) -> Result<Progress, Failure> {
    let GroupSummary { rollout, agents, waiting, refused, restart, .. } = group;
    if let Some(Rollout { version, stopped: Some(reason), .. }) = rollout {
        return Err(Failure::Degraded(format!("the rollout of version {version} was stopped: {reason}")));
    }
    if *refused > 0 {
        return Err(Failure::Degraded(format!(
            "{refused} of {agents} agents rejected it; see metaflow ctl agent list --status refused -o \
             wide"
        )));
    }
    Ok(match (waiting, restart) {
        (0, 0) => Progress::Done,
        (0, restart) => {
            return Err(Failure::Degraded(format!(
                "{restart} of {agents} agents need a restart to apply all of it"
            )));
        }
        (waiting, _) => Progress::Unfinished(format!("{waiting} of {agents} agents have not applied it yet")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_ends_on_completion_or_failure() {
        let group_state = |text: &str| progress(&serde_json::from_str(text).unwrap());
        let of = |waiting, refused, restart| {
            group_state(&format!(
                r#"{{"rollout":null,"agents":9,"waiting":{waiting},
                    "refused":{refused},"restart":{restart},"x":1}}"#
            ))
        };
        assert!(matches!(of(0, 0, 0), Ok(Progress::Done)));
        assert!(matches!(of(2, 0, 1), Ok(Progress::Unfinished(text)) if text.contains("2 of 9")));
        assert!(of(2, 1, 0).unwrap_err().to_string().contains("1 of 9 agents rejected"));
        assert_eq!(of(0, 0, 1).unwrap_err().code(), 3);
        let stopped = r#"{"rollout":{"version":4,"stopped":"they shed"},
            "agents":1,"waiting":0,"refused":0,"restart":0}"#;
        assert!(group_state(stopped).unwrap_err().to_string().contains("version 4 was stopped: they shed"));
    }
}
