//! `metaflow store`: runs the ClickHouse server of a cluster, or of one of its shards.
//!
//! It is the same embedded engine that a single node runs, so it has no replication.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    num::NonZeroU32,
    path::{PathBuf, absolute},
};

use anyhow::{Context as _, anyhow, ensure};
use metaflow_actors::store::regions::{SHARDS_MAX, Shard};
use metaflow_engine::{
    machine,
    supervisor::{self, Limits},
};
use metaflow_tls::{ClientFiles, HTTP_1, Identity, ServerFiles};
use reqwest::Url;

use crate::config::{self, Size};
use crate::server::Signals;
use crate::server::store::{Config, Peer, Server};

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Data directory. Created if missing.
    #[arg(long, value_name = "DIR", default_value = "metaflow-store")]
    data: PathBuf,
    /// Address for nodes and other shards. TLS is required unless it is a loopback address.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8123")]
    listen: SocketAddr,
    /// This store's certificate (PEM). It is reloaded when it changes.
    #[arg(long, value_name = "FILE", requires = "key")]
    certificate: Option<PathBuf>,
    /// Private key of the certificate.
    #[arg(long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
    /// CA certificates (PEM) used to verify other shards.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Allow plaintext connections to and from other machines.
    #[arg(long)]
    insecure: bool,
    /// File with the password of the user that writes. Default: generated in DIR/password.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// File with the password of the read-only user, the same on all shards. Default: generated in
    /// DIR/query-password.
    #[arg(long, value_name = "FILE")]
    query_password_file: Option<PathBuf>,
    /// The region whose data this store holds, as in cluster.region of its nodes.
    #[arg(long, value_name = "NAME", requires = "shards")]
    region: Option<String>,
    /// Which of the region's shards this store is. The first is 0.
    #[arg(long, value_name = "N", default_value_t = 0, requires = "region")]
    shard_number: u32,
    /// A shard and its store: eu=https://10.1.0.5:8443 for a region's first, eu/1=URL for the next. List all
    /// shards of all regions, the same on every store.
    #[arg(long = "shard", value_name = "SHARD=URL", requires = "region")]
    shards: Vec<String>,
    /// Memory limit of ClickHouse. Default: 80% of the machine's or container's memory, at least 1 GiB.
    #[arg(long, value_name = "SIZE")]
    memory: Option<Size>,
    /// Threads per query, and concurrent merges (2 to 16). Default: the machine's or container's CPUs.
    #[arg(long, value_name = "N")]
    threads: Option<NonZeroU32>,
    /// Record every query and its cost in system.query_log, for benchmarks. The engine cannot reopen that
    /// table, so this only works with a new data directory.
    #[arg(long, hide = true)]
    query_log: bool,
    /// Path to the embedded engine, libchdb.so. By default, located in the same way as a node's
    /// store.library.
    #[arg(long, value_name = "FILE")]
    library: Option<PathBuf>,
}

/// Runs the server until it receives a signal.
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let mut signals = Signals::listen()?;
    let (tls, shards) = (arguments.tls()?, arguments.shards()?);
    let engine = arguments.engine()?;
    let server = tokio::select! {
        server = Server::start(Config { engine, listen: arguments.listen, tls, shards }) => server?,
        _ = signals.next() => return Ok(()),
    };
    metaflow_cli::print(&arguments.node_settings(server.address)?)?;
    signals.next().await;
    server.stop().await;
    Ok(())
}

impl Arguments {
    fn engine(&self) -> anyhow::Result<supervisor::Config> {
        let library = supervisor::find_library(self.library.as_deref())?;
        let program = std::env::current_exe().context("failed to locate the current executable")?;
        let dir = absolute(&self.data).with_context(|| format!("--data {}", self.data.display()))?;
        let memory_bytes = self.memory.map_or_else(|| Limits::memory_share(80), |size| size.0);
        ensure!(memory_bytes >= Limits::MEMORY_BYTES_MIN, "--memory must be at least 512MiB");
        let threads = self.threads.map_or_else(machine::cpus, NonZeroU32::get);
        Ok(supervisor::Config {
            limits: Limits { query_log: self.query_log, ..Limits::new(memory_bytes, threads) },
            password_file: self.password_file.clone(),
            query_password_file: self.query_password_file.clone(),
            ..supervisor::Config::new(program, library, dir)
        })
    }

    fn tls(&self) -> anyhow::Result<Option<metaflow_tls::Server>> {
        let Some((certificate, key)) = self.certificate.clone().zip(self.key.clone()) else {
            ensure!(
                self.insecure || config::is_local(self.listen),
                "--listen {} is reachable from other machines without TLS: pass --certificate and --key \
                 (`metaflow ctl cert bootstrap` creates them), or --insecure",
                self.listen
            );
            return Ok(None);
        };
        let files = ServerFiles { identity: Identity { certificate, key }, client_ca: None };
        metaflow_tls::Server::load(files, HTTP_1).context("invalid --certificate or --key").map(Some)
    }

    fn own_shard(&self) -> Option<Shard> {
        self.region.clone().map(|region| Shard { region, number: self.shard_number })
    }

