//! Starts a Go server and the PostgreSQL database that it calls.

use std::{
    env::current_exe,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use metaflow_testkit::free_port;

use super::{Chain, START_TIMEOUT, program};

/// Directory in which Debian installs each PostgreSQL version.
const POSTGRESQL: &str = "/usr/lib/postgresql";

impl Chain {
    /// Adds PostgreSQL, which the program at `caller` calls `calls_per_trace` times per trace. Waits for
    /// `pg_isready`, because the server listens before it is ready.
    pub fn postgresql(&mut self, caller: u16, calls_per_trace: usize) -> Result<u16> {
        let port = free_port();
        let programs = std::fs::read_dir(POSTGRESQL)
            .ok()
            .and_then(|mut versions| versions.next())
            .with_context(|| format!("no PostgreSQL in {POSTGRESQL}"))??
            .path()
            .join("bin");
        let data = self.dir.join("postgresql");
        std::fs::create_dir(&data)?;
        std::fs::set_permissions(&self.dir, PermissionsExt::from_mode(0o755))?;
        std::os::unix::fs::chown(&data, Some(id("-u")?), Some(id("-g")?))?;
        let made = as_postgres(&programs.join("initdb"))
            .args(["--auth=trust", "--no-sync", "-U", "postgres", "-D"])
            .arg(&data)
            .output()
            .context("failed to run initdb")?;
        ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let mut server = as_postgres(&programs.join("postgres"));
        server.args(["-F", "-h", "127.0.0.1", "-p", &port.to_string(), "-D"]).arg(&data).arg("-k").arg(&data);
        self.start(&mut server, port)?;
        let deadline = Instant::now() + START_TIMEOUT;
        let mut ready = as_postgres(&programs.join("pg_isready"));
        ready.args(["-q", "-h", "127.0.0.1", "-p", &port.to_string()]);
        while !ready.status()?.success() {
            ensure!(Instant::now() < deadline, "PostgreSQL is not ready");
            std::thread::park_timeout(Duration::from_millis(20));
        }
        self.add(port, Some(caller), calls_per_trace);
        Ok(port)
    }

    /// Adds a Go HTTP server that calls PostgreSQL three times, twice concurrently.
    pub fn go(&mut self, port: u16, database: u16) -> Result<()> {
        let binary = self.dir.join("shop");
        // Use the distribution's Go libraries.
        let output = Command::new("go")
            .arg("build")
            .arg("-o")
            .arg(&binary)
            .arg(program("shop.go"))
            .envs([("GO111MODULE", "off"), ("GOPATH", "/usr/share/gocode"), ("GOFLAGS", "")])
            .env("GOCACHE", cache()?)
            .output()
            .context("failed to run go")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let dsn = format!("host=127.0.0.1 port={database} user=postgres dbname=postgres sslmode=disable");
        self.start(Command::new(binary).args([port.to_string(), dsn]).args(self.tls.iter().flatten()), port)?;
        self.require_probes_in_last();
        self.add(port, None, 1);
        Ok(())
    }
}

/// Go's build cache, kept next to cargo's output so that libraries are compiled only once.
fn cache() -> Result<PathBuf> {
    Ok(current_exe()?.with_file_name("go-build"))
}

/// The UID or GID of the `postgres` user.
fn id(which: &str) -> Result<u32> {
    let output = Command::new("id").args([which, "postgres"]).output()?;
    String::from_utf8_lossy(&output.stdout).trim().parse().context("user postgres does not exist")
}

/// Runs a program as the `postgres` user, since PostgreSQL refuses to run as root.
fn as_postgres(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups"]).arg(program).current_dir("/");
    command
}
