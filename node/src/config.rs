//! The node's configuration: its settings, their defaults, and the check of their values.
//!
//! `deploy/node.toml` shows every setting with its default. Unknown settings and unsafe values are refused
//! before anything starts, with an error that names them.

mod cluster;
mod memory;
mod size;
#[cfg(test)]
mod tests;
mod tls;

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    num::NonZeroUsize,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;

pub use cluster::Cluster;
pub use memory::Memory;
pub use size::Size;
pub use tls::Tls;
pub(crate) use tls::{is_local, store as store_tls};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// A node's settings.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Number of the node, 1 to 1023. It must never have belonged to another node of the cluster, because all
    /// ids that this node creates begin with it.
    pub node_id: u16,
    /// Folder for everything that must survive a restart. Only one node may use it at a time.
    pub data_dir: PathBuf,
    /// How long a stop may take to store the accepted rows. What is left after that waits in the write-ahead
    /// log.
    #[serde(with = "humantime_serde")]
    pub stop_within: Duration,
    /// Allows sockets beyond loopback to be unencrypted and open to everybody.
    pub insecure: bool,
    pub log: Log,
    pub tls: Tls,
    pub cluster: Cluster,
    pub grpc: Grpc,
    pub http: Http,
    pub query: Query,
    pub memory: Memory,
    pub ingest: Ingest,
    pub wal: Wal,
    pub store: Store,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Log {
    pub format: LogFormat,
    pub level: LogLevel,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

/// The socket for agents.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Grpc {
    pub listen: SocketAddr,
    /// Largest number of connections. Each agent needs one.
    pub connections_max: NonZeroUsize,
}

/// The socket for people, dashboards and probes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Http {
    pub listen: SocketAddr,
    /// Who may ask, and which agents may send rows; without it everybody who can connect.
    pub tokens_file: Option<PathBuf>,
    /// What a reverse proxy or DNS calls this node. Other names are refused, so that no web page can use the
    /// node by a name of its own.
    pub names: Vec<String>,
    /// Connections at one time. At the limit, a new connection replaces the one that was idle longest.
    pub connections_max: NonZeroUsize,
}

/// Limits of queries.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Query {
    /// Largest number of queries that run at the same time.
    pub running_max: NonZeroUsize,
    /// Largest number of waiting queries. Further ones are refused with status 503.
    pub waiting_max: usize,
    /// Longest duration of a query.
    #[serde(with = "humantime_serde")]
    pub timeout: Duration,
    /// Memory that the store may use for one query.
    pub memory: Size,
}

/// Which rows are accepted.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Ingest {
    /// Rows whose time is further ahead of this node's clock are refused.
    #[serde(with = "humantime_serde")]
    pub future_max: Duration,
}

/// The write-ahead log.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Wal {
    /// Largest size of the batches that wait for the store. When the log is full, agents keep their rows on
    /// their own disks.
    pub size_max: Size,
    /// Space that the log leaves free on its disk. An embedded engine needs it to finish its work.
    pub keep_free: Size,
}

/// Where rows are stored.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "lowercase", tag = "mode")]
pub enum Store {
    /// A ClickHouse engine that the node runs itself, with its data below `data_dir`. Only for a single node.
    Embedded {
        /// Path of libchdb.so. Without it, the node searches $METAFLOW_ENGINE, the folder of this program and
        /// the user's cache.
        #[serde(default)]
        library: Option<PathBuf>,
    },
    /// ClickHouse servers that all nodes of a cluster share.
    Server {
        /// HTTP addresses, e.g. `https://10.0.0.1:8443`.
        urls: Vec<String>,
        /// For https URLs: the authorities (PEM) that may have signed the servers' certificates.
        #[serde(default)]
        authority: Option<PathBuf>,
        /// Name of the ClickHouse cluster that the servers belong to. Tables are then replicated and
        /// distributed over its shards.
        #[serde(default)]
        cluster: Option<String>,
        #[serde(default = "default_user")]
        user: String,
        #[serde(default)]
        password: Option<Secret>,
        /// A file that contains only the password, so that it does not stand in the configuration.
        #[serde(default)]
        password_file: Option<PathBuf>,
        /// A read-only user that runs users' queries. Without it, `user` runs them in read-only mode.
        #[serde(default)]
        query_user: Option<String>,
        /// A file that contains only the password of `query_user`.
        #[serde(default)]
        query_password_file: Option<PathBuf>,
    },
}

/// A password. It is never printed.
#[derive(Clone, PartialEq, Eq, Deserialize)]
pub struct Secret(String);

