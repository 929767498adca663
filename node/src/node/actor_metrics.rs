//! Reads the metrics of the actors for `/metrics`.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use metaflow_actors::{ingester, writer};
use metaflow_schema::TABLES;

use super::Running;
use crate::metrics::Reading;

impl Running {
    /// Appends all metrics. Readings with the same name must follow each other.
    pub(super) fn read(&self, out: &mut Vec<Reading>) {
        let used = self.memory.used();
        out.push(Reading::gauge(
            "memory_used_bytes",
            "Row data in memory, from socket to store",
            used as f64,
        ));
        let capacity = self.memory.capacity() as f64;
        out.push(Reading::gauge("memory_budget_bytes", "Row data allowed in memory", capacity));
        out.push(Reading::gauge(
            "process_memory_budget_bytes",
            "Memory that the process may use, including rows and without the engine",
            self.memory_bytes as f64,
        ));
        if let Some(resident) = resident_bytes() {
            out.push(Reading::gauge("process_memory_bytes", "Memory that the process uses", resident as f64));
        }
        out.push(Reading::gauge("queries_running", "Queries that run", self.querier.running() as f64));
        let waiting = self.querier.waiting() as f64;
        out.push(Reading::gauge("queries_waiting", "Queries that wait until another one has ended", waiting));
        out.push(Reading::gauge("ingest_streams", "Streams of agents", self.streams.open() as f64));
        let sessions = self.sessions.count() as f64;
        out.push(Reading::gauge("agent_sessions", "Agents that are connected", sessions));
        out.push(Reading::gauge(
            "ingest_credit_bytes",
            "Bytes that all agents together may send now",
            self.ingester.credit() as f64,
        ));
        let failures = self.supervisor.failures();
        let help = "Actors that failed by a defect and were started again: the log says why";
        out.push(Reading::counter("actor_failures", help, failures));
        self.read_ingester(out);
        self.read_wal(out);
        self.read_labeler(out);
        self.read_writer(out);
        self.read_dictionary(out);
    }

