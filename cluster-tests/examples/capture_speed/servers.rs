//! The servers that are measured, and the clients that drive them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use metaflow_testkit::{free_port, wait_for};
use tokio::process::Command;

use crate::agent::cpu_us;
use crate::client;

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// A workload: the kind of server and how its client uses it.
pub(crate) struct Load {
    pub(crate) name: &'static str,
    kind: Kind,
    /// For wrk, the path. For redis-benchmark, the pipeline depth.
    argument: &'static str,
    connections: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Nginx,
    Redis,
    MariaDb,
    Python,
    Flask,
}

/// The first workload is the worst case: a server that does nothing but respond, on persistent connections.
pub(crate) const LOADS: [Load; 8] = [
    Load { name: "nginx-200", kind: Kind::Nginx, argument: "/", connections: 32 },
    Load { name: "nginx-1KiB", kind: Kind::Nginx, argument: "/1k", connections: 32 },
    Load { name: "nginx-100KiB", kind: Kind::Nginx, argument: "/100k", connections: 32 },
    Load { name: "redis", kind: Kind::Redis, argument: "1", connections: 32 },
    Load { name: "redis-pipelined", kind: Kind::Redis, argument: "16", connections: 32 },
    Load { name: "mariadb-selects", kind: Kind::MariaDb, argument: "", connections: 4 },
    Load { name: "python", kind: Kind::Python, argument: "/", connections: 4 },
    Load { name: "flask", kind: Kind::Flask, argument: "/", connections: 4 },
];

/// Python code that counts served requests in a file, for the measurement that toggles the agent.
const COUNT: &str = r#"
import itertools, mmap, sys
numbers = itertools.count(1)
with open("served", "w+b") as file:
    file.write(bytes(8))
    file.flush()
    served = mmap.mmap(file.fileno(), 8)
def count():
    served[:] = next(numbers).to_bytes(8, "little")
"#;

/// The typical case: a program that computes something for each request. This one does little else.
const PYTHON: &str = r#"
import http.server, json
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def log_message(self, *arguments):
        pass
    def do_GET(self):
        rows = [{"number": number, "square": number * number} for number in range(200)]
        body = json.dumps(rows).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
        count()
class Server(http.server.ThreadingHTTPServer):
    disable_nagle_algorithm = True
