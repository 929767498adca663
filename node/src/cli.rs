//! The command line: verbs, their options, and the exit codes.
//!
//! * 0: done
//! * 1: wrong usage or configuration
//! * 2: the node cannot be reached
//! * 3: the node answered, but something is missing, unhealthy or unfinished
//! * 4: refused, because it would not be safe

mod manual;

use std::{path::PathBuf, process::ExitCode};

use anyhow::Context as _;
use clap::{Args, CommandFactory as _, Parser, Subcommand};

use crate::{Environment, allocator, config, ctl, engine, node, store};

/// Wrong usage, wrong configuration, or the command failed.
pub(crate) const USAGE: u8 = 1;
/// The node did not answer.
pub(crate) const UNREACHABLE: u8 = 2;
/// The node answered, but something is missing, unhealthy or unfinished.
pub(crate) const DEGRADED: u8 = 3;
/// Refused, because it would put data or service at risk.
pub(crate) const UNSAFE: u8 = 4;

/// Observability of everything that runs on your hosts.
#[derive(Debug, Parser)]
#[command(name = "metaflow", version, arg_required_else_help = true)]
pub struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run a node: receive rows from agents, store them, answer queries.
    Node(NodeArguments),
    /// Ask or change a running node.
    Ctl(ctl::Arguments),
    /// Show requests of the whole cluster as they happen.
    Observe(ctl::observe::Arguments),
    /// Run a ClickHouse server on this machine, to try out a cluster.
    Store(store::Arguments),
    /// Print a script with which a shell completes verbs and options.
    Completion(manual::Completion),
    /// Print the manual page, or write one page per verb.
    Man(manual::Man),
    /// Run the embedded engine. The node starts and supervises this process.
    #[command(hide = true)]
    StoreEngine(engine::Arguments),
}

#[derive(Debug, Args)]
struct NodeArguments {
    /// Configuration file (TOML). Without it, every setting has its default.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Folder for the node's state. Overrides the configuration.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// Runs the verb and returns its exit code.
pub fn run(cli: Cli) -> ExitCode {
    let result = match cli.verb {
        Verb::Node(arguments) => run_node(arguments),
        Verb::Ctl(arguments) => return ExitCode::from(ask(ctl::run(arguments))),
        Verb::Observe(arguments) => return ExitCode::from(ask(ctl::observe::run(arguments))),
        Verb::Store(arguments) => run_store(arguments),
        Verb::Completion(arguments) => manual::completion(&arguments, Cli::command()),
        Verb::Man(arguments) => manual::man(&arguments, Cli::command()),
        Verb::StoreEngine(arguments) => {
            return ExitCode::from(engine::run(arguments).unwrap_or_else(|error| fail(&error)));
        }
    };
    ExitCode::from(result.map_or_else(|error| fail(&error), |()| 0))
}

fn fail(error: &anyhow::Error) -> u8 {
    complain(&format_args!("{error:#}"));
    USAGE
}

/// Writes an error to standard error. Ignores a closed pipe (`2>&1 | head`), because the exit code still
/// tells.
pub(crate) fn complain(what: &dyn std::fmt::Display) {
    metaflow_terminal::eprintln(&format_args!("metaflow: {what}"));
}

fn run_node(arguments: NodeArguments) -> anyhow::Result<()> {
    allocator::use_one_arena();
    let config = config::load(arguments.config.as_deref(), arguments.data_dir)?;
    crate::logging::init(&config.log);
    runtime()?.block_on(node::run(config, Environment::default()))
}

fn run_store(arguments: store::Arguments) -> anyhow::Result<()> {
    crate::logging::init(&config::Log::default());
    runtime()?.block_on(store::run(arguments))
}

fn ask(work: impl Future<Output = Result<(), ctl::Failure>>) -> u8 {
    let runtime = match runtime() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&error),
    };
    match runtime.block_on(work) {
        Ok(()) => 0,
        Err(failure) => {
            complain(&failure);
            failure.code()
        }
    }
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().enable_all().build().context("failed to start the runtime")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verbs_and_options_fit_together() {
        Cli::command().debug_assert();
    }
}
