//! One connection to a node: Hello and Welcome, then heartbeats, inventory updates and batches until it
//! fails.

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
use metaflow_discovery::ProviderWatchers;
use metaflow_wire::{
    Batch, FailingSources, Heartbeat, IngestAck, MESSAGE_BYTES_MAX, Resources, SyncRequest, SyncResponse,
    UNKNOWN_AGENT, Welcome, agent_service_client::AgentServiceClient, sync_request, sync_response,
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
    DisconnectReason, Sender, Servers, Session, WelcomeTimeout,
    affinity::{Affinity, home_region},
    connect::{authorization, authorized_request, connect},
    labels, random,
};
use crate::clock;
use crate::host::inventory::Snapshot;
use crate::remote_config::ConfigStatus;

/// Capacity of the control message queue.
const CONTROL_QUEUE: usize = 8;
/// Capacity of the queue for discovered resources.
const RESOURCES_QUEUE: usize = 2;
/// Capacity of the batch queue.
const BATCH_QUEUE: usize = 2;
/// How often heartbeats include the unparsed traffic counters, which are larger than the rest of the message.
const UNPARSED_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// If the watchdog is late by more than this many intervals, this process itself was stalled, and the silence
/// is not the node's fault.
const STALL_TICKS: u32 = 4;
/// Time for all nodes to learn about a newly connected agent.
const AGENT_PROPAGATION_DELAY: Duration = Duration::from_secs(2);

type Client = AgentServiceClient<Channel>;

/// A connection after the node's Welcome.
struct Link {
    control: mpsc::Sender<SyncRequest>,
    replies: Streaming<SyncResponse>,
    batches: mpsc::Sender<Batch>,
    acks: Streaming<IngestAck>,
    session: Session,
    affinity: Affinity,
    inventory_sent: Option<Arc<Snapshot>>,
    /// When the unparsed traffic counters were last sent.
    unparsed_sent_at: Option<Instant>,
    failing_providers_sent: Option<HashMap<String, String>>,
    /// The discovery providers that the node has assigned to this agent.
    discovery: ProviderWatchers,
}

impl Sender {
    pub(super) async fn connect_and_serve(
        &mut self,
        server: &str,
        servers: &mut Servers,
        welcomed: &AtomicBool,
    ) -> anyhow::Result<DisconnectReason> {
        let authorization = authorization(&self.config).await?;
        let authorization = authorization.as_ref();
        let channel = connect(&self.config, server).await.inspect_err(|_| clock::mark_asked())?;
        let mut client = Client::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let limit = servers.welcome_timeout(self.config.connect_timeout);
        let (control, discovery, mut replies) = timeout(limit, self.send_hello(&mut client, authorization))
            .await
            .map_err(|_| WelcomeTimeout(limit))??;
        let limit = self.config.registration_timeout;
        let welcome = timeout(limit, welcome(&mut replies)).await.map_err(|_| WelcomeTimeout(limit))??;
        let affinity = Affinity::new(&self.hello.region, &welcome, &mut self.spool.lock());
        let mut affinity = affinity.context("failed to store the agent's region")?;
        affinity.update(server, (&welcome.servers, &welcome.foreign_servers), servers, &self.config);
        self.spool.lock().store_identity(&welcome).context("failed to store the agent ID")?;
        let (batches, queue) = mpsc::channel(BATCH_QUEUE);
        let acks =
            timeout(limit, client.ingest(authorized_request(ReceiverStream::new(queue), authorization)))
                .await
                .with_context(|| format!("timed out opening the batch stream to {server} after {limit:?}"))?
                .context("node rejected the batch stream")?
                .into_inner();
        tracing::info!(
            server,
            agent_id = welcome.agent_id,
            vpc_id = welcome.vpc_id,
            node_version = welcome.node_version,
            region = welcome.region,
            "connected to node"
        );
        welcomed.store(true, Ordering::Relaxed);
        self.metrics.resend_last_error();
        self.state.connections.fetch_add(1, Ordering::Relaxed);
        self.state.connected.store(true, Ordering::Relaxed);
        let now = Instant::now();
        self.state.connected_at.send_replace(Some(now));
        self.wait_for_other_agents(now);
        let session = Session::new(now, servers.idle_timeout(now, self.config.idle_timeout));
        let link = Link {
            control,
            replies,
            batches,
            acks,
            session: session.in_region(affinity.destination.clone(), &self.config),
            affinity,
            inventory_sent: None,
            unparsed_sent_at: None,
            failing_providers_sent: None,
            discovery,
        };
        self.serve(link, server, servers).await
    }

