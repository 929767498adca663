//! Reads the actors' metrics for `/metrics`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use metaflow_actors::controller::Controller;
use metaflow_actors::metadata::dictionary::Dictionary;
use metaflow_actors::querier::Querier;
use metaflow_actors::runtime::{memory::Memory, supervisor::Supervisor};
use metaflow_actors::store::Store;
use metaflow_actors::{ingester, labeler, writer};
use metaflow_exporters::LOSS_NAMES;
use metaflow_schema::TABLES;

use crate::api::grpc::Streams;
use crate::cluster::agent_sessions::Sessions;
use crate::maintenance::Maintenance;
use crate::monitoring::metrics::Reading;

/// The components whose counters are exported.
pub(super) struct ActorMetrics {
    pub(super) supervisor: Supervisor,
    pub(super) querier: Querier<Store>,
    /// Memory limit for the whole process.
    pub(super) memory_bytes: usize,
    pub(super) memory: Memory,
    pub(super) controller: Controller,
    pub(super) dictionary: Dictionary,
    pub(super) ingester: ingester::Ingester,
    pub(super) labeler: Arc<labeler::Counters>,
    pub(super) writer: Arc<writer::Metrics>,
    pub(super) maintenance: Maintenance,
    pub(super) exporters: Vec<Arc<metaflow_exporters::Status>>,
    pub(super) streams: Arc<Streams>,
    pub(super) sessions: Sessions,
    pub(super) intake: Arc<metaflow_intake::Intake>,
}

impl ActorMetrics {
    /// Appends all metrics. Readings with the same name must be adjacent.
    pub(super) fn read(&self, out: &mut Vec<Reading>) {
        let used = self.memory.used();
        out.push(Reading::gauge(
            "memory_used_bytes",
            "Row data in memory between the socket and ClickHouse",
            used as f64,
        ));
        let capacity = self.memory.capacity() as f64;
        out.push(Reading::gauge("memory_budget_bytes", "Memory budget for row data", capacity));
        out.push(Reading::gauge(
            "process_memory_budget_bytes",
            "Memory budget of the process, including rows but not embedded ClickHouse",
            self.memory_bytes as f64,
        ));
        if let Some(resident) = resident_bytes() {
            out.push(Reading::gauge(
                "process_memory_bytes",
                "Resident memory of the process",
                resident as f64,
            ));
        }
        out.push(Reading::gauge(
            "queries_running",
            "Queries currently running",
            self.querier.admission().running() as f64,
        ));
        let waiting = self.querier.admission().waiting() as f64;
        out.push(Reading::gauge("queries_waiting", "Queries waiting for a free slot", waiting));
        out.push(Reading::gauge(
            "ingest_streams",
            "Open ingest streams from agents",
            self.streams.open() as f64,
        ));
        let series = self.intake.active_series(crate::clock::seconds()) as f64;
        out.push(Reading::gauge("receiver_active_series", "Series with a recent sample", series));
        let sessions = self.sessions.count() as f64;
        out.push(Reading::gauge("agent_sessions", "Connected agents", sessions));
        out.push(Reading::gauge(
            "ingest_credit_bytes",
            "Total flow-control credit available to agents",
            self.ingester.credit() as f64,
        ));
        let failures = self.supervisor.failures();
        let help = "Actors that panicked and were restarted; see the log output for the cause";
        out.push(Reading::counter("actor_failures", help, failures));
        self.read_ingester(out);
        self.read_wal(out);
        self.read_labeler(out);
        self.read_writer(out);
        self.maintenance.readings(out);
        exporter_readings(&self.exporters, out);
        self.read_dictionary(out);
    }

