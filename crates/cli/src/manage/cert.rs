//! `metaflow ctl cert bootstrap`: creates a small private CA, and certificates for nodes and agents.
//!
//! It is for deployments that distribute files themselves instead of joining. Key files are readable only by
//! their owner, and keys are never printed. Running it again on a directory issues more from the same CA.
//! Certificates cannot be revoked; replace a CA that is no longer trusted.

use std::{
    fs,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use metaflow_files::{PRIVATE, PUBLIC, replace};
use metaflow_join::authority::{Authority, Role, Subject, generate_key, signing_request};

use crate::clock;
use crate::{Failure, print_local_result};

#[derive(Debug, clap::Subcommand)]
pub enum CertCommand {
    /// Create a small private certificate authority (CA), and certificates for nodes and agents.
    Bootstrap(Bootstrap),
}

pub(crate) fn run(CertCommand::Bootstrap(arguments): CertCommand) -> Result<(), Failure> {
    print_local_result(bootstrap(&arguments, clock::seconds()))
}

/// The certificates to create.
#[derive(Debug, clap::Args)]
pub struct Bootstrap {
    /// Output directory. If it already contains a CA, that CA is used.
    #[arg(long, value_name = "DIR")]
    directory: PathBuf,
    /// A node name, followed by its alternative names and addresses. Can be repeated.
    #[arg(long = "node", value_name = "NAME[,ALT...]")]
    nodes: Vec<String>,
    /// Also create one certificate shared by all agents.
    #[arg(long)]
    agents: bool,
    /// Validity of the certificates in days. The CA is valid for ten years.
    #[arg(long, default_value_t = 825, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

/// Creates the files and returns installation instructions. `now` is in Unix seconds.
fn bootstrap(arguments: &Bootstrap, now: u32) -> anyhow::Result<String> {
    let Bootstrap { directory, nodes, agents, days } = arguments;
    ensure!(!nodes.is_empty() || *agents, "nothing to create: pass --node or --agents");
    let mut leaves = nodes.iter().map(|node| node_leaf(node)).collect::<anyhow::Result<Vec<_>>>()?;
    if *agents {
        leaves.push(Subject::agent());
    }
    for (index, leaf) in leaves.iter().enumerate() {
        ensure!(
            leaves[..index].iter().all(|other| other.name() != leaf.name()),
            "{} is specified twice",
            leaf.name()
        );
        for extension in ["crt", "key"] {
            let file = path(directory, leaf.name(), extension);
            ensure!(!file.exists(), "{} already exists; refusing to overwrite it", file.display());
        }
    }
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .with_context(|| format!("failed to create {}", directory.display()))?;
    let authority = authority(directory, now.into())?;
    for leaf in &leaves {
        let (key, lifetime) = (generate_key()?, Duration::from_secs(u64::from(*days) * 86_400));
        let certificate = authority.issue(leaf, &signing_request(&key)?, now.into(), lifetime)?;
        replace(&path(directory, leaf.name(), "key"), &key, PRIVATE)?;
        replace(&path(directory, leaf.name(), "crt"), &certificate, PUBLIC)?;
    }
    Ok(report(directory, &leaves))
}

fn node_leaf(node: &str) -> anyhow::Result<Subject> {
    let leaf = Subject::node(node.split(',').map(|name| name.trim().to_owned()).collect())?;
    let name = leaf.name();
    ensure!(name != "ca" && name != "agent", "{name:?} is reserved for other files in this directory");
    Ok(leaf)
}

fn path(directory: &Path, name: &str, extension: &str) -> PathBuf {
    directory.join(format!("{name}.{extension}"))
}

/// Loads the CA from the directory, or creates one.
fn authority(directory: &Path, now: i64) -> anyhow::Result<Authority> {
    let (certificate, key) = (path(directory, "ca", "crt"), path(directory, "ca", "key"));
    ensure!(
        certificate.exists() == key.exists(),
        "only one of {} and {} exists: restore the missing file",
        certificate.display(),
        key.display()
    );
    if !key.exists() {
        let [new_certificate, new_key] = Authority::generate(now)?;
        replace(&key, &new_key, PRIVATE)?;
        replace(&certificate, &new_certificate, PUBLIC)?;
    }
    Authority::load(&certificate, &key)
}

fn report(directory: &Path, leaves: &[Subject]) -> String {
    let show = |name: &str, extension: &str| path(directory, name, extension).display().to_string();
    let mut text = String::new();
    for leaf in leaves {
        let name = leaf.name();
        let (crt, key, ca) = (show(name, "crt"), show(name, "key"), show("ca", "crt"));
        if leaf.role() == Role::Node {
            text += &format!(
                "Node {name}: copy {crt}, {key} and {ca} to the node, make them readable only by its user, \
                 and add to node.toml:\n\n  [tls]\n  certificate = \"/etc/metaflow/tls/{name}.crt\"\n  key = \
                 \"/etc/metaflow/tls/{name}.key\"\n  client_ca = \"/etc/metaflow/tls/ca.crt\"\n\n"
            );
        } else {
            text += &format!(
                "Agents: copy {crt}, {key} and {ca} to each host, make them readable only by the agent's \
                 user, and add to agent.toml:\n\n  [tls]\n  ca = \"/etc/metaflow/tls/ca.crt\"\n  \
                 certificate = \"/etc/metaflow/tls/{name}.crt\"\n  key = \"/etc/metaflow/tls/{name}.key\"\n\n"
            );
        }
    }
    text += &format!(
        "CLI: metaflow ctl --ca {} --url https://HOST:20416 ...\nDo not copy {} to any of these machines: \
         anyone who has it can issue certificates.\n",
        show("ca", "crt"),
        show("ca", "key")
    );
    text
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use metaflow_tls::{Client, ClientFiles, HTTP_2, Identity, Server, ServerFiles};
    use tokio::net::TcpListener;

    use super::*;
    use crate::clock;

    fn arguments(directory: &Path, nodes: &[&str], agents: bool) -> Bootstrap {
        let nodes = nodes.iter().map(|node| (*node).to_owned()).collect();
        Bootstrap { directory: directory.to_owned(), nodes, agents, days: 30 }
    }

    fn identity(directory: &Path, name: &str) -> Identity {
        Identity { certificate: path(directory, name, "crt"), key: path(directory, name, "key") }
    }

    /// Attempts a handshake from `client` to `server` on 127.0.0.1.
    async fn handshake(server: &str, client: &str, directory: &Path) -> Result<(), String> {
        let ca = path(directory, "ca", "crt");
        let files = ServerFiles { identity: identity(directory, server), client_ca: Some(ca.clone()) };
        let server = Server::load(files, HTTP_2).unwrap();
        let files = ClientFiles { ca, identity: Some(identity(directory, client)) };
        let client = Client::load(files, HTTP_2).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let accepting = async { server.accept(listener.accept().await.unwrap().0).await };
        let (accepted, connected) = tokio::join!(accepting, client.connect("127.0.0.1", port));
        accepted.map_err(|error| format!("{:#}", anyhow::Error::from(error)))?;
        connected.map(drop).map_err(|error| format!("{:#}", anyhow::Error::from(error)))
    }

    #[tokio::test]
    async fn certificates_interoperate_and_agent_cannot_act_as_server() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("new/tls");
        let text = bootstrap(&arguments(&directory, &["n1,10.0.0.1"], true), clock::seconds()).unwrap();
        assert!(text.contains("n1.crt") && text.contains("[tls]") && !text.contains("PRIVATE"), "{text}");
        handshake("n1", "agent", &directory).await.unwrap();
        handshake("n1", "n1", &directory).await.unwrap();
        handshake("agent", "n1", &directory).await.unwrap_err();
        // A second run issues more certificates from the same CA.
        bootstrap(&arguments(&directory, &["n2"], false), clock::seconds()).unwrap();
        handshake("n2", "n1", &directory).await.unwrap();
    }

    #[test]
    fn keys_are_owner_only_and_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path();
        bootstrap(&arguments(directory, &["n1"], true), clock::seconds()).unwrap();
        for name in ["ca", "n1", "agent"] {
            let mode = fs::metadata(path(directory, name, "key")).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
        let before = fs::read(path(directory, "n1", "key")).unwrap();
        let error = bootstrap(&arguments(directory, &["n3", "n1"], false), clock::seconds()).unwrap_err();
        assert!(error.to_string().contains("n1.crt already exists"), "{error}");
        assert_eq!(fs::read(path(directory, "n1", "key")).unwrap(), before);
        assert!(!path(directory, "n3", "key").exists());
    }

    #[test]
    fn invalid_input_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path();
        for (nodes, part) in [
            (&[][..], "--node"),
            (&[""], "neither"),
            (&["../n1"], "neither"),
            (&["a b"], "neither"),
            (&["n1,"], "neither"),
            (&["ca"], "other files"),
            (&["n1", "n1"], "twice"),
        ] {
            let error = bootstrap(&arguments(directory, nodes, false), clock::seconds()).unwrap_err();
            assert!(error.to_string().contains(part), "{nodes:?}: {error}");
        }
        assert_eq!(fs::read_dir(directory).unwrap().count(), 0);
        let other = tempfile::tempdir().unwrap();
        bootstrap(&arguments(directory, &["n1"], false), clock::seconds()).unwrap();
        bootstrap(&arguments(other.path(), &["n1"], false), clock::seconds()).unwrap();
        fs::copy(path(other.path(), "ca", "key"), path(directory, "ca", "key")).unwrap();
        let error = bootstrap(&arguments(directory, &["n2"], false), clock::seconds()).unwrap_err();
        assert!(format!("{error:#}").contains("is not the key of"), "{error:#}");
        fs::remove_file(path(directory, "ca", "key")).unwrap();
        let error = bootstrap(&arguments(directory, &["n2"], false), clock::seconds()).unwrap_err();
        assert!(error.to_string().contains("only one of"), "{error}");
    }
}
