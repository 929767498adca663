//! Redacts decoded telemetry, converts it to batches and makes them durable in the spool.

use std::{
    net::IpAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use metaflow_intake::{Arrival, Converted, Intake, Output, Policy, Request, SenderProcess};
use metaflow_intake_formats::{Batch, Counts, Protocol, Rejected, SenderKind};
use metaflow_intake_server::Refusal;
use metaflow_quota::Principal;

use super::timestamps::{self, SenderClock};
use crate::clock;
use crate::delivery::{
    sender::{SharedSpool, State},
    spool::{Fingerprint, generation_at},
};
use crate::host::inventory::Identity;
use crate::metrics::{Metrics, ReceiverCounter, reason};
use crate::remote_config::ConfigWatch;

/// Items further ahead of the clock are rejected. Nodes refuse whole batches beyond `ingest.future_max`.
const FUTURE_SECONDS_MAX: u64 = 600;
/// Minimum time between warnings about rejected items.
const WARNING_INTERVAL_US: u64 = 60_000_000;
/// By then, a new connection's node has the inventory that series are tagged with.
const INVENTORY_DELAY: Duration = Duration::from_secs(3);

/// All methods that store block the calling thread.
pub(crate) struct Sink {
    pub(super) metrics: Arc<Metrics>,
    intake: Intake,
    spool: SharedSpool,
    settings: ConfigWatch,
    warned_at: AtomicU64,
    sender: Arc<State>,
    /// The start of the connection for which the series were last made due.
    described_for: Mutex<Option<Instant>>,
}

/// Where telemetry came from.
#[derive(Debug, Clone, Copy)]
pub(super) struct Provenance<'a> {
    /// The value for the `protocol` label of a counter.
    pub(super) input: &'static str,
    /// The sender, for messages.
    pub(super) name: &'a str,
    /// Determines which attributes identify the source.
    pub(super) protocol: Protocol,
    pub(super) address: IpAddr,
    pub(super) kind: SenderKind,
    pub(super) process: Option<&'a SenderProcess>,
    pub(super) clock: SenderClock,
}

impl Sink {
    pub(crate) fn new(
        spool: SharedSpool,
        settings: ConfigWatch,
        metrics: Arc<Metrics>,
        sender: Arc<State>,
    ) -> Self {
        let config = Arc::clone(&settings.borrow());
        let intake = Intake::new(metaflow_intake::Config {
            host_name: Identity::read().hostname,
            series_max: config.receivers.series_max,
            sender_series_max: config.receivers.sender_series_max,
            future_seconds_max: FUTURE_SECONDS_MAX,
        });
        Self {
            metrics,
            intake,
            spool,
            settings,
            warned_at: AtomicU64::new(0),
            sender,
            described_for: Mutex::default(),
        }
    }

