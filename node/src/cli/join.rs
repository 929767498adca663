//! `metaflow init` and `metaflow join`: write the certificates, secrets and settings of a node or store.
//!
//! Both can be repeated. A member then keeps its ID and settings: `init` only prints new join tokens, and
//! `join` only replaces the certificate.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf, absolute},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use metaflow_api::admin::Scope;
use metaflow_engine::supervisor::{QUERY_USER, USER};
use metaflow_join::authority::{self, Authority, Role, Subject, read, read_certificates};
use metaflow_join::client::Signer;
use metaflow_join::files::{self, CA, CA_KEY, CERTIFICATE, DEFAULT_DIRECTORY, Files, KEY};
use metaflow_join::protocol::{Join, Needs, Node, NodeSettings};
use toml::Table;

use crate::auth::{secrets, tokens};
use crate::clock;
use crate::config::{self, Config};

const NODE_SETTINGS: &str = "node.toml";
const STORE_SETTINGS: &str = "store.env";
const ADMIN_TOKEN: &str = "cluster-admin.token";
const SECRET: &str = "cluster-secret";
const TOKENS: &str = "tokens.toml";
const PASSWORDS: [&str; 2] = ["store-password", "store-query-password"];
const STORE_PORT: u16 = 8443;
const SEEDS_MAX: usize = 16;

#[derive(Debug, clap::Args)]
pub(crate) struct Init {
    #[command(flatten)]
    node: NodeOptions,
    /// Use this CA (PEM), such as an intermediate one of your company, instead of creating one.
    #[arg(long, value_name = "FILE", requires = "ca_key")]
    ca_certificate: Option<PathBuf>,
    /// Private key of that CA.
    #[arg(long, value_name = "FILE", requires = "ca_certificate")]
    ca_key: Option<PathBuf>,
    /// Lifetime of the join tokens.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = metaflow_cli::parse_duration)]
    expires_in: Duration,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Join as a node, which gets an ID, a certificate and its settings.
    Node(JoinNode),
    /// Join as a store server, which gets a certificate and its settings.
    Store(JoinStore),
}

