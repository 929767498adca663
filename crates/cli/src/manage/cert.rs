//! `metaflow ctl cert bootstrap`: creates a small private CA, and certificates for nodes and agents.
//!
//! It is meant for operators without a CA of their own. Key files are readable only by their owner, and keys
//! are never printed. Running it again on the same directory issues more certificates from the same CA.
//! Certificates cannot be revoked; replace a CA that is no longer trusted.

use std::{
    fs,
    io::Write as _,
    net::IpAddr,
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose as Purpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use ring::digest::{SHA256, digest};
use time::{Duration, OffsetDateTime};

use crate::clock;
use crate::{Failure, print_local_result};

/// Ten years.
const CA_VALIDITY_DAYS: i64 = 3653;
/// Certificates are backdated by an hour, because other machines' clocks may be behind.
const CLOCK_SKEW: Duration = Duration::hours(1);
/// A node's loopback names and addresses.
const LOCAL: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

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

/// A certificate to issue.
struct Leaf {
    /// File name without the extension.
    name: String,
    names: Vec<String>,
    purposes: Vec<Purpose>,
}

/// Creates the files and returns installation instructions. `now` is in Unix seconds.
fn bootstrap(arguments: &Bootstrap, now: u32) -> anyhow::Result<String> {
    let Bootstrap { directory, nodes, agents, days } = arguments;
    ensure!(!nodes.is_empty() || *agents, "nothing to create: pass --node or --agents");
    let mut leaves = nodes.iter().map(|node| node_leaf(node)).collect::<anyhow::Result<Vec<_>>>()?;
    if *agents {
        leaves.push(Leaf {
            name: "agent".to_owned(),
            names: vec!["agent".to_owned()],
            purposes: vec![Purpose::ClientAuth],
        });
    }
    for (index, leaf) in leaves.iter().enumerate() {
        ensure!(
            leaves[..index].iter().all(|other| other.name != leaf.name),
            "{} is specified twice",
            leaf.name
        );
        for extension in ["crt", "key"] {
            let file = path(directory, &leaf.name, extension);
            ensure!(!file.exists(), "{} already exists; refusing to overwrite it", file.display());
        }
    }
    let now = OffsetDateTime::from_unix_timestamp(now.into()).context("the system clock is wrong")?;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .with_context(|| format!("failed to create {}", directory.display()))?;
    let authority = authority(directory, now)?;
    for leaf in &leaves {
        issue(directory, &authority, leaf, now, i64::from(*days))?;
    }
    Ok(report(directory, &leaves))
}

fn node_leaf(node: &str) -> anyhow::Result<Leaf> {
    let mut names: Vec<String> = node.split(',').map(|name| name.trim().to_owned()).collect();
    for name in &names {
        let is_label = |label: &str| {
            !label.is_empty()
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        };
        let is_name = name.len() <= 253 && name.split('.').all(is_label);
        ensure!(
            is_name || name.parse::<IpAddr>().is_ok(),
            "{name:?} is neither a host name nor an IP address"
        );
    }
    let name = names.first().cloned().unwrap_or_default();
    ensure!(name != "ca" && name != "agent", "{name:?} is reserved for other files in this directory");
    names.extend(LOCAL.map(str::to_owned));
    names.dedup();
    Ok(Leaf { name, names, purposes: vec![Purpose::ServerAuth, Purpose::ClientAuth] })
}

fn path(directory: &Path, name: &str, extension: &str) -> PathBuf {
    directory.join(format!("{name}.{extension}"))
}

/// Loads the CA from the directory, or creates one.
fn authority(directory: &Path, now: OffsetDateTime) -> anyhow::Result<Issuer<'static, KeyPair>> {
    let (certificate, key_file) = (path(directory, "ca", "crt"), path(directory, "ca", "key"));
    if certificate.exists() != key_file.exists() {
        bail!(
            "only one of {} and {} exists: restore the missing file",
            certificate.display(),
            key_file.display()
        );
    }
    if key_file.exists() {
        let failed = || format!("failed to read {}", key_file.display());
        let key =
            KeyPair::from_pem(&fs::read_to_string(&key_file).with_context(failed)?).with_context(failed)?;
        ensure!(
            metaflow_tls::has_key(&certificate, key.public_key_raw())?,
            "{} is not the key of {}",
            key_file.display(),
            certificate.display()
        );
        return Ok(Issuer::new(ca_params(&key, now), key));
    }
    let key = KeyPair::generate().context("failed to generate a key")?;
    let params = ca_params(&key, now);
    let made = params.self_signed(&key).context("failed to sign the CA certificate")?;
    write(&key_file, &key.serialize_pem(), 0o600)?;
    write(&certificate, &made.pem(), 0o644)?;
    Ok(Issuer::new(params, key))
}

fn ca_params(key: &KeyPair, now: OffsetDateTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    // A digest of the key makes the CA's name unique. TLS would confuse two CAs with the same name and report
    // misleading errors.
    let digest = digest(&SHA256, key.public_key_raw());
    let digest: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("MetaFlow authority {}", &digest[..12]));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + Duration::days(CA_VALIDITY_DAYS);
    params
}

fn issue(
    directory: &Path,
    authority: &Issuer<'static, KeyPair>,
    leaf: &Leaf,
    now: OffsetDateTime,
    days: i64,
) -> anyhow::Result<()> {
    let Leaf { name, names, purposes } = leaf;
    let failed = || format!("failed to create the certificate for {name}");
    let mut params = CertificateParams::new(names.clone()).with_context(failed)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name.clone());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages.clone_from(purposes);
    params.use_authority_key_identifier_extension = true;
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + Duration::days(days);
    let key = KeyPair::generate().with_context(failed)?;
    let certificate = params.signed_by(&key, authority).with_context(failed)?;
    write(&path(directory, name, "key"), &key.serialize_pem(), 0o600)?;
    write(&path(directory, name, "crt"), &certificate.pem(), 0o644)
}

/// Writes a new file. Fails if it exists.
fn write(file: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    let write = || -> std::io::Result<()> {
        let mut out = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(file)?;
        out.write_all(text.as_bytes())?;
        out.sync_all()
    };
    write().with_context(|| format!("failed to write {}", file.display()))
}

fn report(directory: &Path, leaves: &[Leaf]) -> String {
    let show = |name: &str, extension: &str| path(directory, name, extension).display().to_string();
    let mut text = String::new();
    for Leaf { name, purposes, .. } in leaves {
        let (crt, key, ca) = (show(name, "crt"), show(name, "key"), show("ca", "crt"));
        if purposes.contains(&Purpose::ServerAuth) {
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
        assert!(error.to_string().contains("is not the key of"), "{error}");
        fs::remove_file(path(directory, "ca", "key")).unwrap();
        let error = bootstrap(&arguments(directory, &["n2"], false), clock::seconds()).unwrap_err();
        assert!(error.to_string().contains("only one of"), "{error}");
    }
}
