//! Embedded ClickHouse (the engine): a child process that listens on loopback, and the task that supervises
//! it.
//!
//! The child exits when its standard input closes, so it never outlives this process. Each start uses a new
//! port; the passwords persist in the engine's directory.

mod config;
mod damage;
mod port;
mod start;

use std::{
    fs::Permissions,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use tokio::{
    process::{Child, ChildStdin},
    sync::{oneshot, watch},
    task::JoinHandle,
    time::Instant,
};

use crate::{Error, Servers};
pub use config::{Limits, QUERIES_MAX, QUERY_USER, USER};
use port::Ports;
use start::Started;

/// The library version in the default path.
pub const ENGINE_VERSION: &str = "26.7.3-stable.1";

const RESTART_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(100))
    .with_max_delay(Duration::from_secs(5))
    .without_max_times();
/// The restart backoff resets once the engine has run for this long.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// The engine closes its tables in about a second. After this timeout it is killed, which loses no data.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Configuration of the embedded engine.
#[derive(Debug, Clone)]
pub struct Config {
    /// The executable with the `store-engine` subcommand, normally the current one.
    pub executable: PathBuf,
    /// Path to libchdb.so; see [`find_library`].
    pub library: PathBuf,
    /// Directory for its configuration, log file and tables.
    pub dir: PathBuf,
    pub limits: Limits,
    /// The operator's file with the passwords of [`USER`], one per line. If `None`, one is generated.
    pub password_file: Option<PathBuf>,
    /// The same for [`QUERY_USER`].
    pub query_password_file: Option<PathBuf>,
    pub peering: Option<Peering>,
    pub backups: Option<Backups>,
    /// Timeout from process start to the first response, including waiting for a previous engine to exit.
    /// It is renewed while the engine works.
    pub startup_timeout: Duration,
}

/// Lets the engine query other store servers, and be queried by them.
#[derive(Debug, Clone)]
pub struct Peering {
    /// The URL that identifies this server.
    pub url: String,
    /// The loopback port that leads to the others; see [`placeholder`](crate::regions::placeholder).
    pub tunnel_port: u16,
}

/// Where ClickHouse's `BACKUP` may write.
#[derive(Debug, Clone)]
pub enum Backups {
    /// An absolute path.
    Directory(PathBuf),
    /// S3, through a proxy on loopback that has the real credentials.
    Bucket {
        port: u16,
        /// The bucket and the prefix of all keys, as `BUCKET/` or `BUCKET/PREFIX/`.
        path: String,
        /// The access key ID that the proxy requires.
        key: String,
    },
}

impl Config {
    pub fn new(executable: PathBuf, library: PathBuf, dir: PathBuf) -> Self {
        Self {
            executable,
            library,
            dir,
            limits: Limits::default(),
            password_file: None,
            query_password_file: None,
            peering: None,
            backups: None,
            startup_timeout: Duration::from_secs(60),
        }
    }
}

/// A running engine. Dropping this stops the engine without waiting for it.
#[derive(Debug)]
pub struct Engine {
    servers: watch::Receiver<Servers>,
    process: watch::Receiver<Option<u32>>,
    stop: Option<oneshot::Sender<()>>,
    supervisor: JoinHandle<()>,
}

impl Engine {
    /// Starts the engine and waits until it responds.
    pub async fn start(config: Config) -> Result<Self, Error> {
        let dir = &config.dir;
        // Private, or any user could hold the lock file and keep the engine from starting.
        std::fs::create_dir_all(dir)
            .and_then(|()| std::fs::set_permissions(dir, Permissions::from_mode(0o700)))
            .map_err(|error| Error(format!("failed to create {}: {error}", dir.display())))?;
        let passwords = Passwords {
            writer: start::passwords(&password_file(dir), config.password_file.as_deref())?,
            reader: start::passwords(&query_password_file(dir), config.query_password_file.as_deref())?,
        };
        let ports = Ports::reserve(&config)?;
        let Started { child, lifeline, servers } = start::start(&config, &passwords, &ports).await?;
        let (servers_sender, servers) = watch::channel(servers);
        let (process_sender, process) = watch::channel(child.id());
        let (stop, stopped) = oneshot::channel();
        let supervisor =
            Supervisor { config, passwords, ports, servers: servers_sender, process: process_sender };
        let supervisor = tokio::spawn(supervisor.run(child, lifeline, stopped));
        Ok(Self { servers, process, stop: Some(stop), supervisor })
    }

