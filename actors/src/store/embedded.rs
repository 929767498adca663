//! The embedded engine: a child process that serves ClickHouse on the loopback interface, and the task that
//! keeps it running.
//!
//! The child ends when its standard input closes, so it never outlives this process. Each start has a new
//! port, unless [`Config::port`] says otherwise; the passwords stay in the engine's folder. Leaves out: what
//! is asked of the engine (`store::Store`) and the library call itself (node's `store-engine` verb).

mod config;
mod port;
mod start;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{
    process::{Child, ChildStdin},
    sync::{oneshot, watch},
    task::JoinHandle,
    time::Instant,
};

use super::{Error, Servers};

pub use config::{Limits, QUERY_USER, USER};
use port::Port;
use start::Started;

/// Version whose library the default path names.
pub const ENGINE_VERSION: &str = "26.7.3-stable.1";

/// A crashed engine starts again after this long, doubled for each crash that follows soon.
const RESTART_AFTER: Duration = Duration::from_millis(100);
const RESTART_AFTER_MAX: Duration = Duration::from_secs(5);
/// An engine that ran this long did not crash at its start: the next wait is short again.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// The engine closes its tables in about a second; one that takes longer is killed, which costs no data.
const STOP_WITHIN: Duration = Duration::from_secs(15);

/// How the engine is run.
#[derive(Debug, Clone)]
pub struct Config {
    /// The program that has the verb, normally this one.
    pub executable: PathBuf,
    /// libchdb.so; [`find_library`] finds it.
    pub library: PathBuf,
    /// Folder of its configuration, log and tables.
    pub folder: PathBuf,
    pub limits: Limits,
    /// Where it speaks HTTP on loopback; none: a free port at each start.
    pub port: Option<u16>,
    /// From the start of the process to its first answer, including the wait for a previous engine that is
    /// ending.
    pub ready_within: Duration,
}

impl Config {
    pub fn new(executable: PathBuf, library: PathBuf, folder: PathBuf) -> Self {
        Self {
            executable,
            library,
            folder,
            limits: Limits::default(),
            port: None,
            ready_within: Duration::from_secs(60),
        }
    }
}

/// A running engine. Dropping it ends the engine too, without waiting for it.
#[derive(Debug)]
pub struct Engine {
    servers: watch::Receiver<Servers>,
    process: watch::Receiver<Option<u32>>,
    stop: Option<oneshot::Sender<()>>,
    supervisor: JoinHandle<()>,
}

impl Engine {
    /// Starts the engine and waits until it answers.
    pub async fn start(config: Config) -> Result<Self, Error> {
        let folder = &config.folder;
        std::fs::create_dir_all(folder)
            .map_err(|error| Error::Setup(format!("failed to create {}: {error}", folder.display())))?;
        let passwords = Passwords {
            writer: start::password(&password_file(folder))?,
            reader: start::password(&query_password_file(folder))?,
        };
        let port = Port::reserve(config.port)?;
        let Started { child, lifeline, servers } = start::start(&config, &passwords, &port).await?;
        let (servers_sender, servers) = watch::channel(servers);
        let (process_sender, process) = watch::channel(child.id());
        let (stop, stopped) = oneshot::channel();
        let supervisor =
            Supervisor { config, passwords, port, servers: servers_sender, process: process_sender };
        let supervisor = tokio::spawn(supervisor.run(child, lifeline, stopped));
        Ok(Self { servers, process, stop: Some(stop), supervisor })
    }

    /// Where the engine listens; changes when it starts again.
    pub fn servers(&self) -> watch::Receiver<Servers> {
        self.servers.clone()
    }

    /// The process now; none while it is between two starts.
    pub fn process(&self) -> watch::Receiver<Option<u32>> {
        self.process.clone()
    }

    /// Ends the engine: it finishes what runs, closes its tables, or is killed after a while.
    pub async fn stop(mut self) {
        if let Some(stop) = self.stop.take()
            && stop.send(()).is_ok()
            && let Err(error) = self.supervisor.await
        {
            tracing::error!(%error, "the engine's supervisor failed");
        }
    }
}

/// The file that holds the engine's password alone, as `store.password_file` of a node reads it.
pub fn password_file(folder: &Path) -> PathBuf {
    folder.join("password")
}

