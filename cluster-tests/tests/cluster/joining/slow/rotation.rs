//! Follows docs/rotation.md: a node is removed, and all secrets are replaced while the cluster works.

use metaflow_join::authority::signing_request;
use metaflow_join::protocol::{RENEW_PATH, Renew};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::*;

const PASSWORDS: [(&str, &str); 2] =
    [("store-password", "metaflow"), ("store-query-password", "metaflow_query")];

/// A machine with a running node or store server.
struct Service {
    machine: Machine,
    role: &'static str,
    process: Child,
}

struct Cluster {
    /// The first is the signer.
    nodes: Vec<Service>,
    stores: Vec<Service>,
    host: Machine,
    admin: String,
    /// How many log lines the nodes have acknowledged.
    lines: u64,
}

impl Machine {
    fn write(&self, file: &str, text: &str) {
        fs::write(self.dir.join(file), text).unwrap();
    }

    fn run_printed(&self, role: &str, output: &str) -> Child {
        let data = format!("--data {}", self.dir.join("data").display());
        self.start(output, if role == "store" { &data } else { "" })
    }
}

impl Service {
    async fn join(machine: Machine, role: &'static str, signer: &Machine, token: &str) -> Self {
        let process = machine.run_printed(role, &machine.join(role, signer, token).await.unwrap());
        Self { machine, role, process }
    }

    async fn stop(&mut self) {
        metaflow_testkit::signal(&self.process, Signal::TERM).unwrap();
        assert!(self.process.wait().await.unwrap().success(), "{}", self.machine.read("log"));
    }

    fn start(&mut self, output: &str) {
        self.process = self.machine.run_printed(self.role, output);
    }
}

impl Cluster {
    /// Three nodes and two store servers.
    async fn start(dir: &Path) -> Self {
        let [first, second, third, one, two, host] = [(); 6].map(|()| Machine::new(dir, ""));
        let (output, tokens) = first.init(&format!("--store {} --store {}", one.address, two.address)).await;
        let process = first.start(&output, "");
        first.serving().await;
        let (mut nodes, mut stores) = (Vec::new(), Vec::new());
        for machine in [one, two] {
            stores.push(Service::join(machine, "store", &first, &tokens.store).await);
        }
        let admin = first.read("cluster-admin.token");
        until("the store", async || first.client(&admin, "ctl store list").await.is_ok()).await;
        for machine in [second, third] {
            nodes.push(Service::join(machine, "node", &first, &tokens.node).await);
        }
        host.join("agent", &first, &tokens.agent).await.unwrap();
        nodes.insert(0, Service { machine: first, role: "node", process });
        Self { nodes, stores, host, admin, lines: 0 }
    }

    fn signer(&self) -> &Machine {
        &self.nodes[0].machine
    }

    async fn ctl(&self, line: &str) -> Result<String, String> {
        self.signer().client(&self.admin, &format!("ctl {line}")).await
    }

    /// A client that trusts what the signer trusts.
    fn http(&self) -> reqwest::Client {
        metaflow_tls::http::trusting(&self.signer().read("node/ca.crt")).unwrap().no_proxy().build().unwrap()
    }

    /// Waits until each node lists both servers as complete, and all nodes as ready, and no other node.
    async fn settle(&self) {
        for Service { machine, .. } in &self.nodes {
            eventually("a healthy cluster", async || {
                let members = machine.client(&self.admin, "ctl member list").await?;
                let stores = machine.client(&self.admin, "ctl store list").await?;
                let counts = [members.lines().count() - 1, members.matches(" ready ").count()];
                let is_healthy = counts == [self.nodes.len(); 2] && stores.matches(" complete ").count() == 2;
                if is_healthy { Ok(()) } else { Err(members + &stores) }
            })
            .await;
        }
    }