#[derive(Debug, clap::Args)]
pub(crate) struct JoinNode {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    node: NodeOptions,
    /// The number of the region's shard that --store belongs to.
    #[arg(long, value_name = "N", default_value_t = 0, requires = "stores")]
    shard: u32,
    /// A copy of the CA's key, so that members can also join and renew through this node.
    #[arg(long, value_name = "FILE")]
    ca_key: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct JoinStore {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    machine: Machine,
    /// The shard to add it to, such as eu/1.
    #[arg(long, value_name = "SHARD")]
    shard: Option<String>,
    /// Where this server writes backups, like the others: a directory, or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "LOCATION")]
    backups: Option<crate::config::BackupTarget>,
}

#[derive(Debug, clap::Args)]
struct Cluster {
    /// Address of a node that has the CA's key.
    #[arg(value_name = "NODE")]
    signer: String,
    /// The join token. Prefer the environment variable, because other users can see command-line arguments.
    #[arg(long, env = "METAFLOW_JOIN_TOKEN", hide_env_values = true)]
    token: String,
}

#[derive(Debug, clap::Args)]
struct Machine {
    /// The IP address of this machine at which the others reach it.
    #[arg(long, value_name = "IP")]
    address: IpAddr,
    /// Where to write the settings. With the default, the packaged service is also started.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIRECTORY)]
    directory: PathBuf,
}

#[derive(Debug, clap::Args)]
struct NodeOptions {
    #[command(flatten)]
    machine: Machine,
    /// A DNS name to add to the certificate. Can be repeated.
    #[arg(long = "host-name", value_name = "NAME")]
    host_names: Vec<String>,
    /// IP address or URL of a store server in this node's shard. Can be repeated. Default: for the first
    /// node, its own machine; for others, those of the node that they join through.
    #[arg(long = "store", value_name = "ADDRESS", value_parser = store_url)]
    stores: Vec<String>,
    /// This node's region.
    #[arg(long, value_name = "NAME", requires = "stores", value_parser = label)]
    region: Option<String>,
    /// This node's failure domain.
    #[arg(long, value_name = "NAME", value_parser = label)]
    zone: Option<String>,
    /// Directory for the node's state, which must be empty.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// Returns what to tell the user.
pub(crate) fn init(arguments: &Init) -> Result<String> {
    let Machine { address, directory } = &arguments.node.machine;
    let files = Files::create(directory, Role::Node)?;
    let started = if files.has_joined() {
        ensure!(files.own(CA_KEY).exists(), "this node has joined a cluster, and lacks the CA's key");
        "This node already belongs to a cluster.\n".to_owned()
    } else {
        format!("The cluster has been created, with this machine as node 1. {}", create(arguments, &files)?)
    };
    let (ca, lifetime) = (read_certificates(&files.own(CA))?, arguments.expires_in);
    let expires = clock::seconds().saturating_add(lifetime.as_secs().try_into().unwrap_or(u32::MAX));
    let token = |role| tokens::create_join(&files.own(TOKENS), role, &ca, expires);
    Ok(format!(
        "{started}\nWithin {}, run these as root on the other machines, first on the store servers:\n\n    \
         metaflow join store {address} --address IP --token {}\n    \
         metaflow join node {address} --address IP --token {}\n    \
         metaflow-agent join {address} --token {}\n\n\
         To use the cluster from this machine:\n\n    \
         export METAFLOW_URL=https://{} METAFLOW_CA={} METAFLOW_TOKEN=$(cat {})\n",
        humantime::format_duration(lifetime),
        token(Role::Store)?,
        token(Role::Node)?,
        token(Role::Agent)?,
        addresses(*address).http,
        files.setting(CA),
        files.shared(ADMIN_TOKEN).display(),
    ))
}

fn create(Init { node, ca_certificate, ca_key, expires_in: _ }: &Init, files: &Files) -> Result<String> {
    let (address, now, defaults) = (node.machine.address, authority::now(), Config::default());
    let (own, config) = node.prepare(files)?;
    let [ca, ca_key] = match ca_certificate.as_ref().zip(ca_key.as_ref()) {
        Some((certificate, key)) => [read_certificates(certificate)?, read(key)?],
        None => Authority::generate(now)?,
    };
    let authority = Authority::parse(&ca, &ca_key).context("cannot use --ca-certificate with --ca-key")?;
    let subject = Subject::node([vec![address.to_string()], node.host_names.clone()].concat())?;
    let key = authority::generate_key()?;
    let request = authority::signing_request(&key)?;
    files.write_identity(
        &ca,
        &key,
        &authority.issue(&subject, &request, now, config.join.certificate_lifetime)?,
    )?;
    let secret = || secrets::generate().context("failed to get random bytes from the system");
    write_passwords(files, Some([secret()?, secret()?]))?;
    let settings = NodeSettings {
        node_id: 1,
        node_ids: defaults.join.node_ids,
        cluster_name: config.cluster.name,
        cluster_secret: secret()?,
        tokens: String::new(),
        region: config.cluster.region,
        shard: 0,
        store_urls: vec![format!("https://{}", SocketAddr::new(address, STORE_PORT))],
        store_users: [USER, QUERY_USER].map(str::to_owned),
    };
    let nodes = [addresses(address)];
    node.write(files, own, settings, &nodes, Some(&ca_key))?;
    let admin = tokens::create(&files.own(TOKENS), "cluster-admin", &[Scope::Admin])?;
    metaflow_files::replace(&files.shared(ADMIN_TOKEN), admin, metaflow_files::PRIVATE)?;
    files.finish(&nodes, &node_command(files))
}

/// Returns what to tell the user.
pub(crate) async fn run(command: Command) -> Result<String> {
    match command {
        Command::Node(arguments) => join_node(arguments).await,
        Command::Store(arguments) => join_store(arguments).await,
    }
}

async fn join_node(JoinNode { cluster, node, shard, ca_key }: JoinNode) -> Result<String> {
    let files = Files::create(&node.machine.directory, Role::Node)?;
    let signer = Signer::connect(&cluster.signer, &cluster.token).await?;
    let is_member = files.is_member_of(&signer.ca)?;
    ensure!(
        !is_member || ca_key.is_none(),
        "this node has already joined, so --ca-key would have no effect: see join.ca_key in node.toml"
    );
    let own = (!is_member).then(|| node.prepare(&files)).transpose()?;
    let ca_key = ca_key.as_deref().map(read).transpose()?;
    let authority = ca_key.as_ref().map(|key| Authority::parse(&signer.ca, key));
    authority.transpose().context("cannot use --ca-key with the cluster's CA")?;
    let needs = match (is_member, ca_key.is_some() && !node.stores.is_empty()) {
        (true, _) => Needs::Nothing,
        (false, false) => Needs::Id,
        (false, true) => Needs::IdBlock,
    };
    let (address, host_names) = (Some(node.machine.address), node.host_names.clone());
    let (key, joined) =
        signer.join(Role::Node, Join { address, host_names, needs, ..Join::default() }).await?;
    files.write_identity(&signer.ca, &key, &joined.certificate)?;
    write_passwords(&files, joined.store_passwords)?;
    let outcome = match own.zip(joined.settings) {
        Some(((own, _), settings)) => {
            let (id, shard) = (settings.node_id, if node.stores.is_empty() { settings.shard } else { shard });
            node.write(&files, own, NodeSettings { shard, ..settings }, &joined.nodes, ca_key.as_deref())?;
            format!("This machine has joined as node {id}.")
        }
        None => "This node has a new certificate, and keeps its ID and settings.".to_owned(),
    };
    Ok(format!("{outcome} {}", files.finish(&joined.nodes, &node_command(&files))?))
}

async fn join_store(JoinStore { cluster, machine, shard, backups }: JoinStore) -> Result<String> {
    let files = Files::create(&machine.directory, Role::Store)?;
    machine.check_address()?;
    let signer = Signer::connect(&cluster.signer, &cluster.token).await?;
    let is_member = files.is_member_of(&signer.ca)?;
    let request = Join { address: Some(machine.address), ..Join::default() };
    let (key, joined) = signer.join(Role::Store, request).await?;
    files.write_identity(&signer.ca, &key, &joined.certificate)?;
    write_passwords(&files, joined.store_passwords)?;
    let listen = SocketAddr::new(machine.address, STORE_PORT);
    let [certificate, key, ca, password, query_password] =
        [CERTIFICATE, KEY, CA, PASSWORDS[0], PASSWORDS[1]].map(|name| files.setting(name));
    let backups = backups.map(|location| format!(" --backups {location}")).unwrap_or_default();
    let options = format!(
        "--listen {listen} --certificate {certificate} --key {key} --ca {ca} --password-file {password} \
         --query-password-file {query_password}{backups}"
    );
    if !is_member {
        files.write_settings(STORE_SETTINGS, &format!("METAFLOW_STORE_OPTIONS=\"{options}\"\n"))?;
    }
    let started = files.finish(&joined.nodes, &format!("metaflow store {options}"))?;
    Ok(format!("This store server has joined. {started}\n{}", add_store(listen, shard.as_deref())))
}

/// Tells the user how to make a store server a member of its shard.
fn add_store(address: SocketAddr, shard: Option<&str>) -> String {
    let shard = shard.map(|shard| format!(" --shard {shard}")).unwrap_or_default();
    format!(
        "Unless a node has it in store.urls, run:\n\n    metaflow ctl store add https://{address}{shard}\n"
    )
}

impl Machine {
    fn check_address(&self) -> Result<()> {
        let address = self.address;
        ensure!(
            !address.is_unspecified() && std::net::UdpSocket::bind((address, 0)).is_ok(),
            "--address {address} is not an address of this machine"
        );
        Ok(())
    }
}

impl NodeOptions {
    /// The node's present settings, as written and as parsed. Fails before an ID is spent on it.
    fn prepare(&self, files: &Files) -> Result<(Table, Config)> {
        self.machine.check_address()?;
        let mut own = files.settings(NODE_SETTINGS)?;
        if let Some(directory) = &self.data_dir {
            own.insert("data_dir".to_owned(), absolute(directory)?.display().to_string().into());
        }
        let file = files.shared(NODE_SETTINGS);
        let config: Config = own.clone().try_into().with_context(|| config::invalid(Some(&file)))?;
        ensure!(
            is_empty(&config.data_dir),
            "{} has the state of another node: stop that node, and empty the directory",
            config.data_dir.display()
        );
        Ok((own, config))
    }