    fn read_ingester(&self, out: &mut Vec<Reading>) {
        let ingester::Metrics {
            batches_accepted,
            rows_accepted,
            bytes_accepted,
            duplicates,
            committed,
            batches_rejected,
            rows_rejected,
            rejected_later,
            batches_dropped,
            waiting,
            acks_unsent,
        } = self.ingester.metrics();
        let mut add = |name, help, counter: &AtomicU64| out.push(Reading::counter(name, help, get(counter)));
        add("ingest_batches", "Row batches accepted", batches_accepted);
        add("ingest_rows", "Rows accepted", rows_accepted);
        add("ingest_bytes", "Compressed bytes of accepted rows", bytes_accepted);
        add("ingest_batches_duplicate", "Duplicate batches received", duplicates);
        add("ingest_batches_committed", "Batches committed to ClickHouse", committed);
        add("ingest_batches_malformed", "Batches rejected for an invalid envelope", batches_rejected);
        add("ingest_rows_malformed", "Rows in batches rejected for an invalid envelope", rows_rejected);
        add(
            "ingest_batches_rejected_after_wal",
            "Batches rejected by the labeler or ClickHouse",
            rejected_later,
        );
        add("ingest_acks_unsent", "Acknowledgments that could not be sent", acks_unsent);
        let help = "Pending batches that are only on disk, not in memory";
        out.push(Reading::gauge("wal_batches_on_disk", help, get(waiting) as f64));
        for (reason, counter) in ingester::metrics::DROP_REASONS.iter().zip(batches_dropped) {
            let reading = Reading::counter(
                "ingest_batches_throttled",
                "Batches that were not accepted and must be resent, by reason",
                get(counter),
            );
            out.push(reading.label("reason", *reason));
        }
    }

    fn read_wal(&self, out: &mut Vec<Reading>) {
        let wal = self.ingester.wal().metrics();
        out.push(Reading::gauge(
            "wal_bytes",
            "Bytes in the WAL waiting to be stored",
            get(&wal.bytes) as f64,
        ));
        out.push(Reading::gauge(
            "wal_batches",
            "Batches in the WAL waiting to be stored",
            get(&wal.batches) as f64,
        ));
        out.push(Reading::counter("wal_syncs", "WAL group commits", get(&wal.syncs)));
        out.push(Reading::counter("wal_write_errors", "Failed WAL writes", get(&wal.write_errors)));
        out.push(Reading::counter(
            "wal_damaged",
            "WAL entries that could not be read back",
            get(&wal.corrupt),
        ));
    }

    fn read_labeler(&self, out: &mut Vec<Reading>) {
        let labeler = &self.labeler;
        let mut add = |name, help, counter: &AtomicU64| out.push(Reading::counter(name, help, get(counter)));
        add("labeler_rows", "Rows labeled", &labeler.rows);
        add("labeler_batches", "Batches labeled", &labeler.batches);
        add("labeler_rows_rejected", "Rows in malformed batches or out of range", &labeler.rejected_rows);
        add("labeler_rows_expired", "Rows older than their table's retention", &labeler.out_of_range.expired);
        add("labeler_rows_future", "Rows more than ingest.future_max ahead", &labeler.out_of_range.future);
        add("labeler_batches_rejected", "Batches malformed or out of range", &labeler.rejected_batches);
        add(
            "labeler_retries",
            "Labeling attempts that failed because of a dictionary disk error",
            &labeler.retries,
        );
    }

    fn read_writer(&self, out: &mut Vec<Reading>) {
        type TableCounter = (&'static str, &'static str, fn(&writer::metrics::Table) -> &AtomicU64);
        const TABLE_COUNTERS: [TableCounter; 7] = [
            ("writer_rows", "Rows stored", |table| &table.rows_stored),
            ("writer_bytes", "Bytes inserted", |table| &table.bytes_inserted),
            ("writer_inserts", "Successful inserts", |table| &table.inserts),
            ("writer_rows_rejected", "Rows that ClickHouse rejected for their content", |table| {
                &table.rows_rejected
            }),
            ("writer_rows_retried", "Pushed rows that were stored already", |table| &table.rows_retried),
            ("writer_batches_looked_up", "Batches looked up in ClickHouse for deduplication", |table| {
                &table.batches_looked_up
            }),
            ("writer_batches_found", "Batches found to be already stored", |table| {
                &table.batches_found_stored
            }),
        ];
        let tables = || TABLES.into_iter().zip(&self.writer.tables);
        for (name, help, figure) in TABLE_COUNTERS {
            for (table, metrics) in tables() {
                out.push(Reading::counter(name, help, get(figure(metrics))).label("table", table.name));
            }
        }
        for (table, metrics) in tables() {
            let waiting = get(&metrics.rows_waiting) as f64;
            let reading = Reading::gauge("writer_rows_waiting", "Rows waiting to be inserted", waiting);
            out.push(reading.label("table", table.name));
        }
        for (table, metrics) in tables() {
            for (reason, counter) in writer::metrics::reason::NAMES.iter().zip(&metrics.failures) {
                let reading = Reading::counter("writer_failures", "Failed inserts, by reason", get(counter));
                out.push(reading.label("table", table.name).label("reason", *reason));
            }
        }
    }

