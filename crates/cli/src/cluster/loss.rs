//! `metaflow ctl loss`: lists and acknowledges lost data.

use clap::Subcommand;
use metaflow_api::losses::AcknowledgeLoss;
use metaflow_api::{NoParams, endpoints as v1};

use crate::{
    Client, Failure,
    arguments::View,
    output::{Column, column, list, objects},
    print, print_error,
};

const COLUMNS: [Column; 5] = [
    column("ID", "id"),
    column("KIND", "kind").wide(),
    column("TIME", "time").wide(),
    column("ACKNOWLEDGED", "is_acknowledged"),
    column("DESCRIPTION", "description").whole(),
];

#[derive(Debug, Subcommand)]
pub enum LossCommand {
    /// List the stores that were replaced and the nodes that lost their write-ahead log, oldest first.
    List {
        #[command(flatten)]
        view: View,
    },
    /// Accept a loss, so that status, doctor and alerts no longer report it.
    Acknowledge {
        /// The loss's ID in the list.
        id: String,
    },
}

pub(crate) async fn run(client: &Client, action: LossCommand) -> Result<(), Failure> {
    match action {
        LossCommand::List { view } => {
            view.run(async |format| {
                list(&objects(&client.call(&v1::LOSSES, &NoParams {}).await?), &COLUMNS, format)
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
