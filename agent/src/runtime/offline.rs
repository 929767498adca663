//! What `replay` and `follow` share: both report packets that were captured elsewhere.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::pipeline::{Feed, Overflow};
use super::{Process, StartOptions, Status, join};
use crate::aggregate;
use crate::config::Config;
use crate::host::inventory::{Host, Identity, Snapshot};
use crate::network::flow;
use crate::plugins::Plugins;
use crate::remote_config::Control;

/// Where the packets are from, and how they are reported.
pub(super) struct Origin {
    pub(super) machine_id: String,
    pub(super) identity: Identity,
    pub(super) inventory: Snapshot,
    pub(super) host: Host,
    pub(super) emit: aggregate::Config,
    /// See [`StartOptions::spool_bytes_wait`].
    pub(super) spool_bytes_wait: Option<u64>,
    pub(super) plugins: Plugins,
}

/// An agent that observes nothing on its own host.
pub(super) struct Offline {
    process: Process,
    /// Their values never change, but the channels must stay open.
    _channels: (watch::Sender<Arc<Snapshot>>, watch::Sender<Arc<Host>>),
}

impl Offline {
    pub(super) fn start(config: Config, origin: Origin) -> anyhow::Result<Self> {
        let Origin { machine_id, identity, inventory, host, emit, spool_bytes_wait, plugins } = origin;
        let channels = (watch::Sender::new(Arc::new(inventory)), watch::Sender::new(Arc::new(host)));
        let start = StartOptions {
            machine_id,
            identity,
            emit,
            spool_bytes_wait,
            inventory: channels.0.subscribe(),
            host: channels.1.subscribe(),
            seen_servers: watch::Sender::default(),
            machines: None,
            enforce_limits: false,
            plugins,
        };
        // Settings from nodes apply to hosts, so only the configuration file is used.
        let control = Control::open(config.clone());
        Ok(Self { process: Process::start(config, control, start)?, _channels: channels })
    }

    /// Runs `read` on the capture thread, and sets its flag when the agent stops. The inner error is its own.
    pub(super) async fn read(
        &self,
        flows: flow::Config,
        stop: &CancellationToken,
        read: impl FnOnce(&mut Feed, &AtomicBool) -> anyhow::Result<()> + Send + 'static,
    ) -> anyhow::Result<anyhow::Result<()>> {
        let Process { metrics, shedding, no_wait, .. } = &self.process;
        let (metrics, shedding) = (Arc::clone(metrics), Arc::clone(shedding));
        let mut feed = Feed::new(flows, self.process.queue()?, Overflow::Wait, metrics, shedding);
        let halt = Arc::new(AtomicBool::new(false));
        let halted = Arc::clone(&halt);
        let thread = std::thread::Builder::new()
            .name("capture".to_owned())
            .spawn(move || read(&mut feed, &halted))
            .context("failed to start the capture thread")?;
        let mut reading = std::pin::pin!(join(thread, "capture"));
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            read = &mut reading => return read,
        }
        halt.store(true, Ordering::Relaxed);
        no_wait.store(true, Ordering::Relaxed);
        reading.await
    }

    /// Delivers what is left, with the arguments of [`Process::drain`]. The inner error reports batches that
    /// were not committed.
    pub(super) async fn finish(
        mut self,
        timeout: Duration,
        is_patient: bool,
        stop: &CancellationToken,
    ) -> anyhow::Result<(Status, anyhow::Result<()>)> {
        self.process.flush_to_disk().await?;
        let is_committed = self.process.drain(timeout, is_patient, stop).await;
        let status = self.process.shutdown().await?;
        let error = anyhow!("{} batches were not committed and remain in the spool", status.batches_pending);
        Ok((status, is_committed.then_some(()).ok_or(error)))
    }
}
