//! Changes to agent groups: settings, rollouts, rules and the kill switch.

use std::{collections::BTreeMap, io::Read as _, path::PathBuf};

use clap::{Args, Subcommand};
use metaflow_api::agents::ConfigState;
use metaflow_api::endpoints as v1;
use metaflow_api::groups::ROOT;
use metaflow_api::groups::{Change, ChangeRequest, ChangeResult, MatchRules, Scope, Share};

use super::{describe_missing, groups, machine_id};
use crate::{
    Client, Failure,
    arguments::{DryRun, Progress, View, Wait},
    print,
};

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Set a group's configuration, for all its agents or as a gradual rollout.
    Set {
        /// Agent group name.
        group: String,
        /// File with the settings to change, in agent.toml format (`-` for standard input).
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        /// Roll out to this percentage of agents first. The rollout stops automatically if they report
        /// problems.
        #[arg(long, value_name = "PERCENT")]
        rollout: Option<Share>,
        /// Reason for the change, shown in the history.
        #[arg(long, default_value = "", hide_default_value = true)]
        note: String,
        #[command(flatten)]
        dry_run: DryRun,
        #[command(flatten)]
        wait: Wait,
    },
    /// Extend the current rollout to all agents, or to a larger percentage.
    Promote {
        /// Agent group name.
        group: String,
        /// Percentage of agents. Default: all.
        #[arg(long, value_name = "PERCENT")]
        rollout: Option<Share>,
        #[command(flatten)]
        dry_run: DryRun,
        #[command(flatten)]
        wait: Wait,
    },
    /// Abort the current rollout, or revert to the previous version if there is none.
    Rollback {
        /// Agent group name.
        group: String,
        /// Version to revert to. 0 removes all of the group's settings.
        #[arg(long, value_name = "VERSION")]
        to: Option<u64>,
        #[command(flatten)]
        dry_run: DryRun,
        #[command(flatten)]
        wait: Wait,
    },
    /// Show a group's settings, recent versions and the state of its agents.
    Show {
        /// Agent group name.
        group: String,
        #[command(flatten)]
        view: View,
    },
}

#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// List all groups.
    List {
        #[command(flatten)]
        view: View,
    },
    /// Create a group, or change its parent and rules. An agent belongs to the group if it matches all rules.
    Set {
        /// Agent group name.
        name: String,
        /// The group to inherit settings from.
        #[arg(long, default_value = ROOT)]
        parent: String,
        /// Host name pattern, e.g. `web-*`. Can be repeated.
        #[arg(long, value_name = "PATTERN")]
        hostname: Vec<String>,
        /// Match agents in this region. Can be repeated.
        #[arg(long)]
        region: Vec<String>,
        /// Match agents in this zone. Can be repeated.
        #[arg(long)]
        zone: Vec<String>,
        /// A label from agent.toml. Agents must have all the given labels.
        #[arg(long, value_name = "NAME=VALUE", value_parser = label)]
        label: Vec<(String, String)>,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// Delete a group. Its agents are reassigned according to the remaining rules.
    Delete {
        /// Agent group name.
        name: String,
        #[command(flatten)]
        dry_run: DryRun,
    },
}

#[derive(Debug, Args)]
pub struct Assign {
    /// Agent IDs, machine IDs or host names.
    #[arg(required = true)]
    agent: Vec<String>,
    /// The group to assign them to.
    #[arg(long, required_unless_present = "by_rules")]
    group: Option<String>,
    /// Remove the assignment, so that group rules apply again.
    #[arg(long, conflicts_with = "group")]
    by_rules: bool,
    #[command(flatten)]
    dry_run: DryRun,
}

