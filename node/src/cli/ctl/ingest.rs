//! `metaflow ctl ingest`: locates a batch in the ingest pipeline.

use clap::Subcommand;
use serde_json::Value;

use super::{
    Client, Failure,
    arguments::{Rendered, View},
    node_responses::{fetch, objects, text, unresponsive_nodes},
    output::{Column, Format, Object, column, document, format_table, list, text as cell},
};

const COLUMNS: [Column; 6] = [
    column("NODE", "name"),
    column("STATE", "state"),
    column("AGE", "age_seconds").seconds(),
    column("TABLE", "table"),
    column("STORED ROWS", "rows"),
    column("REASON", "reason"),
];

#[derive(Debug, Subcommand)]
pub(super) enum IngestCommand {
    /// Show where a batch is: not yet seen, in a node's WAL, being labeled, being inserted, stored or
    /// rejected. Exits with 3 if it is not stored.
    Trace {
        /// Agent ID, host name or machine ID.
        agent: String,
        /// The batch's sequence number, or GENERATION:COUNTER in the agent's spool.
        seq: String,
        #[command(flatten)]
        view: View,
    },
}

pub(super) async fn run(client: &Client, verb: IngestCommand) -> Result<(), Failure> {
    let IngestCommand::Trace { agent, seq, view } = verb;
    view.run(async |format| {
        let parameters = [("agent", Some(agent.clone())), ("seq", Some(seq.clone()))];
        render(&fetch(client, "/v1/ingest/trace", &parameters).await?, format)
    })
    .await
}

fn render(response: &Value, format: Format) -> Result<Rendered, Failure> {
    let problem = if response["is_stored"] == true {
        None
    } else {
        let silent = unresponsive_nodes(response).map_or_else(String::new, |silent| format!("; {silent}"));
        Some(format!("the batch is not stored{silent}"))
    };
    let nodes: Vec<Object> = objects(&response["nodes"])
        .into_iter()
        .map(|mut node| {
            let stored = node.get("stored").and_then(Value::as_object);
            let rows = stored.map_or_else(String::new, |stored| {
                stored
                    .iter()
                    .map(|(table, rows)| format!("{table} {}", cell(rows)))
                    .collect::<Vec<_>>()
                    .join(", ")
            });
            node.insert("rows".to_owned(), rows.into());
            node
        })
        .collect();
    let text = match format {
        Format::Table | Format::Wide => format!(
            "agent {}, batch {}:{}\n{}\n\n{}",
            format!("{} {}", response["agent_id"], text(&response["agent"], "host")).trim_end(),
            response["generation"],
            response["counter"],
            text(response, "conclusion"),
            format_table(&nodes, &COLUMNS, format)
        ),
        Format::Csv => list(&nodes, &COLUMNS, format)?,
        Format::Json | Format::Yaml => document(response, format)?,
    };
    Ok(Rendered { text, problem })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn conclusion_precedes_per_node_details() {
        let response = json!({
            "agent_id": 7, "generation": 1, "counter": 2, "conclusion": "stored: 7 rows", "is_stored": true,
            "nodes": [{ "name": "n1", "state": "committed", "stored": { "flow_log.l7_flow_log": 7 } }],
            "unanswered": [],
        });
        let Rendered { text, problem } = render(&response, Format::Table).unwrap();
        assert!(text.starts_with("agent 7, batch 1:2\nstored: 7 rows\n\nNODE"), "{text}");
        assert!(text.contains("flow_log.l7_flow_log 7") && problem.is_none(), "{text}");
        let mut named = response;
        named["agent"] = json!({ "host": "web" });
        assert!(render(&named, Format::Table).unwrap().text.starts_with("agent 7 web, batch 1:2\n"));
        let missing = json!({ "is_stored": false, "unanswered": [{ "name": "n2", "reason": "slow" }] });
        assert!(render(&missing, Format::Json).unwrap().problem.unwrap().contains("n2: slow"));
    }
}