    fn read_dictionary(&self, out: &mut Vec<Reading>) {
        let stats = self.dictionary.stats();
        for kind in &stats {
            let reading = Reading::gauge("dictionary_values", "Known tag values, by kind", kind.names as f64);
            out.push(reading.label("kind", kind.kind.name()));
        }
        for kind in &stats {
            let help = "Fraction of this node's ID range that is used, by kind";
            let reading = Reading::gauge("dictionary_used_ratio", help, kind.used_fraction());
            out.push(reading.label("kind", kind.kind.name()));
        }
        for kind in &stats {
            let help = "Lookups of new tag values beyond the cardinality limit of their kind";
            let reading = Reading::counter("dictionary_overflowed", help, kind.overflowed);
            out.push(reading.label("kind", kind.kind.name()));
        }
        for kind in &stats {
            let help = "Additional IDs of tag values that already have a canonical ID";
            let reading = Reading::gauge("dictionary_aliases", help, kind.aliases as f64);
            out.push(reading.label("kind", kind.kind.name()));
        }
        let conflicts = Reading::counter(
            "dictionary_conflicts",
            "Entries from other nodes that give an ID a second value, because two nodes had the same node ID",
            self.dictionary.conflicts(),
        );
        out.push(conflicts);
        let sampled_out = Reading::counter(
            "attributes_dropped",
            "Host and container attributes dropped for exceeding length or count limits",
            self.controller.resources().dropped_attributes(),
        );
        out.push(sampled_out);
        let lost = Reading::counter(
            "resources_dropped",
            "Updates of pods, services and other resources that were invalid, over the limit or could not be \
             stored",
            self.controller.resources().dropped_updates(),
        );
        out.push(lost);
        for (source, resources) in self.controller.resources().provider_counts() {
            let help = "Pods, services and other resources, by discovery provider";
            out.push(Reading::gauge("resources", help, resources as f64).label("source", source));
        }
        let pending = self.dictionary.pending() as f64;
        out.push(Reading::gauge("dictionary_pending", "Tag values not yet written to ClickHouse", pending));
    }
}

/// Resident memory of this process, or `None` if /proc cannot be read.
fn resident_bytes() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split_ascii_whitespace().nth(1)?.parse().ok()?;
    pages.checked_mul(rustix::param::page_size() as u64)
}

fn get(counter: &AtomicU64) -> u64 {
    counter.load(Relaxed)
}

/// Appends the metrics of all exporters.
fn exporter_readings(statuses: &[Arc<metaflow_exporters::Status>], out: &mut Vec<Reading>) {
    let mut readings = Vec::new();
    for status in statuses {
        let metaflow_exporters::State { sent, lost, retries, .. } = status.state();
        let mut add = |reading: Reading| readings.push(reading.label("exporter", status.name.as_str()));
        add(Reading::counter("exporter_sent_rows", "Samples, log records and spans delivered", sent));
        add(Reading::counter("exporter_retries", "Failed attempts that were repeated", retries));
        add(Reading::gauge("exporter_queue_bytes", "Rows waiting to be sent", status.queued_bytes() as f64));
        for (reason, rows) in LOSS_NAMES.into_iter().zip(lost) {
            let reading = Reading::counter("exporter_dropped_rows", "Rows not delivered, by reason", rows);
            add(reading.label("reason", reason));
        }
    }
    readings.sort_by_key(|reading| reading.name);
    out.extend(readings);
}
