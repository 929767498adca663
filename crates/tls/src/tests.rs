//! Loopback handshakes with valid and invalid certificates.

use std::{fs, path::Path};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::HandshakeKind;
use tempfile::TempDir;
use time::{Duration, OffsetDateTime};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::*;

/// A test CA and the directory that holds its certificates.
struct TestCa {
    directory: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

fn now() -> OffsetDateTime {
    OffsetDateTime::UNIX_EPOCH + std::time::UNIX_EPOCH.elapsed().unwrap()
}

fn params(names: &[&str], days: i64) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.not_before = now() - Duration::days(30);
    params.not_after = now() + Duration::days(days);
    params
}

impl TestCa {
    fn new(days: i64) -> Self {
        let mut params = params(&[], days);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        // Each CA needs a unique name, because issuers are looked up by name.
        params.distinguished_name.push(DnType::CommonName, format!("ca {:?}", key.public_key_raw()));
        let directory = TempDir::new().unwrap();
        fs::write(directory.path().join("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { directory, issuer: Issuer::new(params, key) }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn ca(&self) -> PathBuf {
        self.path("ca.crt")
    }

    /// Issues a certificate that expires in `days`.
    fn issue(&self, file: &str, names: &[&str], days: i64) -> Identity {
        let key = KeyPair::generate().unwrap();
        let certificate = params(names, days).signed_by(&key, &self.issuer).unwrap();
        let identity = Identity {
            certificate: self.path(&format!("{file}.crt")),
            key: self.path(&format!("{file}.key")),
        };
        fs::write(&identity.certificate, certificate.pem()).unwrap();
        fs::write(&identity.key, key.serialize_pem()).unwrap();
        identity
    }

    fn server(&self, identity: Identity, client_ca: Option<PathBuf>) -> Server {
        Server::load(ServerFiles { identity, client_ca }, HTTP_2).unwrap()
    }

    fn client(&self, identity: Option<Identity>) -> Client {
        Client::load(ClientFiles { ca: self.ca(), identity }, HTTP_2).unwrap()
    }
}

/// The server's and client's results from connecting and echoing one byte.
struct Outcome {
    server: Result<HandshakeKind, String>,
    client: Result<(), String>,
}

fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text.push_str(": ");
        text.push_str(&error.to_string());
        source = error.source();
    }
    text
}

async fn attempt(server: &Server, client: &Client) -> Outcome {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let serving = async {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = server.accept(stream).await.map_err(|error| chain(&error))?;
        let byte = stream.read_u8().await.map_err(|error| error.to_string())?;
        stream.write_u8(byte).await.map_err(|error| error.to_string())?;
        stream.shutdown().await.map_err(|error| error.to_string())?;
        Ok(stream.get_ref().1.handshake_kind().unwrap())
    };
    let task = async {
        let mut stream = client.connect("127.0.0.1", port).await.map_err(|error| chain(&error))?;
        stream.write_u8(7).await.map_err(|error| error.to_string())?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.map_err(|error| error.to_string())?;
        assert_eq!(response, [7]);
        Ok(())
    };
    let (server, client) = tokio::join!(serving, task);
    Outcome { server, client }
}

#[tokio::test]
async fn mutual_tls_succeeds_and_second_handshake_resumes() {
    let ca = TestCa::new(30);
    let server = ca.server(ca.issue("node", &["127.0.0.1", "n1.example"], 30), Some(ca.ca()));
    let client = ca.client(Some(ca.issue("agent", &["agent"], 30)));
    let first = attempt(&server, &client).await;
    assert_eq!((first.server, first.client), (Ok(HandshakeKind::Full), Ok(())));
    let second = attempt(&server, &client).await;
    assert_eq!((second.server, second.client), (Ok(HandshakeKind::Resumed), Ok(())));
}