impl Secret {
    pub(crate) fn expose(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

fn default_user() -> String {
    "default".to_owned()
}

impl Default for Config {
    fn default() -> Self {
        Self {
            node_id: 1,
            data_dir: PathBuf::from("/var/lib/metaflow"),
            stop_within: Duration::from_secs(30),
            insecure: false,
            log: Log::default(),
            tls: Tls::default(),
            cluster: Cluster::default(),
            grpc: Grpc::default(),
            http: Http::default(),
            query: Query::default(),
            memory: Memory::default(),
            ingest: Ingest::default(),
            wal: Wal::default(),
            store: Store::Embedded { library: None },
        }
    }
}

impl Default for Log {
    fn default() -> Self {
        Self { format: LogFormat::Text, level: LogLevel::Info }
    }
}

impl LogLevel {
    /// Log filter: this level for our own crates, and only errors and warnings for libraries.
    pub(crate) fn filter(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warn => "warn",
            Self::Info => "warn,chitchat=error,metaflow=info,metaflow_node=info,metaflow_actors=info",
            Self::Debug => "info,chitchat=error,metaflow=debug,metaflow_node=debug,metaflow_actors=debug",
            Self::Trace => "trace",
        }
    }
}

/// An address on loopback, which may be open without certificates and tokens.
fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

const fn non_zero(number: usize) -> NonZeroUsize {
    NonZeroUsize::new(number).expect("a default is not zero")
}

impl Default for Grpc {
    fn default() -> Self {
        Self { listen: loopback(20035), connections_max: non_zero(65_536) }
    }
}

impl Default for Http {
    fn default() -> Self {
        Self { listen: loopback(20416), tokens_file: None, names: vec![], connections_max: non_zero(512) }
    }
}

impl Default for Query {
    fn default() -> Self {
        Self {
            running_max: non_zero(8),
            waiting_max: 64,
            timeout: Duration::from_secs(30),
            memory: Size(4 * GIB),
        }
    }
}

impl Default for Ingest {
    fn default() -> Self {
        Self { future_max: Duration::from_secs(600) }
    }
}

impl Default for Wal {
    fn default() -> Self {
        Self { size_max: Size(10 * GIB), keep_free: Size(64 * MIB) }
    }
}

/// Reads the configuration file, if there is one, and checks all values.
pub fn load(file: Option<&Path>, data_dir: Option<PathBuf>) -> anyhow::Result<Config> {
    let mut config = match file {
        Some(file) => {
            let text = fs::read_to_string(file)
                .with_context(|| format!("failed to read the configuration {}", file.display()))?;
            parse(&text).with_context(|| format!("in the configuration {}", file.display()))?
        }
        None => Config::default(),
    };
    if let Some(data_dir) = data_dir {
        config.data_dir = data_dir;
    }
    check(&config)?;
    Ok(config)
}

fn parse(text: &str) -> anyhow::Result<Config> {
    Ok(toml::from_str(text)?)
}

/// Refuses values that would lose data or cause failures later.
fn check(config: &Config) -> anyhow::Result<()> {
    let Config {
        node_id,
        data_dir,
        stop_within,
        insecure,
        log: _,
        tls: _,
        cluster,
        grpc,
        http,
        query,
        memory,
        ingest,
        wal,
        store,
    } = config;
    ensure!((1..=1023).contains(node_id), "node_id = {node_id}: must be 1 to 1023");
    ensure!(!data_dir.as_os_str().is_empty(), "data_dir is empty");
    ensure!(*stop_within >= Duration::from_secs(1), "stop_within is shorter than 1s: a stop could not flush");
    ensure!(
        grpc.listen.port() == 0 || grpc.listen != http.listen,
        "grpc.listen and http.listen are both {}",
        http.listen
    );
    for name in &http.names {
        ensure!(
            is_host_name(name),
            "http.names: {name:?} is not the name of a host, without scheme and port"
        );
    }
    cluster.check()?;
    tls::check(config)?;
    let seconds = query.timeout.as_secs();
    ensure!((1..=3600).contains(&seconds), "query.timeout must be 1s to 1h");
    ensure!(query.memory.0 >= 16 * MIB, "query.memory is below 16MiB: no query would run");
    memory.check()?;
    ensure!(
        ingest.future_max.as_secs() >= 60,
        "ingest.future_max is below 1m: current rows could be refused"
    );
    ensure!(wal.size_max.0 >= 64 * MIB, "wal.size_max is below 64MiB");
    ensure!(
        !cluster.is_several() || matches!(store, Store::Server { .. }),
        "store.mode = \"embedded\" is for a node alone, and cluster.seeds makes this node a member of a \
         cluster: set store.mode = \"server\" and store.urls to the ClickHouse servers of all its nodes \
         (`metaflow store` starts one on this machine, to try it), or take cluster.seeds out"
    );
    check_store(store, *insecure)
}

fn is_host_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

fn check_store(store: &Store, insecure: bool) -> anyhow::Result<()> {
    let Store::Server {
        urls,
        authority,
        cluster,
        user,
        password,
        password_file,
        query_user,
        query_password_file,
    } = store
    else {
        return Ok(());
    };
    ensure!(!urls.is_empty(), "store.urls is empty: name the HTTP address of a ClickHouse server");
    let scheme = if authority.is_some() { "https" } else { "http" };
    for url in urls {
        let parsed: reqwest::Url =
            url.parse().with_context(|| format!("store.urls: {url:?} is not an address"))?;
        ensure!(
            parsed.scheme() == scheme,
            "store.urls: {url:?} does not begin with {scheme}://; https:// and store.authority go together"
        );
        ensure!(
            parsed.username().is_empty() && parsed.password().is_none(),
            "store.urls: an address holds a user or password; set store.user and store.password_file"
        );
    }
    ensure!(
        insecure || authority.is_some() || !leave_machine(urls),
        "store.urls: rows and the password would go to another machine in plain text: use https:// and set \
         store.authority, or write \
         insecure = true"
    );
    let is_name = |name: &String| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
    };
    ensure!(
        cluster.as_ref().is_none_or(is_name),
        "store.cluster = {cluster:?}: letters, digits, _ and -, as <remote_servers> of ClickHouse has it"
    );
    ensure!(!user.is_empty(), "store.user is empty");
    ensure!(query_user.as_deref() != Some(""), "store.query_user is empty");
    ensure!(
        query_user.is_some() || query_password_file.is_none(),
        "store.query_password_file is set without store.query_user"
    );
    if password.is_some() && password_file.is_some() {
        bail!("store.password and store.password_file are both set");
    }
    Ok(())
}

/// Whether data that is sent to one of these addresses leaves this machine.
pub(crate) fn leave_machine(urls: &[String]) -> bool {
    let stays = |url: &String| {
        let url = url.parse::<reqwest::Url>().ok();
        url.as_ref().and_then(reqwest::Url::host_str).is_some_and(metaflow_tls::is_local)
    };
    !urls.iter().all(stays)
}