    /// Fails while the agent takes no telemetry.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        if !self.settings.borrow().enabled {
            Err(Refusal::Unavailable("the agent is disabled"))
        } else if self.metrics.shedding.load(Relaxed) > 0 {
            Err(Refusal::Unavailable("the agent is at its CPU or memory limit"))
        } else if !self.spool.lock().is_half_empty() {
            // A full spool would drop its oldest rows, which senders were told are stored.
            Err(Refusal::Unavailable("the agent's spool is full"))
        } else {
            Ok(())
        }
    }

    /// Returns what is durable now, and what was left out.
    pub(super) fn store(&self, batch: Batch, from: Provenance<'_>) -> Result<(Counts, Rejected), Refusal> {
        self.store_announced(batch, from, drop)
    }

    /// Whether an earlier run has spooled all of these batches, as one of its last.
    pub(super) fn has_spooled(&self, batches: &[Fingerprint]) -> bool {
        let spool = self.spool.lock();
        batches.iter().all(|batch| spool.recovered.contains(batch))
    }

    /// Like [`Self::store`], but first passes `announce` the batches that it is about to spool.
    pub(super) fn store_announced(
        &self,
        batch: Batch,
        from: Provenance<'_>,
        announce: impl FnOnce(Vec<Fingerprint>),
    ) -> Result<(Counts, Rejected), Refusal> {
        let (config, now) = (Arc::clone(&self.settings.borrow()), clock::now());
        self.forget_series_after_reconnect();
        let key = self.spool.lock().key().to_vec();
        let policy = Policy { redaction: &config.redaction, key: &key };
        let mut request = Request::new(batch, from.kind, policy);
        // Only now, because the offset may have changed by the time of a retry.
        timestamps::correct(&mut request.batch, from.clock, clock::offset_us(), now);
        let arrival =
            Arrival { protocol: from.protocol, sender: from.address, now_ns: now.cast_signed() * 1_000 };
        let Converted { outputs, accepted, mut rejected, tag_values } =
            self.intake.convert_from(request, arrival, &Principal::named(from.name), from.process)?;
        let (batches, receipts): (Vec<_>, Vec<_>) =
            outputs.into_iter().map(|Output { batch, receipt }| (batch, receipt)).unzip();
        announce(batches.iter().map(Fingerprint::of).collect());
        let batches = batches.into_iter().inspect(|batch| self.metrics.add_batch(batch));
        self.spool.append_durably(batches, generation_at(now)).map_err(|error| {
            tracing::debug!(%error, "failed to spool telemetry");
            Refusal::Unavailable("the agent failed to write its spool")
        })?;
        receipts.into_iter().for_each(|receipt| self.intake.confirm(receipt));
        let Counts { samples, histograms, exemplars, logs, spans } = accepted;
        let kinds = ["sample", "histogram", "exemplar", "log", "span"];
        for (kind, items) in kinds.into_iter().zip([samples, histograms, exemplars, logs, spans]) {
            self.metrics.count_received(ReceiverCounter::Items, from.input, kind, items);
        }
        self.count_rejected(from, &rejected, now);
        let warnings = self.sender.sender_warnings.borrow();
        let warning =
            warnings.iter().find(|warning| tag_values.iter().any(|it| it.service == warning.service));
        rejected.warning = warning.map(|warning| warning.message.clone());
        Ok((accepted, rejected))
    }

    /// A node ends its connections when the store has lost its series. And a new node may write to another
    /// shard, which never had them.
    fn forget_series_after_reconnect(&self) {
        let connected_at = *self.sender.connected_at.borrow();
        let mut described_for = self.described_for.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(start) = connected_at.filter(|start| start.elapsed() >= INVENTORY_DELAY)
            && described_for.replace(start) != Some(start)
        {
            self.intake.forget_stored();
        }
    }

    fn count_rejected(&self, from: Provenance<'_>, rejected: &Rejected, now: u64) {
        for (reason, items) in rejected.iter() {
            self.metrics.count_received(ReceiverCounter::RejectedItems, from.input, reason.name(), items);
        }
        self.metrics.record_loss(reason::TELEMETRY_REJECTED, rejected.total());
        if !rejected.is_empty() && now.abs_diff(self.warned_at.load(Relaxed)) >= WARNING_INTERVAL_US {
            self.warned_at.store(now, Relaxed);
            let Provenance { input, name, .. } = from;
            let rejected = rejected.summary();
            tracing::warn!(input, sender = name, rejected, "telemetry was rejected");
            self.metrics.record_error(&format!("{input} from {name}: {rejected}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use metaflow_intake_formats::Limits;
    use metaflow_schema::tables::SERIES;
    use tokio::sync::watch;

    use super::*;
    use crate::config::Config;
    use crate::delivery::spool::{self, Spool};

    #[test]
    fn series_are_written_again_once_after_each_new_connection() {
        let directory = tempfile::tempdir().unwrap();
        let config = spool::Config::new(directory.path().join("data"), 1 << 30);
        let spool = SharedSpool::new(Spool::open(config, 1).unwrap().0);
        let settings = watch::channel(Arc::new(Config::parse("").unwrap())).1;
        let sink = Sink::new(spool.clone(), settings, Arc::default(), Arc::default());
        let from = Provenance {
            input: "influx",
            name: "telegraf",
            protocol: Protocol::Influx,
            address: [127, 0, 0, 1].into(),
            kind: SenderKind::Source,
            process: None,
            clock: SenderClock::Host,
        };
        let request = metaflow_intake_formats::Request {
            body: b"queue length=1",
            content_type: "",
            content_encoding: "",
            path: "/write",
            query: "",
            now_ns: clock::now().cast_signed() * 1_000,
        };
        let mut last_seq = None;
        let mut writes_series = || {
            sink.store(Protocol::Influx.decode(&request, &Limits::default()).unwrap(), from).unwrap();
            let mut spool = spool.lock();
            let mut has_series = false;
            while let Some((seq, _)) = spool.next_after(last_seq) {
                last_seq = Some(seq);
                has_series |= spool.read(seq).unwrap().unwrap().table == SERIES.number;
            }
            has_series
        };
        assert_eq!([writes_series(), writes_series()], [true, false]);
        for _ in 0..2 {
            sink.sender.connected_at.send_replace(Instant::now().checked_sub(INVENTORY_DELAY));
            assert_eq!([writes_series(), writes_series()], [true, false]);
        }
    }
}