#[derive(Debug, Args)]
pub struct Switch {
    #[command(flatten)]
    whom: Target,
    #[command(flatten)]
    dry_run: DryRun,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Target {
    /// All agents in this group and its subgroups.
    #[arg(long)]
    group: Option<String>,
    /// One agent, by ID, machine ID or host name.
    #[arg(long)]
    agent: Option<String>,
    /// All agents in the cluster.
    #[arg(long)]
    all: bool,
}

pub(super) async fn config(client: &Client, action: ConfigCommand) -> Result<(), Failure> {
    let (group, change, dry_run, wait) = match action {
        ConfigCommand::Show { group, view } => {
            return view.run(async |format| groups::one(client, &group, format).await).await;
        }
        ConfigCommand::Set { group, file, rollout, note, dry_run, wait } => {
            let change = Change::Set { group: group.clone(), settings: read(&file)?, share: rollout, note };
            (group, change, dry_run, wait)
        }
        ConfigCommand::Promote { group, rollout, dry_run, wait } => {
            (group.clone(), Change::Promote { group, share: rollout }, dry_run, wait)
        }
        ConfigCommand::Rollback { group, to, dry_run, wait } => {
            (group.clone(), Change::Rollback { group, to }, dry_run, wait)
        }
    };
    apply(client, &change, &dry_run).await?;
    wait_for_group(client, &group, &dry_run, &wait).await
}

pub(super) async fn group(client: &Client, action: GroupCommand) -> Result<(), Failure> {
    match action {
        GroupCommand::List { view } => view.run(async |format| groups::all(client, format).await).await,
        GroupCommand::Set { name, parent, hostname, region, zone, label, dry_run } => {
            let labels: BTreeMap<String, String> = label.into_iter().collect();
            let change =
                Change::Group { name, parent, matches: MatchRules { hostname, region, zone, labels } };
            apply(client, &change, &dry_run).await
        }
        GroupCommand::Delete { name, dry_run } => {
            apply(client, &Change::DeleteGroup { name }, &dry_run).await
        }
    }
}

pub(super) async fn assign(client: &Client, arguments: Assign) -> Result<(), Failure> {
    let Assign { agent, group, by_rules: _, dry_run } = arguments;
    let mut agents = Vec::new();
    for agent in &agent {
        agents.push(machine_id(client, agent).await?);
    }
    apply(client, &Change::Assign { agents, group }, &dry_run).await
}

pub(super) async fn switch(client: &Client, arguments: Switch, on: bool) -> Result<(), Failure> {
    let Switch { whom: Target { group, agent, all: _ }, dry_run, wait } = arguments;
    let scope = match (&group, &agent) {
        (Some(group), _) => Scope::Group(group.clone()),
        (_, Some(agent)) => Scope::Agent(machine_id(client, agent).await?),
        _ => Scope::All,
    };
    apply(client, &Change::Switch { on, scope }, &dry_run).await?;
    match &agent {
        Some(_) if dry_run.dry_run => Ok(()),
        Some(agent) => {
            wait.until("the change", async || {
                let agents = super::find(client, agent).await?.agents;
                Ok(if agents.iter().all(|found| found.agent.config_state != ConfigState::Waiting) {
                    Progress::Done
                } else {
                    Progress::Unfinished(format!("{agent} has not applied the change yet"))
                })
            })
            .await
        }
        None => wait_for_group(client, group.as_deref().unwrap_or(ROOT), &dry_run, &wait).await,
    }
}

pub(super) async fn wait_for_group(
    client: &Client,
    group: &str,
    dry_run: &DryRun,
    wait: &Wait,
) -> Result<(), Failure> {
    if dry_run.dry_run {
        return Ok(());
    }
    wait.until("the configuration", async || {
        groups::progress(&client.get_named(&v1::GROUP, group).await?.summary)
    })
    .await
}

/// Sends a change and prints the result. Unresponsive nodes are not an error, because they receive the change
/// later.
pub(super) async fn apply(client: &Client, change: &Change, dry_run: &DryRun) -> Result<(), Failure> {
    let request = ChangeRequest { change: change.clone(), dry_run: dry_run.dry_run };
    let ChangeResult { summary, agents, missing, .. } = client.post(&v1::CHANGE_GROUPS, &request).await?;
    let mut text = summary.join("\n");
    let (noun, gets) = if agents == 1 { ("agent", "gets") } else { ("agents", "get") };
    let word = if dry_run.dry_run { "would get" } else { gets };
    text.push_str(&format!("\n{agents} {noun} {word} a new configuration\n"));
    if let Some(problem) = describe_missing(&missing) {
        text.push_str(&format!("{problem}; it will receive the change later\n"));
    }
    print(&text)
}

fn read(file: &PathBuf) -> Result<String, Failure> {
    let mut text = String::new();
    let read = if file.as_os_str() == "-" {
        std::io::stdin().read_to_string(&mut text).map(drop)
    } else {
        std::fs::read_to_string(file).map(|read| text = read)
    };
    read.map_err(|error| Failure::Usage(format!("failed to read {}: {error}", file.display())))?;
    Ok(text)
}

fn label(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected name=value")?;
    Ok((name.to_owned(), value.to_owned()))
}