#[tokio::test]
async fn reload_invalidates_session_tickets() {
    let ca = TestCa::new(30);
    let server = ca.server(ca.issue("node", &["127.0.0.1"], 30), Some(ca.ca()));
    let client = ca.client(Some(ca.issue("agent", &["agent"], 30)));
    attempt(&server, &client).await.client.unwrap();
    let other = TestCa::new(30);
    fs::copy(other.ca(), ca.ca()).unwrap();
    server.reload();
    let refused = attempt(&server, &client).await;
    assert!(refused.server.unwrap_err().contains("certificate"));
    assert!(refused.client.is_err());
}

#[tokio::test]
async fn bad_certificates_are_rejected_with_a_reason() {
    let (ca, other, expired) = (TestCa::new(30), TestCa::new(30), TestCa::new(-1));
    let node = || ca.issue("node", &["127.0.0.1"], 30);
    let agent = |from: &TestCa, days| Some(from.issue("agent", &["agent"], days));
    let check = async |server: Server, client: Client, part: &str| {
        let Outcome { server, client } = attempt(&server, &client).await;
        let (server, client) = (server.unwrap_err(), client.unwrap_err());
        assert!(server.contains(part) || client.contains(part), "{part}: {server} / {client}");
    };
    let mutual = || ca.server(node(), Some(ca.ca()));
    check(mutual(), ca.client(None), "peer sent no certificates").await;
    check(mutual(), ca.client(agent(&other, 30)), "UnknownIssuer").await;
    check(mutual(), ca.client(agent(&ca, -1)), "expired").await;
    check(mutual(), other.client(agent(&ca, 30)), "UnknownIssuer").await;
    let elsewhere = ca.server(ca.issue("node", &["n2.example"], 30), None);
    check(elsewhere, ca.client(None), "not valid for name").await;
    let old = ca.server(ca.issue("node", &["127.0.0.1"], -1), None);
    check(old, ca.client(None), "expired").await;
    // A certificate may outlive its CA.
    let task = expired.client(None).connect("127.0.0.1", 1).await.unwrap_err();
    assert!(chain(&task).ends_with("ca.crt has expired"), "{task}");
    let verifying = ca.server(node(), Some(expired.ca()));
    let refused = attempt(&verifying, &ca.client(agent(&expired, 30))).await;
    assert!(refused.server.unwrap_err().contains("has expired"));
    assert!(refused.client.is_err());
}

#[tokio::test]
async fn plaintext_and_silent_clients_are_distinguished() {
    let ca = TestCa::new(30);
    let server = ca.server(ca.issue("node", &["127.0.0.1"], 30), None);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let reason = async |bytes: &[u8]| {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(bytes).await.unwrap();
        client.shutdown().await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        server.accept(stream).await.unwrap_err().reason()
    };
    assert_eq!(reason(b"PRI * HTTP/2.0\r\n\r\n").await, "plain_text");
    assert_eq!(reason(b"").await, "silent");
    assert_eq!(reason(b"\x16\x03\x01 nonsense").await, "handshake");
}

#[tokio::test]
async fn idle_client_times_out() {
    let ca = TestCa::new(30);
    let mut server = ca.server(ca.issue("node", &["127.0.0.1"], 30), None);
    server.handshake_timeout = std::time::Duration::from_millis(10);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    assert_eq!(server.accept(stream).await.unwrap_err().reason(), "handshake_timeout");
}

#[tokio::test]
async fn renewed_certificate_is_loaded_and_broken_one_is_ignored() {
    let ca = TestCa::new(30);
    let server = ca.server(ca.issue("node", &["n2.example"], 30), None);
    let client = ca.client(None);
    attempt(&server, &client).await.client.unwrap_err();
    ca.issue("node", &["127.0.0.1"], 30);
    server.reload();
    attempt(&server, &client).await.client.unwrap();
    fs::write(ca.path("node.key"), "half of a fi").unwrap();
    server.reload();
    attempt(&server, &ca.client(None)).await.client.unwrap();
}

