//! Runs a node as a child process, and queries it.

use std::{
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use metaflow_tls::{Client, ClientFiles, HTTP_1};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::Child;

use crate::{
    Location, binary, free_port,
    process::{engine_of, pid_of},
    signal, tail, wait_for,
};

/// Includes starting the embedded engine and replaying the WAL.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The job computes a minute at most this long after any second of it.
const MINUTE_CLOSED_SECONDS: u32 = 72;

/// A node process with its own directory.
pub struct Node {
    dir: PathBuf,
    location: Location,
    http_port: u16,
    grpc_port: u16,
    child: Option<Child>,
    http: reqwest::Client,
    tls: Option<Client>,
    /// The node's binary. `None` for this workspace's.
    program: Option<PathBuf>,
}

impl Node {
    /// Starts a node on new ports and waits until it is ready.
    pub async fn start(dir: &Path) -> Result<Self> {
        Self::start_with(dir, "").await
    }

    /// Like `start`, with extra configuration lines.
    pub async fn start_with(dir: &Path, configuration: &str) -> Result<Self> {
        let mut node = Self::configure(dir, configuration)?;
        node.restart().await?;
        Ok(node)
    }

    /// Prepares a node without starting it.
    pub fn configure(dir: &Path, configuration: &str) -> Result<Self> {
        Self::configure_member(dir, 1, configuration)
    }

    /// Prepares a cluster member with this `node_id`.
    pub fn configure_member(dir: &Path, node_id: u16, configuration: &str) -> Result<Self> {
        Self::configure_in(dir, node_id, Location::default(), configuration)
    }

    /// Prepares a node that runs in another network namespace, with plaintext allowed.
    pub fn configure_in(dir: &Path, node_id: u16, location: Location, configuration: &str) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        let (http_port, grpc_port) = (free_port(), free_port());
        let (host, insecure) =
            (&location.host, if location.enter.is_empty() { "" } else { "insecure = true" });
        // Dotted keys leave both tables open, so that `configuration` can start with more of their keys.
        let text = format!(
            "node_id = {node_id}\ndata_dir = {:?}\n{insecure}\nhttp.listen = \
             \"{host}:{http_port}\"\ngrpc.listen = \"{host}:{grpc_port}\"\n{configuration}\n",
            dir.join("data")
        );
        std::fs::write(dir.join("node.toml"), text)?;
        let http = metaflow_tls::http::builder().timeout(REQUEST_TIMEOUT).no_proxy().build()?;
        Ok(Self {
            dir: dir.to_owned(),
            location,
            http_port,
            grpc_port,
            child: None,
            http,
            tls: None,
            program: None,
        })
    }

    /// Reaches the node over TLS from now on, and trusts this CA.
    pub fn use_tls(&mut self, ca: PathBuf) -> Result<()> {
        self.tls = Some(Client::load(ClientFiles { ca, identity: None }, HTTP_1)?);
        self.http = self.http_builder()?.timeout(REQUEST_TIMEOUT).build()?;
        Ok(())
    }

    /// The basis of an HTTP client for this node.
    pub fn http_builder(&self) -> Result<reqwest::ClientBuilder> {
        match &self.tls {
            Some(tls) => Ok(tls.http_builder()?),
            None => Ok(metaflow_tls::http::builder().no_proxy()),
        }
    }

    fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Uses a different binary from the next start on, such as one from another release.
    pub fn set_program(&mut self, program: PathBuf) {
        self.program = Some(program);
    }

    /// Starts or restarts the process with the same directory and ports, and waits until it is ready.
    pub async fn restart(&mut self) -> Result<()> {
        self.spawn()?;
        self.ready().await
    }

    /// Starts the process without waiting for it.
    pub fn spawn(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "the node is already running");
        let log = std::fs::File::options().create(true).append(true).open(self.log())?;
        let program = self.program.clone().unwrap_or_else(|| binary("metaflow"));
        let child = self
            .location
            .command(program)
            .args(["node", "--config"])
            .arg(self.config_file())
            .env("METAFLOW_TEST_CLOCKS", &self.dir)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()?;
        self.child = Some(child);
        Ok(())
    }

    /// Advances the clock of the rollup job, so that its next round computes the minutes that are still open.
    pub fn close_minutes(&self) -> Result<()> {
        Ok(std::fs::write(self.dir.join("rollups"), MINUTE_CLOSED_SECONDS.to_string())?)
    }

    /// Advances the node's uptime, so that the detector and the built-in rules start.
    pub fn end_warm_up(&self) -> Result<()> {
        Ok(std::fs::write(self.dir.join("uptime"), "3600")?)
    }

    /// Waits until a spawned node is ready.
    pub async fn ready(&mut self) -> Result<()> {
        self.wait_for_probe("ready").await
    }

    /// Waits until a spawned node serves HTTP. It may not be ready yet.
    pub async fn live(&mut self) -> Result<()> {
        self.wait_for_probe("live").await
    }

    async fn wait_for_probe(&mut self, probe: &str) -> Result<()> {
        let url = format!("{}/health/{probe}", self.http_url());
        let (http, log, child) = (self.http.clone(), self.log(), &mut self.child);
        wait_for(&format!("the node to be {probe}"), START_TIMEOUT, async || {
            if let Some(status) = child.as_mut().and_then(|child| child.try_wait().ok().flatten()) {
                return Ok(Err(anyhow::anyhow!("the node exited with {status}")));
            }
            let response = http.get(&url).send().await?;
            ensure!(response.status().is_success(), "{}", response.status());
            Ok(Ok(()))
        })
        .await
        .flatten()
        .with_context(|| format!("last lines of the node's log output:\n{}", tail(&log)))
    }

    /// Kills the node with SIGKILL and waits for it to exit.
    pub async fn kill(&mut self) -> Result<()> {
        let mut child = self.child.take().context("the node is not running")?;
        child.kill().await.context("failed to kill the node")
    }

    /// Stops the node with SIGTERM. Its exit code must be 0.
    pub async fn terminate(&mut self) -> Result<()> {
        signal(self.child.as_ref().context("the node is not running")?, Signal::TERM)?;
        self.ended().await
    }

    /// The exit status, if the node has exited on its own. It can then be restarted.
    pub fn take_exit_status(&mut self) -> Result<Option<ExitStatus>> {
        let Some(child) = &mut self.child else { return Ok(None) };
        let ended = child.try_wait()?;
        if ended.is_some() {
            self.child = None;
        }
        Ok(ended)
    }

    /// Sends a signal to the node's process, not to its embedded engine.
    pub fn signal(&self, name: Signal) -> Result<()> {
        signal(self.child.as_ref().context("the node is not running")?, name)
    }

    /// Waits for the node to exit on its own. Its exit code must be 0.
    pub async fn ended(&mut self) -> Result<()> {
        let mut child = self.child.take().context("the node is not running")?;
        let status = tokio::time::timeout(START_TIMEOUT, child.wait())
            .await
            .context("timed out waiting for the node to exit")??;
        ensure!(status.success(), "the node exited with {status}:\n{}", tail(&self.log()));
        Ok(())
    }

    /// Sends a signal to the embedded engine's process.
    pub fn signal_engine(&self, signal: Signal) -> Result<()> {
        let pid = self.engine().context("the node has no embedded engine process")?;
        kill_process(pid, signal).context("failed to signal the embedded engine")
    }

    /// PID of the embedded engine, the node's child that runs `store-engine`.
    pub fn engine(&self) -> Option<Pid> {
        engine_of(self.pid()?)
    }

    pub fn pid(&self) -> Option<Pid> {
        self.child.as_ref().and_then(pid_of)
    }

    /// Peak resident memory of the node's process, in bytes.
    pub fn peak_bytes(&self) -> Result<u64> {
        let pid = self.pid().context("the node is not running")?.as_raw_nonzero();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find(|line| line.starts_with("VmHWM:")).context("no VmHWM")?;
        let kib: u64 = line.split_whitespace().nth(1).context("missing value")?.parse()?;
        Ok(kib * 1024)
    }

    /// The address that agents connect to, as `host:port`.
    pub fn grpc_address(&self) -> String {
        format!("{}:{}", self.location.host, self.grpc_port)
    }

    /// The address that agents connect to, as a URL.
    pub fn grpc_url(&self) -> String {
        format!("{}://{}", self.scheme(), self.grpc_address())
    }

    pub fn http_url(&self) -> String {
        format!("{}://{}:{}", self.scheme(), self.location.host, self.http_port)
    }

    /// Runs an SQL query and returns the HTTP status and body.
    pub async fn query_raw(&self, database: &str, sql: &str) -> Result<(u16, Value)> {
        let url = format!("{}/v1/query/", self.http_url());
        let response = self.http.post(url).form(&[("db", database), ("sql", sql)]).send().await?;
        Ok((response.status().as_u16(), response.json().await?))
    }

    /// Runs an SQL query and returns its rows.
    pub async fn sql(&self, database: &str, sql: &str) -> Result<Vec<Vec<Value>>> {
        let (status, body) = self.query_raw(database, sql).await?;
        ensure!(status == 200, "{sql}: {status}: {body}");
        let values = body["result"]["values"].as_array().with_context(|| format!("no values in {body}"))?;
        Ok(values.iter().map(|row| row.as_array().cloned().unwrap_or_default()).collect())
    }

    /// Runs an SQL query and returns its first cell as a number.
    pub async fn number(&self, database: &str, sql: &str) -> Result<f64> {
        let rows = self.sql(database, sql).await?;
        number(rows.first().and_then(|row| row.first())).with_context(|| format!("{sql}: {rows:?}"))
    }

    /// The body of `/metrics`.
    pub async fn metrics(&self) -> Result<String> {
        Ok(self.http.get(format!("{}/metrics", self.http_url())).send().await?.text().await?)
    }

    /// One value from `/metrics`, by name including labels. 0 if it does not exist yet.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        let text = self.metrics().await?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
        Ok(value.unwrap_or(0.0))
    }

    /// Status and body of `/health/ready`.
    pub async fn health(&self) -> Result<(u16, String)> {
        let response = self.http.get(format!("{}/health/ready", self.http_url())).send().await?;
        Ok((response.status().as_u16(), response.text().await?))
    }

    /// Fetches a JSON endpoint.
    pub async fn get(&self, path: &str) -> Result<Value> {
        let response = self.http.get(format!("{}{path}", self.http_url())).send().await?;
        Ok(response.error_for_status()?.json().await?)
    }

    /// Waits until the node sees this many ready members, including itself.
    pub async fn wait_for_members(&self, count: usize) -> Result<()> {
        wait_for("a node to see all others", START_TIMEOUT, async || {
            let text = self.get("/v1/cluster/members").await?.to_string();
            ensure!(text.matches("\"state\":\"ready\"").count() == count, "{text}");
            Ok(())
        })
        .await
    }

    /// Waits until everything that the node has acknowledged is stored.
    pub async fn wait_for_empty_wal(&self, timeout: Duration) -> Result<()> {
        wait_for("the WAL to be empty", timeout, async || {
            let batches = self.metric("metaflow_wal_batches").await?;
            ensure!(batches == 0.0, "{batches} batches are in the WAL of {}", self.http_url());
            Ok(())
        })
        .await
    }

    pub fn config_file(&self) -> PathBuf {
        self.dir.join("node.toml")
    }

    pub fn log(&self) -> PathBuf {
        self.dir.join("node.log")
    }
}

/// Parses a cell as a number. 64-bit integers may arrive as strings.
pub fn number(cell: Option<&Value>) -> Option<f64> {
    match cell? {
        Value::Number(number) => number.as_f64(),
        Value::String(text) => text.parse().ok(),
        _ => None,
    }
}
