//! Runs nodes and agents as child processes and talks to them.

mod port;

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::{Child, Command};

use crate::wait_for;
pub use port::free_port;

/// Includes starting the embedded engine and replaying the WAL.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Path of one of this workspace's binaries, which are next to the running test's directory.
pub fn binary(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("a running test has a path");
    let path = test.ancestors().nth(2).expect("tests live in target/PROFILE/deps").join(name);
    assert!(path.is_file(), "{} is missing: build the workspace's binaries first", path.display());
    path
}

/// The binary that a process runs after a chaos test restarts it: the one in the directory
/// `METAFLOW_TEST_UPGRADE_TO` if that is set, and otherwise the same as before.
pub fn upgraded_binary(name: &str) -> PathBuf {
    std::env::var_os("METAFLOW_TEST_UPGRADE_TO")
        .map_or_else(|| binary(name), |dir| Path::new(&dir).join(name))
}

/// Where a process runs: in the test's network namespace, or in another one on this machine.
#[derive(Debug, Clone)]
pub struct Location {
    /// The address at which others reach the process.
    pub host: String,
    /// A command prefix that enters the namespace.
    pub enter: Vec<String>,
    /// Environment variables for the process.
    pub environment: Vec<(String, String)>,
}

impl Default for Location {
    fn default() -> Self {
        Self { host: "127.0.0.1".to_owned(), enter: vec![], environment: vec![] }
    }
}

impl Location {
    /// A command that runs `program` in this location.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = match self.enter.split_first() {
            None => Command::new(program),
            Some((first, rest)) => {
                let mut command = Command::new(first);
                command.args(rest).arg(program);
                command
            }
        };
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }
}

/// A node process with its own directory.
pub struct Node {
    dir: PathBuf,
    place: Location,
    http_port: u16,
    grpc_port: u16,
    child: Option<Child>,
    http: reqwest::Client,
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
    pub fn configure_in(dir: &Path, node_id: u16, place: Location, configuration: &str) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        let (http_port, grpc_port) = (free_port(), free_port());
        let (host, insecure) = (&place.host, !place.enter.is_empty());
        let text = format!(
            "node_id = {node_id}\ndata_dir = \"{}\"\ninsecure = {insecure}\n[http]\nlisten = \
             \"{host}:{http_port}\"\n[grpc]\nlisten = \"{host}:{grpc_port}\"\n{configuration}\n",
            dir.join("data").display()
        );
        std::fs::write(dir.join("node.toml"), text)?;
        let http = metaflow_tls::http::builder().timeout(Duration::from_secs(30)).no_proxy().build()?;
        Ok(Self { dir: dir.to_owned(), place, http_port, grpc_port, child: None, http, program: None })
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
            .place
            .command(program)
            .args(["node", "--config"])
            .arg(self.dir.join("node.toml"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()?;
        self.child = Some(child);
        Ok(())
    }

    /// Waits until a spawned node is ready.
    pub async fn ready(&mut self) -> Result<()> {
        let url = format!("{}/health/ready", self.http_url());
        let (http, log, child) = (self.http.clone(), self.log(), &mut self.child);
        wait_for("the node to be ready", START_TIMEOUT, async || {
            if let Some(status) = child.as_mut().and_then(|child| child.try_wait().ok().flatten()) {
                anyhow::bail!("the node exited with {status}");
            }
            let response = http.get(&url).send().await?;
            ensure!(response.status().is_success(), "{}", response.status());
            Ok(())
        })
        .await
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
        let node = self.pid()?.as_raw_nonzero().get();
        let children = std::fs::read_to_string(format!("/proc/{node}/task/{node}/children")).ok();
        let of_any_thread = std::fs::read_dir(format!("/proc/{node}/task"))
            .ok()?
            .flatten()
            .filter_map(|task| std::fs::read_to_string(task.path().join("children")).ok());
        let pids: Vec<i32> = children
            .into_iter()
            .chain(of_any_thread)
            .flat_map(|text| text.split_whitespace().filter_map(|pid| pid.parse().ok()).collect::<Vec<i32>>())
            .collect();
        pids.into_iter()
            .find(|pid| {
                std::fs::read(format!("/proc/{pid}/cmdline"))
                    .is_ok_and(|line| line.windows(12).any(|part| part == b"store-engine"))
            })
            .and_then(Pid::from_raw)
    }

    pub fn pid(&self) -> Option<Pid> {
        self.child.as_ref().and_then(Child::id).and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?))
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
        format!("{}:{}", self.place.host, self.grpc_port)
    }

    /// The address that agents connect to, as a URL.
    pub fn grpc_url(&self) -> String {
        format!("http://{}", self.grpc_address())
    }

    pub fn http_url(&self) -> String {
        format!("http://{}:{}", self.place.host, self.http_port)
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

/// An agent that replays captures.
pub struct Replay<'a> {
    pub dir: &'a Path,
    pub server: String,
    pub machine_id: &'a str,
    pub captures: Vec<PathBuf>,
    pub extra_arguments: Vec<String>,
}

impl Replay<'_> {
    /// Starts the agent, which exits once everything is committed.
    pub fn spawn(&self) -> Result<Child> {
        std::fs::create_dir_all(self.dir)?;
        let log = std::fs::File::options().create(true).append(true).open(self.log())?;
        let child = Command::new(binary("metaflow-agent"))
            .args(["--server", &self.server, "--machine-id", self.machine_id, "--data-dir"])
            .arg(self.dir.join("data"))
            .arg("replay")
            .args(&self.captures)
            .args(&self.extra_arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()?;
        Ok(child)
    }

    /// Runs the agent to completion. It must report that everything is committed.
    pub async fn run(&self, deadline: Duration) -> Result<()> {
        let mut child = self.spawn()?;
        let status = tokio::time::timeout(deadline, child.wait())
            .await
            .context("timed out waiting for the agent to exit")??;
        ensure!(status.success(), "the agent exited with {status}:\n{}", tail(&self.log()));
        Ok(())
    }

    pub fn log(&self) -> PathBuf {
        self.dir.join("agent.log")
    }
}

/// Sends a signal to a process that the test started.
pub fn signal(child: &Child, signal: Signal) -> Result<()> {
    let pid = child
        .id()
        .and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?))
        .context("the process has exited")?;
    kill_process(pid, signal).context("failed to send the signal")
}

/// The last lines of a log file, for error messages.
pub fn tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<_> = text.lines().rev().take(30).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}