    /// Sends a line through a node, and reads all lines back. No query may fail meanwhile.
    async fn check_service(&mut self, node: usize) {
        self.lines += 1;
        let (http, url) = (self.http(), format!("https://{}:20416", self.nodes[node].machine.address));
        let post = |path: &str| http.post(format!("{url}{path}")).bearer_auth(&self.admin);
        let values = [[format!("{}000000000", now()), format!("line {}", self.lines)]];
        let body = json!({"streams": [{"stream": {"service_name": "shop"}, "values": values}]});
        until("the line to be accepted", async || {
            let status = post("/loki/api/v1/push").json(&body).send().await.unwrap().status().as_u16();
            // Senders retry on the second, as when a store server has just stopped.
            assert!([204, 503].contains(&status), "{status}");
            status == 204
        })
        .await;
        eventually("all lines", async || {
            let form = [("sql", "SELECT auto_service, UniqExact(body) FROM logs GROUP BY auto_service")];
            let response = post("/v1/query/").form(&form).send().await.unwrap();
            let (status, body) = (response.status(), response.json::<Value>().await.unwrap());
            assert_eq!(status, 200, "{body}");
            if body["result"]["values"] == json!([["shop", self.lines]]) { Ok(()) } else { Err(body) }
        })
        .await;
    }

    /// Step 2.
    async fn replace_cluster_secret(&mut self) {
        let (old, new) = (self.signer().read("node/cluster-secret"), "2".repeat(64));
        for lines in rounds(&old, &new) {
            for Service { machine, .. } in &self.nodes {
                let is_reload = |line: &&str| line.contains("reloaded") && line.contains("cluster-secret");
                let reloads = || machine.read("log").lines().filter(is_reload).count();
                let before = reloads();
                machine.write("node/cluster-secret", &lines);
                until("the secret to be reloaded", async || reloads() > before).await;
            }
            self.check_service(1).await;
        }
    }

    /// Step 3.
    async fn replace_tokens(&mut self, dir: &Path) {
        let file = dir.join("new-tokens.toml");
        let create =
            format!("metaflow ctl token create --name admin-2 --scope admin --file {}", file.display());
        let (admin, new) =
            (run(&create).await.unwrap().trim().to_owned(), fs::read_to_string(&file).unwrap());
        for Service { machine, .. } in &self.nodes {
            machine.write("node/tokens.toml", &(machine.read("node/tokens.toml") + &new));
            until("the new token", async || machine.client(&admin, "ctl token list").await.is_ok()).await;
        }
        let old = std::mem::replace(&mut self.admin, admin);
        for Service { machine, .. } in &self.nodes {
            machine.write("node/tokens.toml", &new);
            until("the old token's end", async || machine.client(&old, "ctl token list").await.is_err())
                .await;
        }
        self.ctl("token revoke planted").await.unwrap();
    }

    /// Step 4.
    async fn replace_passwords_and_ca(&mut self, dir: &Path) {
        let new_ca = dir.join("new-ca");
        run(&format!("metaflow ctl cert bootstrap --directory {} --agents", new_ca.display())).await.unwrap();
        let [ca, key] = ["ca.crt", "ca.key"].map(|name| fs::read_to_string(new_ca.join(name)).unwrap());
        let files = [(PASSWORDS[0].0, "3".repeat(64)), (PASSWORDS[1].0, "4".repeat(64)), ("ca.crt", ca)]
            .map(|(name, new)| (format!("node/{name}"), new))
            .map(|(file, new)| (rounds(&self.signer().read(&file), &new), file));
        for round in 0..3 {
            files.iter().for_each(|(texts, file)| self.signer().write(file, &texts[round]));
            if round == 1 {
                self.signer().write("node/ca.key", &key);
            }
            self.join_all_again().await;
        }
    }

    /// As the packages do, a join is followed by a restart.
    async fn join_all_again(&mut self) {
        let (_, tokens) = self.signer().init("").await;
        until("the join tokens", async || {
            self.signer()
                .client(&tokens.agent, "ctl token list")
                .await
                .is_err_and(|it| it.contains("not have"))
        })
        .await;
        for at in 0..2 {
            let output = self.stores[at].machine.join("store", self.signer(), &tokens.store).await.unwrap();
            self.stores[at].stop().await;
            self.check_service(at).await;
            self.stores[at].start(&output);
            self.settle().await;
        }
        for at in 0..2 {
            let output = self.nodes[at].machine.join("node", self.signer(), &tokens.node).await.unwrap();
            self.nodes[at].stop().await;
            self.check_service(1 - at).await;
            self.nodes[at].start(&output);
            self.settle().await;
        }
        self.host.join("agent", self.signer(), &tokens.agent).await.unwrap();
    }