    /// Holds batches back after an outage, because other agents may still be reconnecting. Rows about their
    /// hosts would be unlabeled, so wait for as long as an agent backs off between
    /// attempts.
    fn wait_for_other_agents(&mut self, now: Instant) {
        let away = now.duration_since(self.disconnected_since);
        let inventory = self.inventory.borrow();
        if away >= AGENT_PROPAGATION_DELAY
            && inventory.seen_servers.iter().any(|(server, _)| !server.ip.is_loopback())
        {
            self.hold_batches_until = now + away.min(self.config.backoff_max) + AGENT_PROPAGATION_DELAY;
        }
    }

    /// Opens the control stream. Returns once the node has sent its response headers.
    async fn send_hello(
        &mut self,
        client: &mut Client,
        authorization: Option<&MetadataValue<Ascii>>,
    ) -> anyhow::Result<(mpsc::Sender<SyncRequest>, ProviderWatchers, Streaming<SyncResponse>)> {
        let (control, queue) = mpsc::channel(CONTROL_QUEUE);
        // A separate queue, so that heartbeats and inventory updates do not wait behind thousands of pods.
        let (resources, resources_queue) = mpsc::channel(RESOURCES_QUEUE);
        let settings = self.control.running();
        let resources_queue = ReceiverStream::new(resources_queue).map(move |mut message: Resources| {
            let settings = Arc::clone(&settings.borrow());
            for resource in &mut message.resources {
                labels::redact(&settings.redaction, &mut resource.attributes);
            }
            SyncRequest { body: Some(sync_request::Body::Resources(message)) }
        });
        let mut hello = self.hello.clone();
        hello.config_version = self.state.config_version.load(Ordering::Relaxed);
        self.sources.fill_hello(&mut hello);
        {
            let spool = self.spool.lock();
            hello.key = spool.key().to_vec();
            hello.home_region = home_region(&self.hello.region, &spool);
            hello.agent_id = spool.agent_id();
            hello.agent_id_proof = spool.agent_id_proof().to_vec();
        }
        control.send(SyncRequest { body: Some(sync_request::Body::Hello(hello)) }).await?;
        let replies = client
            .sync(authorized_request(ReceiverStream::new(queue).merge(resources_queue), authorization))
            .await
            .context("node rejected the control stream")?
            .into_inner();
        Ok((control, ProviderWatchers::new(resources), replies))
    }

    async fn serve(
        &mut self,
        mut link: Link,
        server: &str,
        servers: &mut Servers,
    ) -> anyhow::Result<DisconnectReason> {
        let mut heartbeat = heartbeat_interval(Instant::now(), self.config.heartbeat);
        // Tick more often than heartbeats are sent, so that silence is detected in time.
        let mut watchdog = interval((self.config.idle_timeout / 8).max(Duration::from_millis(10)));
        watchdog.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut checked_at = Instant::now();
        let durable = Arc::clone(&self.spool.durable);
        self.inventory.mark_changed();
        self.plan_move(&mut link, servers);
        loop {
            let mut notified = pin!(durable.notified());
            // Register for notifications now, so that a batch that becomes durable after `send_batches` is
            // not missed.
            notified.as_mut().enable();
            self.send_batches(&mut link)?;
            let now = Instant::now();
            if link.session.is_ready_to_move(&self.spool.lock(), now) {
                return Ok(DisconnectReason::Reassigned);
            }
            // Once that time has passed, acknowledgments and the watchdog trigger the next check.
            let leaves_at = link.session.move_at().filter(|moment| *moment > now);
            tokio::select! {
                reply = link.replies.message() => match reply.context("control stream failed")? {
                    Some(SyncResponse { body: Some(sync_response::Body::Servers(message)) }) => {
                        link.session.record_activity(Instant::now());
                        let lists = (&*message.servers, &*message.foreign_servers);
                        link.affinity.update(server, lists, servers, &self.config);
                        self.plan_move(&mut link, servers);
                    }
                    Some(SyncResponse { body: Some(sync_response::Body::Heartbeat(message)) }) => {
                        clock::measure(message.sent_us, message.time_us);
                        let now = Instant::now();
                        link.session.record_activity(now);
                        servers.spread(message.spread_ms);
                        self.state.sender_warnings.send_replace(message.sender_warnings);
                        link.session.set_heartbeat_interval(message.next_ms, &self.config);
                        let pause = link.session.heartbeat(&self.config);
                        if pause != heartbeat.period() {
                            heartbeat = heartbeat_interval(now + pause, pause);
                        }
                    }
                    Some(reply) => self.handle_reply(&mut link, reply)?,
                    None => return Ok(DisconnectReason::Closed),
                },
                ack = link.acks.message() => match ack {
                    Ok(Some(ack)) => link.session.apply_ack(ack, &mut self.spool.lock(), Instant::now()),
                    Ok(None) => return Ok(DisconnectReason::Closed),
                    Err(status) => return Err(self.batch_stream_error(status)),
                },
                () = sleep_until(leaves_at), if leaves_at.is_some() => {}
                _ = heartbeat.tick() => self.send_heartbeat(&mut link)?,
                _ = watchdog.tick() => {
                    let now = Instant::now();
                    let absent = now.duration_since(std::mem::replace(&mut checked_at, now));
                    if absent > watchdog.period() * STALL_TICKS {
                        // The process was stalled, so messages from the node may be waiting unread.
                        link.session.record_activity(now);
                    }
                    link.session.check(now, &self.config)?;
                    if link.session.move_at().is_none() {
                        self.plan_move(&mut link, servers);
                    }
                }
                changed = self.inventory.changed() => {
                    changed.context("inventory channel closed")?;
                    self.send_inventory(&mut link)?;
                },
                () = self.sources.changed() => return Ok(DisconnectReason::ProvidersChanged),
                () = notified => {}
                // The batch queue has capacity again.
                free = wait_for_capacity(&link.batches), if link.batches.capacity() == 0 => free?,
            }
        }
    }

