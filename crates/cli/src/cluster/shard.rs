//! `metaflow ctl shard`: explains which node serves an agent.

use clap::Subcommand;
use metaflow_api::endpoints as v1;
use metaflow_api::placement::{ShardExplanation, ShardParams};
use metaflow_terminal::escape_line;

use crate::{
    Client, Failure,
    arguments::{Rendered, View},
    client::node_responses::unresponsive_nodes,
    output::{Column, Format, column, document, format_table, list, objects},
};

const COLUMNS: [Column; 10] = [
    column("NODE", "name"),
    column("VERDICT", "verdict"),
    column("REASON", "reason"),
    column("CONNECTED", "connected_seconds").seconds(),
    column("LAST SEEN", "silent_seconds").seconds(),
    column("ZONE", "zone"),
    column("REGION", "region"),
    column("SHARDS", "shards").wide(),
    column("BOUND", "bound").wide(),
    column("ID", "node_id").wide(),
];

#[derive(Debug, Subcommand)]
pub enum ShardCommand {
    /// Explain why an agent is connected to its node. Shows the agent's shard and its candidate nodes in
    /// order of preference, and why each one does or does not serve it.
    Explain {
        /// Agent ID, host name or machine ID.
        agent: String,
        #[command(flatten)]
        view: View,
    },
}

pub(crate) async fn run(client: &Client, action: ShardCommand) -> Result<(), Failure> {
    let ShardCommand::Explain { agent, view } = action;
    let params = ShardParams { agent };
    view.run(async |format| render(&client.call(&v1::SHARD, &params).await?, format)).await
}

fn render(response: &ShardExplanation, format: Format) -> Result<Rendered, Failure> {
    let problem = unresponsive_nodes(&response.unresponsive);
    let text = match format {
        Format::Table | Format::Wide => {
            let region = match (response.region.as_str(), response.region_is_served) {
                ("", _) => "no region".to_owned(),
                (region, false) => {
                    format!(
                        "region {region}, which has no ready node, so it spools unless it sets \
                         region_failover"
                    )
                }
                (region, _) => format!("region {region}"),
            };
            let host = Some(&response.host).filter(|host| !host.is_empty());
            let host = host.map_or_else(String::new, |host| format!(" {host}"));
            format!(
                "agent {}{}: shard {}, {}\n{}\n\n{}",
                response.agent_id,
                escape_line(&host),
                response.shard,
                escape_line(&region),
                escape_line(&response.conclusion),
                format_table(&objects(&response.candidates), &COLUMNS, format)
            )
        }
        Format::Csv => list(&objects(&response.candidates), &COLUMNS, format)?,
        Format::Json | Format::Yaml => document(response, format)?,
    };
    Ok(Rendered { text, problem })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::node_responses::typed;

    #[test]
    fn candidates_follow_the_conclusion_in_preference_order() {
        let response = json!({
            "agent_id": 7, "host": "web", "shard": 12, "region": "eu", "region_is_served": true,
            "conclusion": "it is connected to n1, where it belongs",
            "candidates": [
                { "name": "n2", "verdict": "full", "reason": "has 5 shards and may have 5", "shards": 5 },
                { "name": "n1", "verdict": "primary", "reason": "serves the agent", "connected_seconds": 61 },
            ],
            "unresponsive": [{ "name": "n3", "reason": "it is dead" }],
        });
        let Rendered { text, problem } = render(&typed(&response), Format::Table).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "agent 7 web: shard 12, region eu");
        assert!(lines[1].ends_with("where it belongs") && lines[3].starts_with("NODE  VERDICT"), "{text}");
        assert!(lines[4].starts_with("n2    full") && lines[5].contains("1m1s"), "{text}");
        assert!(problem.unwrap().contains("n3: it is dead"));
        assert!(
            !text.contains("BOUND")
                && render(&typed(&response), Format::Wide).unwrap().text.contains("BOUND")
        );
    }
}
