//! `metaflow ctl loss`: lists and acknowledges lost data.

use std::time::{Duration, UNIX_EPOCH};

use clap::Subcommand;
use metaflow_api::losses::{AcknowledgeLoss, Loss};
use metaflow_api::{NoParams, endpoints as v1};

use crate::{
    Client, Failure,
    arguments::View,
    client::node_responses::row,
    output::{Column, column, list},
    print, print_error,
};

const COLUMNS: [Column; 5] = [
    column("ID", "id"),
    column("KIND", "kind").wide(),
    column("TIME", "time"),
    column("ACKNOWLEDGED", "is_acknowledged"),
    column("DESCRIPTION", "description").whole(),
];

#[derive(Debug, Subcommand)]
pub enum LossCommand {
    /// List the time ranges that the store has lost and the lost write-ahead logs, oldest first.
    List {
        #[command(flatten)]
        view: View,
    },
    /// Accept a loss, so that status, doctor and alerts no longer report it. Queries over it stay partial.
    Acknowledge {
        /// The loss's ID in the list.
        id: String,
    },
}

pub(crate) async fn run(client: &Client, action: LossCommand) -> Result<(), Failure> {
    match action {
        LossCommand::List { view } => {
            view.run(async |format| {
                let losses = client.call(&v1::LOSSES, &NoParams {}).await?;
                let rows: Vec<_> = losses.iter().map(|loss| row(loss, [("time", &time(loss))])).collect();
                list(&rows, &COLUMNS, format)
            })
            .await
        }
        LossCommand::Acknowledge { id } => {
            let done = client.post(&v1::ACKNOWLEDGE_LOSS, &AcknowledgeLoss { id: id.clone() }).await?;
            for node in done.missing {
                print_error(&format!(
                    "node {} reports it until it is reached: {}",
                    node.node_id, node.reason
                ));
            }
            print(&format!("acknowledged {id}\n"))
        }
    }
}

fn time(loss: &Loss) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(loss.time.into())).to_string()
}
