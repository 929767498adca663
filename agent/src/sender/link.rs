//! One connection to a node: Hello and Welcome, then heartbeats, facts and batches until it breaks.

use std::{
    collections::HashMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
use metaflow_wire::{
    Batch, FailingSources, Heartbeat, IngestAck, MESSAGE_BYTES_MAX, SyncRequest, SyncResponse, UNKNOWN_AGENT,
    Welcome, agent_service_client::AgentServiceClient, sync_request, sync_response,
};
use tokio::{
    sync::mpsc,
    time::{Interval, MissedTickBehavior, interval, interval_at, timeout},
};
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tonic::{
    Code, Status, Streaming,
    metadata::{Ascii, MetadataValue},
    transport::Channel,
};

use super::{
    End, NoWelcome, Sender, Servers, Session,
    connect::{authorization, call, connect},
    random,
};
use crate::{control::ConfigStatus, facts::Snapshot, sources::Asking};

/// Most control messages that wait for the transport.
const CONTROL_QUEUE: usize = 8;
/// Most messages of sources that wait for the transport.
const NAMES_QUEUE: usize = 2;
/// Most batches that wait for the transport.
const BATCH_QUEUE: usize = 2;
/// How often heartbeats tell what is not read, which is longer than the rest of them.
const UNREAD_EVERY: Duration = Duration::from_secs(5);
/// If the watchdog runs later than this many of its intervals, this process itself stood still, and the node
/// is not to blame for the silence.
const LOOKS_MISSED: u32 = 4;
/// Within this time every node hears of an agent that has come.
const KNOWN_WITHIN: Duration = Duration::from_secs(2);

type Client = AgentServiceClient<Channel>;

/// A connection after the node's Welcome.
struct Link {
    control: mpsc::Sender<SyncRequest>,
    replies: Streaming<SyncResponse>,
    batches: mpsc::Sender<Batch>,
    acks: Streaming<IngestAck>,
    session: Session,
    facts_sent: Option<Arc<Snapshot>>,
    /// When the node was last told what is not read.
    unread_told: Option<Instant>,
    failing_sources_told: Option<HashMap<String, String>>,
    /// The sources that the node has chosen this agent for.
    asking: Asking,
}

impl Sender {
    pub(super) async fn connect_and_serve(
        &mut self,
        server: &str,
        servers: &mut Servers,
        welcomed: &AtomicBool,
    ) -> anyhow::Result<End> {
        let limit = self.config.connect_timeout;
        let authorization = authorization(&self.config).await?;
        let authorization = authorization.as_ref();
        let channel = connect(&self.config, server).await?;
        let mut client = Client::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let welcome_within = servers.welcome_within(limit);
        let (control, asking, replies, welcome) =
            timeout(welcome_within, self.greet(&mut client, authorization))
                .await
                .map_err(|_| NoWelcome(welcome_within))??;
        servers.welcome(server, &welcome.servers);
        self.spool.lock().take_identity(&welcome).context("failed to store the agent's id")?;
        let (batches, queue) = mpsc::channel(BATCH_QUEUE);
        let acks = timeout(limit, client.ingest(call(ReceiverStream::new(queue), authorization)))
            .await
            .with_context(|| format!("no stream for batches from {server} within {limit:?}"))?
            .context("node refused the stream of batches")?
            .into_inner();
        tracing::info!(
            server,
            agent_id = welcome.agent_id,
            vpc_id = welcome.vpc_id,
            node_version = welcome.node_version,
            "connected to node"
        );
        welcomed.store(true, Ordering::Relaxed);
        self.metrics.tell_error_again();
        self.state.connections.fetch_add(1, Ordering::Relaxed);
        self.state.connected.store(true, Ordering::Relaxed);
        let now = Instant::now();
        self.hello.was_killed = false;
        self.wait_for_other_agents(now);
        let session = Session::new(now, servers.patience(now, self.config.silence_max));
        let link = Link {
            control,
            replies,
            batches,
            acks,
            session,
            facts_sent: None,
            unread_told: None,
            failing_sources_told: None,
            asking,
        };
        self.serve(link, server, servers).await
    }

    /// After a time without nodes, other agents may be on their way back, too. Rows about their hosts would
    /// lack names and count twice, so batches wait as long as an agent pauses between two attempts.
    fn wait_for_other_agents(&mut self, now: Instant) {
        let away = now.duration_since(self.away_since);
        let facts = self.facts.borrow();
        if away >= KNOWN_WITHIN && facts.seen_servers.iter().any(|(server, _)| !server.ip.is_loopback()) {
            self.holds_until = now + away.min(self.config.backoff_max) + KNOWN_WITHIN;
        }
    }

    async fn greet(
        &mut self,
        client: &mut Client,
        authorization: Option<&MetadataValue<Ascii>>,
    ) -> anyhow::Result<(mpsc::Sender<SyncRequest>, Asking, Streaming<SyncResponse>, Welcome)> {
        let (control, queue) = mpsc::channel(CONTROL_QUEUE);
        // A queue of its own: heartbeats and facts must not wait behind thousands of pods.
        let (names, names_queue) = mpsc::channel(NAMES_QUEUE);
        let names_queue = ReceiverStream::new(names_queue)
            .map(|names| SyncRequest { body: Some(sync_request::Body::Resources(names)) });
        let mut hello = self.hello.clone();
        hello.config_version = self.state.config_version.load(Ordering::Relaxed);
        self.sources.introduce(&mut hello);
        {
            let spool = self.spool.lock();
            hello.key = spool.key().to_vec();
            hello.agent_id = spool.agent_id();
            hello.agent_id_proof = spool.agent_id_proof().to_vec();
        }
        control.send(SyncRequest { body: Some(sync_request::Body::Hello(hello)) }).await?;
        let mut replies = client
            .sync(call(ReceiverStream::new(queue).merge(names_queue), authorization))
            .await
            .context("node refused the control stream")?
            .into_inner();
        loop {
            let reply = replies.message().await?.context("node closed the control stream")?;
            match reply.body {
                Some(sync_response::Body::Welcome(welcome)) if welcome.agent_id == 0 => {
                    bail!("node gave no agent id")
                }
                Some(sync_response::Body::Welcome(welcome)) => {
                    return Ok((control, Asking::new(names), replies, welcome));
                }
                // A node may send configuration first; it is sent again with the next change of version.
                _ => tracing::debug!("control message before the welcome"),
            }
        }
    }

    async fn serve(&mut self, mut link: Link, server: &str, servers: &mut Servers) -> anyhow::Result<End> {
        let mut heartbeat = beats(Instant::now(), self.config.heartbeat);
        // Checks the clock more often than heartbeats are sent, so that silence is noticed in time.
        let mut watchdog = interval((self.config.silence_max / 8).max(Duration::from_millis(10)));
        watchdog.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut looked = Instant::now();
        let durable = Arc::clone(&self.spool.durable);
        self.facts.mark_changed();
        self.plan_move(&mut link, servers);
        loop {
            let mut bell = pin!(durable.notified());
            // From here on, notifications are noticed: a batch that becomes durable after `send_batches` is
            // not missed.
            bell.as_mut().enable();
            self.send_batches(&mut link)?;
            let now = Instant::now();
            if link.session.goes(&self.spool.lock(), now) {
                return Ok(End::Moves);
            }
            // After this moment, acknowledgements and the watchdog cause the next check.
            let leaves_at = link.session.leaves_at().filter(|moment| *moment > now);
            tokio::select! {
                reply = link.replies.message() => match reply.context("control stream broke")? {
                    Some(SyncResponse { body: Some(sync_response::Body::Servers(told)) }) => {
                        link.session.hear(Instant::now());
                        servers.welcome(server, &told.servers);
                        self.plan_move(&mut link, servers);
                    }
                    Some(SyncResponse { body: Some(sync_response::Body::Heartbeat(told)) }) => {
                        let now = Instant::now();
                        link.session.hear(now);
                        servers.spread(told.spread_ms);
                        link.session.pace(told.next_ms, &self.config);
                        let pause = link.session.heartbeat(&self.config);
                        if pause != heartbeat.period() {
                            heartbeat = beats(now + pause, pause);
                        }
                    }
                    Some(reply) => self.handle_reply(&mut link, reply)?,
                    None => return Ok(End::Closed),
                },
                ack = link.acks.message() => match ack {
                    Ok(Some(ack)) => link.session.take_ack(ack, &mut self.spool.lock(), Instant::now()),
                    Ok(None) => return Ok(End::Closed),
                    Err(status) => return Err(self.broken(status)),
                },
                () = sleep_until(leaves_at), if leaves_at.is_some() => {}
                _ = heartbeat.tick() => self.send_heartbeat(&mut link)?,
                _ = watchdog.tick() => {
                    let now = Instant::now();
                    let absent = now.duration_since(std::mem::replace(&mut looked, now));
                    if absent > watchdog.period() * LOOKS_MISSED {
                        // The process stood still, so messages of the node may be waiting to be read.
                        link.session.hear(now);
                    }
                    link.session.check(now, &self.config)?;
                    if link.session.leaves_at().is_none() {
                        self.plan_move(&mut link, servers);
                    }
                }
                changed = self.facts.changed() => {
                    changed.context("facts ended")?;
                    self.send_facts(&mut link)?;
                },
                () = self.sources.changed() => return Ok(End::HasSource),
                () = bell => {}
                // There is room for a batch again.
                free = has_room(&link.batches), if link.batches.capacity() == 0 => free?,
            }
        }
    }

    /// Handles a node's report that another process uses this agent's key. Returns other errors unchanged.
    pub(super) fn resolve_key_conflict(
        &self,
        error: anyhow::Error,
        was_welcomed: bool,
    ) -> anyhow::Result<End> {
        match error.downcast_ref().map(Status::code) {
            Some(Code::Aborted) if !was_welcomed => Ok(End::KeyInUse),
            Some(Code::AlreadyExists) => {
                self.spool.lock().replace_key().context("failed to store a new agent key")?;
                Ok(End::IsClone)
            }
            _ => Err(error),
        }
    }

    /// The error of a broken stream of batches. If the node does not know the agent of a batch, the spool is
    /// told.
    fn broken(&self, status: Status) -> anyhow::Error {
        let unknown = status.metadata().get(UNKNOWN_AGENT).and_then(|id| id.to_str().ok()?.parse().ok());
        if let Some(unknown) = unknown
            && let Err(error) = self.spool.lock().forget_agent_id(unknown)
        {
            tracing::warn!(%error, "failed to store which id is not known");
        }
        anyhow::Error::new(status).context("stream of batches broke")
    }

    fn plan_move(&self, link: &mut Link, servers: &Servers) {
        link.session.plan_move(servers, Instant::now(), &self.config, random());
    }

    /// Sends batches from the spool until the credit is used up.
    fn send_batches(&self, link: &mut Link) -> anyhow::Result<()> {
        while link.batches.capacity() > 0 && Instant::now() >= self.holds_until {
            let next = link.session.next_batch(&mut self.spool.lock(), Instant::now());
            let Some(batch) = next.context("failed to read the spool")? else { return Ok(()) };
            link.batches.try_send(batch).context("stream of batches is closed")?;
        }
        Ok(())
    }

    fn handle_reply(&mut self, link: &mut Link, reply: SyncResponse) -> anyhow::Result<()> {
        link.session.hear(Instant::now());
        match reply.body {
            Some(sync_response::Body::Config(config)) => {
                self.control.take(config.version, &config.toml);
                // The next heartbeat reports the result. When all agents get a new configuration, an
                // immediate answer from each would double the node's work.
                self.state.config_version.store(self.control.status().version, Ordering::Relaxed);
            }
            Some(sync_response::Body::ResendFacts(_)) => {
                link.facts_sent = None;
                self.send_facts(link)?;
            }
            Some(sync_response::Body::Sources(chosen)) => link.asking.choose(&self.sources, &chosen.sources),
            // A second Welcome has nothing new for this connection.
            Some(
                sync_response::Body::Heartbeat(_)
                | sync_response::Body::Welcome(_)
                | sync_response::Body::Servers(_),
            )
            | None => {}
        }
        Ok(())
    }

    fn send_heartbeat(&self, link: &mut Link) -> anyhow::Result<()> {
        let mut losses = self.metrics.losses();
        let spool = self.spool.lock();
        losses.merge(spool.losses());
        let spool_bytes = spool.stats().pending_bytes;
        drop(spool);
        let ConfigStatus { version, pending, problem, is_limited } = self.control.status().clone();
        let unread = if link.unread_told.is_none_or(|told| told.elapsed() >= UNREAD_EVERY) {
            link.unread_told = Some(Instant::now());
            self.metrics.unread().to_wire()
        } else {
            Vec::new()
        };
        let errors = self.metrics.failing_sources();
        let is_new = link.failing_sources_told.as_ref() != Some(&errors);
        let failing_sources = is_new.then(|| {
            link.failing_sources_told = Some(errors.clone());
            FailingSources { errors }
        });
        let heartbeat = Heartbeat {
            config_version: version,
            config_pending: pending,
            config_error: problem,
            config_is_limited: is_limited,
            last_error: self.metrics.error_to_tell(),
            shedding: self.metrics.shedding.load(Ordering::Relaxed),
            losses: losses.to_wire(),
            losing: self.metrics.losing().to_owned(),
            spool_bytes,
            memory_bytes: self.metrics.memory_bytes.load(Ordering::Relaxed),
            cpu_percent: self.metrics.cpu_percent.load(Ordering::Relaxed),
            unread,
            failing_sources,
            fault: crate::watchdog::problem(),
        };
        send_control(link, sync_request::Body::Heartbeat(heartbeat)).map(|_| ())
    }

    /// Sends the facts that changed since the last message on this connection, or all of them.
    fn send_facts(&mut self, link: &mut Link) -> anyhow::Result<()> {
        let current = Arc::clone(&self.facts.borrow_and_update());
        let version = self.facts_version + 1;
        let facts = match &link.facts_sent {
            Some(sent) => current.delta(sent, version),
            None => Some(current.full(version)),
        };
        // If there is no room for the message, the changes go out with the next facts, which are compared
        // with what was sent.
        if let Some(facts) = facts
            && send_control(link, sync_request::Body::Facts(facts))?
        {
            self.facts_version = version;
            link.facts_sent = Some(current);
        }
        Ok(())
    }
}

fn beats(first: Instant, pause: Duration) -> Interval {
    let mut beats = interval_at(first.into(), pause);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    beats
}

async fn sleep_until(moment: Option<Instant>) {
    if let Some(moment) = moment {
        tokio::time::sleep_until(moment.into()).await;
    }
}

async fn has_room(batches: &mpsc::Sender<Batch>) -> anyhow::Result<()> {
    batches.reserve().await.map(drop).context("stream of batches is closed")
}

/// Queues a control message. Returns false when the queue is full; if that lasts, the silence watchdog ends
/// the connection.
fn send_control(link: &Link, body: sync_request::Body) -> anyhow::Result<bool> {
    match link.control.try_send(SyncRequest { body: Some(body) }) {
        Ok(()) => Ok(true),
        Err(mpsc::error::TrySendError::Full(_)) => Ok(false),
        Err(mpsc::error::TrySendError::Closed(_)) => bail!("control stream is closed"),
    }
}
