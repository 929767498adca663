//! The secret that the nodes of a cluster share, and the keys that are derived from it.
//!
//! The secret never leaves the node. It yields separate keys for connections between nodes, for gossip, for
//! agent ID proofs, for logins and for masked labels. The file may have several lines, for rotation without
//! downtime: the first line signs, and every line verifies.
//!
//! A node opens a connection to another one with [`PREFACE`] instead of the HTTP/2 preface. A mutual TLS
//! handshake follows, also within a connection that is encrypted already, because agents may have
//! certificates of the same CA.

use std::{fmt, io, path::PathBuf, sync::Arc, time::Duration};

use metaflow_tls::{Error, PeerKey, Reloading, SharedKeyStream, SharedKeys};
use ring::hmac;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tonic::{Request, Status};

/// The first bytes of a connection between nodes. As long as the HTTP/2 preface.
pub(crate) const PREFACE: &[u8; 24] = b"METAFLOW NODE TLS v1\r\n\r\n";
/// A shorter secret could be guessed.
const BYTES_MIN: usize = 32;
/// Allows for the current secret and previous or upcoming ones.
const LINES_MAX: usize = 4;
/// How often an open connection checks that its peer's secret is still in the file.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The cluster secret, reloaded when its file changes. Clones share it.
#[derive(Clone)]
pub struct Secret {
    keys: Arc<Reloading<Keys>>,
}

/// What a signature is for. A signature for one purpose is invalid for the others.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Purpose {
    AgentId,
    Gossip,
    Session,
    LoginLink,
    LoginAttempt,
    /// The digests of masked labels.
    Redaction,
}

/// One key of each kind per line of the file, of which there is at least one.
struct Keys {
    connections: SharedKeys,
    /// Indexed by [`Purpose`].
    signatures: Vec<[hmac::Key; 6]>,
}

/// Marks a request that arrived on a connection from an authenticated node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FromNode;

impl FromNode {
    /// Rejects a request without the mark.
    pub(crate) fn require<T>(request: &Request<T>) -> Result<(), Status> {
        request.extensions().get::<Self>().map(drop).ok_or_else(|| {
            Status::unauthenticated(
                "only nodes of this cluster may call this: set the same cluster.secret_file on every node",
            )
        })
    }

    /// An interceptor for test servers that do no handshake.
    #[cfg(test)]
    pub(crate) fn assume(mut request: Request<()>) -> Result<Request<()>, Status> {
        request.extensions_mut().insert(Self);
        Ok(request)
    }
}

impl Secret {
    /// Reads `cluster.secret_file`.
    pub(crate) fn load(file: PathBuf) -> Result<Self, Error> {
        let path = file.clone();
        let keys = Reloading::load(vec![file], move |contents| {
            parse(contents).map_err(|reason| Error::Content { path: path.clone(), reason })
        })?;
        Ok(Self { keys: Arc::new(keys) })
    }

    /// A secret with these lines that never changes.
    #[cfg(test)]
    pub(crate) fn of(lines: &[&str]) -> Self {
        let content = lines.iter().map(|line| line.repeat(BYTES_MIN) + "\n").collect::<String>().into_bytes();
        let keys = Reloading::load(vec![], move |_| Ok(parse(std::slice::from_ref(&content)).unwrap()));
        Self { keys: Arc::new(keys.unwrap()) }
    }

    pub(crate) fn sign(&self, purpose: Purpose, message: &[u8]) -> hmac::Tag {
        hmac::sign(&self.keys.get().signatures[0][purpose as usize], message)
    }

    pub(crate) fn verify(&self, purpose: Purpose, message: &[u8], tag: &[u8]) -> bool {
        let keys = self.keys.get();
        keys.signatures.iter().any(|line| hmac::verify(&line[purpose as usize], message, tag).is_ok())
    }

    /// Authenticates a new connection to another node, in both directions.
    pub(crate) async fn connect<S>(&self, mut stream: S) -> io::Result<SharedKeyStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        stream.write_all(PREFACE).await?;
        self.keys.get().connections.connect(stream).await.map_err(|error| {
            let text = format!("the peer did not prove that it has the same cluster.secret_file: {error}");
            io::Error::new(error.kind(), text)
        })
    }

    /// Authenticates a connection that began with [`PREFACE`], in both directions.
    pub(crate) async fn accept<S>(&self, stream: S) -> io::Result<(SharedKeyStream<S>, PeerKey)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.keys.get().connections.accept(stream).await
    }

    /// Resolves when the secret that a peer authenticated with has been removed from the file.
    pub(crate) async fn retired(&self, key: &PeerKey) {
        while self.keys.get().connections.accepts(key) {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("(hidden)")
    }
}

