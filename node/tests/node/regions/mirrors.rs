//! One shard with several servers, which fail, return, and are added and removed while two nodes use them.

mod slow;

use rustix::process::Signal;

use super::*;
use crate::failures::has_open_files;

const LINES: &str = "SELECT Count(row) FROM logs WHERE time > now() - 3600";

struct Shard {
    nodes: [Node; 2],
    servers: [Option<Store>; 3],
    ports: [u16; 3],
    files: Files,
    /// The requests and the log lines that have been acknowledged.
    sent: u64,
}

impl Shard {
    /// The nodes list the first `count` servers.
    async fn start(count: usize) -> Self {
        Self::start_with(count, "").await
    }

    /// `sections` are added to the nodes' configuration.
    async fn start_with(count: usize, sections: &str) -> Self {
        let (files, ports) = (Files::new().await, [(); 3].map(|()| free_port()));
        let starts = (0..count).map(|at| files.store(at, [ports[at]; 2], QUERY_PASSWORD));
        let started = futures::future::join_all(starts).await;
        let urls: Vec<_> = ports[..count].iter().map(|port| format!("https://127.0.0.1:{port}")).collect();
        let settings = started[0].settings.replace(&format!("[{:?}]", urls[0]), &format!("{urls:?}"));
        let settings = settings + sections;
        let nodes = files.nodes([("eu", &settings), ("eu", &settings)]).await;
        let mut started = started.into_iter();
        let shard = Self { nodes, servers: [(); 3].map(|()| started.next()), ports, files, sent: 0 };
        shard.expect_states(&(0..count).map(|at| (at, "complete")).collect::<Vec<_>>()).await;
        shard
    }

    fn url(&self, at: usize) -> String {
        format!("https://127.0.0.1:{}", self.ports[at])
    }

    async fn kill(&mut self, at: usize) {
        let server = self.servers[at].take().unwrap();
        let engine = server.engine().unwrap();
        server.kill().await.unwrap();
        until("the engine to exit", async || !has_open_files(engine.as_raw_pid())).await;
    }

    async fn restart(&mut self, at: usize) {
        self.servers[at] = Some(self.files.store(at, [self.ports[at]; 2], QUERY_PASSWORD).await);
    }

    async fn wipe(&mut self, at: usize) {
        self.kill(at).await;
        std::fs::remove_dir_all(self.files.directory(&format!("s{at}"))).unwrap();
        self.restart(at).await;
    }

    async fn execute(&self, at: usize, sql: &str) -> String {
        self.files.execute(self.servers[at].as_ref().unwrap(), self.ports[at], sql).await
    }

    /// Sends a request with a new endpoint, a log line and a sample through each node.
    async fn send(&mut self) {
        for node in &self.nodes {
            self.sent += 1;
            let (number, second) = (self.sent, now() / 60 * 60 - 90);
            ingest(node, &format!("host-{number}"), second, &[(SERVER, number, &format!("/{number}"), "")])
                .await;
            let line = format!("shop sold={number},note=\"n{number}\" {}", second + number);
            node.deliver("/write?precision=s", line).await;
        }
    }

    async fn expect_states(&self, expected: &[(usize, &str)]) {
        let mut expected: Vec<_> = expected.iter().map(|(at, state)| json!([self.url(*at), state])).collect();
        expected.sort_by_key(Value::to_string);
        for node in &self.nodes {
            eventually(&format!("the servers to be {expected:?}"), async || {
                let servers = node.page("/v1/stores").await.body;
                let states = servers.as_array().unwrap().iter().map(|it| json!([it["url"], it["state"]]));
                if states.eq(expected.iter().cloned()) { Ok(()) } else { Err(servers) }
            })
            .await;
        }
    }

    /// Checks that both nodes return everything once, with its name, and without a warning.
    async fn expect_everything(&self) {
        self.expect_everything_but_a_loss(false).await;
    }

    /// The same, with a warning if the range has a loss.
    async fn expect_everything_but_a_loss(&self, is_partial: bool) {
        let rows = async |node: &Node, sql: &str| json!(query_until(node, sql, is_partial).await.rows());
        let endpoints = "SELECT endpoint, Count(row) FROM l7_flow_log WHERE time > now() - 3600 GROUP BY 1";
        let mut expected: Vec<_> = (1..=self.sent).map(|number| json!([format!("/{number}"), 1])).collect();
        expected.sort_by_key(|row| row[0].as_str().map(str::to_owned));
        let samples = "SELECT Sum(value) FROM samples WHERE metric = 'shop_sold' AND time > now() - 3600";
        for node in &self.nodes {
            assert_eq!(rows(node, &format!("{endpoints} ORDER BY 1")).await, json!(expected));
            assert_eq!(rows(node, LINES).await, json!([[self.sent]]));
            assert_eq!(rows(node, samples).await, json!([[self.sent * (self.sent + 1) / 2]]));
        }
    }

    async fn store_command(&self, arguments: &[&str]) -> (Option<i32>, String) {
        let mut command = Command::new(program());
        let output = command.args(["ctl", "store"]).args(arguments).env("METAFLOW_URL", &self.nodes[0].url);
        let output = output.output().await.unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    async fn losses(&self) -> Value {
        self.nodes[0].page("/v1/losses").await.body
    }
}

#[tokio::test]
async fn either_server_can_be_lost_and_is_repaired_unattended() {
    let mut shard = Shard::start(2).await;
    shard.send().await;
    shard.expect_everything().await;

    // Nothing has told the nodes yet that the server hangs.
    shard.servers[1].as_ref().unwrap().signal_engine(Signal::STOP).unwrap();
    shard.expect_everything().await;
    shard.send().await;
    shard.expect_everything().await;
    let (code, text) = shard.nodes[0].ctl(&["doctor"]).await;
    assert!(code == Some(3) && text.contains(&format!("{} is unreachable", shard.url(1))), "{text}");
    shard.servers[1].as_ref().unwrap().signal_engine(Signal::KILL).unwrap();
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;

    // The history of rollups outlives the raw rows, so it must be copied too.
    let minute = now() / 60 * 60 - 7_200;
    let insert = format!(
        "INSERT INTO flow_metrics.`application_map.1s` (time, request, server_key, client_key, \
         observation_point) VALUES ({minute}, 5, 1, 5, {SERVER})"
    );
    for at in 0..2 {
        assert_eq!(shard.execute(at, &insert).await, "");
    }
    for node in &mut shard.nodes {
        node.process.kill().await.unwrap();
        node.process.restart().await.unwrap();
    }
    for at in 0..2 {
        // Its rows arrive first, but count only once they are published.
        let sql = format!("SELECT count() > 0 FROM rollup.manifest WHERE width = 60 AND time = {minute}");
        until("the minute's rollup", async || shard.execute(at, &sql).await == "1\n").await;
    }
    for at in 0..2 {
        assert_eq!(shard.execute(at, "TRUNCATE TABLE flow_metrics.`application_map.1s`").await, "");
    }

    shard.wipe(0).await;
    shard.send().await;
    shard.expect_everything().await;
    let id = "SELECT count() FROM flow_tag.server_records WHERE kind = 'origin'";
    until("the server to be seeded", async || shard.execute(0, id).await == "1\n").await;
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;
    shard.kill(1).await;
    shard.expect_everything().await;
    let rolled_up =
        format!("SELECT Sum(request) FROM application WHERE time >= {minute} AND time < {}", minute + 60);
    assert_eq!(complete(&shard.nodes[1], &rolled_up).await, json!([[5]]));
    assert_eq!(shard.losses().await, json!([]));
}