#[test]
fn errors_name_the_file_and_never_print_keys() {
    let ca = TestCa::new(30);
    let good = ca.issue("node", &["127.0.0.1"], 30);
    let other = ca.issue("other", &["127.0.0.1"], 30);
    let load = |certificate: &Path, key: &Path, client_ca: Option<&Path>| {
        let identity = Identity { certificate: certificate.to_owned(), key: key.to_owned() };
        let files = ServerFiles { identity, client_ca: client_ca.map(Path::to_owned) };
        chain(&Server::load(files, HTTP_2).unwrap_err())
    };
    let missing = ca.path("missing.crt");
    assert!(load(&missing, &good.key, None).contains("missing.crt"));
    assert!(load(&good.key, &good.key, None).contains("node.key contains no certificate"));
    assert!(load(&good.certificate, &good.certificate, None).contains("no private key"));
    let text = load(&good.certificate, &other.key, None);
    assert!(text.contains("node.crt cannot be used with") && text.contains("other.key"), "{text}");
    assert!(load(&good.certificate, &good.key, Some(&good.key)).contains("node.key contains no certificate"));
    let broken = ca.path("broken.key");
    fs::write(&broken, "-----BEGIN PRIVATE KEY-----\nSECRETSECRET\n-----END PRIVATE KEY-----\n").unwrap();
    assert!(!load(&good.certificate, &broken, None).contains("SECRET"));
}

#[test]
fn only_this_machine_is_local() {
    for host in ["localhost", "LOCALHOST", "127.0.0.1", "127.8.8.8", "::1", "[::1]", "::ffff:127.0.0.1"] {
        assert!(is_local(host), "{host}");
    }
    for host in ["localhost.example", "10.0.0.1", "0.0.0.0", "::", "[fe80::1]", "", "127.0.0.1.example"] {
        assert!(!is_local(host), "{host}");
    }
}

#[test]
fn server_matches_its_certificate_names() {
    let ca = TestCa::new(90);
    let server = ca.server(ca.issue("node", &["n1", "*.metaflow.example"], 90), None);
    for name in ["n1", "N1", "a.metaflow.example"] {
        assert!(server.is_valid_for(name), "{name}");
    }
    for name in ["n2", "metaflow.example", "a.metaflow.example.evil", "", "a b"] {
        assert!(!server.is_valid_for(name), "{name}");
    }
}

#[tokio::test]
async fn http_clients_reload_certificates_limit_responses_and_ignore_redirects() {
    let (ca, other) = (TestCa::new(30), TestCa::new(30));
    let identity = ca.issue("server", &["127.0.0.1"], 30);
    let server = Server::load(ServerFiles { identity, client_ca: None }, HTTP_1).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}/?secret", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(mut stream) = server.accept(stream).await else { continue };
            let response =
                b"HTTP/1.1 302 \r\nlocation: /\r\nconnection: close\r\ncontent-length: 3\r\n\r\nabc";
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(response).await.unwrap();
            stream.shutdown().await.ok();
        }
    });
    let client = Client::load(ClientFiles { ca: other.ca(), identity: None }, HTTP_1).unwrap();
    let get = async |http: reqwest::Client, bytes_max| {
        let mut response = http.get(&url).send().await?;
        Ok::<_, http::Error>((response.status().as_u16(), http::read_body(&mut response, bytes_max).await?))
    };
    for untrusting in [client.http().unwrap(), http::direct(http::builder()).build().unwrap()] {
        let error = get(untrusting, 3).await.unwrap_err().to_string();
        assert!(error.contains("UnknownIssuer") && !error.contains("secret"), "{error}");
    }
    fs::copy(ca.ca(), other.ca()).unwrap();
    client.reload();
    assert_eq!(get(client.http().unwrap(), 3).await.unwrap(), (302, b"abc".to_vec()));
    assert!(matches!(get(client.http().unwrap(), 2).await, Err(http::Error::TooLarge(2))));
    let expired = TestCa::new(-1);
    assert!(matches!(expired.client(None).http(), Err(http::Error::Tls(Error::CaExpired { .. }))));
}
