//! The commands that call a running node's HTTP API: the everyday ones at the top level, and cluster
//! administration under `metaflow ctl`.
//!
//! Each group of subcommands has a module with its clap definition and a `run` function. They share
//! `arguments` (common options), `output` (formatting) and `client` (the HTTP client). The commands
//! that run a server or read its data are in `metaflow-node`, which builds the binary.

mod arguments;
mod client;
mod clock;
mod cluster;
mod explore;
mod manage;
mod output;
mod time;

use std::io::{self, Write as _};
use std::path::Path;

use clap::{Args, Subcommand};
use metaflow_api::admin::Scope;

use client::QueryResult;
pub use client::{Client, ConnectionOptions};
use cluster::{
    balance, debug, delete, dict, doctor, events, ingest, loss, member, shard, status, store, wal,
};
use explore::{diagnose, incidents, logs, observe, profile, query, requests, top, trace};
use manage::{agent, alert, audit, cert, dashboard, queries, session, slo, tag, token};
pub use output::table::aligned;
pub use time::parse_duration;

/// Invalid usage or configuration, or the command failed.
pub const USAGE: u8 = 1;
/// The node did not respond.
const UNREACHABLE: u8 = 2;
/// The node responded, but something is missing, unhealthy or incomplete.
const DEGRADED: u8 = 3;
/// Refused because it would put data or availability at risk.
const UNSAFE: u8 = 4;

/// Adds a token with a name and scopes to a tokens file, whose format the node owns, and returns the token.
pub type CreateFileToken = fn(&Path, &str, &[Scope]) -> anyhow::Result<String>;

/// Top-level commands that read data from a node.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Show live request rate, errors, latency and callers for each service, by default over a minute.
    Top(WithConnection<top::Arguments>),
    /// Show which services are unhealthy, and why.
    Diagnose(WithConnection<diagnose::Arguments>),
    /// List the incidents of the last day or another time range, with their causes.
    Incidents(WithConnection<incidents::Arguments>),
    /// Run a query in SQL, PromQL, LogQL or TraceQL.
    Query(WithConnection<query::Arguments>),
    /// List the latest or slowest requests, by default of the last 15 minutes, with the IDs of their traces.
    Requests(WithConnection<requests::Arguments>),
    /// Show a trace as a tree, with each span's duration and how it was linked to its parent.
    Trace(WithConnection<trace::Arguments>),
    /// Show or follow log records, by default of the last hour.
    Logs(WithConnection<logs::Arguments>),
    /// Show where processes spend their time, by function and by default in the last 15 minutes.
    Profile(WithConnection<profile::Arguments>),
    /// Stream live requests from the whole cluster.
    Observe(observe::Arguments),
    /// Apply, list, export and delete dashboards.
    Dashboard {
        #[command(subcommand)]
        action: dashboard::DashboardCommand,
        #[command(flatten)]
        access: ConnectionOptions,
    },
    /// Check every node, its machine and its store, and suggest fixes.
    Doctor(WithConnection<doctor::Arguments>),
    /// Print a link that opens the UI and logs in with your token. It works for ten minutes.
    Login(ConnectionOptions),
}

/// A command's own arguments together with the connection options.
#[derive(Debug, Args)]
pub struct WithConnection<T: Args> {
    #[command(flatten)]
    arguments: T,
    #[command(flatten)]
    access: ConnectionOptions,
}

impl ClientCommand {
    pub async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Top(command) => top::run(&Client::new(&command.access)?, command.arguments).await,
            Self::Diagnose(command) => diagnose::run(&Client::new(&command.access)?, command.arguments).await,
            Self::Incidents(command) => {
                incidents::run(&Client::new(&command.access)?, command.arguments).await
            }
            Self::Query(command) => query::run(&Client::new(&command.access)?, command.arguments).await,
            Self::Requests(command) => requests::run(&Client::new(&command.access)?, command.arguments).await,
            Self::Trace(command) => trace::run(&Client::new(&command.access)?, command.arguments).await,
            Self::Logs(command) => logs::run(&Client::new(&command.access)?, command.arguments).await,
            Self::Profile(command) => profile::run(&Client::new(&command.access)?, command.arguments).await,
            Self::Dashboard { action, access } => dashboard::run(&Client::new(&access)?, action).await,
            Self::Login(access) => session::print_link(&Client::new(&access)?).await,
            Self::Observe(arguments) => observe::run(arguments).await,
            Self::Doctor(command) => doctor::run(&Client::new(&command.access)?, command.arguments).await,
        }
    }
}

