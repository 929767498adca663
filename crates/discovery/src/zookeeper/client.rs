//! Minimal read-only ZooKeeper client. Existing libraries bring their own executor.
//!
//! Each message is a four-byte length followed by big-endian fields. Responses arrive in request order, so
//! requests are pipelined.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf, BufMut};
use metaflow_agent_config::Registry;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::registry_snapshot::read_credentials;

/// Requested session timeout. Servers may shorten it.
const SESSION_TIMEOUT_MS: i32 = 40_000;
/// Timeout for connecting, and for the responses to one batch of pipelined requests.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of requests sent before reading responses. Small enough to fit in the socket buffers.
const PIPELINE_DEPTH: usize = 100;
/// Maximum response size, enough for the names of about 100,000 znodes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

const EXISTS: i32 = 3;
const GET_DATA: i32 = 4;
const GET_CHILDREN: i32 = 8;
const CLOSE: i32 = -11;
const AUTH: i32 = 100;
/// The xid reserved for authentication requests.
const AUTH_XID: i32 = -4;
/// Error code for a path that does not exist.
const NO_NODE: i32 = -101;
const NO_AUTH: i32 = -102;
const AUTH_FAILED: i32 = -115;

pub(super) struct Client {
    stream: TcpStream,
    /// Chroot prefix for all paths, usually empty.
    root: String,
    /// The negotiated session timeout.
    pub session_timeout: Duration,
}

/// Creation metadata of a znode.
#[derive(Debug)]
pub(super) struct Stat {
    /// The zxid of the transaction that created the znode.
    pub created_zxid: i64,
    pub created_ms: i64,
}

impl Client {
    /// Connects to the first server that responds. `login` is a file containing the user name and password.
    pub(super) async fn connect(servers: &str, login: Option<&Path>) -> anyhow::Result<Self> {
        let Registry { servers, path, .. } = Registry::new(servers);
        let root = if path.is_empty() { String::new() } else { format!("/{path}") };
        let mut failed = None;
        for server in servers {
            let greeted = timeout(RESPONSE_TIMEOUT, async {
                let mut client = Self::handshake(server, &root).await?;
                if let Some(login) = login {
                    client.log_in(login).await?;
                }
                anyhow::Ok(client)
            });
            match greeted.await.unwrap_or_else(|_| bail!("connection timed out")) {
                Ok(client) => return Ok(client),
                Err(error) => failed = Some(error.context(format!("failed to connect to {server}"))),
            }
        }
        Err(failed.context("no server is configured")?)
    }

    async fn handshake(server: &str, root: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(server).await?;
        let mut client = Self { stream, root: root.to_owned(), session_timeout: Duration::ZERO };
        let mut hello = Vec::new();
        // Protocol version and last zxid seen.
        hello.put_i32(0);
        hello.put_i64(0);
        hello.put_i32(SESSION_TIMEOUT_MS);
        // A new session, with no password.
        hello.put_i64(0);
        put_bytes(&mut hello, &[0; 16]);
        // Do not accept a read-only server that is partitioned from the ensemble.
        hello.put_u8(0);
        let mut message = Vec::new();
        put_bytes(&mut message, &hello);
        client.stream.write_all(&message).await?;
        let response = client.read().await?;
        let mut rest = &*response;
        rest.try_get_i32()?;
        client.session_timeout = Duration::from_millis(rest.try_get_i32()?.try_into()?);
        Ok(client)
    }

    async fn log_in(&mut self, login: &Path) -> anyhow::Result<()> {
        let (user, password) = read_credentials("zookeeper_login_file", login).await?;
        let mut request = Vec::new();
        request.put_i32(AUTH_XID);
        request.put_i32(AUTH);
        request.put_i32(0);
        put_bytes(&mut request, b"digest");
        put_bytes(&mut request, format!("{user}:{password}").as_bytes());
        let mut message = Vec::new();
        put_bytes(&mut message, &request);
        self.stream.write_all(&message).await?;
        decode_response(&self.read().await?, AUTH_XID).map(|_| ())
    }

