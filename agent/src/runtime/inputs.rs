//! Starts and stops the inputs for telemetry that the host's configuration enables.

use std::{sync::Arc, thread::JoinHandle, time::Duration};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::Process;
use crate::host::inventory::{Host, ShortLivedProcesses, Snapshot};
use crate::intake::{self, Senders, Sink};
use crate::remote_config::ConfigWatch;

/// Time for the threads to store what they hold. A file system may block one forever.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Enough for all connections and log files. The usual soft limit is 1,024.
const DESCRIPTORS: u64 = 16_384;

pub(super) struct Inputs {
    stop: CancellationToken,
    threads: Vec<JoinHandle<()>>,
}

impl Inputs {
    pub(super) fn start(
        process: &Process,
        settings: &ConfigWatch,
        inventory: &watch::Sender<Arc<Snapshot>>,
        host: &watch::Sender<Arc<Host>>,
        short_lived: &Arc<ShortLivedProcesses>,
    ) -> anyhow::Result<Self> {
        let (config, stop) = (&process.config, process.stop.child_token());
        let metrics = Arc::clone(&process.metrics);
        let sink =
            Arc::new(Sink::new(process.spool.clone(), settings.clone(), metrics, Arc::clone(&process.state)));
        let threads = intake::collect(config, &sink, inventory.subscribe(), &stop)?;
        if config.receivers.enabled {
            let senders = Senders::new(inventory.subscribe(), host.subscribe(), Arc::clone(short_lived));
            intake::serve(&config.receivers, sink, senders, &stop);
        }
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let wanted = maximum.map_or(DESCRIPTORS, |maximum| maximum.min(DESCRIPTORS));
        if (config.receivers.enabled || !threads.is_empty())
            && current.is_some_and(|current| current < wanted)
            && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
        {
            tracing::warn!(%error, "failed to raise the limit on open files");
        }
        Ok(Self { stop, threads })
    }

    pub(super) async fn finish(self) {
        self.stop.cancel();
        self.threads.iter().for_each(|thread| thread.thread().unpark());
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !self.threads.iter().all(JoinHandle::is_finished) && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}
