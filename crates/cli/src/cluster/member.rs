//! `metaflow ctl member`: lists the cluster's nodes as seen by the target node, and drains, removes or
//! readmits nodes.

mod drain;
mod reachability;

use clap::{Args, Subcommand};
use metaflow_api::NoParams;
use metaflow_api::cluster::{MemberOptions, MemberReport, Removed};
use metaflow_api::endpoints as v1;

use crate::{
    Client, Failure,
    arguments::{DryRun, Output, View, Wait},
    output::{Column, Format, column, list, object, objects, one},
};

const COLUMNS: [Column; 17] = [
    column("NODE", "node_id"),
    column("NAME", "name"),
    column("STATE", "state"),
    column("ZONE", "zone"),
    column("REGION", "region"),
    column("WEIGHT", "weight"),
    column("AGENTS", "agents"),
    column("WAL", "wal_bytes").bytes(),
    column("STORE LAG", "store_lag_ms").milliseconds(),
    column("CLOCK", "skew_ms").milliseconds(),
    column("READY FOR", "ready_seconds").seconds(),
    column("FLAPS", "flaps"),
    column("VERSION", "version").wide(),
    column("GRPC", "grpc").wide(),
    column("HTTP", "http").wide(),
    column("GOSSIP", "gossip").wide(),
    column("GENERATION", "generation").wide(),
];

#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// List all nodes.
    List {
        #[command(flatten)]
        view: View,
    },
    /// Show the details of one node.
    Show {
        /// Node ID or name.
        node: String,
        #[command(flatten)]
        view: View,
    },
    /// Move a node's agents to other nodes, store its rows and stop it. Exits with 4 if that would be unsafe.
    Drain(Drain),
    /// Remove a node from the cluster for good. It stops, and does not start again with its node ID.
    Remove {
        /// Node ID or name.
        node: String,
        /// Also remove a node that is running, or an ID that is no longer listed.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        dry_run: DryRun,
        #[command(flatten)]
        output: Output,
    },
    /// Undo a removal, so that a node with this ID can start again.
    Readmit {
        /// Node ID.
        id: u16,
    },
    /// Show gRPC connectivity and latency between nodes. Rows are sources and columns are targets.
    Reachability {
        #[command(flatten)]
        view: View,
    },
}

#[derive(Debug, Args)]
pub struct Drain {
    /// Node ID or name.
    node: String,
    /// Drain even if it is unsafe.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    dry_run: DryRun,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    output: Output,
}

pub(crate) async fn run(client: &Client, action: MemberCommand) -> Result<(), Failure> {
    match action {
        MemberCommand::List { view } => {
            view.run(async |format| {
                let response = client.call(&v1::MEMBERS, &NoParams {}).await?;
                list(&objects(&response.members), &COLUMNS, format)
            })
            .await
        }
        MemberCommand::Show { node, view } => {
            view.run(async |format| one(&object(&show(client, &node).await?), format)).await
        }
        MemberCommand::Drain(arguments) => drain::run(client, arguments).await,
        MemberCommand::Remove { node, force, dry_run, output } => {
            remove(client, &node, MemberOptions { dry_run: dry_run.dry_run, force }, output).await
        }
        MemberCommand::Readmit { id } => {
            let readmitted = client.call_member(&v1::READMIT_MEMBER, &id.to_string(), &NoParams {}).await?;
            crate::print(&format!("{} can start again\n", readmitted.name))?;
            check_notified(&readmitted)
        }
        MemberCommand::Reachability { view } => {
            view.run(async |format| reachability::fetch(client, format).await).await
        }
    }
}

async fn show(client: &Client, node: &str) -> Result<MemberReport, Failure> {
    client.call_member(&v1::MEMBER, segment(node)?, &NoParams {}).await
}

async fn remove(client: &Client, node: &str, options: MemberOptions, output: Output) -> Result<(), Failure> {
    let removed = client.call_member(&v1::REMOVE_MEMBER, segment(node)?, &options).await?;
    crate::print(&removal(&removed, options.dry_run, output.format)?)?;
    check_notified(&removed)
}

fn check_notified(Removed { failed, .. }: &Removed) -> Result<(), Failure> {
    if failed.is_empty() {
        return Ok(());
    }
    Err(Failure::Degraded(format!(
        "these have not received the change, and will get it later: {}",
        failed.join("; ")
    )))
}

fn removal(removed: &Removed, is_dry: bool, format: Format) -> Result<String, Failure> {
    if !matches!(format, Format::Table | Format::Wide) {
        return one(&object(removed), format);
    }
    let name = &removed.name;
    let (is, notified) = if is_dry { ("would be", &removed.would_notify) } else { ("is", &removed.notified) };
    Ok(format!("{name} {is} removed from the member list of {}\n", notified.join(", ")))
}

/// Checks that a node name is usable as a URL path segment.
fn segment(node: &str) -> Result<&str, Failure> {
    let is_name = !node.is_empty() && node.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    is_name.then_some(node).ok_or_else(|| {
        Failure::Usage(format!(
            "{node:?} cannot be used in a URL; use the node ID (`metaflow ctl member list`)"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::{Object, format_table};

    #[test]
    fn table_tolerates_missing_fields() {
        let response = r#"[
            {"node_id":1,"name":"n1","state":"ready","gossip":"a:1","version":"x"},{"node_id":2}]"#;
        let response: Vec<Object> = serde_json::from_str(response).unwrap();
        let table = format_table(&response, &COLUMNS, Format::Wide);
        let lines: Vec<&str> = table.lines().collect();
        assert!(lines[0].starts_with("NODE  NAME  STATE  ZONE"), "{table}");
        assert!(lines[1].starts_with("1     n1    ready") && lines[1].ends_with("a:1"), "{table}");
        assert_eq!(lines[2], "2");
    }

    #[test]
    fn dry_run_describes_the_removal() {
        let removed = |text: &str| serde_json::from_str::<Removed>(text).unwrap();
        let done = removed(r#"{"name":"n3","notified":["n1","n2"],"failed":[],"would_notify":[]}"#);
        assert_eq!(
            removal(&done, false, Format::Table).unwrap(),
            "n3 is removed from the member list of n1, n2\n"
        );
        let dry = removed(r#"{"name":"n3","notified":[],"failed":[],"would_notify":["n1"]}"#);
        assert_eq!(
            removal(&dry, true, Format::Table).unwrap(),
            "n3 would be removed from the member list of n1\n"
        );
        assert!(
            removal(&dry, true, Format::Csv)
                .unwrap()
                .starts_with("failed,name,node_id,notified,would_notify\r\n")
        );
    }

    #[test]
    fn names_unsafe_in_urls_are_rejected() {
        for name in ["", "a/b", "a?x", "..%2f", "a b", "\u{e9}"] {
            assert_eq!(segment(name).unwrap_err().code(), 1, "{name:?}");
        }
        assert_eq!(segment("n-1.eu_2").unwrap(), "n-1.eu_2");
    }
}
