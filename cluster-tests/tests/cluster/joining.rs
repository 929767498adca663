//! `metaflow init` and the commands that it prints, with each machine as a directory and a loopback address.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod slow;

use std::{
    collections::BTreeSet,
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Result, ensure};
use futures::future::join_all;
use metaflow_join::{
    authority::{Issued, Role, Subject, now},
    client::Signer,
    protocol::{Join, Needs},
};
use metaflow_testkit::{binary, eventually, free_port, until};
use tokio::process::{Child, Command};

const CAPTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../agent/testdata/tunnels.pcap");
/// Short enough to wait for, and long enough for a renewal on a busy machine.
const LIFETIME_SECONDS: i64 = 45;

struct Machine {
    dir: PathBuf,
    address: IpAddr,
}

/// The join tokens that `init` prints.
struct Tokens {
    store: String,
    node: String,
    agent: String,
}

fn command(line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = Command::new(binary(words.next().unwrap_or_default()));
    command.args(words).kill_on_drop(true);
    command
}

/// The output of a command, as an error if it fails.
async fn run(line: &str) -> Result<String, String> {
    let output = command(line).output().await.map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

fn assert_refused(result: Result<String, String>, reason: &str) {
    assert!(result.as_ref().is_err_and(|text| text.contains(reason)), "expected {reason:?}: {result:?}");
}

impl Machine {
    fn new(parent: &Path, settings: &str) -> Self {
        // Members use the default ports, so each gets an address that no other test has.
        let [high, low] = free_port().to_be_bytes();
        let address = IpAddr::from([127, high, low, 2]);
        let dir = parent.join(address.to_string());
        fs::create_dir(&dir).unwrap();
        for (file, more) in [("node", settings), ("agent", "")] {
            let text = format!("data_dir = {:?}\n{more}", dir.join(format!("{file}-data")));
            fs::write(dir.join(format!("{file}.toml")), text).unwrap();
        }
        Self { dir, address }
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.join(file)).unwrap()
    }

    async fn init(&self, options: &str) -> (String, Tokens) {
        let line =
            format!("metaflow init --address {} --directory {} {options}", self.address, self.dir.display());
        let output = run(&line).await.unwrap();
        let mut tokens = output.split_whitespace().filter(|word| word.starts_with("mf_")).map(str::to_owned);
        let [store, node, agent] = [(); 3].map(|()| tokens.next().unwrap());
        (output, Tokens { store, node, agent })
    }

    /// `role` may be followed by options.
    async fn join(&self, role: &str, signer: &Self, token: &str) -> Result<String, String> {
        let start = match role {
            "agent" => "metaflow-agent join".to_owned(),
            _ => format!("metaflow join {role} --address {}", self.address),
        };
        run(&format!("{start} {} --token {token} --directory {}", signer.address, self.dir.display())).await
    }

    /// Runs the command that a join has printed.
    fn start(&self, output: &str, options: &str) -> Child {
        let line = output.lines().find(|line| line.starts_with("    metaflow")).unwrap();
        let log = fs::File::create(self.dir.join("log")).unwrap();
        let mut command = command(&format!("{line} {options}"));
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn().unwrap()
    }

    async fn serving(&self) {
        let is_open = async || tokio::net::TcpStream::connect((self.address, 20416)).await.is_ok();
        until("the node to listen", is_open).await;
    }

    async fn client(&self, token: &str, line: &str) -> Result<String, String> {
        let ca = self.dir.join("node/ca.crt");
        run(&format!(
            "metaflow {line} --url https://{}:20416 --ca {} --token {token}",
            self.address,
            ca.display()
        ))
        .await
    }

    fn node_id(&self) -> u16 {
        let settings = metaflow_node::config::load(Some(&self.dir.join("node.toml")), None);
        settings.unwrap().node_id
    }
}