fn parse(contents: &[Vec<u8>]) -> Result<Keys, String> {
    let secrets: Vec<&[u8]> = contents
        .iter()
        .flat_map(|content| content.split(|byte| *byte == b'\n'))
        .map(<[u8]>::trim_ascii)
        .filter(|line| !line.is_empty())
        .collect();
    if secrets.is_empty() {
        return Err("the file contains no secret".to_owned());
    }
    if secrets.len() > LINES_MAX {
        return Err(format!("more than {LINES_MAX} secrets"));
    }
    if secrets.iter().any(|secret| secret.len() < BYTES_MIN) {
        return Err(format!(
            "a secret must have at least {BYTES_MIN} characters; generate one with `openssl rand -hex 32`"
        ));
    }
    let seeds: Vec<_> = secrets.iter().map(|secret| derive(secret, "metaflow connection")).collect();
    let signatures = secrets.iter().map(|secret| {
        [
            "metaflow agent id",
            "metaflow gossip",
            "metaflow session",
            "metaflow link",
            "metaflow attempt",
            "metaflow redaction",
        ]
        .map(|label| hmac::Key::new(hmac::HMAC_SHA256, &derive(secret, label)))
    });
    let connections = SharedKeys::new(&seeds).map_err(|error| error.to_string())?;
    Ok(Keys { connections, signatures: signatures.collect() })
}

/// HKDF-Extract with the label as salt. Keys with different labels reveal nothing about each other.
fn derive(secret: &[u8], label: &str) -> [u8; 32] {
    let mut key = [0; 32];
    key.copy_from_slice(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, label.as_bytes()), secret).as_ref());
    key
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    async fn handshake(client: &Secret, server: &Secret) -> io::Result<PeerKey> {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        let accepting = async {
            far.read_exact(&mut [0; PREFACE.len()]).await?;
            server.accept(far).await
        };
        let (connected, accepted) = tokio::join!(client.connect(near), accepting);
        connected.and(accepted).map(|(_, key)| key)
    }

    #[tokio::test]
    async fn nodes_connect_at_every_step_of_a_rotation_but_not_across_it() {
        let steps = [&["1"][..], &["1", "2"], &["2", "1"], &["2"]].map(Secret::of);
        for pair in steps.windows(2) {
            for (one, other) in [(&pair[0], &pair[1]), (&pair[1], &pair[0])] {
                handshake(one, other).await.unwrap();
                assert!(other.verify(Purpose::Gossip, b"x", one.sign(Purpose::Gossip, b"x").as_ref()));
                assert!(!other.verify(Purpose::AgentId, b"x", one.sign(Purpose::Gossip, b"x").as_ref()));
            }
        }
        let error = handshake(&steps[0], &steps[3]).await.unwrap_err().to_string();
        assert!(error.contains("cluster.secret_file"), "{error}");
    }

    #[tokio::test]
    async fn removing_a_secret_retires_the_connections_that_used_it() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("secret");
        std::fs::write(&file, "1".repeat(32)).unwrap();
        let server = Secret::load(file.clone()).unwrap();
        let key = handshake(&Secret::of(&["1"]), &server).await.unwrap();
        assert!(server.retired(&key).now_or_never().is_none());
        std::fs::write(&file, "2".repeat(32)).unwrap();
        server.keys.reload();
        assert!(server.retired(&key).now_or_never().is_some());
    }

    #[test]
    fn the_secret_is_not_printed_and_a_bad_file_is_named() {
        assert_eq!(format!("{:?}", Secret::of(&["1"])), "(hidden)");
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("secret");
        let five = ("1".repeat(32) + "\n").repeat(5);
        for (text, part) in [("", "no secret"), ("short", "at least"), (&five, "more than")] {
            std::fs::write(&file, text).unwrap();
            let error = Secret::load(file.clone()).unwrap_err().to_string();
            assert!(error.contains(part) && error.contains(&file.display().to_string()), "{error}");
        }
    }
}
