//! `metaflow ctl agent`: lists agents and manages their configuration.

mod change;
mod groups;
pub(crate) mod plugin;

use clap::Subcommand;
use metaflow_api::agents::{AgentFilter, AgentStatus, AgentsResponse, MissingNode, StatusFilter};
use metaflow_api::endpoints as v1;

use crate::{
    Client, Failure,
    arguments::{Rendered, View},
    output::{Column, Format, column, list, object, objects, one},
};

const COLUMNS: [Column; 23] = [
    column("AGENT", "agent_id"),
    column("HOST", "host"),
    column("STATUS", "status"),
    column("GROUP", "group"),
    column("CONFIG", "config"),
    column("STATE", "config_state"),
    column("NODE", "node"),
    column("REGION", "region"),
    column("VERSION", "version"),
    column("SEEN", "silent_seconds").seconds(),
    column("CPU", "cpu_percent").percent(),
    column("MEMORY", "memory_bytes").bytes(),
    column("SPOOL", "spool_bytes").bytes(),
    column("LOST ROWS", "lost_rows"),
    column("GAP", "gap_seconds").seconds(),
    column("LAST ERROR", "last_error"),
    column("ZONE", "zone").wide(),
    column("NODE ID", "node_id").wide(),
    column("GAP REASON", "gap_reason").wide(),
    column("CONFIG ERROR", "config_error").wide(),
    column("CONNECTIONS", "connections").wide(),
    column("KERNEL", "kernel").wide(),
    column("MACHINE", "machine_id").wide(),
];

#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// List all agents in the cluster. Exits with 3 if a node did not respond.
    List {
        /// Only agents in this group and its subgroups.
        #[arg(long)]
        group: Option<String>,
        /// Only agents in this region.
        #[arg(long)]
        region: Option<String>,
        /// Only agents with this status: ok, losing, faulty, shedding, stopped, disabled, silent; or with
        /// this state of their configuration: applied, waiting, restart, refused.
        #[arg(long)]
        status: Option<StatusFilter>,
        #[command(flatten)]
        view: View,
    },
    /// Show the details of one agent.
    Show {
        /// Agent ID, machine ID or host name.
        agent: String,
        #[command(flatten)]
        view: View,
    },
    /// Show or change the configuration of an agent group.
    Config {
        #[command(subcommand)]
        action: change::ConfigCommand,
    },
    /// Show or change agent groups, which form a tree under `default`.
    Group {
        #[command(subcommand)]
        action: change::GroupCommand,
    },
    /// Assign agents to a group, overriding its rules.
    Assign(change::Assign),
    /// Kill switch: agents stop capturing but still send the contents of their spools.
    Disable(change::Switch),
    /// Resume capturing on disabled agents.
    Enable(change::Switch),
}

pub(crate) async fn run(client: &Client, action: AgentCommand) -> Result<(), Failure> {
    match action {
        AgentCommand::List { group, region, status, view } => {
            let filter = AgentFilter { group, region, status, ..AgentFilter::default() };
            view.run(async |format| agents(client, &filter, format).await).await
        }
        AgentCommand::Show { agent, view } => {
            view.run(async |format| show(client, &agent, format).await).await
        }
        AgentCommand::Config { action } => change::config(client, action).await,
        AgentCommand::Group { action } => change::group(client, action).await,
        AgentCommand::Assign(order) => change::assign(client, order).await,
        AgentCommand::Disable(order) => change::switch(client, order, false).await,
        AgentCommand::Enable(order) => change::switch(client, order, true).await,
    }
}

async fn agents(client: &Client, filter: &AgentFilter, format: Format) -> Result<Rendered, Failure> {
    let response = client.call(&v1::CLUSTER_AGENTS, filter).await?;
    Ok(Rendered { text: render_list(&response, format)?, problem: describe_missing(&response.missing) })
}

fn render_list(
    AgentsResponse { agents, missing: _, warnings, counts: _ }: &AgentsResponse,
    format: Format,
) -> Result<String, Failure> {
    let agents = &objects(agents);
    if !matches!(format, Format::Table | Format::Wide) {
        warnings.iter().for_each(|warning| crate::client::warn(warning));
        return list(agents, &COLUMNS, format);
    }
    let mut text = if agents.is_empty() { "no agents\n".to_owned() } else { list(agents, &COLUMNS, format)? };
    for warning in warnings {
        text.push_str(&format!("\nwarning: {warning}\n"));
    }
    Ok(text)
}

async fn show(client: &Client, agent: &str, format: Format) -> Result<Rendered, Failure> {
    let AgentsResponse { agents, missing, warnings: _, counts: _ } = find(client, agent).await?;
    let mut text = String::new();
    for agent in &agents {
        text.push_str(&one(&object(agent), format)?);
    }
    Ok(Rendered { text, problem: describe_missing(&missing) })
}

async fn find(client: &Client, agent: &str) -> Result<AgentsResponse, Failure> {
    client.get_named(&v1::CLUSTER_AGENT, agent).await
}

/// The statuses of the agents that have this host name, machine ID or agent ID.
pub(crate) async fn statuses(client: &Client, agent: &str) -> Vec<AgentStatus> {
    let found = find(client, agent).await.into_iter().flat_map(|response| response.agents);
    found.map(|it| it.agent.status).collect()
}

/// The machine ID of the single matching agent.
async fn machine_id(client: &Client, agent: &str) -> Result<String, Failure> {
    let agents = find(client, agent).await?.agents;
    let ids: Vec<&str> = agents.iter().map(|found| found.agent.machine_id.as_str()).collect();
    match ids.as_slice() {
        [id] => Ok((*id).to_owned()),
        ids => Err(Failure::Usage(format!(
            "{} agents are named {agent:?}; use a machine ID: {}",
            ids.len(),
            ids.join(", ")
        ))),
    }
}

fn describe_missing(missing: &[MissingNode]) -> Option<String> {
    let nodes: Vec<String> = missing
        .iter()
        .map(|MissingNode { node_id, address, reason }| {
            format!("node {node_id} ({address}) did not respond: {reason}")
        })
        .collect();
    (!nodes.is_empty()).then(|| format!("incomplete result: {}", nodes.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_appear_only_below_tables() {
        let response =
            AgentsResponse { warnings: vec!["a and b are clones".to_owned()], ..AgentsResponse::default() };
        assert!(render_list(&response, Format::Table).unwrap().ends_with("\nwarning: a and b are clones\n"));
        assert!(!render_list(&response, Format::Csv).unwrap().contains("clones"));
    }

    #[test]
    fn unresponsive_node_is_reported() {
        let missing =
            [MissingNode { node_id: 2, address: ([10, 0, 0, 2], 1).into(), reason: "no answer".to_owned() }];
        assert_eq!(
            describe_missing(&missing).unwrap(),
            "incomplete result: node 2 (10.0.0.2:1) did not respond: no answer"
        );
        assert_eq!(describe_missing(&[]), None);
    }
}
