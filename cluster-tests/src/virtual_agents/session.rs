//! One virtual agent: its connection, heartbeats and failover. The real agent's code decides which server to
//! use and when to move.

use std::{
    cell::RefCell,
    future::poll_fn,
    hash::{BuildHasher as _, RandomState},
    io,
    net::{Ipv4Addr, SocketAddr},
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering},
    task::{Context as TaskContext, Poll},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use metaflow_agent::delivery::sender::{self, ConnectionOutcome, LinkTimeout, Servers, WelcomeTimeout};
use metaflow_wire::{
    Address, Heartbeat, Hello, Interface, InventoryUpdate, Listener, PROTOCOL_VERSION, Process, SyncRequest,
    SyncResponse, sync_request, sync_response,
};
use prost::Message as _;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf},
    net::TcpSocket,
    time::{sleep_until, timeout},
};

use super::{Shared, host_address, http2::Connection};

/// Number of agents per source address. Each agent uses fixed ports, because letting the kernel find a free
/// port among tens of thousands of closed connections took longer than all the nodes' work.
const AGENTS_PER_ADDRESS: u32 = 4_000;
const PORTS_PER_AGENT: u32 = 3;
/// Below the ephemeral port range, so that nothing else uses these ports.
const PORT_FIRST: u32 = 20_000;
const INPUT_BYTES: usize = 32 << 10;

thread_local! {
    /// Input buffer shared by all agents on a thread. Each processes what it has read before the next one
    /// reads.
    static INPUT: RefCell<Vec<u8>> = RefCell::new(vec![0; INPUT_BYTES]);
}

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(super) struct Session {
    pub(super) index: u32,
    pub(super) shared: Arc<Shared>,
    pub(super) servers: Servers,
    pub(super) agent_id: u32,
    /// The proof that the node sent with the agent ID.
    pub(super) proof: Vec<u8>,
    pub(super) config_version: u64,
    pub(super) connections: u32,
    /// The agent lost its node and has not been accepted by another since.
    pub(super) is_lost: bool,
}

/// State of one connection.
struct Link {
    io: Box<dyn Io>,
    http: Connection,
    policy: sender::Session,
    next_beat: Instant,
    /// Guard that counts the agent as served while it exists.
    served: Option<ServedGuard>,
}

struct ServedGuard {
    shared: Arc<Shared>,
    server_index: usize,
    is_away: bool,
}

impl ServedGuard {
    /// Records whether the serving node is one that the agent is assigned to.
    fn set_away(&mut self, is_away: bool) {
        match (self.is_away, is_away) {
            (false, true) => self.shared.away.fetch_add(1, Ordering::Relaxed),
            (true, false) => self.shared.away.fetch_sub(1, Ordering::Relaxed),
            _ => return,
        };
        self.is_away = is_away;
    }
}

