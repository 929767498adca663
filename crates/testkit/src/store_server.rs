//! A ClickHouse server for tests: the embedded engine as a standalone process on a fixed port, not supervised
//! by any node. A member of a sharded store is a real `metaflow store`.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use tokio::process::Child;

use crate::{Location, binary, free_port, signal, tail, wait_for};

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Until the server listens, its proxy closes each connection at once, which can leave a request pending.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
const USER: &str = "operator";
const PASSWORD: &str = "pass & <word>";
/// The credentials of a `metaflow store`, which requires long passwords.
const MEMBER_USER: &str = "metaflow";
const MEMBER_PASSWORD: &str = "the-password-of-the-user-that-writes";
const MEMBER_QUERY_PASSWORD: &str = "the-password-of-the-user-that-only-reads";

/// A server with its own directory, killed when the test ends.
pub struct StoreServer {
    dir: PathBuf,
    location: Location,
    /// Where the test reaches the server, as `host:port`.
    reached_at: String,
    http_port: u16,
    child: Option<Child>,
    /// Whether it is a `metaflow store`.
    is_member: bool,
}

impl StoreServer {
    /// Prepares a server without starting it. As with an external server, MetaFlow does not write its
    /// configuration; nodes only know an address and a user.
    pub fn configure(dir: &Path) -> Result<Self> {
        let mut server = Self::configure_in(dir, Location::default(), String::new())?;
        server.reached_at = server.address();
        Ok(server)
    }

    /// Prepares a server in another network namespace. It listens only on that namespace's loopback, so the
    /// test reaches it through a proxy at `reached_at`.
    pub fn configure_in(dir: &Path, location: Location, reached_at: String) -> Result<Self> {
        std::fs::create_dir_all(dir.join("data"))?;
        let dir = dir.canonicalize()?;
        std::fs::write(dir.join("config.xml"), server_configuration(&dir))?;
        std::fs::write(dir.join("users.xml"), users())?;
        for name in ["password", "query-password"] {
            std::fs::write(dir.join(name), format!("{PASSWORD}\n"))?;
        }
        Ok(Self { dir, location, reached_at, http_port: free_port(), child: None, is_member: false })
    }

    /// Prepares a `metaflow store` that listens on `address`, as `host:port`.
    pub fn configure_member(dir: &Path, location: Location, address: String) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        std::fs::write(dir.join("password"), MEMBER_PASSWORD)?;
        std::fs::write(dir.join("query-password"), MEMBER_QUERY_PASSWORD)?;
        let dir = dir.canonicalize()?;
        Ok(Self { dir, location, reached_at: address, http_port: 0, child: None, is_member: true })
    }

    /// Deletes the data of a server that is not running.
    pub fn wipe(&self) -> Result<()> {
        // Its engine may still be exiting, so the files are moved out of its way first.
        let old = self.dir.join("wiped");
        std::fs::remove_dir_all(&old).ok();
        std::fs::rename(self.dir.join("data"), &old).context("failed to wipe the server")
    }

    /// Keeps a copy of the data of a server that is not running.
    pub fn copy_disk(&self) -> Result<()> {
        let copy = self.dir.join("copy");
        std::fs::remove_dir_all(&copy).ok();
        let status =
            std::process::Command::new("cp").arg("-a").arg(self.dir.join("data")).arg(copy).status()?;
        ensure!(status.success(), "failed to copy the server's data");
        Ok(())
    }

    /// Replaces the data of a server that is not running by its copy, if there is one.
    pub fn revert_disk(&self) -> Result<()> {
        let copy = self.dir.join("copy");
        if copy.exists() {
            self.wipe()?;
            std::fs::rename(copy, self.dir.join("data")).context("failed to put the copy back")?;
        }
        Ok(())
    }

    fn credentials(&self) -> (&'static str, &'static str) {
        if self.is_member { (MEMBER_USER, MEMBER_PASSWORD) } else { (USER, PASSWORD) }
    }

    /// The node configuration lines that point to this server.
    pub fn node_configuration(&self) -> String {
        self.node_configuration_through(&format!("http://{}", self.address()))
    }

    /// Like `node_configuration`, for a node that uses another address, such as a proxy's.
    pub fn node_configuration_through(&self, url: &str) -> String {
        let mut lines = format!(
            "[store]\nmode = \"server\"\nurls = [\"{url}\"]\nuser = {:?}\npassword_file = {:?}\n",
            self.credentials().0,
            self.dir.join("password")
        );
        if self.is_member {
            let file = self.dir.join("query-password");
            lines += &format!("query_user = \"metaflow_query\"\nquery_password_file = {file:?}\n");
        }
        lines
    }

    /// The server's HTTP address, as `host:port`.
    pub fn address(&self) -> String {
        if self.is_member { self.reached_at.clone() } else { format!("127.0.0.1:{}", self.http_port) }
    }

    /// Starts or restarts the server with the same directory and ports, and waits until it responds.
    pub async fn start(&mut self) -> Result<()> {
        self.spawn()?;
        self.ready().await
    }

    /// Starts the process without waiting for it.
    pub fn spawn(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "the server is already running");
        let library = library()?;
        let log = std::fs::File::options().create(true).append(true).open(self.dir.join("server.log"))?;
        let mut command = self.location.command(binary("metaflow"));
        match self.is_member {
            false => command
                .args(["store-engine", "--http-port", &self.http_port.to_string(), "--data"])
                .arg(&self.dir),
            true => command
                .args(["store", "--insecure", "--data"])
                .arg(self.dir.join("data"))
                .args(["--listen", &self.reached_at])
                .args(
                    ["password", "query-password"]
                        .map(|name| format!("--{name}-file={}/{name}", self.dir.display())),
                ),
        };
        let child = command
            .arg("--library")
            .arg(library)
            // The server exits when this pipe closes.
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()?;
        self.child = Some(child);
        Ok(())
    }

    /// Waits until a spawned server responds.
    pub async fn ready(&self) -> Result<()> {
        let url = format!("http://{}/ping", self.reached_at);
        wait_for("the server to respond", START_TIMEOUT, async || {
            let client = metaflow_tls::http::builder().no_proxy().timeout(PING_TIMEOUT).build()?;
            let response = client.get(&url).send().await?;
            ensure!(response.status().is_success(), "{}", response.status());
            anyhow::Ok(())
        })
        .await
        .with_context(|| {
            format!("last lines of the server's log output:\n{}", tail(&self.dir.join("server.log")))
        })
    }

    /// Sends a signal to the server, for example to pause it.
    pub fn signal(&self, name: Signal) -> Result<()> {
        signal(self.child.as_ref().context("the server is not running")?, name)
    }

    /// Runs a statement as the operator and returns the lines of the result.
    pub async fn sql(&self, statement: impl Into<String>) -> Result<Vec<String>> {
        let client = metaflow_tls::http::builder().no_proxy().build()?;
        let (user, password) = self.credentials();
        let request = client
            .post(format!("http://{}", self.address()))
            .header("X-ClickHouse-User", user)
            .header("X-ClickHouse-Key", password);
        let response = request.body(statement.into()).send().await?;
        let (status, text) = (response.status(), response.text().await?);
        ensure!(status.is_success(), "the server returned an error: {text}");
        Ok(text.lines().map(str::to_owned).collect())
    }

    /// Kills the server with SIGKILL and waits for it to exit.
    pub async fn kill(&mut self) -> Result<()> {
        let mut child = self.child.take().context("the server is not running")?;
        child.kill().await.context("failed to kill the server")
    }
}