/// The same for the read-only user, as `store.query_password_file` reads it.
pub fn query_password_file(folder: &Path) -> PathBuf {
    folder.join("query-password")
}

/// Passwords of [`USER`] and [`QUERY_USER`].
struct Passwords {
    writer: String,
    reader: String,
}

struct Supervisor {
    config: Config,
    passwords: Passwords,
    /// The port that `servers` names.
    port: Port,
    servers: watch::Sender<Servers>,
    process: watch::Sender<Option<u32>>,
}

impl Supervisor {
    /// Starts the engine again and publishes its address. The old port stays reserved until then.
    async fn restart(&mut self) -> Result<(Child, Option<ChildStdin>), Error> {
        let new_port = self.config.port.is_none().then(|| Port::reserve(None)).transpose()?;
        let port = new_port.as_ref().unwrap_or(&self.port);
        let Started { child, lifeline, servers } = start::start(&self.config, &self.passwords, port).await?;
        // First the name of the run: nobody may reach it under the old one.
        self.process.send_replace(child.id());
        self.servers.send_replace(servers);
        if let Some(port) = new_port {
            self.port = port;
        }
        Ok((child, lifeline))
    }

    async fn run(
        mut self,
        mut child: Child,
        mut lifeline: Option<ChildStdin>,
        mut stopped: oneshot::Receiver<()>,
    ) {
        let mut wait = RESTART_AFTER;
        loop {
            let started_at = Instant::now();
            tokio::select! {
                _ = &mut stopped => return stop(child, lifeline).await,
                status = child.wait() => {
                    let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
                    let log = start::log_path(&self.config.folder);
                    tracing::error!(status, log = %log.display(), "the engine ended, starting it again");
                }
            }
            self.process.send_replace(None);
            if started_at.elapsed() > STABLE_AFTER {
                wait = RESTART_AFTER;
            }
            (child, lifeline) = loop {
                tokio::select! {
                    _ = &mut stopped => return,
                    () = tokio::time::sleep(wait) => {}
                }
                wait = (wait * 2).min(RESTART_AFTER_MAX);
                tokio::select! {
                    _ = &mut stopped => return,
                    started = self.restart() => match started {
                        Ok(started) => break started,
                        Err(error) => tracing::error!(error = %format!("{error:#}"), "the engine does not \
                            start"),
                    }
                }
            };
        }
    }
}

async fn stop(mut child: Child, lifeline: Option<ChildStdin>) {
    drop(lifeline);
    match tokio::time::timeout(STOP_WITHIN, child.wait()).await {
        Ok(Ok(status)) => tracing::info!(%status, "the engine stopped"),
        Ok(Err(error)) => tracing::error!(%error, "failed to wait for the engine"),
        Err(_) => {
            tracing::warn!("the engine did not stop in time and is killed");
            if let Err(error) = child.kill().await {
                tracing::error!(%error, "failed to kill the engine");
            }
        }
    }
}

/// The engine's library: the configured path, else the first that exists of `METAFLOW_ENGINE`, the program's
/// folder and the user's cache.
pub fn find_library(configured: Option<&Path>) -> Result<PathBuf, Error> {
    let missing = |path: &Path| {
        Error::Setup(format!(
            "the embedded engine's library is not at {}: get it with ./dev engine, or configure ClickHouse \
             servers as the store",
            path.display()
        ))
    };
    let named = configured
        .map(Path::to_owned)
        .or_else(|| std::env::var_os("METAFLOW_ENGINE").filter(|path| !path.is_empty()).map(PathBuf::from));
    if let Some(path) = named {
        return if path.is_file() { Ok(path) } else { Err(missing(&path)) };
    }
    let beside =
        std::env::current_exe().ok().and_then(|path| path.parent().map(|folder| folder.join("libchdb.so")));
    let cache = std::env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache")))
        .unwrap_or_default()
        .join("metaflow/engine")
        .join(ENGINE_VERSION)
        .join("libchdb.so");
    beside
        .filter(|path| path.is_file())
        .or_else(|| Some(cache.clone()).filter(|path| path.is_file()))
        .ok_or_else(|| missing(&cache))
}
