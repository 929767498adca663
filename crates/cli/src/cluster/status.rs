//! `metaflow ctl status`: a one-screen summary of cluster health.

use clap::Args;
use metaflow_api::NoParams;
use metaflow_api::cluster::Overview;
use metaflow_api::endpoints as v1;

use crate::{
    Client, Failure,
    arguments::{Rendered, View},
    output::{Column, Format, column, document, format_table, list, objects},
};

const COLUMNS: [Column; 21] = [
    column("NODE", "name"),
    column("STATE", "state"),
    column("ZONE", "zone"),
    column("AGENTS", "agents"),
    column("EXPECTED", "agents_expected").whole(),
    column("WAL", "wal_bytes").bytes(),
    column("STORE LAG", "store_lag_ms").milliseconds(),
    column("LOST ROWS", "status.rows_lost_by_agents"),
    column("REFUSED", "status.rows_refused"),
    column("REPEATED", "status.batches_repeated"),
    column("CLOCK", "skew_ms").milliseconds(),
    column("ID", "node_id").wide(),
    column("REGION", "region").wide(),
    column("WEIGHT", "weight").wide(),
    column("ROWS", "status.rows_accepted").wide(),
    column("THROTTLED", "status.batches_throttled").wide(),
    column("FAILED INSERTS", "status.inserts_failed").wide(),
    column("MEMORY", "status.memory_used_bytes").bytes().wide(),
    column("BUDGET", "status.memory_budget_bytes").bytes().wide(),
    column("UP", "status.uptime_seconds").seconds().wide(),
    column("VERSION", "version").wide(),
];

#[derive(Debug, Args)]
pub struct Arguments {
    #[command(flatten)]
    view: View,
}

/// Prints the cluster's status. Exits with 3 if there are problems.
pub(crate) async fn run(client: &Client, Arguments { view }: Arguments) -> Result<(), Failure> {
    view.run(async |format| show(&client.call(&v1::CLUSTER_STATUS, &NoParams {}).await?, format)).await
}

fn show(status: &Overview, format: Format) -> Result<Rendered, Failure> {
    let (problems, nodes) = (&status.problems, objects(&status.nodes));
    let text = match format {
        Format::Json | Format::Yaml => document(status, format)?,
        Format::Csv => list(&nodes, &COLUMNS, format)?,
        Format::Table | Format::Wide => summary_line(status) + &format_table(&nodes, &COLUMNS, format),
    };
    // One problem per line.
    Ok(Rendered { text, problem: (!problems.is_empty()).then(|| problems.join("\n  ")) })
}

fn summary_line(Overview { cluster, nodes_ready, agents, max_over_mean, nodes, .. }: &Overview) -> String {
    let max_to_mean = max_over_mean.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}"));
    let noun = if *agents == 1 { "agent" } else { "agents" };
    format!(
        "cluster {cluster}: {nodes_ready} of {} nodes ready, {agents} {noun}, max/mean {max_to_mean}\n\n",
        nodes.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_shows_nodes_and_problems() {
        let status = r#"{"cluster":"c","nodes_ready":1,"agents":7,"max_over_mean":1.0,
            "problems":["n1: node 2 is dead"],"nodes":[
            {"name":"n1","state":"ready","agents":7,"agents_expected":6.8,"wal_bytes":2048,
                "store_lag_ms":3,"status":{"rows_refused":5}},
            {"name":"n2","state":"dead","agents":0,"status":null}]}"#;
        let status: Overview = serde_json::from_str(status).unwrap();
        let Rendered { text, problem } = show(&status, Format::Table).unwrap();
        assert!(
            text.starts_with("cluster c: 1 of 2 nodes ready, 7 agents, max/mean 1.00\n\nNODE  STATE"),
            "{text}"
        );
        let line: Vec<&str> = text.lines().nth(3).unwrap().split_whitespace().collect();
        assert_eq!(line, ["n1", "ready", "7", "7", "2", "KiB", "3", "ms", "0", "5", "0"]);
        assert_eq!(problem.as_deref(), Some("n1: node 2 is dead"));
        assert!(show(&status, Format::Yaml).unwrap().text.contains("max_over_mean"));
    }
}
