//! `metaflow ctl plugin`: distributes WebAssembly plugins to agent groups.

use std::path::PathBuf;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::Subcommand;
use metaflow_api::groups::Change;
use metaflow_api::groups::ROOT;
use metaflow_api::{NoParams, endpoints as v1};
use metaflow_plugin_host::MODULE_BYTES_MAX;

use super::change::{apply, wait_for_group};
use super::describe_missing;
use crate::{
    Client, Failure,
    arguments::{DryRun, Rendered, View, Wait},
    output::{Column, column, list, objects},
};

const COLUMNS: [Column; 8] = [
    column("NAME", "name"),
    column("KIND", "kind"),
    column("GROUP", "group"),
    column("AGENTS", "agents"),
    column("RUNNING", "running"),
    column("BYTES", "bytes").wide(),
    column("SHA-256", "checksum").wide(),
    column("PROBLEM", "problem"),
];

#[derive(Debug, Subcommand)]
pub enum PluginCommand {
    /// Send a module to the agents of a group and its subgroups. It replaces a plugin with the same name.
    Add {
        /// A WebAssembly module.
        file: PathBuf,
        /// Agent group name.
        #[arg(long, default_value = ROOT)]
        group: String,
        #[command(flatten)]
        dry_run: DryRun,
        #[command(flatten)]
        wait: Wait,
    },
    /// List the plugins, and how many agents run each.
    List {
        #[command(flatten)]
        view: View,
    },
    /// Remove a plugin from a group.
    Remove {
        /// Plugin name.
        name: String,
        /// Agent group name.
        #[arg(long, default_value = ROOT)]
        group: String,
        #[command(flatten)]
        dry_run: DryRun,
        #[command(flatten)]
        wait: Wait,
    },
}

pub(crate) async fn run(client: &Client, action: PluginCommand) -> Result<(), Failure> {
    let (change, group, dry_run, wait) = match action {
        PluginCommand::List { view } => {
            return view
                .run(async |format| {
                    let response = client.call(&v1::PLUGINS, &NoParams {}).await?;
                    let text = list(&objects(&response.plugins), &COLUMNS, format)?;
                    Ok(Rendered { text, problem: describe_missing(&response.missing) })
                })
                .await;
        }
        PluginCommand::Add { file, group, dry_run, wait } => {
            let module = std::fs::read(&file)
                .map_err(|error| Failure::Usage(format!("failed to read {}: {error}", file.display())))?;
            // The node would refuse the request before it could give the reason.
            if module.len() > MODULE_BYTES_MAX {
                return Err(Failure::Usage(metaflow_plugin_host::Error::TooLarge.to_string()));
            }
            (
                Change::AddPlugin { group: group.clone(), module: STANDARD.encode(module) },
                group,
                dry_run,
                wait,
            )
        }
        PluginCommand::Remove { name, group, dry_run, wait } => {
            (Change::RemovePlugin { group: group.clone(), name }, group, dry_run, wait)
        }
    };
    apply(client, &change, &dry_run).await?;
    wait_for_group(client, &group, &dry_run, &wait).await
}