/// The subcommands of `metaflow ctl`, except those that read backups.
#[derive(Debug, Subcommand)]
pub enum CtlCommand {
    /// Show a one-screen summary of cluster health.
    Status(status::Arguments),
    /// List, drain or remove cluster nodes.
    Member {
        #[command(subcommand)]
        action: member::MemberCommand,
    },
    /// List agents and manage their configuration.
    Agent {
        #[command(subcommand)]
        action: agent::AgentCommand,
    },
    /// Show alerts, and manage rules, silences and receivers.
    Alert {
        #[command(subcommand)]
        action: alert::AlertCommand,
    },
    /// Show error budgets, and set service level objectives.
    Slo {
        #[command(subcommand)]
        action: slo::SloCommand,
    },
    /// Distribute WebAssembly plugins to agents.
    Plugin {
        #[command(subcommand)]
        action: agent::plugin::PluginCommand,
    },
    /// Explain which node serves an agent.
    Shard {
        #[command(subcommand)]
        action: shard::ShardCommand,
    },
    /// Show how evenly the load is distributed, and what would move if a node left or joined.
    Balance(balance::Arguments),
    /// Tag hosts, and name addresses, ports and processes.
    Tag {
        #[command(subcommand)]
        action: tag::TagCommand,
    },
    /// Look up and verify tag values and their IDs.
    Dict {
        #[command(subcommand)]
        action: dict::DictCommand,
    },
    /// Show the write-ahead log backlog.
    Wal {
        #[command(subcommand)]
        action: wal::WalCommand,
    },
    /// List, add, drain and replace the store's servers.
    Store {
        #[command(subcommand)]
        action: store::StoreCommand,
    },
    /// Delete rows by signal, condition and time, from every store server.
    Delete(delete::Arguments),
    /// List and acknowledge lost data.
    Loss {
        #[command(subcommand)]
        action: loss::LossCommand,
    },
    /// Locate a batch of rows.
    Ingest {
        #[command(subcommand)]
        action: ingest::IngestCommand,
    },
    /// Show recent cluster events.
    Events(events::Arguments),
    /// Collect data for troubleshooting.
    Debug {
        #[command(subcommand)]
        action: debug::DebugCommand,
    },
    /// Create TLS certificates. Does not need a running node.
    Cert {
        #[command(subcommand)]
        action: cert::CertCommand,
    },
    /// List or kill the queries in progress.
    Query {
        #[command(subcommand)]
        action: queries::QueryCommand,
    },
    /// Log a user out.
    Session {
        #[command(subcommand)]
        action: session::SessionCommand,
    },
    /// Show who made administrative changes.
    Audit(audit::Arguments),
    /// Create, list and revoke tokens for users, programs and agents.
    Token {
        #[command(subcommand)]
        action: token::TokenCommand,
    },
}

/// Runs the subcommand.
pub async fn run(
    access: &ConnectionOptions,
    action: CtlCommand,
    create_token: CreateFileToken,
) -> Result<(), Failure> {
    let client = || Client::new(access);
    match action {
        CtlCommand::Status(arguments) => status::run(&client()?, arguments).await,
        CtlCommand::Member { action } => member::run(&client()?, action).await,
        CtlCommand::Agent { action } => agent::run(&client()?, action).await,
        CtlCommand::Slo { action } => slo::run(&client()?, action).await,
        CtlCommand::Alert { action } => alert::run(&client()?, action).await,
        CtlCommand::Plugin { action } => agent::plugin::run(&client()?, action).await,
        CtlCommand::Shard { action } => shard::run(&client()?, action).await,
        CtlCommand::Balance(arguments) => balance::run(&client()?, arguments).await,
        CtlCommand::Tag { action } => tag::run(&client()?, action).await,
        CtlCommand::Dict { action } => dict::run(&client()?, action).await,
        CtlCommand::Wal { action } => wal::run(&client()?, action).await,
        CtlCommand::Store { action } => store::run(&client()?, action).await,
        CtlCommand::Delete(arguments) => delete::run(&client()?, arguments).await,
        CtlCommand::Loss { action } => loss::run(&client()?, action).await,
        CtlCommand::Ingest { action } => ingest::run(&client()?, action).await,
        CtlCommand::Events(arguments) => events::run(&client()?, arguments).await,
        CtlCommand::Debug { action } => debug::run(&client()?, action).await,
        CtlCommand::Cert { action } => cert::run(action),
        CtlCommand::Token { action } => token::run(access, action, create_token).await,
        CtlCommand::Query { action } => queries::run(&client()?, action).await,
        CtlCommand::Session { action } => session::run(&client()?, action).await,
        CtlCommand::Audit(arguments) => audit::run(&client()?, arguments).await,
    }
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    Degraded(String),
    #[error("{0}")]
    Unsafe(String),
}

impl Failure {
    /// The exit code of the process.
    pub fn code(&self) -> u8 {
        match self {
            Self::Usage(_) => USAGE,
            Self::Unreachable(_) => UNREACHABLE,
            Self::Degraded(_) => DEGRADED,
            Self::Unsafe(_) => UNSAFE,
        }
    }
}

impl From<metaflow_query::filter::Problem> for Failure {
    fn from(problem: metaflow_query::filter::Problem) -> Self {
        Self::Usage(problem.to_string())
    }
}

/// Prints the result of a subcommand that needs no node.
pub fn print_local_result(result: anyhow::Result<String>) -> Result<(), Failure> {
    print(&result.map_err(|error| Failure::Usage(format!("{error:#}")))?)
}

/// Writes to standard output. A closed pipe (`| head`) is not an error.
pub fn print(text: &str) -> Result<(), Failure> {
    let mut out = metaflow_terminal::Stdout;
    printed(out.write_all(text.as_bytes()).and_then(|()| out.flush()))
}

fn printed(result: io::Result<()>) -> Result<(), Failure> {
    match result {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::Usage(format!("failed to write to standard output: {error}")))
        }
        _ => Ok(()),
    }
}

/// Writes an error to standard error. A closed pipe (`2>&1 | head`) is ignored, since the exit code still
/// reports the failure.
pub fn print_error(what: &dyn std::fmt::Display) {
    metaflow_terminal::eprintln(&format_args!("metaflow: {what}"));
}