#[tokio::test]
async fn a_join_token_gives_only_its_role_in_its_cluster_until_it_expires() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [first, impostor, new] = [(); 3].map(|()| Machine::new(dir.path(), ""));
    let ((output, tokens), (other_output, other)) = (first.init("").await, impostor.init("").await);
    let (_, expired) = first.init("--expires-in 0s").await;
    // It presents the cluster's CA, which is public, but has a certificate of its own.
    fs::write(impostor.dir.join("node/ca.crt"), first.read("node/ca.crt"))?;
    fs::write(impostor.dir.join("node.toml"), impostor.read("node.toml").replace("ca_key", "# ca_key"))?;
    let _nodes = [first.start(&output, ""), impostor.start(&other_output, "")];
    tokio::join!(first.serving(), impostor.serving());

    for (role, signer, token, reason) in [
        ("node", &first, &tokens.agent, "does not have the scope join-node"),
        ("node", &first, &tokens.store, "does not have the scope join-node"),
        ("store", &first, &tokens.agent, "does not have the scope join-store"),
        ("agent", &first, &expired.agent, "has expired"),
        ("agent", &first, &other.agent, "another CA"),
        ("agent", &first, &first.read("cluster-admin.token"), "not a join token"),
        ("agent", &impostor, &tokens.agent, "invalid peer certificate"),
        ("store", &first, &tokens.store[..tokens.store.len() - 1].to_owned(), "incomplete"),
    ] {
        assert_refused(new.join(role, signer, token).await, reason);
        assert!(!new.dir.join(role).join("tls.crt").exists(), "{role} after {reason}");
    }
    assert_refused(first.client(&tokens.node, "ctl token list").await, "does not have the scope admin");
    assert_refused(first.join("store", &first, &tokens.store).await, "is a node's address");

    // An agent that asks for all that a node gets.
    let signer = Signer::connect(&first.address.to_string(), &tokens.agent).await?;
    let host_names = vec!["n1.example".to_owned()];
    let request = Join { address: Some(first.address), host_names, needs: Needs::Id, ..Join::default() };
    let (_, joined) = signer.join(Role::Agent, request).await?;
    assert_eq!(Issued::parse(&joined.certificate)?.subject, Subject::agent());
    ensure!(joined.settings.is_none() && joined.store_passwords.is_none(), "an agent got secrets");

    // A token serves any number of members, until it is taken out of the file.
    new.join("agent", &first, &tokens.agent).await.unwrap();
    let file = first.read("node/tokens.toml").replace(r#"["join-agent"]"#, r#"["join-store"]"#);
    fs::write(first.dir.join("node/tokens.toml"), file)?;
    until("the token to be refused", async || new.join("agent", &first, &tokens.agent).await.is_err()).await;
    Ok(())
}

/// Creates a root CA and an intermediate one, as a company would, and returns the options for the latter.
/// Its certificate shares a file with its key.
async fn company_ca(dir: &Path) -> Result<String> {
    let script = "new='openssl req -x509 -newkey rsa:2048 -noenc -days 2'
        $new -subj /O=Example/CN=root -keyout root.key -out root.crt
        $new -subj /O=Example/CN=metaflow -keyout ca.key -out ca.crt -CA root.crt -CAkey root.key
        cat ca.key >> ca.crt";
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(format!("--ca-certificate {0}/ca.crt --ca-key {0}/ca.key", dir.display()))
}

/// Two signers share their IDs. Two of the new nodes are signers of another region, which get blocks.
async fn check_concurrent_joins(dir: &Path, signers: [&Machine; 2], token: &str, with_key: &str) {
    let machines = [(); 12].map(|()| Machine::new(dir, ""));
    let in_region = format!("{with_key} --region us --store 192.0.2.9");
    let joins = machines
        .iter()
        .enumerate()
        .map(|(at, machine)| machine.join(if at < 2 { &in_region } else { "node" }, signers[at % 2], token));
    join_all(joins).await.into_iter().for_each(|result| drop(result.unwrap()));
    let mut ids = Vec::from_iter((1..=3).chain(machines.iter().map(Machine::node_id)));
    for machine in &machines[..2] {
        let config = metaflow_node::config::load(Some(&machine.dir.join("node.toml")), None).unwrap();
        let [first, last] = config.join.node_ids;
        ids.extend(first..=last);
    }
    assert_eq!((ids.len(), BTreeSet::from_iter(&ids).len()), (15 + 2 * 126, 15 + 2 * 126), "{ids:?}");
}
