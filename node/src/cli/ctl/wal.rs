//! `metaflow ctl wal`: shows the backlog in each node's write-ahead log.

use clap::Subcommand;
use serde_json::Value;

use super::{
    Client, Failure,
    arguments::{Rendered, View},
    node_responses::{NodeResponses, fetch, nodes},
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
    column("LABELING", "labelling").wide(),
    column("WRITING", "writing").wide(),
    column("SYNCS", "syncs").wide(),
    column("WRITE ERRORS", "write_errors").wide(),
];

#[derive(Debug, Subcommand)]
pub(super) enum WalCommand {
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

pub(super) async fn run(client: &Client, verb: WalCommand) -> Result<(), Failure> {
    let WalCommand::Status { node, view } = verb;
    view.run(async |format| render(&fetch(client, "/v1/wal", &[("node", node.clone())]).await?, format)).await
}

fn render(response: &Value, format: Format) -> Result<Rendered, Failure> {
    let NodeResponses { responses, problem } = nodes(response);
    let closed: Vec<String> = responses
        .iter()
        .filter(|answer| answer.get("state").is_some_and(|state| state != "open"))
        .map(|answer| format!("the WAL of {} is {}", answer["node"].as_str().unwrap_or("?"), answer["state"]))
        .collect();
    let problem = problem
        .into_iter()
        .chain((!closed.is_empty()).then(|| closed.join("; ")))
        .reduce(|a, b| a + "; " + &b);
    let text = match format {
        Format::Json | Format::Yaml => document(response, format)?,
        _ => list(&responses, &COLUMNS, format)?,
    };
    Ok(Rendered { text, problem })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::ctl::output::duplicate_headers;

    #[test]
    fn full_wal_is_reported() {
        let response = |state: &str| {
            let answer = json!({ "state": state, "batches": 2, "bytes": 2048, "oldest_seconds": 61.0 });
            json!({ "nodes": [{ "name": "n1", "answer": answer }] })
        };
        let Rendered { text, problem } = render(&response("open"), Format::Table).unwrap();
        assert!(text.contains("n1    open   2        2 KiB") && text.contains("1m1s"), "{text}");
        assert_eq!(problem, None);
        assert_eq!(duplicate_headers(&COLUMNS), [""; 0]);
        assert!(
            render(&response("full"), Format::Table).unwrap().problem.unwrap().contains("n1 is \"full\"")
        );
    }
}
