//! The command line: subcommands, options and exit codes.
//!
//! * 0: success
//! * 1: invalid usage or configuration
//! * 2: the node is unreachable
//! * 3: the node responded, but something is missing, unhealthy or incomplete
//! * 4: refused as unsafe

mod allocator;
mod backup;
mod join;
mod manual;
pub(crate) mod store;

use std::{path::PathBuf, process::ExitCode};

use anyhow::Context as _;
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use metaflow_cli::{Client, ClientCommand, ConnectionOptions, Failure, USAGE, print, print_error};
use metaflow_engine::process;
use metaflow_join::renewal::keep_renewed;

use crate::{auth::tokens, config, server};

/// Observability for everything that runs on your hosts.
#[derive(Debug, Parser)]
#[command(name = "metaflow", version, arg_required_else_help = true)]
pub struct Cli {
    #[command(subcommand)]
    action: CliCommand,
}

impl Cli {
    /// Checks a command line without running it. Asking for help or the version is valid.
    pub fn check(words: &[String]) -> Result<(), String> {
        match Self::try_parse_from(words) {
            Err(error) if error.use_stderr() => Err(error.to_string()),
            _ => Ok(()),
        }
    }
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Run a node, which ingests rows from agents, stores them and serves queries.
    Node(NodeArguments),
    /// Start a cluster with this machine as its first node, and print the commands that join others.
    Init(join::Init),
    /// Join this machine to a cluster. Agents use `metaflow-agent join`.
    #[command(subcommand)]
    Join(join::Command),
    #[command(flatten)]
    Client(ClientCommand),
    /// Administer a cluster: members, agents, tags, tokens and certificates.
    Ctl(CtlArguments),
    /// Run the ClickHouse server of a cluster, or of one of its regions.
    Store(store::Arguments),
    /// Print a shell completion script.
    Completion(manual::Completion),
    /// Print the man page, or write one page per subcommand.
    Man(manual::Man),
    /// Run embedded ClickHouse. The node starts and supervises this process.
    #[command(hide = true)]
    StoreEngine(process::Arguments),
}

#[derive(Debug, Args)]
struct CtlArguments {
    #[command(flatten)]
    access: ConnectionOptions,
    #[command(subcommand)]
    action: CtlCommand,
}

#[derive(Debug, Subcommand)]
enum CtlCommand {
    #[command(flatten)]
    Client(metaflow_cli::CtlCommand),
    /// Back up the settings and the store of a region, to the store's backup location.
    Backup(backup::Backup),
    /// Restore a backup into an empty store, on a node that is not running. An intact WAL is kept.
    Restore(backup::Restore),
}

#[derive(Debug, Args)]
struct NodeArguments {
    /// Configuration file (TOML). If omitted, all settings have their defaults.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory for the node's state. Overrides the configuration file.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Validate the configuration and the files that it names, and exit.
    #[arg(long)]
    check_config: bool,
}

/// The subcommand of `ctl` that was given without it, if that is the error.
pub fn misplaced_subcommand(error: &clap::Error) -> Option<String> {
    let name = error.get(clap::error::ContextKind::InvalidSubcommand)?.to_string();
    let is_unknown = error.kind() == clap::error::ErrorKind::InvalidSubcommand;
    (is_unknown && Cli::command().find_subcommand("ctl")?.find_subcommand(&name).is_some()).then_some(name)
}

/// Runs the subcommand and returns its exit code.
pub fn run(cli: Cli) -> ExitCode {
    let result = match cli.action {
        CliCommand::Node(arguments) => run_node(arguments),
        CliCommand::Init(arguments) => join::init(&arguments).and_then(|text| Ok(print(&text)?)),
        CliCommand::Join(command) => runtime().and_then(|it| Ok(print(&it.block_on(join::run(command))?)?)),
        CliCommand::Ctl(arguments) => return ExitCode::from(run_client(run_ctl(arguments))),
        CliCommand::Client(command) => return ExitCode::from(run_client(command.run())),
        CliCommand::Store(arguments) => run_store(arguments),
        CliCommand::Completion(arguments) => manual::completion(&arguments, Cli::command()),
        CliCommand::Man(arguments) => manual::man(&arguments, Cli::command()),
        CliCommand::StoreEngine(arguments) => {
            return ExitCode::from(process::run(arguments).unwrap_or_else(|error| fail(&error)));
        }
    };
    ExitCode::from(result.map_or_else(|error| fail(&error), |()| 0))
}

fn fail(error: &anyhow::Error) -> u8 {
    print_error(&format_args!("{error:#}"));
    USAGE
}

fn run_node(arguments: NodeArguments) -> anyhow::Result<()> {
    allocator::use_one_arena();
    let config = config::load(arguments.config.as_deref(), arguments.data_dir)?;
    crate::monitoring::logging::init(&config.logging);
    if arguments.check_config {
        let checked = runtime()?.block_on(server::check_files(&config));
        checked.with_context(|| config::invalid(arguments.config.as_deref()))?;
        return Ok(print("the configuration is valid\n")?);
    }
    let runtime = runtime()?;
    let own_key = config.join.ca_key.clone().map(|key| (key, config.join.certificate_lifetime));
    runtime.spawn(keep_renewed(config.tls.certificate.clone(), own_key));
    runtime.block_on(server::run(config))
}

fn run_store(arguments: store::Arguments) -> anyhow::Result<()> {
    crate::monitoring::logging::init(&config::Logging::default());
    runtime()?.block_on(store::run(arguments))
}

async fn run_ctl(CtlArguments { access, action }: CtlArguments) -> Result<(), Failure> {
    match action {
        CtlCommand::Client(action) => metaflow_cli::run(&access, action, tokens::create).await,
        CtlCommand::Backup(arguments) => backup::backup(&Client::new(&access)?, arguments).await,
        CtlCommand::Restore(arguments) => backup::restore(arguments).await,
    }
}

fn run_client(work: impl Future<Output = Result<(), Failure>>) -> u8 {
    let runtime = match runtime() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&error),
    };
    match runtime.block_on(work) {
        Ok(()) => 0,
        Err(failure) => {
            print_error(&failure);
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
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }
}
