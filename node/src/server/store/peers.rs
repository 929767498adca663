//! The other servers that a store's engine may connect to: the members that nodes have recorded in it.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use metaflow_actors::store::{Error, Store, members};
use metaflow_engine::regions::placeholder;
use reqwest::Url;
use rustix::net::sockopt;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    sync::Semaphore,
    time::{sleep, timeout},
};
use tokio_util::either::Either;

/// Only removals wait this long, because an unknown address causes a refresh at once.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// For the TCP and TLS handshakes with another server. Shorter than a node waits for its probe, so that the
/// node gets the reason.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection to another server is closed after this long without an acknowledgment, which ends the queries
/// that wait for it.
const LINK_TIMEOUT: Duration = Duration::from_secs(8);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// How other servers may be reached.
#[derive(Clone)]
pub(crate) struct Transport {
    pub(crate) tls: Option<metaflow_tls::Client>,
    /// Whether plaintext may leave this machine.
    pub(crate) insecure: bool,
}

/// Clones share the state.
#[derive(Clone)]
pub(super) struct Peers {
    store: Store,
    own_url: String,
    transport: Transport,
    /// By placeholder, each with the reason if its URL cannot be used.
    known: Arc<Mutex<HashMap<Ipv4Addr, KnownPeer>>>,
}

type KnownPeer = Result<Arc<Peer>, String>;

struct Peer {
    host: String,
    port: u16,
    tls: Option<metaflow_tls::Client>,
    /// Why the last attempt to connect failed.
    failure: Mutex<Option<String>>,
    /// After a failure only one attempt runs at a time, so that waiting queries do not pile up in the engine.
    retry: Semaphore,
}

impl Peers {
    pub(super) fn new(store: Store, own_url: String, transport: Transport) -> Self {
        Self { store, own_url, transport, known: Arc::default() }
    }

    /// Follows the list of members until aborted.
    pub(super) async fn follow(self) {
        loop {
            if let Err(error) = self.keep_connections().await {
                tracing::warn!(%error, "failed to read the list of store servers, retrying");
            }
            sleep(REFRESH_INTERVAL).await;
        }
    }

    /// Connects to the server that has this placeholder.
    pub(super) async fn connect(
        &self,
        address: IpAddr,
    ) -> Result<impl AsyncRead + AsyncWrite + Unpin + use<>, String> {
        let find = || {
            let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
            if let IpAddr::V4(address) = address { known.get(&address).cloned() } else { None }
        };
        if find().is_none() {
            self.refresh().await.map_err(|error| error.to_string())?;
        }
        let unknown = || format!("{} does not list it as a member", self.own_url);
        find().ok_or_else(unknown)??.connect().await
    }

    async fn keep_connections(&self) -> Result<(), Error> {
        let urls = self.refresh().await?;
        if urls.is_empty() { Ok(()) } else { members::keep_connections(&self.store, &urls).await }
    }

    /// Returns the URLs of the other members.
    async fn refresh(&self) -> Result<Vec<String>, Error> {
        let mut urls = members::peers(&self.store).await?;
        urls.retain(|url| *url != self.own_url);
        urls.sort();
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let mut before = std::mem::take(&mut *known);
        for url in &urls {
            let new = || Peer::new(url, &self.transport).map(Arc::new).map_err(|error| format!("{error:#}"));
            known.insert(placeholder(url), before.remove(&placeholder(url)).unwrap_or_else(new));
        }
        Ok(urls)
    }
}

impl Peer {
    fn new(url: &str, Transport { tls, insecure }: &Transport) -> anyhow::Result<Self> {
        let url: Url = url.parse().context("invalid URL")?;
        let (host, port) = url.host_str().zip(url.port_or_known_default()).context("invalid URL")?;
        let tls = if url.scheme() == "https" {
            Some(tls.clone().context("the store server that connects to it needs --ca")?)
        } else {
            ensure!(
                *insecure || metaflow_tls::is_local(host),
                "rows and the password would be sent to another machine unencrypted: use https://, or \
                 --insecure"
            );
            None
        };
        let host = host.trim_matches(['[', ']']).to_owned();
        Ok(Self { host, port, tls, failure: Mutex::default(), retry: Semaphore::new(1) })
    }

    async fn connect(&self) -> Result<impl AsyncRead + AsyncWrite + Unpin + use<>, String> {
        let failure = || self.failure.lock().unwrap_or_else(PoisonError::into_inner);
        let last_failure = failure().clone();
        let _turn = last_failure.map(|reason| self.retry.try_acquire().map_err(|_| reason)).transpose()?;
        let connected = timeout(CONNECT_TIMEOUT, Box::pin(self.open())).await;
        let connected = connected
            .unwrap_or_else(|_| Err(anyhow::anyhow!("timed out")))
            .map_err(|error| format!("failed to connect to {}:{}: {error:#}", self.host, self.port));
        let earlier = std::mem::replace(&mut *failure(), connected.as_ref().err().cloned());
        match (&connected, earlier) {
            (Err(error), None) => tracing::warn!(error, "another store server is unreachable"),
            (Ok(_), Some(_)) => tracing::info!(host = self.host, "another store server is reachable again"),
            _ => {}
        }
        connected
    }

    async fn open(&self) -> anyhow::Result<Either<TcpStream, Box<metaflow_tls::ClientStream>>> {
        let Some(tls) = &self.tls else {
            let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
            configure(&stream)?;
            return Ok(Either::Left(stream));
        };
        let stream = tls.connect(&self.host, self.port).await?;
        configure(stream.get_ref().0)?;
        Ok(Either::Right(Box::new(stream)))
    }
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_tcp_user_timeout(stream, LINK_TIMEOUT.as_millis() as u32)?)
}