    /// The engine's address, which changes when it restarts.
    pub fn servers(&self) -> watch::Receiver<Servers> {
        self.servers.clone()
    }

    /// The engine's current PID; `None` between restarts.
    pub fn process(&self) -> watch::Receiver<Option<u32>> {
        self.process.clone()
    }

    /// Stops the engine. It finishes running queries and closes its tables, or is killed after a timeout.
    pub async fn stop(mut self) {
        if let Some(stop) = self.stop.take()
            && stop.send(()).is_ok()
            && let Err(error) = self.supervisor.await
        {
            tracing::error!(%error, "the engine's supervisor failed");
        }
    }
}

/// The file that contains only the engine's password, suitable for a node's `store.password_file`.
pub fn password_file(dir: &Path) -> PathBuf {
    dir.join("password")
}

/// The read-only user's password file, suitable for `store.query_password_file`.
pub fn query_password_file(dir: &Path) -> PathBuf {
    dir.join("query-password")
}

/// Passwords of [`USER`] and [`QUERY_USER`]. Each has at least one. All are accepted, and the first is sent.
struct Passwords {
    writer: Vec<String>,
    reader: Vec<String>,
}

struct Supervisor {
    config: Config,
    passwords: Passwords,
    /// The running engine's ports.
    ports: Ports,
    servers: watch::Sender<Servers>,
    process: watch::Sender<Option<u32>>,
}

impl Supervisor {
    /// Starts the engine again and publishes its address. The old ports stay reserved until then.
    async fn restart(&mut self) -> Result<(Child, Option<ChildStdin>), Error> {
        let ports = Ports::reserve(&self.config)?;
        let Started { child, lifeline, servers } =
            start::start(&self.config, &self.passwords, &ports).await?;
        // Publish the run ID first, so that no client reaches the new engine under the old ID.
        self.process.send_replace(child.id());
        self.servers.send_replace(servers);
        self.ports = ports;
        Ok((child, lifeline))
    }

    async fn run(
        mut self,
        mut child: Child,
        mut lifeline: Option<ChildStdin>,
        mut stopped: oneshot::Receiver<()>,
    ) {
        let mut backoff = RESTART_BACKOFF.build();
        loop {
            let started_at = Instant::now();
            tokio::select! {
                _ = &mut stopped => return stop(child, lifeline).await,
                status = child.wait() => {
                    let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
                    let log = start::log_path(&self.config.dir);
                    tracing::error!(status, log = %log.display(), "embedded engine exited, restarting");
                }
            }
            self.process.send_replace(None);
            if started_at.elapsed() > STABLE_AFTER {
                backoff = RESTART_BACKOFF.build();
            }
            (child, lifeline) = loop {
                tokio::select! {
                    _ = &mut stopped => return,
                    () = tokio::time::sleep(backoff.next().expect("the attempts are unlimited")) => {}
                }
                tokio::select! {
                    _ = &mut stopped => return,
                    started = self.restart() => match started {
                        Ok(started) => break started,
                        Err(error) => {
                            let error = format!("{error:#}");
                            tracing::error!(%error, "failed to start the embedded engine");
                        }
                    }
                }
            };
        }
    }
}

async fn stop(mut child: Child, lifeline: Option<ChildStdin>) {
    drop(lifeline);
    match tokio::time::timeout(STOP_TIMEOUT, child.wait()).await {
        // The code says nothing: with a terminal, the engine exits with 1 when it is asked to stop.
        Ok(Ok(status)) if status.code().is_some() => tracing::info!("the engine stopped"),
        Ok(Ok(status)) => tracing::warn!(%status, "the engine stopped abnormally"),
        Ok(Err(error)) => tracing::error!(%error, "failed to wait for the engine"),
        Err(_) => {
            tracing::warn!("the engine did not stop in time, killing it");
            if let Err(error) = child.kill().await {
                tracing::error!(%error, "failed to kill the engine");
            }
        }
    }
}

/// Locates the engine's library: the configured path, else `METAFLOW_ENGINE`, else the executable's
/// directory, else the user's cache.
pub fn find_library(configured: Option<&Path>) -> Result<PathBuf, Error> {
    let missing = |path: &Path| {
        Error(format!(
            "the embedded engine's library was not found at {}: in a clone of MetaFlow's repository, run \
             ./dev install for a complete node, or ./dev engine for the library alone; or configure \
             ClickHouse servers as the store",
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
        std::env::current_exe().ok().and_then(|path| path.parent().map(|dir| dir.join("libchdb.so")));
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
