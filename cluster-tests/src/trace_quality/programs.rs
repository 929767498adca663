//! Starts the programs to trace, as chains in which each calls the next.

mod go_postgresql;

use std::{
    fs::File,
    net::TcpStream,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use metaflow_testkit::{free_port, holds_within, tail};

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The distribution's Python, since others lack the required libraries.
const PYTHON: &str = "/usr/bin/python3";

/// One program of a chain.
#[derive(Debug)]
pub struct Part {
    pub port: u16,
    /// Port of the program that calls this one, or `None` if the driver does.
    pub caller: Option<u16>,
    /// Number of calls per trace.
    pub calls_per_trace: usize,
}

/// Programs that run until this is dropped. The driver calls the first.
#[derive(Debug)]
pub struct Chain {
    pub parts: Vec<Part>,
    /// Processes whose binaries must be probed before they can be traced.
    pub probed_pids: Vec<u32>,
    dir: PathBuf,
    children: Vec<Child>,
    /// Certificate and key for subsequently added programs, if they use TLS.
    tls: Option<[String; 2]>,
}

/// How the driver sends requests.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    pub traces: usize,
    pub connections: usize,
    /// Requests per second across all connections. 0 means unlimited.
    pub rate: usize,
}

impl Chain {
    pub fn new(dir: &Path) -> Self {
        Self {
            parts: Vec::new(),
            probed_pids: Vec::new(),
            dir: dir.to_owned(),
            children: Vec::new(),
            tls: None,
        }
    }

    pub fn ports(&self) -> Vec<u16> {
        self.parts.iter().map(|part| part.port).collect()
    }

    /// Enables TLS for nginx, Python and Go servers that are added after this call.
    pub fn encrypt(&mut self) -> Result<()> {
        let files = ["server.crt", "server.key"].map(|name| self.dir.join(name).display().to_string());
        let made = Command::new("openssl")
            .args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"])
            .args(["-subj", "/CN=localhost", "-out", &files[0], "-keyout", &files[1]])
            .output()
            .context("failed to run openssl")?;
        ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        self.tls = Some(files);
        Ok(())
    }

    fn add(&mut self, port: u16, caller: Option<u16>, calls_per_trace: usize) {
        self.parts.push(Part { port, caller, calls_per_trace });
    }

    /// Requires the most recently started program to be probed before it is called.
    fn require_probes_in_last(&mut self) {
        self.probed_pids.extend(self.children.last().map(Child::id));
    }

    /// Sends requests to the first program. Every response must have status 200.
    pub fn drive(&self, port: u16, load: Load) -> Result<()> {
        let Load { traces, connections, rate } = load;
        let output = Command::new(PYTHON)
            .arg(program("driver.py"))
            .args([usize::from(port), traces, connections, rate].map(|number| number.to_string()))
            .args(self.tls.iter().map(|_| "tls"))
            .output()?;
        if !output.status.success() {
            let logs: Vec<_> = self.ports().iter().map(|port| tail(&self.log(*port))).collect();
            bail!("the driver failed: {}\n{}", String::from_utf8_lossy(&output.stderr), logs.join("\n"));
        }
        Ok(())
    }

    /// The log file of the program on a port.
    fn log(&self, port: u16) -> PathBuf {
        self.dir.join(format!("{port}.log"))
    }