/// Path of the embedded engine's library: `METAFLOW_ENGINE`, or where `./dev engine` puts it.
fn library() -> Result<PathBuf> {
    let cache = || {
        let home = std::env::var_os("HOME")?;
        let versions = std::fs::read_dir(PathBuf::from(home).join(".cache/metaflow/engine")).ok()?;
        versions.flatten().map(|version| version.path().join("libchdb.so")).find(|path| path.is_file())
    };
    let named = std::env::var_os("METAFLOW_ENGINE").map(PathBuf::from);
    named
        .or_else(cache)
        .context("embedded engine not found: run ./dev engine, or set METAFLOW_ENGINE to libchdb.so")
}

fn server_configuration(dir: &Path) -> String {
    let dir = dir.display();
    format!(
        "<clickhouse>
<users_config>{dir}/users.xml</users_config>
<logger><level>warning</level><log>{dir}/log/engine.log</log><size>10M</size><count>1</count></logger>
<listen_reuse_port>1</listen_reuse_port>
<max_server_memory_usage>1073741824</max_server_memory_usage>
<mark_cache_size>67108864</mark_cache_size>
<background_pool_size>2</background_pool_size>
<background_schedule_pool_size>4</background_schedule_pool_size>
<merge_tree>
<number_of_free_entries_in_pool_to_lower_max_size_of_merge>1</number_of_free_entries_in_pool_to_lower_max_size_of_merge>
<number_of_free_entries_in_pool_to_execute_mutation>1</number_of_free_entries_in_pool_to_execute_mutation>
<number_of_free_entries_in_pool_to_execute_optimize_entire_partition>1</number_of_free_entries_in_pool_to_execute_optimize_entire_partition>
</merge_tree>
</clickhouse>
"
    )
}

fn users() -> String {
    let password = PASSWORD.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    format!(
        "<clickhouse>
<profiles><default>
<function_sleep_max_microseconds_per_block>60000000</function_sleep_max_microseconds_per_block>
</default></profiles>
<quotas><default/></quotas>
<users>
<default><password></password><networks><ip>127.0.0.1</ip></networks>
<profile>default</profile><quota>default</quota></default>
<{USER}><password>{password}</password><networks><ip>127.0.0.0/8</ip></networks>
<profile>default</profile><quota>default</quota></{USER}>
</users>
</clickhouse>
"
    )
}
