//! The embedded ClickHouse process, run by the hidden `store-engine` subcommand.
//!
//! It serves ClickHouse from a shared library until its standard input closes. The node holds the other end
//! of that pipe, so the engine always exits when its node stops or dies. The node's supervisor writes the
//! configuration, chooses ports, users and limits, and restarts the engine after a crash.

mod console;
mod failed_writes;
mod front;
mod library;
mod network;
pub mod opening;
pub mod sandbox;

use std::{
    fs::{File, TryLockError},
    io::Read,
    os::fd::{AsFd as _, AsRawFd as _},
    path::PathBuf,
    time::Duration,
};

use anyhow::Context;
use tokio::sync::watch;

/// Exit code if another engine is using the directory. That engine may be about to exit, so the supervisor
/// retries.
pub const DIRECTORY_IN_USE: u8 = 75;

/// Time for the engine to close its tables after the node exits, before the process is aborted. The data is
/// safe either way.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments from the supervisor, which has written `config.xml` and `users.xml` to the data directory.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Path to libchdb.so
    #[arg(long)]
    pub library: PathBuf,
    /// Directory for the configuration, lock file and tables.
    #[arg(long)]
    pub data: PathBuf,
    #[arg(long)]
    pub http_port: u16,
    /// Port for queries from other servers.
    #[arg(long, requires = "url")]
    pub native_port: Option<u16>,
    /// The URL that identifies this server.
    #[arg(long, requires = "tunnel_port")]
    pub url: Option<String>,
    /// The loopback port that leads to other servers.
    #[arg(long, requires = "url")]
    pub tunnel_port: Option<u16>,
    /// The directory that backups are written to.
    #[arg(long)]
    pub backup_directory: Option<PathBuf>,
    /// The loopback port that leads to the bucket for backups.
    #[arg(long)]
    pub backup_port: Option<u16>,
}

/// Runs the engine until standard input closes. Returns the exit code.
pub fn run(arguments: Arguments) -> anyhow::Result<u8> {
    let Arguments { library, data, http_port, native_port, url, tunnel_port, backup_directory, backup_port } =
        arguments;
    let lock_path = data.join("engine.lock");
    let lock = File::create(&lock_path).with_context(|| format!("failed to open {}", lock_path.display()))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(DIRECTORY_IN_USE),
        Err(TryLockError::Error(error)) => {
            return Err(error).with_context(|| format!("failed to lock {}", lock_path.display()));
        }
    }
    let lifeline = std::io::stdin().as_fd().try_clone_to_owned().context("failed to read standard input")?;
    // The engine waits for EOF on that pipe itself. This thread also waits, and aborts the process if the
    // engine hangs.
    let watched = File::from(lifeline.try_clone().context("failed to read standard input")?);
    let (until_stop, running) = watch::channel(());
    std::thread::Builder::new()
        .name("lifeline".to_owned())
        .spawn(|| exit_with_node(watched, until_stop))
        .context("failed to spawn the watchdog thread")?;
    let start = data.join("start.sql");
    // HTTP comes last, because it signals that the engine is ready.
    let native = if native_port.is_some() { "SYSTEM START LISTEN TCP; " } else { "" };
    std::fs::write(&start, format!("{native}SYSTEM START LISTEN HTTP"))
        .and_then(|()| std::fs::create_dir_all(data.join("log")))
        .with_context(|| format!("failed to write to {}", data.display()))?;
    let mut engine_arguments = vec![
        "metaflow-engine".to_owned(),
        // Set here, because the engine's default would override the configuration file.
        "--log-level=warning".to_owned(),
        format!("--config-file={}", data.join("config.xml").display()),
        format!("--path={}", data.join("data").display()),
        "--listen_host=127.0.0.1".to_owned(),
        format!("--http_port={http_port}"),
    ];
    engine_arguments.extend(native_port.map(|port| format!("--tcp_port={port}")));
    // The engine serves while it waits for the end of the second file.
    let pipe = format!("/proc/self/fd/{}", lifeline.as_raw_fd());
    engine_arguments.extend(["--queries-file".to_owned(), start.to_string_lossy().into_owned(), pipe]);
    engine_arguments.extend(console::attach().context("failed to open a pseudoterminal (/dev/ptmx)")?);
    failed_writes::enable();
    let library = library::load(&library)?;
    front::start(&data, http_port, native_port, running)
        .with_context(|| format!("failed to listen on port {http_port}"))?;
    let ports: Vec<u16> = native_port.into_iter().chain([http_port]).collect();
    if let Some((url, tunnel_port)) = url.zip(tunnel_port) {
        network::restrict(&url, tunnel_port, &[&ports, backup_port.as_slice()].concat());
    }
    if sandbox::is_supported() {
        let connect: Vec<u16> = tunnel_port.into_iter().chain(backup_port).collect();
        sandbox::enter(&data, backup_directory.as_deref(), &ports, &connect)
            .context("failed to sandbox the engine")?;
    }
    library::serve(library, &engine_arguments)?;
    drop(lock);
    Ok(0)
}

fn exit_with_node(mut lifeline: File, until_stop: watch::Sender<()>) {
    let mut byte = [0];
    // The node never writes anything, so this loop ends when the node exits.
    while lifeline.read(&mut byte).is_ok_and(|length| length > 0) {}
    drop(until_stop);
    let (_never, closed) = std::sync::mpsc::sync_channel::<()>(0);
    if closed.recv_timeout(SHUTDOWN_TIMEOUT).is_err() {
        std::process::abort();
    }
}