    /// Handles a node's report that another process uses this agent's key. Returns other errors unchanged.
    pub(super) fn resolve_key_conflict(
        &self,
        error: anyhow::Error,
        was_welcomed: bool,
    ) -> anyhow::Result<DisconnectReason> {
        match error.downcast_ref().map(Status::code) {
            Some(Code::Aborted) if !was_welcomed => Ok(DisconnectReason::KeyInUse),
            Some(Code::AlreadyExists) => {
                self.spool.lock().replace_key().context("failed to store a new agent key")?;
                Ok(DisconnectReason::DuplicateMachineId)
            }
            _ => Err(error),
        }
    }

    /// Converts a batch stream failure to an error. If the node does not know a batch's agent ID, records
    /// that in the spool.
    fn batch_stream_error(&self, status: Status) -> anyhow::Error {
        let unknown = status.metadata().get(UNKNOWN_AGENT).and_then(|id| id.to_str().ok()?.parse().ok());
        if let Some(unknown) = unknown
            && let Err(error) = self.spool.lock().invalidate_agent_id(unknown)
        {
            tracing::warn!(%error, "failed to record the unknown agent ID");
        }
        anyhow::Error::new(status).context("batch stream failed")
    }

    fn plan_move(&self, link: &mut Link, servers: &Servers) {
        link.session.plan_move(servers, Instant::now(), &self.config, random());
    }

    /// Sends batches from the spool until the credit is exhausted.
    fn send_batches(&self, link: &mut Link) -> anyhow::Result<()> {
        while link.batches.capacity() > 0 && Instant::now() >= self.hold_batches_until {
            let next = link.session.next_batch(&mut self.spool.lock(), Instant::now());
            let Some(batch) = next.context("failed to read the spool")? else { return Ok(()) };
            link.batches.try_send(batch).context("batch stream is closed")?;
        }
        Ok(())
    }

    fn handle_reply(&mut self, link: &mut Link, reply: SyncResponse) -> anyhow::Result<()> {
        link.session.record_activity(Instant::now());
        match reply.body {
            Some(sync_response::Body::Config(config)) => {
                self.control.apply(config.version, &config.toml);
                let running = Arc::clone(&self.control.running().borrow());
                self.plugins.configure(&running.plugins);
                // The next heartbeat reports the result. When all agents get a new configuration, an
                // immediate response from each would double the node's work.
                self.state.config_version.store(self.control.status().version, Ordering::Relaxed);
            }
            Some(sync_response::Body::PluginModule(message)) => self.plugins.receive(&message.module),
            Some(sync_response::Body::ResendInventory(_)) => {
                link.inventory_sent = None;
                self.send_inventory(link)?;
            }
            Some(sync_response::Body::Sources(chosen)) => {
                link.discovery.assign(&self.sources, &chosen.sources)
            }
            // A second Welcome changes nothing on this connection.
            Some(
                sync_response::Body::Heartbeat(_)
                | sync_response::Body::Welcome(_)
                | sync_response::Body::Servers(_),
            )
            | None => {}
        }
        Ok(())
    }