    /// Closes the session and waits for the server's acknowledgment.
    pub(super) async fn close(mut self) -> anyhow::Result<()> {
        let mut message = Vec::new();
        message.put_i32(8);
        message.put_i32(0);
        message.put_i32(CLOSE);
        self.stream.write_all(&message).await?;
        timeout(RESPONSE_TIMEOUT, self.read()).await??;
        Ok(())
    }

    pub(super) async fn stats(&mut self, paths: &[String]) -> anyhow::Result<Vec<Option<Stat>>> {
        let read = |mut response: &[u8]| {
            let created_zxid = response.try_get_i64()?;
            response.try_get_i64()?;
            Ok(Some(Stat { created_zxid, created_ms: response.try_get_i64()? }))
        };
        self.request_all(EXISTS, paths, read).await
    }

    /// Returns the child names of each path, or an empty list if the path does not exist.
    pub(super) async fn children(&mut self, paths: &[String]) -> anyhow::Result<Vec<Vec<String>>> {
        let read = |mut response: &[u8]| {
            let count = response.try_get_i32()?;
            (0..count).map(|_| Ok(String::from_utf8_lossy(take_bytes(&mut response)?).into_owned())).collect()
        };
        self.request_all(GET_CHILDREN, paths, read).await
    }

    /// Returns the data of each znode, or empty data if it does not exist.
    pub(super) async fn data(&mut self, paths: &[String]) -> anyhow::Result<Vec<Vec<u8>>> {
        self.request_all(GET_DATA, paths, |mut response| Ok(take_bytes(&mut response)?.to_vec())).await
    }

    /// Sends one request per path and reads the responses.
    async fn request_all<T: Default>(
        &mut self,
        operation: i32,
        paths: &[String],
        read: impl Fn(&[u8]) -> anyhow::Result<T>,
    ) -> anyhow::Result<Vec<T>> {
        let mut responses = Vec::with_capacity(paths.len());
        for paths in paths.chunks(PIPELINE_DEPTH) {
            let mut messages = Vec::new();
            for (path, xid) in paths.iter().zip(0..) {
                let mut request = Vec::new();
                request.put_i32(xid);
                request.put_i32(operation);
                put_bytes(&mut request, format!("{}{path}", self.root).as_bytes());
                // Do not set a watch.
                request.put_u8(0);
                put_bytes(&mut messages, &request);
            }
            let exchange = async {
                self.stream.write_all(&messages).await?;
                for (path, xid) in paths.iter().zip(0..) {
                    let response = self.read().await?;
                    let response =
                        decode_response(&response, xid).with_context(|| format!("failed to read {path}"))?;
                    responses.push(response.map_or_else(|| Ok(T::default()), &read)?);
                }
                anyhow::Ok(())
            };
            timeout(RESPONSE_TIMEOUT, exchange).await.context("request timed out")??;
        }
        Ok(responses)
    }

    async fn read(&mut self) -> anyhow::Result<Vec<u8>> {
        let length = usize::try_from(self.stream.read_i32().await?)?;
        ensure!(length <= RESPONSE_BYTES_MAX, "response of {length} bytes is too large");
        let mut response = vec![0; length];
        self.stream.read_exact(&mut response).await?;
        Ok(response)
    }
}

/// Decodes the response header and returns the body, or `None` if the znode does not exist.
fn decode_response(mut response: &[u8], xid: i32) -> anyhow::Result<Option<&[u8]>> {
    let response_xid = response.try_get_i32()?;
    ensure!(response_xid == xid, "expected the response to request {xid}, got {response_xid}");
    response.try_get_i64()?;
    match response.try_get_i32()? {
        0 => Ok(Some(response)),
        NO_NODE => Ok(None),
        NO_AUTH => bail!("permission denied: check discovery.zookeeper_login_file"),
        AUTH_FAILED => bail!("authentication failed"),
        error => bail!("ZooKeeper error {error}"),
    }
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_i32(i32::try_from(bytes.len()).unwrap_or(i32::MAX));
    out.put_slice(bytes);
}

/// Reads length-prefixed bytes. A length of -1 means null.
fn take_bytes<'a>(rest: &mut &'a [u8]) -> anyhow::Result<&'a [u8]> {
    let length = usize::try_from(rest.try_get_i32()?).unwrap_or(0);
    let (bytes, after) = rest.split_at_checked(length).context("response is truncated")?;
    *rest = after;
    Ok(bytes)
}
