//! The agent binary: parses the command line, sets up logging and handles shutdown signals.

use std::{io::Write as _, net::IpAddr, path::PathBuf, process::ExitCode, time::Duration};

use anyhow::Context as _;
use clap::{Args, Parser, Subcommand, ValueEnum};
use metaflow_agent::config::{Config, LogFormat, Logging};
use metaflow_agent::delivery::spool::prepare_data_dir;
use metaflow_agent::runtime::{self, Follow, Replay, Status, capabilities, heap, scheduling};
use metaflow_agent::watchdog::Watchdog;
use metaflow_terminal as terminal;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

/// Observes the requests and flows of this host and sends them to a node.
#[derive(Debug, Parser)]
#[command(name = "metaflow-agent", version)]
struct Cli {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Args)]
struct Options {
    /// Configuration file (TOML)
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Node to send data to; can be repeated, in order of preference
    #[arg(long, global = true, value_name = "HOST:PORT")]
    server: Vec<String>,
    /// Spool directory
    #[arg(long, global = true, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Machine ID of this agent; defaults to the host's
    #[arg(long, global = true, value_name = "ID")]
    machine_id: Option<String>,
    /// Print a JSON summary on exit
    #[arg(long, global = true)]
    status_json: bool,
    /// Validate the configuration and the files that it names, and exit
    #[arg(long)]
    check_config: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Capture the traffic of this host (the default)
    Run,
    /// Join a cluster: get a certificate and the addresses of its nodes
    Join(JoinOptions),
    /// Replay capture files and exit once all data is stored
    Replay(ReplayOptions),
    /// Follow another host's live capture (pcap or pcapng) on standard input
    Follow {
        /// Name of the host that the packets are captured on
        #[arg(long, value_name = "NAME")]
        host_name: String,
        /// IP address of that host; can be repeated
        #[arg(long, value_name = "IP", required = true)]
        address: Vec<IpAddr>,
    },
    /// Show which features work on this host
    Capabilities,
    /// List the resources found by Kubernetes and other discovery providers, as JSON lines
    Discovery {
        /// Keep running and print changes
        #[arg(long, short)]
        follow: bool,
    },
}

#[derive(Debug, Args)]
struct JoinOptions {
    /// Address of a node that has the CA's key
    #[arg(value_name = "NODE")]
    address: String,
    /// The join token; prefer the environment variable, because other users can see arguments
    #[arg(long, env = "METAFLOW_JOIN_TOKEN", hide_env_values = true)]
    token: String,
    /// Region of this host; by default that of the node
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Where to write agent.toml; with the default, the packaged service is also started
    #[arg(long, value_name = "DIR", default_value = metaflow_join::files::DEFAULT_DIRECTORY)]
    directory: PathBuf,
}

