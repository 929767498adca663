//! `metaflow store`: runs one of a cluster's ClickHouse servers.
//!
//! It is the same embedded engine that a single node runs. Nodes assign it to a shard.

use std::{
    net::SocketAddr,
    num::NonZeroU32,
    path::{PathBuf, absolute},
};

use anyhow::{Context as _, ensure};
use metaflow_engine::{
    machine,
    supervisor::{self, Limits},
};
use metaflow_tls::{ClientFiles, HTTP_1, Identity, ServerFiles};
use reqwest::Url;

use crate::config::{self, BackupTarget, Size};
use crate::server::Signals;
use crate::server::store::{Config, Server, Transport};

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Data directory. Created if missing.
    #[arg(long, value_name = "DIR", default_value = "metaflow-store")]
    data: PathBuf,
    /// Address for nodes and other servers. TLS is required unless it is a loopback address.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8123")]
    listen: SocketAddr,
    /// The URL at which they reach this server, and which identifies it. Default: that of --listen.
    #[arg(long, value_name = "URL")]
    url: Option<Url>,
    /// This store's certificate (PEM). It is reloaded when it changes.
    #[arg(long, value_name = "FILE", requires = "key")]
    certificate: Option<PathBuf>,
    /// Private key of the certificate.
    #[arg(long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
    /// CA certificates (PEM) used to verify other servers.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Allow plaintext connections to and from other machines.
    #[arg(long)]
    insecure: bool,
    /// File with the password of the user that writes, the same on all servers. Further lines are also
    /// accepted, for a rotation. Default: generated in DIR/password.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// File with the password of the read-only user, in the same form. Default: generated in
    /// DIR/query-password.
    #[arg(long, value_name = "FILE")]
    query_password_file: Option<PathBuf>,
    /// Where backups go: a directory, or s3://BUCKET/PREFIX with the credentials, AWS_REGION and
    /// AWS_ENDPOINT_URL of the environment.
    #[arg(long, value_name = "LOCATION")]
    backups: Option<BackupTarget>,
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
    let (tls, url, transport) = (arguments.tls()?, arguments.url()?, arguments.transport()?);
    tokio::spawn(metaflow_join::renewal::keep_renewed(arguments.certificate.clone(), None));
    let (engine, listen, backups) = (arguments.engine()?, arguments.listen, arguments.backups.clone());
    let server = tokio::select! {
        server = Server::start(Config { engine, listen, url, tls, transport, backups }) => server?,
        _ = signals.next() => return Ok(()),
    };
    metaflow_cli::print(&arguments.node_settings(&server.url)?)?;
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

    fn url(&self) -> anyhow::Result<Option<String>> {
        let Some(url) = &self.url else {
            let listen = self.listen;
            ensure!(
                !listen.ip().is_unspecified(),
                "--listen {listen} needs --url: how do others reach this server?"
            );
            return Ok(None);
        };
        let scheme = if self.certificate.is_some() { "https" } else { "http" };
        let origin = url.origin().ascii_serialization();
        ensure!(
            url.scheme() == scheme && url.as_str().trim_end_matches('/') == origin,
            "--url {url}: expected {scheme}://HOST:PORT"
        );
        Ok(Some(origin))
    }

    fn transport(&self) -> anyhow::Result<Transport> {
        let load = |ca| metaflow_tls::Client::load(ClientFiles { ca, identity: None }, HTTP_1);
        Ok(Transport {
            tls: self.ca.clone().map(load).transpose().context("invalid --ca")?,
            insecure: self.insecure,
        })
    }

    /// The section of `node.toml` for nodes that use this store.
    fn node_settings(&self, url: &str) -> anyhow::Result<String> {
        let path = |given: &Option<PathBuf>, default: PathBuf| absolute(given.clone().unwrap_or(default));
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
        arguments.tls().and_then(|_| arguments.url()).map(drop).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn unsafe_and_inconsistent_arguments_are_refused() {
        for (line, expected) in [
            ("--listen 0.0.0.0:8443", "without TLS"),
            ("--listen 0.0.0.0:8443 --insecure", "needs --url"),
            ("--url https://store:8443", "expected http://HOST:PORT"),
            ("--url http://user:password@store:8443", "expected http://HOST:PORT"),
            ("--url http://store:8443/path", "expected http://HOST:PORT"),
        ] {
            let error = check(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
        check("--listen 0.0.0.0:8443 --insecure --url http://store:8443/").unwrap();
    }
}