    /// The statuses that a removed node's files get: each password from each server, and its key's renewal.
    async fn statuses_for(&self, removed: &Machine) -> Vec<u16> {
        let mut requests = Vec::new();
        for Service { machine, .. } in &self.stores {
            for (file, user) in PASSWORDS {
                let request = self.http().post(format!("https://{}:8443", machine.address)).body("SELECT 1");
                let password = removed.read(&format!("node/{file}"));
                requests.push(request.header("X-ClickHouse-User", user).header("X-ClickHouse-Key", password));
            }
        }
        let signing_request = signing_request(&removed.read("node/tls.key")).unwrap();
        let renewal = Renew { certificate: removed.read("node/tls.crt"), signing_request };
        let url = format!("https://{}:20416{RENEW_PATH}", self.signer().address);
        requests.push(self.http().post(url).json(&renewal));
        let responses = join_all(requests.into_iter().map(reqwest::RequestBuilder::send)).await;
        responses.into_iter().map(|response| response.unwrap().status().as_u16()).collect()
    }
}

/// A file's contents in each round.
fn rounds(old: &str, new: &str) -> [String; 3] {
    let (old, new) = (old.trim(), new.trim());
    [format!("{old}\n{new}\n"), format!("{new}\n{old}\n"), format!("{new}\n")]
}

#[tokio::test]
async fn a_removed_node_stays_out_and_a_rotation_ends_what_its_files_allow() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = Cluster::start(dir.path()).await;
    cluster.settle().await;
    cluster.check_service(2).await;
    let planted = cluster.ctl("token create --name planted --scope join-node --expires-in 1h").await.unwrap();
    let planted = planted.lines().next().unwrap();

    let Service { machine: removed, mut process, .. } = cluster.nodes.pop().unwrap();
    cluster.ctl(&format!("member remove {} --force", removed.node_id())).await.unwrap();
    assert_eq!(process.wait().await?.code(), Some(1));
    let start_removed = format!("metaflow node --config {}", removed.dir.join("node.toml").display());
    assert_refused(run(&start_removed).await, "was removed from the cluster");
    assert_eq!(cluster.statuses_for(&removed).await, [200; 5], "a removal changes no secret");

    let [key, away] = ["node/ca.key", "node/ca.key.away"].map(|file| cluster.signer().dir.join(file));
    fs::rename(&key, &away)?;
    assert_refused(removed.join("node", cluster.signer(), planted).await, "ca.key");
    cluster.replace_cluster_secret().await;
    cluster.replace_tokens(dir.path()).await;
    fs::rename(&away, &key)?;
    assert_refused(removed.join("node", cluster.signer(), planted).await, "unknown");
    // Gossip no longer reaches it, so only the store can stop it.
    assert_refused(run(&start_removed).await, "was removed from the cluster");

    cluster.replace_passwords_and_ca(dir.path()).await;
    assert_eq!(cluster.statuses_for(&removed).await, [403; 5]);
    let old_ca = removed.read("node/ca.crt");
    for Service { machine, role, .. } in cluster.nodes.iter().chain(&cluster.stores) {
        ensure!(
            !machine.read(&format!("{role}/ca.crt")).contains(old_ca.trim()),
            "a {role} trusts the old CA"
        );
    }
    cluster.check_service(1).await;
    let (Ok(checks) | Err(checks)) = cluster.signer().client(&cluster.admin, "doctor").await;
    ensure!(checks.contains("store servers") && !checks.contains("store users"), "{checks}");
    // It exits once its rows are stored.
    let config = cluster.host.dir.join("agent.toml");
    run(&format!("metaflow-agent --config {} replay --at now {CAPTURE}", config.display())).await.unwrap();
    Ok(())
}