#[derive(Debug, Args)]
struct ReplayOptions {
    /// Capture files (pcap or pcapng)
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Number of times to replay the files
    #[arg(long = "loop", value_name = "N", default_value_t = 1)]
    times: u32,
    /// Speed as a multiple of the original; by default as fast as possible
    #[arg(long, value_name = "X")]
    pace: Option<f64>,
    /// Row timestamps: keep the originals, or shift them to the present
    #[arg(long, value_enum, default_value_t = ReplayTimestamps::Original)]
    at: ReplayTimestamps,
    /// Fail if nothing is stored for this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u64,
    /// WebAssembly plugin to load; can be repeated
    #[arg(long, value_name = "FILE")]
    plugin: Vec<PathBuf>,
    /// Print the requests as JSON lines instead of sending them to a node
    #[arg(long)]
    print: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ReplayTimestamps {
    Original,
    Now,
}

fn main() -> ExitCode {
    heap::tune_allocator();
    scheduling::use_batch_policy();
    // Everything that the agent writes is private to its user.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    let cli = Cli::parse();
    match start(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            terminal::eprintln(&format_args!("metaflow-agent: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn start(cli: Cli) -> anyhow::Result<()> {
    let Cli { options, command } = cli;
    if let Some(Command::Join(JoinOptions { address, token, region, directory })) = &command {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let text =
            runtime.block_on(metaflow_join::agent::join(address, token, region.as_deref(), directory))?;
        return Ok(write!(terminal::Stdout, "{text}")?);
    }
    let mut config = match &options.config {
        Some(path) => Config::load(path)?,
        None => Config::default(),
    };
    if !options.server.is_empty() {
        config.servers.clone_from(&options.server);
    }
    if let (Some(directory), None | Some(Command::Run)) = (&options.data_dir, &command) {
        config.data_dir.clone_from(directory);
    }
    config.check()?;
    if options.check_config {
        let file = options.config.map(|path| format!(" {}", path.display())).unwrap_or_default();
        check_config(&config).with_context(|| format!("invalid configuration{file}"))?;
        return Ok(writeln!(terminal::Stdout, "the configuration is valid")?);
    }
    if let Some(Command::Capabilities) = command {
        return capabilities::print(&mut terminal::Stdout, &config);
    }
    init_logging(&config.logging)?;
    metaflow_protocols::Registry::configured(&config.protocols)?.install()?;
    let data_dir = matches!(command, None | Some(Command::Run)).then(|| config.data_dir.clone());
    if let Some(path) = &data_dir {
        prepare_data_dir(path).with_context(|| format!("cannot use data_dir {}", path.display()))?;
    }
    let watchdog = Watchdog::start(data_dir).context("failed to start the watchdog")?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("network")
        .enable_all()
        .build()
        .context("failed to start the network threads")?;
    let result = runtime.block_on(serve(config, options, command, watchdog.stop_token()));
    watchdog.finish();
    result
}

/// Fails if startup or connecting would fail on a setting or a file. Needs no privileges.
fn check_config(config: &Config) -> anyhow::Result<()> {
    init_logging(&config.logging)?;
    metaflow_protocols::Registry::configured(&config.protocols)?.install()?;
    runtime::check_files(config)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(metaflow_discovery::check_files(&config.discovery))
}

async fn serve(
    mut config: Config,
    options: Options,
    command: Option<Command>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let stopping = stop.clone().cancelled_owned();
    tokio::spawn(async {
        stopping.await;
        tracing::info!("stopping");
    });
    tokio::spawn(metaflow_join::renewal::keep_renewed(config.tls.certificate.clone(), None));
    let (status, result) = match command {
        Some(Command::Replay(replay)) => {
            let ReplayOptions { files, times, pace, at, timeout, plugin, print } = replay;
            config.plugins.files.extend(plugin);
            let replay = Replay {
                files,
                times,
                pace,
                at_now: matches!(at, ReplayTimestamps::Now),
                timeout: Duration::from_secs(timeout),
                data_dir: options.data_dir,
                machine_id: options.machine_id,
            };
            if print {
                return runtime::print_requests(&config, &replay, &mut terminal::Stdout);
            }
            runtime::replay(config, replay, stop).await?
        }
        Some(Command::Follow { host_name, address }) => {
            let (data_dir, machine_id) = (options.data_dir, options.machine_id);
            runtime::follow(config, Follow { host_name, addresses: address, data_dir, machine_id }, stop)
                .await?
        }
        Some(Command::Discovery { follow }) => {
            let mut out = terminal::Stdout;
            return tokio::select! {
                printed = metaflow_discovery::print(&mut out, &config.discovery, follow) => printed,
                () = stop.cancelled() => Ok(()),
            };
        }
        _ => {
            if let Some(machine_id) = options.machine_id {
                config.machine_id = machine_id;
            }
            (Box::pin(runtime::run(config, stop)).await?, Ok(()))
        }
    };
    report(&status, options.status_json)?;
    result
}

fn report(status: &Status, as_json: bool) -> anyhow::Result<()> {
    if as_json {
        writeln!(terminal::Stdout, "{}", status.to_json()?).context("failed to print the status")?;
    } else {
        tracing::info!(
            packets = status.packets,
            kernel_drops = status.kernel_drops,
            flows = status.flows,
            sessions = status.sessions,
            batches_encoded = status.batches_encoded,
            batches_committed = status.batches_committed,
            batches_pending = status.batches_pending,
            rows_lost = status.losses.total(),
            "end"
        );
    }
    Ok(())
}

fn init_logging(logging: &Logging) -> anyhow::Result<()> {
    let filter = match std::env::var("RUST_LOG") {
        Ok(filter) => EnvFilter::try_new(filter).context("RUST_LOG is not a valid log filter")?,
        Err(_) => EnvFilter::try_new(&logging.filter).context("logging.filter is not a valid log filter")?,
    };
    let builder =
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| terminal::Log).with_ansi(false);
    let result = match logging.format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
    result.map_err(|error| anyhow::anyhow!("failed to start logging: {error}"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;
    use metaflow_testkit::reference;

    #[test]
    fn command_reference_is_current() {
        let page = reference::commands::render(super::Cli::command(), "");
        reference::check("reference/metaflow-agent.md", &page);
    }
}