    fn send_heartbeat(&mut self, link: &mut Link) -> anyhow::Result<()> {
        let mut losses = self.metrics.losses();
        let mut spool = self.spool.lock();
        losses.merge(spool.losses());
        spool.losses_reported();
        let spool_bytes = spool.stats().pending_bytes;
        drop(spool);
        let ConfigStatus { version, pending, problem, is_limited } = self.control.status().clone();
        let unread =
            if link.unparsed_sent_at.is_none_or(|message| message.elapsed() >= UNPARSED_REPORT_INTERVAL) {
                link.unparsed_sent_at = Some(Instant::now());
                self.metrics.unread()
            } else {
                Vec::new()
            };
        let errors = self.metrics.discovery.failing_providers();
        let is_new = link.failing_providers_sent.as_ref() != Some(&errors);
        let failing_sources = is_new.then(|| {
            link.failing_providers_sent = Some(errors.clone());
            FailingSources { errors }
        });
        let heartbeat = Heartbeat {
            config_version: version,
            config_pending: pending,
            config_error: problem,
            config_is_limited: is_limited,
            last_error: self.metrics.take_unreported_error(),
            shedding: self.metrics.shedding.load(Ordering::Relaxed),
            losses: losses.to_wire(),
            losing: self.metrics.recent_loss().to_owned(),
            spool_bytes,
            memory_bytes: self.metrics.memory_bytes.load(Ordering::Relaxed),
            cpu_percent: self.metrics.cpu_percent.load(Ordering::Relaxed),
            unread,
            failing_sources,
            fault: self.metrics.fault(link.affinity.problem.clone().unwrap_or_else(crate::watchdog::problem)),
            gap: self.metrics.gap.get().copied(),
            plugin_problems: self.plugins.problems(),
            missing_plugin: self.plugins.missing().unwrap_or_default().to_owned(),
            sent_us: clock::uptime_us(),
        };
        send_control(link, sync_request::Body::Heartbeat(heartbeat)).map(|_| ())
    }

    /// Sends the inventory changes since the last message on this connection, or the full inventory.
    fn send_inventory(&mut self, link: &mut Link) -> anyhow::Result<()> {
        let current = Arc::clone(&self.inventory.borrow_and_update());
        // Another region would keep naming this host's addresses, so it only learns them along with rows.
        let to = &link.affinity.destination;
        if to.is_foreign
            && !self.config.region_failover
            && self.spool.lock().next_for(to, false, None).is_none()
        {
            return Ok(());
        }
        let version = self.inventory_version + 1;
        let mut inventory = match &link.inventory_sent {
            Some(sent) => current.delta(sent, version),
            None => Some(current.full(version)),
        };
        let settings = Arc::clone(&self.control.running().borrow());
        for container in inventory.iter_mut().flat_map(|update| &mut update.containers) {
            labels::redact(&settings.redaction, &mut container.labels);
        }
        // If the queue is full, the changes go out with the next update, which is diffed against what was
        // last sent.
        if let Some(inventory) = inventory
            && send_control(link, sync_request::Body::Inventory(inventory))?
        {
            self.inventory_version = version;
            link.inventory_sent = Some(current);
        }
        Ok(())
    }
}

async fn welcome(replies: &mut Streaming<SyncResponse>) -> anyhow::Result<Welcome> {
    loop {
        let reply = replies.message().await?.context("node closed the control stream")?;
        match reply.body {
            Some(sync_response::Body::Welcome(welcome)) if welcome.agent_id == 0 => {
                bail!("node did not assign an agent ID")
            }
            Some(sync_response::Body::Welcome(welcome)) => return Ok(welcome),
            // A node may send the configuration first; it is resent at the next version change.
            _ => tracing::debug!("ignoring control message before Welcome"),
        }
    }
}

fn heartbeat_interval(first: Instant, pause: Duration) -> Interval {
    let mut beats = interval_at(first.into(), pause);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    beats
}

async fn sleep_until(moment: Option<Instant>) {
    if let Some(moment) = moment {
        tokio::time::sleep_until(moment.into()).await;
    }
}

async fn wait_for_capacity(batches: &mpsc::Sender<Batch>) -> anyhow::Result<()> {
    batches.reserve().await.map(drop).context("batch stream is closed")
}

/// Queues a control message. Returns false if the queue is full; if it stays full, the watchdog closes the
/// connection.
fn send_control(link: &Link, body: sync_request::Body) -> anyhow::Result<bool> {
    match link.control.try_send(SyncRequest { body: Some(body) }) {
        Ok(()) => Ok(true),
        Err(mpsc::error::TrySendError::Full(_)) => Ok(false),
        Err(mpsc::error::TrySendError::Closed(_)) => bail!("control stream is closed"),
    }
}
