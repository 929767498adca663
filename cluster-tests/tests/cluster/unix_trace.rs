//! A trace of programs that communicate over Unix sockets: nginx, a Python server and Redis on one host, with
//! the real agent, node and CLI. Needs root and BPF.

use std::{
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Result, ensure};
use metaflow_testkit::{Node, binary, free_port, tail, wait_for};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A process that is killed when the test ends.
pub(crate) struct Running(Child);

impl Running {
    fn start(dir: &Path, name: &str, command: &mut Command) -> Result<Self> {
        let log = std::fs::File::create(dir.join(name))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).current_dir(dir);
        Ok(Self(command.spawn()?))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The process may already have exited.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Starts nginx, the Python server and Redis. Returns the port of nginx.
fn programs(dir: &Path) -> Result<(u16, Vec<Running>)> {
    let path = |name: &str| dir.join(name).display().to_string();
    let (root, web, cache, port) = (dir.display(), path("web.sock"), path("redis.sock"), free_port());
    let server = Path::new(env!("CARGO_MANIFEST_DIR")).join("programs/unix.py");
    let configuration = format!(
        "daemon off; master_process off; pid {root}/pid; error_log stderr; worker_processes 1; user root;
        events {{ worker_connections 64; }}
        http {{ access_log off; client_body_temp_path {root}/b; proxy_temp_path {root}/p;
        fastcgi_temp_path {root}/f; uwsgi_temp_path {root}/u; scgi_temp_path {root}/s;
        server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://unix:{web}:; }} }} }}"
    );
    std::fs::write(path("nginx.conf"), configuration)?;
    let redis = ["--port", "0", "--save", "", "--appendonly", "no", "--unixsocket", &cache];
    let started = vec![
        Running::start(dir, "redis.log", Command::new("redis-server").args(redis))?,
        Running::start(dir, "server.log", Command::new("/usr/bin/python3").arg(server).args([&web, &cache]))?,
        Running::start(
            dir,
            "nginx.log",
            Command::new("nginx").args(["-p", &path(""), "-e", "stderr", "-c", &path("nginx.conf")]),
        )?,
    ];
    Ok((port, started))
}

/// Starts the agent and waits until it is observing processes. If another test's agent is using eBPF, this
/// waits for it to exit.
pub(crate) async fn agent(dir: &Path, node: &Node) -> Result<Running> {
    let configuration = format!(
        "servers = [\"{}\"]\ndata_dir = \"{}\"\n[ebpf]\nenabled = \"required\"\n",
        node.grpc_address(),
        dir.join("data").display()
    );
    std::fs::write(dir.join("agent.toml"), configuration)?;
    let start = || {
        let mut command = Command::new(binary("metaflow-agent"));
        Running::start(dir, "agent.log", command.arg("--config").arg(dir.join("agent.toml")))
    };
    let mut agent = start()?;
    wait_for("the agent to start observing", TEST_TIMEOUT, async || {
        if agent.0.try_wait()?.is_some() {
            agent = start()?;
        }
        let log = std::fs::read_to_string(dir.join("agent.log"))?;
        // curl runs only briefly, so the agent must already be recording new processes to know its name.
        ensure!(log.contains("capturing") && log.contains("process lifecycle events"), "{log}");
        Ok(())
    })
    .await?;
    Ok(agent)
}

#[tokio::test]
async fn a_trace_through_unix_sockets_is_shown_as_a_tree_as_root() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("node")).await?;
    let (port, _programs) = programs(dir.path())?;
    let _agent = agent(dir.path(), &node).await?;
    let url = format!("http://127.0.0.1:{port}/order");
    let client = metaflow_tls::http::builder().no_proxy().build()?;
    wait_for("nginx to respond", TEST_TIMEOUT, async || client.get(&url).send().await?.error_for_status())
        .await?;

    let mut curl = Command::new("curl");
    curl.args(["-sf", "-H", &format!("traceparent: 00-{TRACE}-b7ad6b7169203331-01"), &url]);
    ensure!(curl.output()?.stdout == b"ok");
    let expected = [
        "HTTP GET /order c-p curl",
        "  HTTP GET /order s-p nginx tcp_seq",
        "    HTTP GET /order c-p nginx syscall",
        "      HTTP GET /order s-p unix.py tcp_seq",
        "        Redis INCR order c-p unix.py syscall",
        "          Redis INCR order s-p redis-server tcp_seq",
    ];
    wait_for("the whole trace", TEST_TIMEOUT, async || {
        let shown = tokio::process::Command::new(binary("metaflow"))
            .args(["trace", "--hops", "--url", &node.http_url(), TRACE])
            .output()
            .await?;
        let text = String::from_utf8_lossy(&shown.stdout).into_owned();
        let error = String::from_utf8_lossy(&shown.stderr).into_owned();
        ensure!(tree(&text) == expected, "{text}{error}{}", tail(&dir.path().join("agent.log")));
        Ok(())
    })
    .await
}

/// The process spans in the CLI output, each with its depth, request, observation point, process and link
/// reason.
fn tree(text: &str) -> Vec<String> {
    let mut lines = text.lines();
    let Some(column) = lines.next().and_then(|header| header.find("span")) else { return Vec::new() };
    let spans = lines.filter_map(|line| {
        let span = line.get(column..)?;
        let (name, rest) = span.split_once("-p ")?;
        let (name, side) = name.split_at(name.len() - 1);
        let depth = name.len() - name.trim_start().len();
        let words: Vec<&str> = rest.split_whitespace().collect();
        // The root span has no parent, and so no link reason.
        let by = words.get(..if depth > 0 { 2 } else { 1 })?.join(" ");
        // Spans from packet capture may appear between the first two.
        Some((depth, format!("{} {side}-p {by}", name.trim()).trim_end().to_owned()))
    });
    let spans: Vec<(usize, String)> = spans.collect();
    let mut depths: Vec<usize> = spans.iter().map(|(depth, _)| *depth).collect();
    depths.sort_unstable();
    depths.dedup();
    let level = |depth| depths.iter().position(|known| known == depth).unwrap_or(0);
    spans.iter().map(|(depth, span)| format!("{}{span}", "  ".repeat(level(depth)))).collect()
}