    fn read_ingester(&self, out: &mut Vec<Reading>) {
        let ingester::Metrics {
            batches_accepted,
            rows_accepted,
            bytes_accepted,
            known,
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
        add("ingest_batches_known", "Batches that arrived again", known);
        add("ingest_batches_committed", "Batches whose rows are in the store", committed);
        add("ingest_batches_malformed", "Batches refused for their envelope", batches_rejected);
        add("ingest_rows_malformed", "Rows of batches refused for their envelope", rows_rejected);
        add("ingest_batches_refused_later", "Batches refused by labeler or store", rejected_later);
        add("ingest_acks_unsent", "Acknowledgements that could not be sent", acks_unsent);
        let help = "Waiting batches that are only on disk and not in memory";
        out.push(Reading::gauge("wal_batches_on_disk", help, get(waiting) as f64));
        for (reason, counter) in ingester::metrics::DROP_REASONS.iter().zip(batches_dropped) {
            let reading = Reading::counter(
                "ingest_batches_not_taken",
                "Batches that were not accepted and must be sent again, by reason",
                get(counter),
            );
            out.push(reading.label("reason", *reason));
        }
    }

    fn read_wal(&self, out: &mut Vec<Reading>) {
        let wal = self.ingester.wal().metrics();
        out.push(Reading::gauge("wal_bytes", "Bytes that wait for the store", get(&wal.bytes) as f64));
        out.push(Reading::gauge("wal_batches", "Batches that wait for the store", get(&wal.batches) as f64));
        out.push(Reading::counter("wal_syncs", "Group commits", get(&wal.syncs)));
        out.push(Reading::counter(
            "wal_write_errors",
            "Failed writes to the log's disk",
            get(&wal.write_errors),
        ));
        out.push(Reading::counter(
            "wal_damaged",
            "Log entries that could not be read back",
            get(&wal.damaged),
        ));
    }

    fn read_labeler(&self, out: &mut Vec<Reading>) {
        let labeler = &self.labeler;
        let mut add = |name, help, counter: &AtomicU64| out.push(Reading::counter(name, help, get(counter)));
        add("labeler_rows", "Rows labelled", &labeler.rows);
        add("labeler_batches", "Batches labelled", &labeler.batches);
        add("labeler_rows_rejected", "Rows in malformed batches or out of range", &labeler.rejected_rows);
        add("labeler_rows_expired", "Rows older than their table's retention", &labeler.out_of_range.expired);
        add("labeler_rows_future", "Rows more than ingest.future_max ahead", &labeler.out_of_range.future);
        add("labeler_batches_rejected", "Batches malformed or out of range", &labeler.rejected_batches);
        add("labeler_retries", "Attempts that failed because of the dictionary's disk", &labeler.retries);
    }

    fn read_writer(&self, out: &mut Vec<Reading>) {
        type Figure = (&'static str, &'static str, fn(&writer::metrics::Table) -> &AtomicU64);
        const FIGURES: [Figure; 6] = [
            ("writer_rows", "Rows stored", |table| &table.rows_stored),
            ("writer_bytes", "Bytes inserted", |table| &table.bytes_inserted),
            ("writer_inserts", "Inserts that succeeded", |table| &table.inserts),
            ("writer_rows_rejected", "Rows that the store refused for their content", |table| {
                &table.rows_rejected
            }),
            ("writer_batches_looked_up", "Batches looked up in the store", |table| &table.batches_looked_up),
            ("writer_batches_found", "Batches that were stored already", |table| &table.batches_found_stored),
        ];
        let tables = || TABLES.into_iter().zip(&self.writer.tables);
        for (name, help, figure) in FIGURES {
            for (table, metrics) in tables() {
                out.push(Reading::counter(name, help, get(figure(metrics))).label("table", table.name));
            }
        }
        for (table, metrics) in tables() {
            let waiting = get(&metrics.rows_waiting) as f64;
            let reading = Reading::gauge("writer_rows_waiting", "Rows that wait for their insert", waiting);
            out.push(reading.label("table", table.name));
        }
        for (table, metrics) in tables() {
            for (reason, counter) in writer::metrics::reason::NAMES.iter().zip(&metrics.failures) {
                let reading =
                    Reading::counter("writer_failures", "Inserts that failed, by reason", get(counter));
                out.push(reading.label("table", table.name).label("reason", *reason));
            }
        }
    }

    fn read_dictionary(&self, out: &mut Vec<Reading>) {
        let stats = self.dictionary.stats();
        for kind in &stats {
            let reading = Reading::gauge("dictionary_names", "Names known, by kind", kind.names as f64);
            out.push(reading.label("kind", kind.kind.name()));
        }
        for kind in &stats {
            let help = "Share of this node's ids of a kind that is used up";
            let reading = Reading::gauge("dictionary_used_ratio", help, kind.used_share());
            out.push(reading.label("kind", kind.kind.name()));
        }
        for kind in &stats {
            let help = "Lookups of new names beyond the limit of their kind";
            let reading = Reading::counter("dictionary_overflowed", help, kind.overflowed);
            out.push(reading.label("kind", kind.kind.name()));
        }
        for kind in &stats {
            let help = "Additional ids of names that already have a canonical id";
            let reading = Reading::gauge("dictionary_aliases", help, kind.aliases as f64);
            out.push(reading.label("kind", kind.kind.name()));
        }
        let conflicts = Reading::counter(
            "dictionary_conflicts",
            "Entries of other nodes that give an id a second name, because two nodes had the same number",
            self.dictionary.conflicts(),
        );
        out.push(conflicts);
        let left_out = Reading::counter(
            "attributes_left_out",
            "Attributes of hosts and containers that were too long or too many",
            self.controller.resources().left_out(),
        );
        out.push(left_out);
        let lost = Reading::counter(
            "resources_left_out",
            "News of pods, services and the like that made no sense, were too many, or could not be stored",
            self.controller.resources().lost(),
        );
        out.push(lost);
        for (source, resources) in self.controller.resources().sources() {
            let help = "Pods, services and the like, by the source that tells of them";
            out.push(Reading::gauge("resources", help, resources as f64).label("source", source));
        }
        let pending = self.dictionary.pending() as f64;
        out.push(Reading::gauge("dictionary_pending", "Names that the store does not have yet", pending));
    }
}

/// Resident memory of this process. None if /proc cannot be read.
fn resident_bytes() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split_ascii_whitespace().nth(1)?.parse().ok()?;
    pages.checked_mul(rustix::param::page_size() as u64)
}

fn get(counter: &AtomicU64) -> u64 {
    counter.load(Relaxed)
}