    /// Starts a program and waits until it listens.
    fn start(&mut self, command: &mut Command, port: u16) -> Result<()> {
        let path = self.log(port);
        let log = File::create(&path)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).current_dir(&self.dir);
        self.children.push(command.spawn().with_context(|| format!("failed to start {command:?}"))?);
        let mut has_exited = false;
        let is_listening = holds_within(START_TIMEOUT, || {
            has_exited =
                self.children.last_mut().is_some_and(|child| matches!(child.try_wait(), Ok(Some(_))));
            has_exited || TcpStream::connect(("127.0.0.1", port)).is_ok()
        });
        ensure!(!has_exited, "{command:?} exited: {}", tail(&path));
        ensure!(is_listening, "{command:?} is not listening: {}", tail(&path));
        Ok(())
    }

    /// Adds Redis, which the program at `caller` calls `calls_per_trace` times per trace.
    pub fn redis(&mut self, caller: u16, calls_per_trace: usize) -> Result<u16> {
        let port = free_port();
        let mut command = Command::new("redis-server");
        command.args([
            "--bind",
            "127.0.0.1",
            "--save",
            "",
            "--appendonly",
            "no",
            "--port",
            &port.to_string(),
        ]);
        self.start(&mut command, port)?;
        self.add(port, Some(caller), calls_per_trace);
        Ok(port)
    }

    /// Adds MariaDB with a passwordless user.
    pub fn mariadb(&mut self, caller: u16, calls_per_trace: usize) -> Result<u16> {
        let port = free_port();
        let data = self.dir.join("mariadb");
        let made = Command::new("mariadb-install-db")
            .args([
                "--no-defaults",
                "--auth-root-authentication-method=normal",
                "--skip-test-db",
                "--user=root",
            ])
            .arg(format!("--datadir={}", data.display()))
            .output()
            .context("failed to run mariadb-install-db")?;
        ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let mut command = Command::new("mariadbd");
        command
            .args(["--no-defaults", "--user=root", "--bind-address=127.0.0.1", "--skip-log-bin"])
            // Each server thread has its own connection, and the default limit is 151.
            .arg("--max-connections=1000")
            .args([format!("--port={port}"), format!("--datadir={}", data.display())])
            .arg(format!("--socket={}", self.dir.join("mariadb.sock").display()));
        self.start(&mut command, port)?;
        self.add(port, Some(caller), calls_per_trace);
        Ok(port)
    }

    /// Adds a threaded HTTP server that calls Redis twice, and the database once if there is one.
    pub fn threads(&mut self, port: u16, caller: Option<u16>, redis: u16, sql: Option<u16>) -> Result<()> {
        let mut command = Command::new(PYTHON);
        command.arg(program("threads.py")).args([port, redis, sql.unwrap_or(0)].map(|port| port.to_string()));
        self.start(command.args(self.tls.iter().flatten()), port)?;
        if self.tls.is_some() {
            self.require_probes_in_last();
        }
        self.add(port, caller, 1);
        Ok(())
    }

    /// Adds a Node.js HTTP server that calls Redis twice in sequence over one connection.
    pub fn node(&mut self, port: u16, redis: u16) -> Result<()> {
        let mut command = Command::new("node");
        command.arg(program("loop.js")).args([port, redis].map(|port| port.to_string()));
        self.start(&mut command, port)?;
        self.add(port, None, 1);
        Ok(())
    }

    /// Adds a Java HTTP server with a thread pool that calls another server.
    pub fn java(&mut self, port: u16, backend: u16) -> Result<()> {
        let mut command = Command::new("java");
        command
            .args(["-XX:+UseSerialGC", "-Xmx128m"])
            .arg(program("Pool.java"))
            .args([port, backend].map(|port| port.to_string()));
        self.start(&mut command, port)?;
        self.add(port, None, 1);
        Ok(())
    }

    /// Adds a threaded HTTP server that makes no calls.
    pub fn leaf(&mut self, caller: u16, calls_per_trace: usize) -> Result<u16> {
        let port = free_port();
        let mut command = Command::new(PYTHON);
        command.arg(program("threads.py")).args([port, 0, 0].map(|port| port.to_string()));
        self.start(&mut command, port)?;
        self.add(port, Some(caller), calls_per_trace);
        Ok(port)
    }

    /// Adds an HTTP server and a gRPC server that use tokio tasks, both from this crate's `tokio_peer`
    /// binary.
    pub fn tokio(&mut self, port: u16) -> Result<()> {
        let binary = metaflow_testkit::binary("tokio_peer");
        let backend = free_port();
        self.start(Command::new(&binary).args(["back", &backend.to_string()]), backend)?;
        self.require_probes_in_last();
        self.add(backend, Some(port), 1);
        self.start(Command::new(&binary).args(["front", &port.to_string(), &backend.to_string()]), port)?;
        self.require_probes_in_last();
        self.add(port, None, 1);
        Ok(())
    }

    /// Adds nginx as a proxy, configured as in its manual, so it opens a new connection for each request. It
    /// also adds a request ID for the programs behind it.
    pub fn nginx(&mut self, backend: u16, caller: Option<u16>) -> Result<u16> {
        let port = free_port();
        let dir = self.dir.display();
        let (listen, scheme) = match &self.tls {
            Some([certificate, key]) => (
                format!("{port} ssl;\n    ssl_certificate {certificate};\n    ssl_certificate_key {key}"),
                "https",
            ),
            None => (port.to_string(), "http"),
        };
        let text = format!(
            "worker_processes 1;\nmaster_process off;\ndaemon off;\npid {dir}/nginx.pid;\nerror_log \
             stderr;\nevents {{ worker_connections 1024; }}\n\
             http {{\n  access_log off;\n  client_body_temp_path {dir}/b;\n  proxy_temp_path \
             {dir}/p;\n  fastcgi_temp_path {dir}/f;\n  \
             uwsgi_temp_path {dir}/u;\n  scgi_temp_path {dir}/s;\n  keepalive_requests \
             1000000;\n  server {{\n    listen \
             127.0.0.1:{listen};\n    location / {{\n      proxy_pass \
             {scheme}://127.0.0.1:{backend};\n      proxy_set_header X-Request-ID \
             $request_id;\n    }}\n  }}\n}}\n"
        );
        let file = self.dir.join("nginx.conf");
        std::fs::write(&file, text)?;
        let mut command = Command::new("nginx");
        command.arg("-p").arg(&self.dir).arg("-c").arg(&file);
        self.start(&mut command, port)?;
        if self.tls.is_some() {
            self.require_probes_in_last();
        }
        self.add(port, caller, 1);
        Ok(port)
    }

    /// Adds haproxy as a proxy that forwards headers.
    pub fn haproxy(&mut self, port: u16, backend: u16, caller: Option<u16>) -> Result<()> {
        let text = format!(
            "global\n  maxconn 1000\ndefaults\n  mode http\n  timeout connect 5s\n  timeout client \
             30s\n  timeout server 30s\nfrontend \
             front\n  bind 127.0.0.1:{port}\n  default_backend back\nbackend back\n  server one \
             127.0.0.1:{backend}\n"
        );
        let file = self.dir.join("haproxy.cfg");
        std::fs::write(&file, text)?;
        self.start(Command::new("haproxy").arg("-db").arg("-f").arg(&file), port)?;
        self.add(port, caller, 1);
        Ok(())
    }
}

impl Drop for Chain {
    fn drop(&mut self) {
        for child in self.children.iter_mut().rev() {
            // The process may already have exited.
            drop(child.kill());
            drop(child.wait());
        }
    }
}

fn program(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("programs").join(name)
}
