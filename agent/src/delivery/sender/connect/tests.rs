//! Tests for plaintext restrictions and TLS connections.

use std::{fs, path::Path, process::Command, sync::Arc, time::Duration};

use metaflow_tls::{Client, ClientFiles, HTTP_2, Identity, Server, ServerFiles};
use metaflow_wire::{SyncRequest, agent_service_client::AgentServiceClient, sync_request};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
};

use super::*;
use crate::delivery::sender::test_node::{NodeBehavior, TestNode};

#[tokio::test]
async fn plaintext_to_remote_server_is_rejected() {
    let mut config = Config::new(vec![]);
    // Allowed connections still fail, because nothing is listening.
    config.connect_timeout = Duration::from_millis(1);
    for (server, insecure, part) in [
        ("192.0.2.1:1", false, "insecure = true"),
        ("node.invalid:1", false, "insecure = true"),
        ("node.invalid:1", true, "failed to connect"),
        ("127.0.0.1:1", false, "failed to connect"),
        ("[::1]:1", false, "failed to connect"),
    ] {
        config.insecure = insecure;
        let error = connect(&config, server).await.unwrap_err();
        assert!(error.to_string().contains(part), "{server} {insecure}: {error:#}");
    }
}

#[tokio::test]
async fn token_is_sent_and_reread_for_each_connection() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("token");
    let mut config = Config::new(vec![]);
    assert!(authorization(&config).await.unwrap().is_none());
    config.token_file = Some(file.clone());
    let missing = authorization(&config).await.unwrap_err().to_string();
    assert!(missing.contains(&file.display().to_string()), "{missing}");
    for token in ["mf_1", "mf_2"] {
        fs::write(&file, format!("{token}\n")).unwrap();
        let request = authorized_request((), authorization(&config).await.unwrap().as_ref());
        assert_eq!(request.metadata().get("authorization").unwrap(), &format!("Bearer {token}"));
        assert!(!format!("{request:?}").contains(token));
    }
}

/// Creates `ca.crt` and a certificate and key for each name, all valid for 127.0.0.1 and
/// `nodes.test`.
fn certificates(directory: &Path, names: &[&str]) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    fs::write(directory.join("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
    let issuer = Issuer::new(params, key);
    for name in names {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(["127.0.0.1", "nodes.test"].map(String::from)).unwrap();
        let certificate = params.signed_by(&key, &issuer).unwrap();
        fs::write(directory.join(format!("{name}.crt")), certificate.pem()).unwrap();
        fs::write(directory.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

fn identity(directory: &Path, name: &str) -> Identity {
    Identity {
        certificate: directory.join(format!("{name}.crt")),
        key: directory.join(format!("{name}.key")),
    }
}

/// Starts a TLS proxy in front of `behind` that reports the result of each handshake.
async fn tls_proxy(server: Server, behind: String) -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (handshakes, results) = mpsc::channel(16);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (server, behind, handshakes) = (server.clone(), behind.clone(), handshakes.clone());
            tokio::spawn(async move {
                let Ok(mut stream) = server.accept(stream).await else { return };
                let kind = format!("{:?}", stream.get_ref().1.handshake_kind());
                let mut onward = TcpStream::connect(behind).await.unwrap();
                handshakes.send(kind).await.unwrap();
                // Runs until the connection ends, for whatever reason.
                tokio::io::copy_bidirectional(&mut stream, &mut onward).await.ok();
            });
        }
    });
    (address, results)
}

async fn hello(config: &Config, server: &str) -> anyhow::Result<()> {
    let mut client = AgentServiceClient::new(connect(config, server).await?);
    let request = SyncRequest { body: Some(sync_request::Body::Hello(Default::default())) };
    let mut responses = client.sync(tokio_stream::once(request)).await?.into_inner();
    responses.message().await?.context("no welcome")?;
    Ok(())
}

#[tokio::test]
async fn connections_are_encrypted_and_the_second_one_resumes_the_session() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    certificates(directory, &["node", "agent"]);
    let ca = directory.join("ca.crt");
    let files = ServerFiles { identity: identity(directory, "node"), client_ca: Some(ca.clone()) };
    let peer: Arc<TestNode> = TestNode::new(NodeBehavior::Commit);
    let (behind, _task) = peer.serve().await;
    let (server, mut handshakes) = tls_proxy(Server::load(files, HTTP_2).unwrap(), behind.clone()).await;

    let mut config = Config::new(vec![]);
    let files = ClientFiles { ca: ca.clone(), identity: Some(identity(directory, "agent")) };
    config.tls = Some(Client::load(files, HTTP_2).unwrap());
    for expected in ["Some(Full)", "Some(Resumed)"] {
        hello(&config, &server).await.unwrap();
        assert_eq!(handshakes.recv().await.unwrap(), expected);
    }
    // A plaintext server, and a client without a certificate.
    let error = hello(&config, &behind).await.unwrap_err();
    assert!(format!("{error:#}").contains("TLS handshake failed"), "{error:#}");
    config.tls = Some(Client::load(ClientFiles { ca, identity: None }, HTTP_2).unwrap());
    let error = hello(&config, &server).await.unwrap_err();
    assert!(format!("{error:?}").contains("CertificateRequired"), "{error:?}");
}

#[tokio::test]
async fn a_dead_address_does_not_hide_the_others_of_a_name_as_root() {
    if !metaflow_testkit::rerun::in_network_namespace() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    certificates(directory, &["node"]);
    let files = ServerFiles { identity: identity(directory, "node"), client_ca: None };
    let peer: Arc<TestNode> = TestNode::new(NodeBehavior::Commit);
    let (behind, _task) = peer.serve().await;
    let (address, _handshakes) = tls_proxy(Server::load(files, HTTP_2).unwrap(), behind).await;
    let script = "printf '127.0.0.2 nodes.test\\n127.0.0.1 nodes.test\\n' > hosts && \
        mount --bind hosts /etc/hosts && \
        printf 'precedence ::ffff:127.0.0.2/128 99\\n' > gai && mount --bind gai /etc/gai.conf && \
        nft 'add table ip t; add chain ip t c { type filter hook input priority 0; }' && \
        nft add rule ip t c ip daddr 127.0.0.2 drop";
    assert!(Command::new("sh").args(["-c", script]).current_dir(directory).status().unwrap().success());
    let server = address.replace("127.0.0.1", "nodes.test");
    let first = tokio::net::lookup_host(&server).await.unwrap().next().unwrap();
    assert_eq!(first.ip().to_string(), "127.0.0.2");

    let mut config = Config::new(vec![]);
    let files = ClientFiles { ca: directory.join("ca.crt"), identity: None };
    config.tls = Some(Client::load(files, HTTP_2).unwrap());
    hello(&config, &server).await.unwrap();
}

#[test]
fn missing_authority_file_is_named_in_the_error() {
    let tls = crate::config::Tls { ca: Some("/missing/ca.crt".into()), ..Default::default() };
    assert!(super::tls_client(&tls).unwrap_err().to_string().contains("/missing/ca.crt"));
}
