//! `metaflow ctl ingest`: locates a batch in the ingest pipeline.

use clap::Subcommand;
use metaflow_api::endpoints as v1;
use metaflow_api::ingest::{BatchParams, BatchTrace};

use crate::{
    Client, Failure,
    arguments::{Rendered, View},
    client::node_responses::{row, unresponsive_nodes},
    output::{Column, Format, Object, column, document, format_table, list},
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
pub enum IngestCommand {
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

pub(crate) async fn run(client: &Client, action: IngestCommand) -> Result<(), Failure> {
    let IngestCommand::Trace { agent, seq, view } = action;
    let params = BatchParams { agent, seq };
    view.run(async |format| render(&client.call(&v1::BATCH_TRACE, &params).await?, format)).await
}

fn render(response: &BatchTrace, format: Format) -> Result<Rendered, Failure> {
    let problem = if response.is_stored {
        None
    } else {
        let silent = unresponsive_nodes(&response.unresponsive)
            .map_or_else(String::new, |silent| format!("; {silent}"));
        Some(format!("the batch is not stored{silent}"))
    };
    let nodes: Vec<Object> = response
        .nodes
        .iter()
        .map(|node| {
            let stored: Vec<_> =
                node.batch.stored.iter().map(|(table, rows)| format!("{table} {rows}")).collect();
            row(node, [("rows", &stored.join(", "))])
        })
        .collect();
    let text = match format {
        Format::Table | Format::Wide => format!(
            "agent {}, batch {}:{}\n{}\n\n{}",
            format!("{} {}", response.agent_id, response.agent.as_ref().map_or("", |agent| &agent.host))
                .trim_end(),
            response.generation,
            response.counter,
            response.conclusion,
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
    use crate::client::node_responses::typed;

    #[test]
    fn conclusion_precedes_per_node_details() {
        let response = json!({
            "agent_id": 7, "generation": 1, "counter": 2, "conclusion": "stored: 7 rows", "is_stored": true,
            "nodes": [{ "name": "n1", "state": "unknown", "stored": { "flow_log.l7_flow_log": 7 } }],
            "unresponsive": [],
        });
        let Rendered { text, problem } = render(&typed(&response), Format::Table).unwrap();
        assert!(text.starts_with("agent 7, batch 1:2\nstored: 7 rows\n\nNODE"), "{text}");
        assert!(text.contains("flow_log.l7_flow_log 7") && problem.is_none(), "{text}");
        let mut named = response;
        named["agent"] = json!({ "host": "web" });
        assert!(render(&typed(&named), Format::Table).unwrap().text.starts_with("agent 7 web, batch 1:2\n"));
        let missing = json!({ "is_stored": false, "unresponsive": [{ "name": "n2", "reason": "slow" }] });
        assert!(render(&typed(&missing), Format::Json).unwrap().problem.unwrap().contains("n2: slow"));
    }
}
