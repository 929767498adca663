//! Starts a Go server and the PostgreSQL database that it calls.

use std::{env::current_exe, os::unix::fs::PermissionsExt, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use metaflow_testkit::{free_port, holds_within};

use super::{Chain, START_TIMEOUT, program};

impl Chain {
    /// Adds PostgreSQL, which the program at `caller` calls `calls_per_trace` times per trace. Waits for
    /// `pg_isready`, because the server listens before it is ready.
    pub fn postgresql(&mut self, caller: u16, calls_per_trace: usize) -> Result<u16> {
        let port = free_port();
        std::fs::set_permissions(&self.dir, PermissionsExt::from_mode(0o755))?;
        self.start(Command::new("run-postgres").args(["postgresql", &port.to_string()]), port)?;
        let mut ready = Command::new("pg_isready");
        ready.args(["-q", "-h", "127.0.0.1", "-U", "postgres", "-p", &port.to_string()]);
        let is_ready = || ready.status().is_ok_and(|status| status.success());
        ensure!(holds_within(START_TIMEOUT, is_ready), "PostgreSQL is not ready");
        self.add(port, Some(caller), calls_per_trace);
        Ok(port)
    }

    /// Adds a Go HTTP server that calls PostgreSQL three times, twice concurrently.
    pub fn go(&mut self, port: u16, database: u16) -> Result<()> {
        let binary = self.dir.join("shop");
        // Use the distribution's Go libraries.
        let output = Command::new("/usr/bin/go")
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
