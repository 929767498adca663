//! `metaflow-agent join`: gets an agent its certificate and the addresses of its nodes.

use std::path::Path;

use anyhow::{Result, ensure};

use crate::authority::Role;
use crate::client::Signer;
use crate::files::{self, CA, CERTIFICATE, Files, KEY};
use crate::protocol::Join;

const SETTINGS: &str = "agent.toml";
/// An agent learns of the other nodes from any of these.
const SERVERS_MAX: usize = 5;

/// Without a `region`, the agent belongs to that of its settings, or else to the signer's. Returns what to
/// tell the user.
pub async fn join(address: &str, token: &str, region: Option<&str>, directory: &Path) -> Result<String> {
    let files = Files::create(directory, Role::Agent)?;
    let mut settings = files.settings(SETTINGS)?;
    let signer = Signer::connect(address, token).await?;
    files.is_member_of(&signer.ca)?;
    let (key, joined) = signer.join(Role::Agent, Join::default()).await?;
    let configured = settings.get("region").and_then(toml::Value::as_str).filter(|it| !it.is_empty());
    let region = region.or(configured).or_else(|| Some(&joined.nodes.first()?.region)).unwrap_or_default();
    let servers = joined.nodes.iter().filter(|node| ["", region].contains(&node.region.as_str()));
    let servers = Vec::from_iter(servers.take(SERVERS_MAX).map(|node| node.grpc.to_string()));
    ensure!(!servers.is_empty(), "{} knows no running node in the region {region:?}", signer.url);
    let (region, [ca, certificate, key_file]) =
        (region.to_owned(), [CA, CERTIFICATE, KEY].map(|name| files.setting(name)));
    files.write_identity(&signer.ca, &key, &joined.certificate)?;
    // The package's default names a file that only exists on a node's host.
    settings.remove("token_file");
    let new = toml::toml! {
        servers = servers
        region = region
        [tls]
        ca = ca
        certificate = certificate
        key = key_file
    };
    files::merge(&mut settings, new);
    files.write_settings(SETTINGS, &settings.to_string())?;
    let command = format!("metaflow-agent --config {}", files.shared(SETTINGS).display());
    Ok(format!("This agent has joined. {}", files.finish(&joined.nodes, &command)?))
}