    /// Writes the secrets, and adds the cluster's settings to the node's `own`.
    fn write(
        &self,
        files: &Files,
        mut own: Table,
        settings: NodeSettings,
        nodes: &[Node],
        ca_key: Option<&str>,
    ) -> Result<()> {
        let NodeSettings {
            node_id,
            node_ids,
            cluster_name,
            cluster_secret,
            tokens,
            region,
            shard,
            store_urls,
            store_users,
        } = settings;
        files.write(SECRET, &cluster_secret)?;
        files.write(TOKENS, &tokens)?;
        let Node { gossip, grpc, http, region: _ } = addresses(self.machine.address);
        let [gossip, grpc, http] = [gossip, grpc, http].map(|address| address.to_string());
        let seeds = Vec::from_iter(nodes.iter().take(SEEDS_MAX).map(|node| node.gossip.to_string()));
        let [ca, certificate, key, secret, tokens, password, query_password] =
            [CA, CERTIFICATE, KEY, SECRET, TOKENS, PASSWORDS[0], PASSWORDS[1]]
                .map(|name| files.setting(name));
        let urls = if self.stores.is_empty() { store_urls } else { self.stores.clone() };
        let (region, [user, query_user]) = (self.region.clone().unwrap_or(region), store_users);
        let store_ca = ca.clone();
        let new = toml::toml! {
            node_id = node_id
            grpc = { listen = grpc }
            http = { listen = http, tokens_file = tokens }
            tls = { certificate = certificate, key = key, client_ca = ca }
            [cluster]
            name = cluster_name
            region = region
            listen = gossip
            seeds = seeds
            secret_file = secret
            [store]
            mode = "server"
            urls = urls
            ca = store_ca
            user = user
            password_file = password
            query_user = query_user
            query_password_file = query_password
        };
        // The settings of an embedded store are invalid for servers.
        own.remove("store");
        files::merge(&mut own, new);
        if let Some(zone) = self.zone.clone() {
            files::merge(&mut own, toml::toml! { cluster = { zone = zone } });
        }
        if shard != 0 {
            files::merge(&mut own, toml::toml! { store = { shard = shard } });
        }
        if let Some(key) = ca_key {
            files.write(CA_KEY, key)?;
            let (file, node_ids) = (files.setting(CA_KEY), node_ids.to_vec());
            files::merge(&mut own, toml::toml! { join = { ca_key = file, node_ids = node_ids } });
        }
        files.write_settings(NODE_SETTINGS, &own.to_string())
    }
}

/// A node's default ports on an IP address.
fn addresses(address: IpAddr) -> Node {
    let Config { cluster, grpc, http, .. } = Config::default();
    let [gossip, grpc, http] =
        [cluster.listen, grpc.listen, http.listen].map(|it| SocketAddr::new(address, it.port()));
    Node { region: cluster.region, gossip, grpc, http }
}

fn write_passwords(files: &Files, passwords: Option<[String; 2]>) -> Result<()> {
    let passwords = passwords.context("the response lacks the store's passwords")?;
    PASSWORDS.iter().zip(passwords).try_for_each(|(name, password)| files.write(name, &password))
}

fn node_command(files: &Files) -> String {
    format!("metaflow node --config {}", files.shared(NODE_SETTINGS).display())
}

/// A new file system has `lost+found`.
fn is_empty(directory: &Path) -> bool {
    directory.read_dir().into_iter().flatten().flatten().all(|entry| entry.file_name() == "lost+found")
}

fn store_url(text: &str) -> Result<String, &'static str> {
    match text.parse() {
        Ok(address) => Ok(format!("https://{}", SocketAddr::new(address, STORE_PORT))),
        Err(_) if text.parse::<reqwest::Url>().is_ok_and(|url| url.scheme() == "https") => {
            Ok(text.to_owned())
        }
        Err(_) => Err("use an IP address, or a URL such as https://10.0.0.10:8443"),
    }
}

fn label(text: &str) -> Result<String, &'static str> {
    config::is_label(text).then(|| text.to_owned()).ok_or("use at most 64 letters, digits and ._-+:/")
}