impl Drop for ServedGuard {
    fn drop(&mut self) {
        self.set_away(false);
        self.shared.server_counts[self.server_index].1.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Session {
    /// Runs until the virtual agents are dropped.
    pub(super) async fn run(mut self, starts_after: Duration) {
        tokio::time::sleep(starts_after).await;
        while let Some(server) = self.servers.current() {
            let mut was_welcome = false;
            let ended = Box::pin(self.connect_and_serve(&server, &mut was_welcome)).await;
            let how = match (&ended, was_welcome) {
                (Ok(()), _) => ConnectionOutcome::Reassigned,
                (Err(error), true) if LinkTimeout::is_silence(error) => ConnectionOutcome::IdleTimeout,
                (Err(_), true) => ConnectionOutcome::Lost,
                (Err(error), false) if error.is::<WelcomeTimeout>() => ConnectionOutcome::WelcomeTimedOut,
                (Err(_), false) => ConnectionOutcome::Unreachable,
            };
            if let Err(error) = &ended {
                self.shared.record_break(how, error);
            }
            if matches!(how, ConnectionOutcome::Lost | ConnectionOutcome::IdleTimeout) {
                self.is_lost = true;
                self.shared.lost.fetch_add(1, Ordering::Relaxed);
            }
            let pause = self.servers.next(how, Instant::now(), &self.shared.config.sender, random());
            tokio::time::sleep(pause).await;
        }
    }

    /// Handles one connection. Returns `Ok` if the agent should move to another node.
    async fn connect_and_serve(&mut self, server: &str, was_welcome: &mut bool) -> Result<()> {
        let limit = self.shared.config.sender.connect_timeout;
        let io = timeout(limit, self.connect(server)).await.context("connection timed out")??;
        let now = Instant::now();
        let silence_timeout = self.servers.idle_timeout(now, self.shared.config.sender.idle_timeout);
        let mut link = Link {
            io,
            http: Connection::default(),
            policy: sender::Session::new(now, silence_timeout),
            next_beat: now,
            served: None,
        };
        let mut out = Vec::new();
        link.http.open(server, self.shared.config.batches, &mut out);
        link.send(sync_request::Body::Hello(self.hello()), &mut out)?;
        link.io.write_all(&out).await?;
        drop(out);
        let limit = self.servers.welcome_timeout(limit);
        self.read_until(&mut link, server, limit, |link| link.http.has_responded).await?;
        let limit = self.shared.config.sender.registration_timeout;
        self.read_until(&mut link, server, limit, |link| link.served.is_some()).await?;
        *was_welcome = true;
        if std::mem::take(&mut self.is_lost) {
            self.shared.lost.fetch_sub(1, Ordering::Relaxed);
        }
        self.serve(link, server).await
    }

    async fn read_until(
        &mut self,
        link: &mut Link,
        server: &str,
        limit: Duration,
        is_done: fn(&Link) -> bool,
    ) -> Result<()> {
        let reading = async {
            while !is_done(link) {
                self.read(link, server).await?;
            }
            Ok(())
        };
        timeout(limit, reading).await.map_err(|_| WelcomeTimeout(limit))?
    }

    async fn serve(&mut self, mut link: Link, server: &str) -> Result<()> {
        let mut alarm = pin!(sleep_until(self.wakes_at(&link).into()));
        loop {
            tokio::select! {
                read = self.read(&mut link, server) => read?,
                () = &mut alarm => {
                    let now = Instant::now();
                    let late = now.saturating_duration_since(alarm.deadline().into());
                    if late > self.shared.config.sender.idle_timeout / 4 {
                        // This process was paused, so the node's messages are still unread. Real agents
                        // handle this the same way.
                        link.policy.record_activity(now);
                    }
                    if link.policy.move_at().is_some_and(|moment| moment <= now) {
                        return Ok(());
                    }
                    if let Err(broken) = link.policy.check(now, &self.shared.config.sender) {
                        self.shared.silences.fetch_add(1, Ordering::Relaxed);
                        return Err(broken.into());
                    }
                    if link.next_beat <= now {
                        self.beat(&mut link, now).await?;
                    }
                    alarm.as_mut().reset(self.wakes_at(&link).into());
                }
            }
        }
    }

    /// The earliest time at which there may be something to do.
    fn wakes_at(&self, link: &Link) -> Instant {
        let silent = link.policy.idle_deadline() + Duration::from_millis(1);
        let next = link.next_beat.min(silent);
        link.policy.move_at().map_or(next, |moment| moment.min(next))
    }

    async fn beat(&mut self, link: &mut Link, now: Instant) -> Result<()> {
        let config = &self.shared.config.sender;
        link.next_beat = now + link.policy.heartbeat(config);
        if link.policy.move_at().is_none() {
            link.policy.plan_move(&self.servers, now, config, random());
        }
        let mut out = Vec::new();
        self.heartbeat(link, &mut out)?;
        Ok(link.io.write_all(&out).await?)
    }

    fn heartbeat(&self, link: &mut Link, out: &mut Vec<u8>) -> Result<()> {
        let heartbeat = Heartbeat {
            config_version: self.config_version,
            memory_bytes: 60_000_000,
            cpu_percent: 120,
            ..Heartbeat::default()
        };
        link.send(sync_request::Body::Heartbeat(heartbeat), out)?;
        self.shared.heartbeats.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Waits for bytes and processes them.
    async fn read(&mut self, link: &mut Link, server: &str) -> Result<()> {
        let mut out = Vec::new();
        let mut replies = Vec::new();
        poll_fn(|ctx| poll_read(link, ctx, &mut out, &mut replies)).await?;
        for reply in replies {
            self.handle(link, server, reply, &mut out)?;
        }
        if !out.is_empty() {
            link.io.write_all(&out).await?;
        }
        Ok(())
    }

    fn handle(
        &mut self,
        link: &mut Link,
        server: &str,
        reply: SyncResponse,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        let now = Instant::now();
        match reply.body {
            Some(sync_response::Body::Welcome(welcome)) => {
                ensure!(welcome.agent_id != 0, "the node assigned no agent ID");
                ensure!(self.agent_id == 0 || self.agent_id == welcome.agent_id, "the agent ID changed");
                self.agent_id = welcome.agent_id;
                self.proof.clone_from(&welcome.agent_id_proof);
                link.served = self.shared.served(server);
                self.follow(link, server, &welcome.servers, now);
                // Choose a random phase, as if the agents had started at different times.
                let beat = self.shared.config.sender.heartbeat;
                link.next_beat = now + beat.mul_f64((random() % 1_000) as f64 / 1_000.0);
                link.send(sync_request::Body::Inventory(inventory(self.index)), out)?;
                // Like real agents, which learn the reconnect window from the reply.
                self.heartbeat(link, out)?;
            }
            Some(sync_response::Body::Servers(received)) => self.follow(link, server, &received.servers, now),
            Some(sync_response::Body::Config(config)) => {
                self.shared.record_config_version(self.config_version, config.version);
                self.config_version = config.version;
            }
            Some(sync_response::Body::Heartbeat(received)) => {
                self.servers.spread(received.spread_ms);
                link.policy.set_heartbeat_interval(received.next_ms, &self.shared.config.sender);
                self.shared.replies.fetch_add(1, Ordering::Relaxed);
            }
            Some(
                sync_response::Body::ResendInventory(_)
                | sync_response::Body::Sources(_)
                | sync_response::Body::PluginModule(_),
            )
            | None => {}
        }
        Ok(())
    }

    fn follow(&mut self, link: &mut Link, server: &str, received: &[String], now: Instant) {
        self.servers.set_advertised(server, received);
        if let Some(served) = &mut link.served {
            served.set_away(!self.servers.is_advertised());
        }
        link.policy.plan_move(&self.servers, now, &self.shared.config.sender, random());
    }

    fn hello(&self) -> Hello {
        Hello {
            protocol_version: PROTOCOL_VERSION,
            key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            machine_id: format!("{:032x}", self.index),
            hostname: format!("host-{}.example", self.index),
            config_version: self.config_version,
            kernel_release: "6.12.0".to_owned(),
            architecture: "x86_64".to_owned(),
            os: "Debian GNU/Linux 13".to_owned(),
            agent_id: self.agent_id,
            agent_id_proof: self.proof.clone(),
            ..Hello::default()
        }
    }

    async fn connect(&mut self, server: &str) -> Result<Box<dyn Io>> {
        let address: SocketAddr = server.parse().with_context(|| format!("server {server}"))?;
        if let Some(tls) = &self.shared.config.sender.tls {
            let stream = tls.connect(&address.ip().to_string(), address.port()).await?;
            return Ok(Box::new(stream));
        }
        let [high, low] = ((self.index / AGENTS_PER_ADDRESS + 1) as u16).to_be_bytes();
        let port = PORT_FIRST
            + self.index % AGENTS_PER_ADDRESS * PORTS_PER_AGENT
            + self.connections % PORTS_PER_AGENT;
        self.connections += 1;
        let socket = TcpSocket::new_v4()?;
        // The previous connection from this port is closed, but may still be in TIME_WAIT.
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::from((Ipv4Addr::new(127, 1 + high, low, 1), u16::try_from(port)?)))?;
        let stream = socket.connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }
}

/// The inventory of a small host: its own address and three processes, two of which listen.
fn inventory(index: u32) -> InventoryUpdate {
    let service = format!("service-{}", index % 500);
    let process = |(pid, name): (u32, &str)| Process {
        pid,
        start_ticks: 100,
        name: name.to_owned(),
        unit: name.to_owned(),
        started: 1_700_000_000,
        ..Process::default()
    };
    let listener = |(port, pid)| Listener { ip: vec![0; 4], port, ip_protocol: 6, pid };
    let address = |ip: Ipv4Addr, prefix_length| Address { ip: ip.octets().to_vec(), prefix_length };
    InventoryUpdate {
        version: 1,
        full: true,
        processes: [(400, "sshd"), (500, service.as_str()), (600, "cron")].map(process).into(),
        listeners: [(22, 400), (8080, 500)].map(listener).into(),
        interfaces: vec![Interface {
            addresses: vec![address(Ipv4Addr::LOCALHOST, 8), address(host_address(index), 16)],
            ..Interface::default()
        }],
        ..InventoryUpdate::default()
    }
}

impl Link {
    fn send(&mut self, body: sync_request::Body, out: &mut Vec<u8>) -> Result<()> {
        let message = SyncRequest { body: Some(body) }.encode_to_vec();
        ensure!(self.http.send(&message, out), "the node's flow-control window is exhausted");
        Ok(())
    }
}

fn poll_read(
    link: &mut Link,
    ctx: &mut TaskContext<'_>,
    out: &mut Vec<u8>,
    replies: &mut Vec<SyncResponse>,
) -> Poll<Result<()>> {
    INPUT.with_borrow_mut(|input| {
        let mut input = ReadBuf::new(input);
        match Pin::new(&mut link.io).poll_read(ctx, &mut input) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
            Poll::Ready(Ok(())) if input.filled().is_empty() => {
                return Poll::Ready(Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()));
            }
            Poll::Ready(Ok(())) => {}
        }
        // Acknowledgments on the ingest stream also show that the node is alive.
        link.policy.record_activity(Instant::now());
        Poll::Ready(link.http.receive(input.filled(), out, |message| {
            replies.push(SyncResponse::decode(message)?);
            Ok(())
        }))
    })
}

/// A different number on each call, as in the real agent.
fn random() -> u64 {
    RandomState::new().hash_one(0_u8)
}

impl Shared {
    /// Counts the agent as served by this server until the returned guard is dropped.
    fn served(self: &Arc<Self>, server: &str) -> Option<ServedGuard> {
        let server_index = self.server_counts.iter().position(|(name, _)| name == server)?;
        self.server_counts[server_index].1.fetch_add(1, Ordering::Relaxed);
        Some(ServedGuard { shared: Arc::clone(self), server_index, is_away: false })
    }
}
