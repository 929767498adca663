//! Managing agents from the CLI: listing them, configuring them, and following the requests that they
//! observe. The whole test shares one node.

use metaflow_wire::{Heartbeat, Hello, PROTOCOL_VERSION, SyncRequest, seq, sync_request, sync_response};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    sync::watch,
};
use tokio_stream::wrappers::ReceiverStream;

use crate::test_node::{Node, TEST_TIMEOUT, acks_until, covers, program, requests};

/// Exit code, stdout and stderr of a `metaflow` command.
type CommandOutput = (i32, String, String);

pub(crate) async fn metaflow(node: &Node, arguments: &[&str]) -> CommandOutput {
    let output = Command::new(program()).args(arguments).env("METAFLOW_URL", &node.url).output();
    let output = tokio::time::timeout(TEST_TIMEOUT, output).await.expect("the command exits").unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// Starts an agent that applies and acknowledges every configuration. Returns a receiver for its latest
/// settings.
async fn agent(node: &Node, machine: &str, region: &str) -> watch::Receiver<String> {
    agent_with(node, machine, region, Heartbeat::default()).await
}

/// Like [`agent`], but sends `status` in each heartbeat.
async fn agent_with(node: &Node, machine: &str, region: &str, status: Heartbeat) -> watch::Receiver<String> {
    let (requests, queue) = tokio::sync::mpsc::channel(8);
    let hello = Hello {
        protocol_version: PROTOCOL_VERSION,
        key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
        machine_id: machine.to_owned(),
        hostname: format!("{machine}-host"),
        agent_version: "0.0.0".to_owned(),
        region: region.to_owned(),
        ..Hello::default()
    };
    let send = |body| SyncRequest { body: Some(body) };
    requests.send(send(sync_request::Body::Hello(hello))).await.unwrap();
    let mut responses = node.agent().await.sync(ReceiverStream::new(queue)).await.unwrap().into_inner();
    let (settings, got) = watch::channel(String::new());
    let mut version = 0;
    let mut beat = tokio::time::interval(std::time::Duration::from_millis(200));
    tokio::spawn(async move {
        loop {
            tokio::select! {
                response = responses.message() => match response {
                    Ok(Some(response)) => if let Some(sync_response::Body::Config(config)) = response.body {
                        version = config.version;
                        settings.send_replace(config.toml);
                    },
                    _ => return,
                },
                _ = beat.tick() => {}
            }
            let heartbeat = Heartbeat { config_version: version, cpu_percent: 150, ..status.clone() };
            if requests.send(send(sync_request::Body::Heartbeat(heartbeat))).await.is_err() {
                return;
            }
        }
    });
    got
}

async fn got(settings: &mut watch::Receiver<String>, part: &str) {
    let waiting = settings.wait_for(|settings| settings.contains(part));
    tokio::time::timeout(TEST_TIMEOUT, waiting).await.expect("it is pushed").unwrap();
}

#[allow(clippy::disallowed_methods, reason = "a test has no clock of the process")]
fn now() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_can_list_configure_and_observe_agents() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let mut web = agent(&node, "web-1", "eu").await;
    let mut db = agent(&node, "db-1", "").await;
    check_list(&node).await;
    check_config(&node, dir.path(), &mut web, &mut db).await;
    check_enable_and_disable(&node, &mut web, &mut db).await;
    check_observe(&node).await;
    node.terminate().await;

    // The settings survive a restart.
    let node = Node::start(dir.path()).await;
    let (code, out, _) = metaflow(&node, &["ctl", "agent", "config", "show", "web"]).await;
    assert!(code == 0 && out.contains("cpu_percent_max = 20") && out.contains("for the weekend"), "{out}");
    node.terminate().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_and_spool_damage_reach_the_operator_and_escape_sequences_do_not() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path()).await;
    let status = Heartbeat {
        config_is_limited: true,
        config_error: "redaction.enabled \x1b[2J\u{9b}2J\u{202e}".to_owned(),
        losses: vec![metaflow_wire::Loss { reason: "spool_corrupt".to_owned(), rows: 42 }],
        ..Heartbeat::default()
    };
    let _agent = agent_with(&node, "web-1", "", status).await;
    let list = async |format| {
        metaflow(&node, &["ctl", "agent", "list", "--status", "refused", "-o", format]).await.1
    };
    let listing = async { while !list("json").await.contains("redaction.enabled") {} };
    tokio::time::timeout(TEST_TIMEOUT, listing).await.expect("the agent is listed as refused");
    for format in ["wide", "csv", "json", "yaml"] {
        let out = list(format).await;
        assert!(
            out.contains("redaction.enabled") && !out.contains(['\x1b', '\u{9b}', '\u{202e}']),
            "{out:?}"
        );
    }
    let agents: serde_json::Value = serde_json::from_str(&list("json").await).unwrap();
    assert_eq!(agents[0]["config_error"], "redaction.enabled \x1b[2J\u{9b}2J\u{202e}");
    let (_, out, _) = metaflow(&node, &["doctor"]).await;
    assert!(out.contains("web-1-host lost 42 rows"), "{out}");
    node.terminate().await;
}

