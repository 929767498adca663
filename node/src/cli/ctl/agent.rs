//! `metaflow ctl agent`: lists agents and manages their configuration.

mod change;
mod groups;

use clap::Subcommand;
use serde::Deserialize;

use super::{
    Client, Failure,
    arguments::{Rendered, View},
    output::{Column, Format, Object, column, list, one},
};

const COLUMNS: [Column; 21] = [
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
    column("LAST ERROR", "last_error"),
    column("ZONE", "zone").wide(),
    column("NODE ID", "node_id").wide(),
    column("CONFIG ERROR", "config_error").wide(),
    column("CONNECTIONS", "connections").wide(),
    column("KERNEL", "kernel").wide(),
    column("MACHINE", "machine_id").wide(),
];

#[derive(Debug, Subcommand)]
pub(super) enum AgentCommand {
    /// List all agents in the cluster. Exits with 3 if a node did not respond.
    List {
        /// Only agents in this group and its subgroups.
        #[arg(long)]
        group: Option<String>,
        #[arg(long)]
        region: Option<String>,
        /// Only agents with this status: ok, losing, faulty, shedding, stopped, disabled, silent; or with
        /// this state of their configuration: applied, waiting, restart, refused.
        #[arg(long)]
        status: Option<String>,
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
        verb: change::ConfigCommand,
    },
    /// Show or change agent groups, which form a tree under `default`.
    Group {
        #[command(subcommand)]
        verb: change::GroupCommand,
    },
    /// Assign agents to a group, overriding its rules.
    Assign(change::Assign),
    /// Kill switch: agents stop capturing but still send the contents of their spools.
    Disable(change::Switch),
    /// Resume capturing on disabled agents.
    Enable(change::Switch),
}

/// A response aggregated from all nodes, with the nodes that did not respond.
#[derive(Debug, Deserialize)]
struct AgentsResponse {
    agents: Vec<Object>,
    missing: Vec<MissingNode>,
    #[serde(default)]
    warnings: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct MissingNode {
    node_id: u16,
    address: String,
    reason: String,
}

pub(super) async fn run(client: &Client, verb: AgentCommand) -> Result<(), Failure> {
    match verb {
        AgentCommand::List { group, region, status, view } => {
            let filters = [("group", group), ("region", region), ("status", status)];
            let path = path("/v1/cluster/agents", &filters)?;
            view.run(async |format| agents(client, &path, format).await).await
        }
        AgentCommand::Show { agent, view } => {
            view.run(async |format| show(client, &agent, format).await).await
        }
        AgentCommand::Config { verb } => change::config(client, verb).await,
        AgentCommand::Group { verb } => change::group(client, verb).await,
        AgentCommand::Assign(order) => change::assign(client, order).await,
        AgentCommand::Disable(order) => change::switch(client, order, false).await,
        AgentCommand::Enable(order) => change::switch(client, order, true).await,
    }
}

async fn agents(client: &Client, path: &str, format: Format) -> Result<Rendered, Failure> {
    let answer: AgentsResponse = client.get(path).await?;
    Ok(Rendered { text: render_list(&answer, format)?, problem: describe_missing(&answer.missing) })
}

fn render_list(
    AgentsResponse { agents, missing: _, warnings }: &AgentsResponse,
    format: Format,
) -> Result<String, Failure> {
    if !matches!(format, Format::Table | Format::Wide) {
        return list(agents, &COLUMNS, format);
    }
    let mut text = if agents.is_empty() { "no agents\n".to_owned() } else { list(agents, &COLUMNS, format)? };
    for warning in warnings {
        text.push_str(&format!("\nwarning: {warning}\n"));
    }
    Ok(text)
}

async fn show(client: &Client, agent: &str, format: Format) -> Result<Rendered, Failure> {
    let AgentsResponse { agents, missing, warnings: _ } = find(client, agent).await?;
    let mut text = String::new();
    for agent in &agents {
        text.push_str(&one(agent, format)?);
    }
    Ok(Rendered { text, problem: describe_missing(&missing) })
}

async fn find(client: &Client, agent: &str) -> Result<AgentsResponse, Failure> {
    client.get(&format!("/v1/cluster/agents/{}", encoded(agent)?)).await
}

/// Whether any agent has this host name, machine ID or agent ID.
pub(super) async fn is_known(client: &Client, agent: &str) -> bool {
    find(client, agent).await.is_ok_and(|answer| !answer.agents.is_empty())
}

/// The machine ID of the single matching agent.
async fn machine_id(client: &Client, agent: &str) -> Result<String, Failure> {
    let agents = find(client, agent).await?.agents;
    let ids: Vec<&str> = agents.iter().filter_map(|agent| agent.get("machine_id")?.as_str()).collect();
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

/// Appends the parameters that have a value as a query string.
pub(super) fn path(path: &str, parameters: &[(&str, Option<String>)]) -> Result<String, Failure> {
    let mut text = path.to_owned();
    for (name, value) in parameters {
        if let Some(value) = value {
            let separator = if text.contains('?') { '&' } else { '?' };
            text.push_str(&format!("{separator}{name}={}", encoded(value)?));
        }
    }
    Ok(text)
}

/// Percent-encodes all characters with a special meaning in URLs.
fn encoded(text: &str) -> Result<String, Failure> {
    if text.is_empty() {
        return Err(Failure::Usage("the name must not be empty".to_owned()));
    }
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.~:".contains(byte);
    Ok(text
        .bytes()
        .map(|byte| if is_plain(&byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_encoded_and_unset_filters_omitted() {
        let filters =
            [("group", Some("a b&c".to_owned())), ("region", None), ("status", Some("ok".to_owned()))];
        assert_eq!(path("/p", &filters).unwrap(), "/p?group=a%20b%26c&status=ok");
        assert_eq!(encoded("é/..").unwrap(), "%C3%A9%2F..");
        assert!(encoded("").is_err());
    }

    #[test]
    fn warnings_appear_only_below_tables() {
        let answer = AgentsResponse {
            agents: vec![],
            missing: vec![],
            warnings: vec!["a and b are clones".to_owned()],
        };
        assert!(render_list(&answer, Format::Table).unwrap().ends_with("\nwarning: a and b are clones\n"));
        assert!(!render_list(&answer, Format::Csv).unwrap().contains("clones"));
    }

    #[test]
    fn unresponsive_node_is_reported() {
        let missing = [MissingNode { node_id: 2, address: "a:1".to_owned(), reason: "no answer".to_owned() }];
        assert_eq!(
            describe_missing(&missing).unwrap(),
            "incomplete result: node 2 (a:1) did not respond: no answer"
        );
        assert_eq!(describe_missing(&[]), None);
    }
}
