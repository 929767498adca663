//! `metaflow ctl agent`: shows the agents of the cluster and changes their configuration.

mod change;
mod groups;

use clap::Subcommand;
use serde::Deserialize;

use super::{
    Client, Failure,
    arguments::{Shown, View},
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
pub(super) enum Verb {
    /// List all agents of the cluster. Exit code 3 if a node did not answer.
    List {
        /// Only agents of this group and the groups below it.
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
    /// Show everything about one agent.
    Show {
        /// Its id, machine id or host name.
        agent: String,
        #[command(flatten)]
        view: View,
    },
    /// Show or change the configuration of a group of agents.
    Config {
        #[command(subcommand)]
        verb: change::ConfigVerb,
    },
    /// Show or change groups of agents. They form a tree below `default`.
    Group {
        #[command(subcommand)]
        verb: change::GroupVerb,
    },
    /// Put agents into a group, whatever its rules say.
    Assign(change::Assign),
    /// Emergency switch: agents stop capturing, but still send what is in their spools.
    Disable(change::Switch),
    /// Let agents capture again.
    Enable(change::Switch),
}

/// An answer that is collected from all nodes, with those that did not answer.
#[derive(Debug, Deserialize)]
struct Answer {
    agents: Vec<Object>,
    missing: Vec<Missing>,
    /// Nodes of the previous release send none.
    #[serde(default)]
    warnings: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Missing {
    node_id: u16,
    address: String,
    reason: String,
}

pub(super) async fn run(client: &Client, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::List { group, region, status, view } => {
            let filters = [("group", group), ("region", region), ("status", status)];
            let path = path("/v1/cluster/agents", &filters)?;
            view.run(async |format| agents(client, &path, format).await).await
        }
        Verb::Show { agent, view } => view.run(async |format| show(client, &agent, format).await).await,
        Verb::Config { verb } => change::config(client, verb).await,
        Verb::Group { verb } => change::group(client, verb).await,
        Verb::Assign(order) => change::assign(client, order).await,
        Verb::Disable(order) => change::switch(client, order, false).await,
        Verb::Enable(order) => change::switch(client, order, true).await,
    }
}

async fn agents(client: &Client, path: &str, format: Format) -> Result<Shown, Failure> {
    let answer: Answer = client.get(path).await?;
    Ok(Shown { text: listed(&answer, format)?, trouble: trouble(&answer.missing) })
}

fn listed(Answer { agents, missing: _, warnings }: &Answer, format: Format) -> Result<String, Failure> {
    if !matches!(format, Format::Table | Format::Wide) {
        return list(agents, &COLUMNS, format);
    }
    let mut text = if agents.is_empty() { "no agents\n".to_owned() } else { list(agents, &COLUMNS, format)? };
    for warning in warnings {
        text.push_str(&format!("\nwarning: {warning}\n"));
    }
    Ok(text)
}

async fn show(client: &Client, agent: &str, format: Format) -> Result<Shown, Failure> {
    let Answer { agents, missing, warnings: _ } = find(client, agent).await?;
    let mut text = String::new();
    for agent in &agents {
        text.push_str(&one(agent, format)?);
    }
    Ok(Shown { text, trouble: trouble(&missing) })
}

async fn find(client: &Client, agent: &str) -> Result<Answer, Failure> {
    client.get(&format!("/v1/cluster/agents/{}", encoded(agent)?)).await
}

/// Whether an agent has this name, machine id or id.
pub(super) async fn is_known(client: &Client, agent: &str) -> bool {
    find(client, agent).await.is_ok_and(|answer| !answer.agents.is_empty())
}

/// The machine id of the only agent that matches.
async fn machine_id(client: &Client, agent: &str) -> Result<String, Failure> {
    let agents = find(client, agent).await?.agents;
    let ids: Vec<&str> = agents.iter().filter_map(|agent| agent.get("machine_id")?.as_str()).collect();
    match ids.as_slice() {
        [id] => Ok((*id).to_owned()),
        ids => Err(Failure::Usage(format!(
            "{} agents are called {agent:?}; use the machine id: {}",
            ids.len(),
            ids.join(", ")
        ))),
    }
}

fn trouble(missing: &[Missing]) -> Option<String> {
    let nodes: Vec<String> = missing
        .iter()
        .map(|Missing { node_id, address, reason }| {
            format!("node {node_id} ({address}) did not answer: {reason}")
        })
        .collect();
    (!nodes.is_empty()).then(|| format!("not complete: {}", nodes.join("; ")))
}

/// Appends those parameters to a path that have a value.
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

/// Percent-encodes everything that has a meaning in a URL.
fn encoded(text: &str) -> Result<String, Failure> {
    if text.is_empty() {
        return Err(Failure::Usage("the name is empty".to_owned()));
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
    fn names_are_encoded_and_absent_filters_left_out() {
        let filters =
            [("group", Some("a b&c".to_owned())), ("region", None), ("status", Some("ok".to_owned()))];
        assert_eq!(path("/p", &filters).unwrap(), "/p?group=a%20b%26c&status=ok");
        assert_eq!(encoded("é/..").unwrap(), "%C3%A9%2F..");
        assert!(encoded("").is_err());
    }

    #[test]
    fn warnings_stand_below_the_table_and_nowhere_else() {
        let answer =
            Answer { agents: vec![], missing: vec![], warnings: vec!["a and b are clones".to_owned()] };
        assert!(listed(&answer, Format::Table).unwrap().ends_with("\nwarning: a and b are clones\n"));
        assert!(!listed(&answer, Format::Csv).unwrap().contains("clones"));
    }

    #[test]
    fn a_node_that_did_not_answer_is_named() {
        let missing = [Missing { node_id: 2, address: "a:1".to_owned(), reason: "no answer".to_owned() }];
        assert_eq!(trouble(&missing).unwrap(), "not complete: node 2 (a:1) did not answer: no answer");
        assert_eq!(trouble(&[]), None);
    }
}