async fn check_list(node: &Node) {
    // The agents have only sent Hello. They are listed once the node has processed it.
    let listing = async {
        loop {
            let (code, out, _) = metaflow(node, &["ctl", "agent", "list", "-o", "json"]).await;
            let agents: serde_json::Value = serde_json::from_str(&out).unwrap_or_default();
            let agents = agents.as_array().into_iter().flatten();
            if code == 0 && agents.filter(|agent| agent["cpu_percent"] == 150).count() == 2 {
                return;
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, listing).await.expect("the agents are listed");
    let (code, out, _) = metaflow(node, &["ctl", "agent", "list", "--region", "eu", "-o", "json"]).await;
    let agents: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert!(code == 0 && agents.as_array().is_some_and(|agents| agents.len() == 1), "{agents}");
    let agent = &agents[0];
    assert_eq!(
        (&agent["host"], &agent["node_id"], &agent["group"]),
        (&"web-1-host".into(), &1.into(), &"default".into())
    );
    assert_eq!(agent["machine_id"].as_str().map(metaflow_wire::host_machine_id), Some("web-1"));
    let (code, out, _) = metaflow(node, &["ctl", "agent", "list"]).await;
    assert!(code == 0 && out.lines().count() == 3 && out.contains("db-1-host"), "{out}");
    let (code, out, _) = metaflow(node, &["ctl", "agent", "show", "web-1-host"]).await;
    assert!(code == 0 && out.contains("machine_id") && out.contains("web-1"), "{out}");
    let (code, _, error) = metaflow(node, &["ctl", "agent", "show", "nobody"]).await;
    assert!(code == 1 && error.contains("nobody"), "{error}");
}

async fn check_config(
    node: &Node,
    dir: &std::path::Path,
    web: &mut watch::Receiver<String>,
    db: &mut watch::Receiver<String>,
) {
    let ctl = async |line: &str| {
        let arguments: Vec<&str> = ["ctl", "agent"].into_iter().chain(line.split_whitespace()).collect();
        metaflow(node, &arguments).await
    };
    let done = async |line: &str| {
        let (code, out, error) = ctl(line).await;
        assert_eq!(code, 0, "{line}: {out} {error}");
        out
    };
    done("group set web --hostname web-*").await;
    let file = dir.join("web.toml");
    std::fs::write(&file, "[limits]\ncpu_percent = 20\n").unwrap();
    let set = format!("config set web -f {}", file.display());
    let (code, _, error) = ctl(&set).await;
    assert!(
        code == 1 && error.contains("limits.cpu_percent") && error.contains("cpu_percent_max"),
        "{error}"
    );
    std::fs::write(&file, "[limits]\ncpu_percent_max = 20\n").unwrap();
    let dry = done(&format!("{set} --dry-run")).await;
    assert!(dry.contains("+ limits.cpu_percent_max = 20") && dry.contains("1 agent would get"), "{dry}");
    assert_eq!(*web.borrow(), "");
    let note = ["--note", "for the weekend", "--wait"];
    let arguments: Vec<&str> =
        ["ctl", "agent"].into_iter().chain(set.split_whitespace()).chain(note).collect();
    let (code, out, error) = metaflow(node, &arguments).await;
    assert!(code == 0 && out.contains("1 agent get"), "{out} {error}");
    got(web, "cpu_percent_max = 20").await;
    assert_eq!(*db.borrow(), "", "another group's settings");

    std::fs::write(&file, "[limits]\ncpu_percent_max = 30\n").unwrap();
    done(&format!("{set} --rollout 100%")).await;
    got(web, "cpu_percent_max = 30").await;
    done("config rollback web --wait").await;
    got(web, "cpu_percent_max = 20").await;
    let (code, _, error) = ctl("config promote web").await;
    assert!(code == 1 && error.contains("no rollout"), "{error}");
    let out = done("group list").await;
    assert!(out.contains("web") && out.contains("default"), "{out}");
    done("group set below --parent web").await;
    let (code, _, error) = ctl("group delete web").await;
    assert!(code == 4 && error.contains("below"), "unsafe: {error}");
    done("assign db-1 --group below").await;
    got(db, "cpu_percent_max = 20").await;
    done("assign db-1 --by-rules").await;
}

async fn check_enable_and_disable(
    node: &Node,
    web: &mut watch::Receiver<String>,
    db: &mut watch::Receiver<String>,
) {
    let (code, out, error) = metaflow(node, &["ctl", "agent", "disable", "--all", "--wait"]).await;
    assert!(code == 0 && out.contains("2 agents get"), "{out} {error}");
    got(web, "enabled = false").await;
    got(db, "enabled = false").await;
    metaflow(node, &["ctl", "agent", "enable", "--all", "--wait"]).await;
    let (code, _, error) = metaflow(node, &["ctl", "agent", "disable", "--agent", "db-1", "--wait"]).await;
    assert_eq!(code, 0, "{error}");
    assert!(db.borrow().contains("enabled = false") && !web.borrow().contains("enabled"));
    let (code, _, _) = metaflow(node, &["ctl", "agent", "enable"]).await;
    assert_eq!(code, 1, "whom?");
}

/// With `--follow`, the command shows a request that an agent sends later.
async fn check_observe(node: &Node) {
    let mut command = Command::new(program())
        .args(["observe", "-f", "--protocol", "http", "--to", "10.0.0.2"])
        .env("METAFLOW_URL", &node.url)
        .stdout(std::process::Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(command.stdout.take().unwrap()).lines();
    let (agent_id, sender, mut acks) = node.ingest("web-1").await;
    let sending = async {
        for at in 1..u32::MAX {
            sender.send(requests(agent_id, seq(9, at), 2, now())).await.unwrap();
            acks_until(&mut acks, |ack| covers(&ack.committed, seq(9, at))).await;
        }
    };
    let reading = tokio::time::timeout(TEST_TIMEOUT, lines.next_line());
    let line = tokio::select! {
        () = sending => unreachable!("it sends for ever"),
        line = reading => line.expect("a call is shown").unwrap().unwrap(),
    };
    assert!(line.contains(" -> 10.0.0.2  http GET /cart  ok 200 0.5ms"), "{line}");
    let (code, _, error) = metaflow(node, &["observe", "--status", "odd"]).await;
    assert!(code == 1 && error.contains("timeout"), "{error}");
}
