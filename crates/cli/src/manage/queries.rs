//! `metaflow ctl query`: lists and kills the queries in progress.

use clap::Subcommand;
use metaflow_api::admin::KillQuery;
use metaflow_api::endpoints as v1;
use metaflow_api::inspect::NodeFilter;

use crate::{
    Client, Failure,
    arguments::View,
    client::node_responses::unresponsive_nodes,
    output::{Column, column, list, object},
    print, print_error,
};

const COLUMNS: [Column; 5] = [
    column("ID", "id"),
    column("WHO", "who"),
    column("ELAPSED MS", "elapsed_ms"),
    column("KILLED", "is_killed"),
    column("QUERY", "query"),
];

#[derive(Debug, Subcommand)]
pub enum QueryCommand {
    /// List the running and queued queries of all nodes.
    List {
        #[command(flatten)]
        view: View,
    },
    /// Kill a query. It stays in the list until its work has ended.
    Kill {
        /// The query's ID in the list.
        id: String,
    },
}

pub(crate) async fn run(client: &Client, action: QueryCommand) -> Result<(), Failure> {
    match action {
        QueryCommand::List { view } => {
            view.run(async |format| {
                let nodes = client.call(&v1::RUNNING_QUERIES, &NodeFilter { node: None }).await?;
                unresponsive_nodes(&nodes.unresponsive()).iter().for_each(|problem| print_error(problem));
                let rows: Vec<_> = nodes.responses().flat_map(|(_, queries)| queries).map(object).collect();
                list(&rows, &COLUMNS, format)
            })
            .await
        }
        QueryCommand::Kill { id } => {
            let killed = client.post(&v1::KILL_QUERY, &KillQuery { id }).await?;
            print(&format!("killed query {} of {}\n", killed.id, killed.who))
        }
    }
}