Handler.disable_nagle_algorithm = True
Handler.wbufsize = -1
Server(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"#;

/// Like `PYTHON`, but with a web framework and a threaded server.
const FLASK: &str = r#"
import flask, waitress
application = flask.Flask("rows")
@application.get("/")
def rows():
    answer = flask.jsonify([{"number": number, "square": number * number} for number in range(200)])
    count()
    return answer
waitress.serve(application, host="127.0.0.1", port=int(sys.argv[1]), threads=4)
"#;

impl Load {
    /// Whether this is a typical workload rather than an extreme request rate.
    pub(crate) fn is_typical(&self) -> bool {
        matches!(self.kind, Kind::Python | Kind::Flask)
    }
}

pub(crate) struct Server {
    child: Child,
    port: u16,
    socket: String,
    served: PathBuf,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

impl Server {
    pub(crate) async fn start(load: &Load, dir: &Path) -> Result<Self> {
        let port = free_port();
        let dir = dir.join(load.name);
        fs::create_dir_all(&dir)?;
        // Servers that drop root privileges must be able to read the directory.
        let root = dir.parent().context("the directory has no parent")?;
        fs::set_permissions(root, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
        let mut command = match load.kind {
            Kind::Nginx => nginx(&dir, port)?,
            Kind::Redis => redis(port),
            Kind::MariaDb => mariadb(&dir, port)?,
            Kind::Python => python(PYTHON, port),
            Kind::Flask => python(FLASK, port),
        };
        let log = fs::File::create(dir.join("log"))?;
        let program = command.get_program().to_string_lossy().into_owned();
        let child = command
            .current_dir(&dir)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("failed to start {program}"))?;
        let socket = dir.join("socket").display().to_string();
        let server = Self { child, port, socket, served: dir.join("served") };
        wait_for(&program, STARTUP_TIMEOUT, async || {
            tokio::net::TcpStream::connect(("127.0.0.1", port)).await
        })
        .await?;
        if load.kind == Kind::MariaDb {
            server.fill().await?;
        }
        Ok(server)
    }

    pub(crate) fn cpu_us(&self) -> Result<f64> {
        cpu_us(self.child.id())
    }

    /// Number of requests served so far. Only the Python servers count them.
    pub(crate) fn served(&self) -> Result<u64> {
        let bytes = fs::read(&self.served)?;
        Ok(u64::from_le_bytes(bytes.as_slice().try_into().context("invalid request count")?))
    }

    /// Runs the client. Returns the number of completed requests and the elapsed seconds.
    pub(crate) async fn drive(&self, load: &Load, seconds: u32) -> Result<(f64, f64)> {
        match load.kind {
            Kind::Nginx | Kind::Python | Kind::Flask => self.wrk(load, seconds).await,
            Kind::Redis => self.redis_benchmark(load, seconds).await,
            Kind::MariaDb => self.sysbench(load, seconds).await,
        }
    }

    async fn wrk(&self, load: &Load, seconds: u32) -> Result<(f64, f64)> {
        let mut command = Command::new("wrk");
        if load.is_typical() {
            // The client represents other machines, which would not compete with the server or the agent for
            // CPU. So it gets priority, which keeps the server busy.
            command = Command::new("chrt");
            command.args(["--rr", "1", "taskset", "--cpu-list", "1", "wrk"]);
        }
        let (text, _) = client(command.args([
            "-t1",
            &format!("-c{}", load.connections),
            &format!("-d{seconds}s"),
            &format!("http://127.0.0.1:{}{}", self.port, load.argument),
        ]))
        .await?;
        ensure!(!text.contains("Non-2xx") && !text.contains("Socket errors"), "{text}");
        let line =
            text.lines().find(|line| line.contains(" requests in ")).context("no summary in wrk output")?;
        let mut words = line.split_whitespace();
        let requests = words.next().context("missing request count")?.parse()?;
        let took = words.nth(2).context("missing duration")?.trim_end_matches(',');
        let took = match took.strip_suffix('m') {
            Some(minutes) => minutes.parse::<f64>()? * 60.0,
            None => took.trim_end_matches('s').parse()?,
        };
        Ok((requests, took))
    }

    /// This client takes a request count rather than a duration, so a short run calibrates the count.
    async fn redis_benchmark(&self, load: &Load, seconds: u32) -> Result<(f64, f64)> {
        let run = async |requests: f64| -> Result<f64> {
            let (text, _) = client(Command::new("redis-benchmark").args([
                "-p",
                &self.port.to_string(),
                "-c",
                &load.connections.to_string(),
                "-P",
                load.argument,
                "-t",
                "get",
                "--csv",
                "-n",
                &format!("{requests:.0}"),
            ]))
            .await?;
            let line = text.lines().find(|line| line.starts_with("\"GET\"")).context("no result for GET")?;
            let rate = line.split(',').nth(1).context("no rate")?;
            Ok(rate.trim_matches('"').parse()?)
        };
        let requests = (run(20_000.0).await? * f64::from(seconds)).round();
        let rate = run(requests).await?;
        Ok((requests + 20_000.0, (requests + 20_000.0) / rate))
    }

    fn sysbench_command(&self, load_connections: u32, subcommand: &str, seconds: u32) -> Command {
        let mut command = Command::new("sysbench");
        command.args([
            "oltp_point_select",
            "--db-driver=mysql",
            "--mysql-host=127.0.0.1",
            &format!("--mysql-port={}", self.port),
            "--mysql-user=root",
            "--mysql-db=test",
            "--table-size=10000",
            &format!("--threads={load_connections}"),
            &format!("--time={seconds}"),
            subcommand,
        ]);
        command
    }

    async fn fill(&self) -> Result<()> {
        let mut command = Command::new("mariadb");
        command.args(["--socket", &self.socket, "-uroot", "-e", "CREATE DATABASE IF NOT EXISTS test"]);
        client(&mut command).await?;
        client(&mut self.sysbench_command(1, "prepare", 1)).await?;
        Ok(())
    }

    async fn sysbench(&self, load: &Load, seconds: u32) -> Result<(f64, f64)> {
        let (text, _) = client(&mut self.sysbench_command(load.connections, "run", seconds)).await?;
        let number = |name: &str| -> Result<f64> {
            let line = text.lines().find(|line| line.contains(name)).with_context(|| text.clone())?;
            let value = line.split(':').nth(1).and_then(|rest| rest.split_whitespace().next());
            Ok(value.context("missing value")?.trim_end_matches('s').parse()?)
        };
        Ok((number("total number of events:")?, number("total time:")?))
    }
}

fn nginx(dir: &Path, port: u16) -> Result<std::process::Command> {
    fs::write(dir.join("1k"), vec![b'x'; 1 << 10])?;
    fs::write(dir.join("100k"), vec![b'x'; 100 << 10])?;
    let configuration = format!(
        "daemon off; master_process off; pid {0}/pid; error_log {0}/error; events {{ worker_connections \
         1024; }}\n\
         http {{ access_log off; sendfile on; keepalive_requests 1000000000; client_body_temp_path \
         {0}/body; proxy_temp_path {0}/body; fastcgi_temp_path {0}/body; uwsgi_temp_path {0}/body;\n\
         scgi_temp_path {0}/body;\n\
         server {{ listen 127.0.0.1:{port}; root {0}; location = / {{ return 200 \"fine\"; }} }} }}\n",
        dir.display()
    );
    let path = dir.join("nginx.conf");
    fs::write(&path, configuration)?;
    let mut command = std::process::Command::new("nginx");
    command.arg("-e").arg(dir.join("error")).arg("-c").arg(path);
    Ok(command)
}

fn redis(port: u16) -> std::process::Command {
    let mut command = std::process::Command::new("redis-server");
    command.args(["--bind", "127.0.0.1", "--save", "", "--appendonly", "no", "--port", &port.to_string()]);
    command
}

/// Pinned to one CPU. On several, the threads contend for the GIL, and the cost of that varies between runs.
fn python(program: &str, port: u16) -> std::process::Command {
    let mut command = std::process::Command::new("taskset");
    command.args([
        "--cpu-list",
        "0",
        "/usr/bin/python3",
        "-c",
        &format!("{COUNT}{program}"),
        &port.to_string(),
    ]);
    command
}

fn mariadb(dir: &Path, port: u16) -> Result<std::process::Command> {
    let data = dir.join("data");
    let made = std::process::Command::new("mariadb-install-db")
        .args(["--user=root", "--auth-root-authentication-method=normal", "--skip-test-db"])
        .arg(format!("--datadir={}", data.display()))
        .output()
        .context("failed to start mariadb-install-db")?;
    ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let mut command = std::process::Command::new("mariadbd");
    command.args(["--no-defaults", "--user=root", "--bind-address=127.0.0.1", "--skip-name-resolve"]);
    command.arg(format!("--datadir={}", data.display()));
    command.arg(format!("--port={port}"));
    command.arg(format!("--socket={}", dir.join("socket").display()));
    Ok(command)
}
