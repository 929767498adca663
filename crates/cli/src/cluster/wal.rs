//! `metaflow ctl wal`: shows the backlog in each node's write-ahead log.

use clap::Subcommand;
use metaflow_api::PerNode;
use metaflow_api::endpoints as v1;
use metaflow_api::ingest::{WalState, WalStatus};
use metaflow_api::inspect::NodeFilter;

use crate::{
    Client, Failure,
    arguments::{Rendered, View},
    client::node_responses::{row, unresponsive_nodes},
    output::{Column, Format, column, document, list},
};

const COLUMNS: [Column; 15] = [
    column("NODE", "node"),
    column("STATE", "state"),
    column("BATCHES", "batches"),
    column("WAL", "bytes").bytes(),
    column("WAL LIMIT", "bytes_max").bytes(),
    column("OLDEST", "oldest_seconds").seconds(),
    column("CREDIT", "credit_bytes").bytes(),
    column("MEMORY", "memory_bytes").bytes(),
    column("MEMORY LIMIT", "memory_bytes_max").bytes(),
    column("ACCEPTED", "accepted"),
    column("COMMITTED", "committed"),
    column("LABELING", "labeling").wide(),
    column("WRITING", "writing").wide(),
    column("SYNCS", "syncs").wide(),
    column("WRITE ERRORS", "write_errors").wide(),
];

#[derive(Debug, Subcommand)]
pub enum WalCommand {
    /// Show each node's WAL backlog, its age and the remaining capacity. Exits with 3 if a WAL is not
    /// accepting batches.
    Status {
        /// Only this node, by name or ID.
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        view: View,
    },
}

pub(crate) async fn run(client: &Client, action: WalCommand) -> Result<(), Failure> {
    let WalCommand::Status { node, view } = action;
    let filter = NodeFilter { node };
    view.run(async |format| render(&client.call(&v1::WAL, &filter).await?, format)).await
}

fn render(response: &PerNode<WalStatus>, format: Format) -> Result<Rendered, Failure> {
    let rows: Vec<_> = response.responses().map(|(node, wal)| row(wal, [("node", node)])).collect();
    let closed: Vec<String> = response
        .responses()
        .filter(|(_, wal)| wal.state != WalState::Open)
        .map(|(node, wal)| format!("the WAL of {node} is {:?}", wal.state.name()))
        .collect();
    let problem = unresponsive_nodes(&response.unresponsive())
        .into_iter()
        .chain((!closed.is_empty()).then(|| closed.join("; ")))
        .reduce(|a, b| a + "; " + &b);
    let text = match format {
        Format::Json | Format::Yaml => document(response, format)?,
        _ => list(&rows, &COLUMNS, format)?,
    };
    Ok(Rendered { text, problem })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::node_responses::typed;
    use crate::output::duplicate_headers;

    #[test]
    fn full_wal_is_reported() {
        let response = |state: &str| {
            let reply = json!({ "state": state, "batches": 2, "bytes": 2048, "oldest_seconds": 61.0 });
            json!({ "nodes": [{ "name": "n1", "response": reply }] })
        };
        let Rendered { text, problem } = render(&typed(&response("open")), Format::Table).unwrap();
        assert!(text.contains("n1    open   2        2 KiB") && text.contains("1m1s"), "{text}");
        assert_eq!(problem, None);
        assert_eq!(duplicate_headers(&COLUMNS), [""; 0]);
        assert!(
            render(&typed(&response("full")), Format::Table)
                .unwrap()
                .problem
                .unwrap()
                .contains("n1 is \"full\"")
        );
    }
}