    fn shards(&self) -> anyhow::Result<Option<(Shard, BTreeMap<Shard, Peer>)>> {
        let Some(own) = self.own_shard() else { return Ok(None) };
        let (mut peers, mut urls) = (BTreeMap::new(), BTreeMap::new());
        ensure!(self.shards.len() <= SHARDS_MAX, "--shard: at most {SHARDS_MAX} shards are supported");
        for shard in &self.shards {
            let (name, url) = shard.split_once('=').with_context(|| {
                format!("--shard {shard}: expected SHARD=URL, such as eu=https://10.1.0.5:8443")
            })?;
            let name: Shard = name.parse().map_err(|error| anyhow!("--shard {shard}: {error}"))?;
            let url: Url = url.parse().with_context(|| format!("--shard {shard}: invalid URL"))?;
            ensure!(
                !urls.values().any(|other| *other == url),
                "--shard {shard}: each shard needs its own store"
            );
            if name != own {
                peers.insert(name.clone(), self.peer(&url).with_context(|| format!("--shard {shard}"))?);
            }
            ensure!(urls.insert(name, url).is_none(), "--shard {shard}: the shard is listed twice");
        }
        ensure!(urls.contains_key(&own), "this store, {own}, is not among the shards in --shard");
        for shard @ Shard { region, .. } in urls.keys() {
            ensure!(
                urls.contains_key(&Shard { region: region.clone(), number: 0 }),
                "--shard {shard}: also list the region's first shard, as {region}=URL"
            );
        }
        ensure!(
            self.query_password_file.is_some(),
            "--shard requires --query-password-file, with the same password on all shards \
             (`openssl rand -hex 32` makes one)"
        );
        Ok(Some((own, peers)))
    }

    fn peer(&self, url: &Url) -> anyhow::Result<Peer> {
        let (host, port) = url.host_str().zip(url.port_or_known_default()).context("invalid URL")?;
        if url.scheme() == "https" {
            let files =
                ClientFiles { ca: self.ca.clone().context("https:// requires --ca")?, identity: None };
            let tls = metaflow_tls::Client::load(files, HTTP_1).context("invalid --ca")?;
            return Ok(Peer::new(host, port, Some(tls)));
        }
        ensure!(url.scheme() == "http", "the URL must start with https://");
        ensure!(
            self.insecure || metaflow_tls::is_local(host),
            "rows and the password would be sent to another machine unencrypted: use https://, or --insecure"
        );
        Ok(Peer::new(host, port, None))
    }

    /// The section of `node.toml` for nodes that use this store.
    fn node_settings(&self, address: SocketAddr) -> anyhow::Result<String> {
        let path = |given: &Option<PathBuf>, default: PathBuf| absolute(given.clone().unwrap_or(default));
        let mut shards = self.shards.iter().filter_map(|shard| shard.split_once('='));
        let listed = shards.find(|(name, _)| name.parse().ok() == self.own_shard());
        let scheme = if self.certificate.is_some() { "https" } else { "http" };
        let url = listed.map_or_else(|| format!("{scheme}://{address}"), |(_, url)| url.to_owned());
        let ca = match self.certificate {
            Some(_) => format!("ca = {:?}\n", path(&self.ca, "/etc/metaflow/tls/ca.crt".into())?),
            None => String::new(),
        };
        Ok(format!(
            "# The store is ready. Put this into node.toml of each of its nodes, and copy the files to \
             them:\n[store]\nmode = \"server\"\nurls = [{url:?}]\n{ca}user = \"{}\"\npassword_file = \
             {:?}\nquery_user = \"{}\"\nquery_password_file = {:?}\n",
            supervisor::USER,
            path(&self.password_file, supervisor::password_file(&self.data))?,
            supervisor::QUERY_USER,
            path(&self.query_password_file, supervisor::query_password_file(&self.data))?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        arguments: Arguments,
    }

    fn check(line: &str) -> Result<(), String> {
        let words = ["store"].into_iter().chain(line.split_whitespace());
        let arguments = Command::try_parse_from(words).map_err(|error| error.to_string())?.arguments;
        arguments.tls().and_then(|_| arguments.shards()).map(drop).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn unsafe_and_inconsistent_arguments_are_refused() {
        let eu = "--query-password-file q --region eu --shard eu=http://[::1]:1";
        for (line, expected) in [
            ("--listen 0.0.0.0:8443".to_owned(), "without TLS"),
            ("--region eu".to_owned(), "--shard"),
            ("--region eu --shard us=http://[::1]:1".to_owned(), "not among"),
            ("--region eu --shard eu=http://[::1]:1".to_owned(), "--query-password-file"),
            (format!("{eu} --shard us=http://10.0.0.1:1"), "unencrypted"),
            (format!("{eu} --shard us=https://10.0.0.1:1"), "--ca"),
            (format!("{eu} --shard us=http://[::1]:1"), "its own store"),
            (format!("{eu} --shard eu=http://[::1]:2"), "twice"),
            (format!("{eu} --shard u's=http://[::1]:2"), "letters"),
            (format!("{eu} --shard eu/0=http://[::1]:2"), "twice"),
            (format!("{eu} --shard eu/b=http://[::1]:2"), "number"),
            (format!("{eu} --shard us/1=http://[::1]:2"), "first shard"),
            (format!("{eu} --shard-number 1"), "eu/1, is not among"),
        ] {
            let error = check(&line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
        check(&format!("{eu} --shard us-east-1=http://10.0.0.1:1 --listen 0.0.0.0:8443 --insecure")).unwrap();
    }
}
