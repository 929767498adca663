//! `metaflow ctl`: asks a running node over its HTTP interface and prints the answer.
//!
//! Each group of verbs has a file with its clap definition and a `run` function. They share `arguments`
//! (common options), `output` (how objects are printed) and `client` (the HTTP client).

mod agent;
mod arguments;
mod balance;
mod cert;
mod client;
mod debug;
mod dict;
mod doctor;
mod events;
mod ingest;
mod member;
mod node_answers;
pub(crate) mod observe;
mod output;
mod profile;
mod query;
mod shard;
mod status;
mod table;
mod tag;
mod token;
mod top;
mod trace;
mod wal;

use std::io::{self, Write as _};

use clap::{Args, Subcommand};

use crate::cli::{DEGRADED, UNREACHABLE, UNSAFE, USAGE};

use client::{Access, Answer, Client};

/// The node to ask, and the verb.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    access: Access,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show on one screen whether the cluster is healthy.
    Status(status::Arguments),
    /// Show, drain or remove nodes of the cluster.
    Member {
        #[command(subcommand)]
        verb: member::Verb,
    },
    /// Show the agents of the cluster and change their configuration.
    Agent {
        #[command(subcommand)]
        verb: agent::Verb,
    },
    /// Explain which node serves an agent.
    Shard {
        #[command(subcommand)]
        verb: shard::Verb,
    },
    /// Show how evenly the work is distributed, and what would move if a node left or joined.
    Balance(balance::Arguments),
    /// Give tags to hosts, and names to addresses, ports and processes.
    Tag {
        #[command(subcommand)]
        verb: tag::Verb,
    },
    /// Look up and verify names and their ids.
    Dict {
        #[command(subcommand)]
        verb: dict::Verb,
    },
    /// Show what waits for the store.
    Wal {
        #[command(subcommand)]
        verb: wal::Verb,
    },
    /// Find a batch of rows.
    Ingest {
        #[command(subcommand)]
        verb: ingest::Verb,
    },
    /// Check every node, its machine and its store, and say how to fix problems.
    Doctor(doctor::Arguments),
    /// Show recent events in the cluster.
    Events(events::Arguments),
    /// Collect data for troubleshooting.
    Debug {
        #[command(subcommand)]
        verb: debug::Verb,
    },
    /// Run one SQL statement.
    Query(query::Arguments),
    /// Show a trace as a tree, with the duration of each span and the reason for its place.
    Trace(trace::Arguments),
    /// Show where processes spend their time, by function.
    Profile(profile::Arguments),
    /// Show the services that answer requests now: rate, errors, delays, callers.
    Top(top::Arguments),
    /// Make certificates for encrypted connections. Needs no running node.
    Cert {
        #[command(subcommand)]
        verb: cert::Verb,
    },
    /// Tokens of people, programs and agents; asks no node.
    Token {
        #[command(subcommand)]
        verb: token::Verb,
    },
}

/// Runs the verb.
pub(crate) async fn run(Arguments { access, verb }: Arguments) -> Result<(), Failure> {
    let client = || Client::new(&access);
    match verb {
        Verb::Status(arguments) => status::run(&client()?, arguments).await,
        Verb::Member { verb } => member::run(&client()?, verb).await,
        Verb::Agent { verb } => agent::run(&client()?, verb).await,
        Verb::Shard { verb } => shard::run(&client()?, verb).await,
        Verb::Balance(arguments) => balance::run(&client()?, arguments).await,
        Verb::Tag { verb } => tag::run(&client()?, verb).await,
        Verb::Dict { verb } => dict::run(&client()?, verb).await,
        Verb::Wal { verb } => wal::run(&client()?, verb).await,
        Verb::Ingest { verb } => ingest::run(&client()?, verb).await,
        Verb::Doctor(arguments) => doctor::run(&client()?, arguments).await,
        Verb::Events(arguments) => events::run(&client()?, arguments).await,
        Verb::Debug { verb } => debug::run(&client()?, verb).await,
        Verb::Query(arguments) => query::run(&client()?, arguments).await,
        Verb::Trace(arguments) => trace::run(&client()?, arguments).await,
        Verb::Profile(arguments) => profile::run(&client()?, arguments).await,
        Verb::Top(arguments) => top::run(&client()?, arguments).await,
        Verb::Cert { verb } => cert::run(verb),
        Verb::Token { verb } => token::run(verb),
    }
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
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
    pub(crate) fn code(&self) -> u8 {
        match self {
            Self::Usage(_) => USAGE,
            Self::Unreachable(_) => UNREACHABLE,
            Self::Degraded(_) => DEGRADED,
            Self::Unsafe(_) => UNSAFE,
        }
    }
}

/// For verbs that need no node: prints the text that they made.
fn alone(made: anyhow::Result<String>) -> Result<(), Failure> {
    print(&made.map_err(|error| Failure::Usage(format!("{error:#}")))?)
}

/// Writes to standard output. A closed pipe (`| head`) is not an error.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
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
