//! `metaflow ctl store`: lists and changes the store's servers.

use clap::Subcommand;
use metaflow_api::stores::{AddStore, DrainStore, ReplaceStore, StoreServer};
use metaflow_api::{NoParams, endpoints as v1};

use crate::{
    Client, Failure,
    arguments::View,
    client::node_responses::row,
    output::{Column, column, list},
    print,
};

const COLUMNS: [Column; 9] = [
    column("SHARD", "shard"),
    column("URL", "url").whole(),
    column("ROLE", "role"),
    column("STATE", "state"),
    column("LAG", "lag_seconds").seconds(),
    column("REPAIR", "repair"),
    column("FREE", "disk_free_bytes").bytes(),
    column("DISK", "disk_total_bytes").bytes().wide(),
    column("PROBLEM", "problem").whole(),
];

#[derive(Debug, Subcommand)]
pub enum StoreCommand {
    /// List the servers of all shards, with their state, lag, disk and repair progress.
    List {
        #[command(flatten)]
        view: View,
    },
    /// Add an empty server to a shard, or undo the drain of a server or shard.
    Add {
        /// The server's URL, or a shard's name.
        target: String,
        /// The server's shard, such as eu or eu/1. Default: that of the responding node.
        #[arg(long)]
        shard: Option<String>,
    },
    /// Remove a server once the others of its shard have its rows, or stop writing new rows to a shard.
    Drain {
        /// The server's URL, or a shard's name.
        target: String,
        /// Remove the server or shard at once, with the rows that only it has.
        #[arg(long)]
        force: bool,
    },
    /// Add an empty server to another one's shard, and drain that one.
    Replace {
        /// The URL of the server that leaves.
        old: String,
        /// The URL of the empty server.
        new: String,
    },
}

pub(crate) async fn run(client: &Client, action: StoreCommand) -> Result<(), Failure> {
    let changed = match action {
        StoreCommand::List { view } => {
            let show = async |format| {
                let servers = client.call(&v1::STORES, &NoParams {}).await?;
                let rows: Vec<_> = servers.iter().map(|it| row(it, [("repair", &repair(it))])).collect();
                list(&rows, &COLUMNS, format)
            };
            return view.run(show).await;
        }
        StoreCommand::Add { target, shard } => {
            client.post(&v1::ADD_STORE, &AddStore { target, shard }).await?
        }
        StoreCommand::Drain { target, force } => {
            client.post(&v1::DRAIN_STORE, &DrainStore { target, force }).await?
        }
        StoreCommand::Replace { old, new } => {
            client.post(&v1::REPLACE_STORE, &ReplaceStore { old, new }).await?
        }
    };
    print(&format!("{}\n", changed.message))
}

fn repair(server: &StoreServer) -> String {
    server.repair.map(|it| format!("{}/{}", it.done, it.total)).unwrap_or_default()
}
