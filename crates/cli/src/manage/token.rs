//! `metaflow ctl token`: manages tokens for users, programs and agents.

use std::{
    path::PathBuf,
    time::{Duration, UNIX_EPOCH},
};

use clap::Subcommand;
use metaflow_api::admin::{CreateToken, RevokeToken, Revoked, Scope, Token};
use metaflow_api::agents::MissingNode;
use metaflow_api::{NoParams, endpoints as v1};

use crate::{
    Client, ConnectionOptions, CreateFileToken, Failure,
    arguments::View,
    output::{Column, Format, Object, column, list, object},
    print, print_error, print_local_result,
};

const COLUMNS: [Column; 7] = [
    column("NAME", "name"),
    column("SCOPES", "scopes"),
    column("SOURCE", "source"),
    column("EXPIRES", "expires"),
    column("EXPIRED", "is_expired"),
    column("CREATED", "created").wide(),
    column("CREATED BY", "created_by"),
];

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token that all nodes accept, and print it once.
    Create {
        /// Name of the token's owner, as shown in the audit log.
        #[arg(long)]
        name: String,
        /// The token's scope. Can be repeated. Agents need agent, other senders ingest, and dashboards read;
        /// admin includes all scopes.
        #[arg(long, value_enum, required = true)]
        scope: Vec<Scope>,
        /// Lifetime, such as 90d. By default, the token does not expire.
        #[arg(long, value_name = "DURATION", value_parser = seconds, conflicts_with = "file")]
        expires_in: Option<u32>,
        /// Add the token to this file (a node's http.tokens_file) instead. This needs no running node, so it
        /// is how the first admin token is created.
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// List the cluster's tokens, and those in the node's tokens file.
    List {
        #[command(flatten)]
        view: View,
    },
    /// Revoke a token on all nodes, and close its connections.
    Revoke {
        /// Token name.
        name: String,
    },
}

pub(crate) async fn run(
    access: &ConnectionOptions,
    action: TokenCommand,
    create_in_file: CreateFileToken,
) -> Result<(), Failure> {
    match action {
        TokenCommand::Create { name, scope, expires_in: _, file: Some(file) } => {
            print_local_result(create_in_file(&file, &name, &scope).map(|token| token + "\n"))
        }
        TokenCommand::Create { name, scope, expires_in, file: None } => {
            let request = CreateToken { name, scopes: scope, expires_in_seconds: expires_in };
            let created = Client::new(access)?.post(&v1::CREATE_TOKEN, &request).await?;
            if let Some(nodes) = describe(&created.missing) {
                print_error(&format_args!("{nodes} did not respond and will receive the token later"));
            }
            print(&(created.token + "\n"))
        }
        TokenCommand::List { view } => {
            let client = Client::new(access)?;
            view.run(async |format| {
                let tokens = client.call(&v1::TOKENS, &NoParams {}).await?;
                list(&tokens.iter().map(|token| row(token, format)).collect::<Vec<_>>(), &COLUMNS, format)
            })
            .await
        }
        TokenCommand::Revoke { name } => {
            print_revoked(&Client::new(access)?.post(&v1::REVOKE_TOKEN, &RevokeToken { name }).await?)
        }
    }
}

pub(super) fn print_revoked(Revoked { missing, backup_error }: &Revoked) -> Result<(), Failure> {
    print("revoked\n")?;
    let unreached = describe(missing)
        .map(|nodes| format!("{nodes} did not respond and may accept it until back in contact"));
    let unsaved = backup_error.as_ref().map(|error| {
        format!("a restore would undo this until a node has saved it in the backup location: {error}")
    });
    let problems = Vec::from_iter(unreached.into_iter().chain(unsaved));
    if problems.is_empty() { Ok(()) } else { Err(Failure::Degraded(problems.join("; "))) }
}

fn row(token: &Token, format: Format) -> Object {
    let mut row = object(token);
    if matches!(format, Format::Table | Format::Wide) {
        for (field, seconds) in [("created", token.created), ("expires", token.expires)] {
            let time = seconds.map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds.into()));
            let text = time.map(|time| humantime::format_rfc3339_seconds(time).to_string());
            row.insert(field.to_owned(), text.into());
        }
    }
    row
}

fn describe(missing: &[MissingNode]) -> Option<String> {
    let nodes: Vec<_> = missing.iter().map(|node| format!("node {}", node.node_id)).collect();
    (!nodes.is_empty()).then(|| nodes.join(", "))
}

fn seconds(text: &str) -> Result<u32, String> {
    let duration = crate::parse_duration(text).map_err(|error| format!("{error}; use e.g. 90d"))?;
    u32::try_from(duration.as_secs()).map_err(|_| "too long; omit the option instead".to_owned())
}
