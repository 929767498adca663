//! Turns flows and sessions into columns: rows of the logs as they come, and metrics summed up by second and
//! minute.
//!
//! It is pure code: reports, times and a [`HostInfo`] come in, [`Chunk`]s for the spool go out. Rules:
//! * A flow counts in the second of its report. A request counts in the second of its `end_time`, which is
//!   the `time` of its row in `l7_flow_log`, so that both tables agree. A request that timed out counts as a
//!   request and as a timeout.
//! * A request that still waits for its response has no row in the log yet. It counts as pending at each full
//!   minute.
//! * A request that is seen at several points of this host has a row in the log for each point, but counts
//!   once in the metrics (`deduplicate`, `interfaces`). The other rows are marked, so that sums over the log
//!   agree.
//! * Where this host translates addresses, all rows of a connection have the same real ends (`translation`).
//! * An interval is sealed `Config::interval_delay` after its end. Later data goes out as further rows of the
//!   same interval, so sums over rows stay right.
//! * Rows by the minute are made of rows by the second, so both tables agree by construction.
//! * The number of keys in an interval is bounded. Beyond the bound, data is counted in rows with fewer
//!   details (`Counters::collapsed`).
//!
//! Numbering, compressing and storing batches is done in `spool`.

mod columns;
mod deduplicate;
mod dns_retries;
mod held_batches;
mod host;
mod interfaces;
mod log_sampling;
mod logs;
mod metrics;
mod pool;
mod rollup;
mod row_ends;
mod seen_servers;
#[cfg(test)]
mod tests;
mod translation;

use std::{sync::Arc, time::Duration};

use metaflow_schema::{Table, enums::L7Type, tables};
use metaflow_wire::Columns;

pub use row_ends::{HostInfo, UnknownHost};
pub use seen_servers::{SEVERAL, Seen, Server};
pub use translation::Translation;

use crate::{
    events,
    flow::{Ends, FlowFacts, FlowReport, Output},
    session::{Session, SessionBox},
    sockets::{Call, Exchanges},
};

use columns::{Builder, set_row};
use deduplicate::{Count, Counts, Decided, Deduplicator, Part};
use dns_retries::{Lookups, Waiting};
use held_batches::{RequestLog, Row};
use interfaces::Interfaces;
use log_sampling::{LeftOut, RowSampler};
use logs::Origin;
use metrics::{ApplicationKey, ApplicationValue, NetworkKey, NetworkValue};
use pool::Symbols;
use rollup::Rollup;
use row_ends::{RowEnds, RowEndsCache};
use seen_servers::SeenServers;
use translation::{HostOfFlow, Translations};

/// Limits of what is held and sent.
#[derive(Debug, Clone)]
pub struct Config {
    /// How long after its end an interval waits for late data.
    pub interval_delay: Duration,
    /// A batch is cut when its oldest row reaches this age.
    pub batch_age: Duration,
    pub batch_rows: u32,
    /// Estimated bytes of a batch before compression.
    pub batch_bytes: usize,
    /// Most keys with full details in one interval, for each family of tables.
    pub interval_keys: usize,
    /// Most flows whose ends and processes are remembered.
    pub flows_remembered: usize,
    /// Requests are also seen in processes, so a request in the packets may be counted already.
    pub sees_processes: bool,
    /// Most rows of requests per second; beyond this the log has a sample. 0 means no bound.
    pub request_rows_max: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            interval_delay: Duration::from_secs(2),
            batch_age: Duration::from_secs(1),
            batch_rows: 8_192,
            // Below the limit of a message even if nothing can be compressed.
            batch_bytes: 3 << 20,
            interval_keys: 10_000,
            flows_remembered: 100_000,
            sees_processes: false,
            request_rows_max: 0,
        }
    }
}

/// Columns of one batch, not yet numbered.
#[derive(Debug)]
pub struct Chunk {
    pub table: &'static Table,
    pub rows: u32,
    pub columns: Columns,
}

/// What the emitter counted since its start.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Counters {
    /// Rows of the flow log.
    pub flows: u64,
    pub sessions: u64,
    /// Additions that went to a row with fewer details, because their interval had too many keys.
    pub collapsed: u64,
    /// Texts that were cut at the limit of their column.
    pub truncated: u64,
    /// Requests that have no row in the log, because there were too many.
    pub left_out: u64,
    /// Requests, flows and seconds of flows of MetaFlow itself, which are not reported.
    pub own: u64,
}

/// Makes batches of rows from what the flow table and the probes report.
pub struct Emitter {
    config: Config,
    notes: RowEndsCache,
    translations: Translations,
    interfaces: Interfaces,
    symbols: Symbols,
    flow_log: Builder,
    request_log: RequestLog,
    stacks: Builder,
    files: Builder,
    lives: Builder,
    devices: Builder,
    network: Rollup<NetworkKey, NetworkValue>,
    /// By the second and by the minute.
    network_rows: [Builder; 2],
    application: Rollup<ApplicationKey, ApplicationValue>,
    lookups: Lookups,
    once: Deduplicator,
    limit: RowSampler,
    seen_servers: SeenServers,
    application_rows: [Builder; 2],
    chunks: Vec<Chunk>,
    counters: Counters,
}

impl Emitter {
    pub fn new(config: Config) -> Self {
        let keys = config.interval_keys;
        Self {
            notes: RowEndsCache::new(config.flows_remembered),
            translations: Translations::new(config.flows_remembered),
            interfaces: Interfaces::default(),
            symbols: Symbols::default(),
            flow_log: Builder::new(&tables::L4_FLOW_LOG),
            request_log: RequestLog::new(),
            stacks: Builder::new(&tables::IN_PROCESS),
            files: Builder::new(&tables::FILE_EVENT),
            lives: Builder::new(&tables::PROCESS_EVENT),
            devices: Builder::new(&tables::DEVICE),
            network: Rollup::new(keys),
            network_rows: [&tables::NETWORK_MAP_1S, &tables::NETWORK_MAP_1M].map(Builder::new),
            application: Rollup::new(keys),
            lookups: Lookups::default(),
            once: Deduplicator::new(config.sees_processes),
            limit: RowSampler::new(config.request_rows_max),
            seen_servers: SeenServers::default(),
            application_rows: [&tables::APPLICATION_MAP_1S, &tables::APPLICATION_MAP_1M].map(Builder::new),
            chunks: Vec::new(),
            counters: Counters::default(),
            config,
        }
    }

    /// Sets how many requests per second become rows from now on.
    pub fn set_request_rows_max(&mut self, rows: u32) {
        self.limit.set(rows);
    }

    /// Takes in one output of the flow table or the probes. `now` is the clock of this process in
    /// microseconds.
    pub fn accept(&mut self, output: &mut Output, now: u64, host: &dyn HostInfo) {
        // Requests and logs go first, because the report of a flow's end drops what is remembered of the
        // flow.
        for (mut facts, mut session) in output.sessions.drain(..) {
            let host = self.translate(&mut facts, now, host);
            let row_ends = self.notes.row_ends(&facts, now, &host);
            if row_ends.is_own(&host) {
                self.counters.own += 1;
                continue;
            }
            host.tell_asked(&mut session.texts);
            self.request((row_ends, facts, session, Origin::Packets), now);
        }
        for call in output.calls.drain(..) {
            let Call {
                mut facts,
                point,
                client_pid,
                server_pid,
                threads,
                coroutines,
                traces,
                worked_for: _,
                source,
                mut session,
                counted,
            } = call;
            translation::translate_docker_resolver(&mut facts.ends, session.protocol);
            let host = self.translate(&mut facts, now, host);
            let row_ends = RowEnds::of_process(&facts, point, [client_pid, server_pid], &host);
            let origin = Origin::Process { threads, coroutines, traces, source };
            if row_ends.is_own(&host) {
                self.counters.own += 1;
                continue;
            }
            host.tell_asked(&mut session.texts);
            match counted {
                None => self.request((row_ends, facts, session, origin), now),
                Some(exchanges) => self.counted(&row_ends, &facts, session, origin, &exchanges, now),
            }
        }
        // Who sees both directions comes first, so that it counts.
        output.logs.sort_by_key(|report| !sees_both(report));
        output.seconds.sort_by_key(|report| !sees_both(report));
        for mut report in output.logs.drain(..) {
            let host = self.translate(&mut report.facts, now, host);
            let row_ends = self.notes.row_ends(&report.facts, now, &host);
            if row_ends.is_own(&host) {
                self.counters.own += 1;
                continue;
            }
            self.counters.flows += 1;
            logs::push_flow(&mut self.flow_log, &row_ends, &report, now);
            let is_duplicate = !self.interfaces.counts(&report.facts, sees_both(&report), now);
            set_row!(self.flow_log.columns, { duplicate: is_duplicate });
            cut_when_full(&mut self.flow_log, &self.config, &mut self.chunks);
        }
        for mut report in output.seconds.drain(..) {
            let host = self.translate(&mut report.facts, now, host);
            self.accept_second(&report, now, &host);
        }
        self.accept_processes(output, now, host);
        self.counters.collapsed = self.network.collapsed + self.application.collapsed;
    }

    /// Gives a flow its real ends, if this host translates its addresses.
    fn translate<'a>(&mut self, facts: &mut FlowFacts, now: u64, host: &'a dyn HostInfo) -> HostOfFlow<'a> {
        let host = self.translations.apply(facts, now, host);
        if let Some((server, real)) = host.published() {
            self.seen_servers.publish(server, real, now);
        }
        if let Some((server, asked)) = host.asked_at() {
            self.seen_servers.ask_at(server, asked, now);
        }
        host
    }

    /// Takes in stacks, file events, process events and devices.
    fn accept_processes(&mut self, output: &mut Output, now: u64, host: &dyn HostInfo) {
        let Self { stacks, files, lives, devices, config, chunks, counters, .. } = self;
        let mut is_own = |pid: u32| {
            let is_own = host.is_own(pid);
            counters.own += u64::from(is_own);
            is_own
        };
        output.stacks.retain(|row| !is_own(row.pid));
        output.files.retain(|row| !is_own(row.pid));
        let truncated = &mut counters.truncated;
        for row in output.stacks.drain(..) {
            host::push_stack(stacks, &row, now, truncated);
            cut_when_full(stacks, config, chunks);
        }
        for row in output.files.drain(..) {
            host::push_file(files, &row, now, truncated);
            cut_when_full(files, config, chunks);
        }
        for row in output.lives.drain(..) {
            host::push_life(lives, &row, now, truncated);
            cut_when_full(lives, config, chunks);
        }
        for row in output.devices.drain(..) {
            host::push_device(devices, &row, now, truncated);
            cut_when_full(devices, config, chunks);
        }
    }

    /// Takes in a request. Some have to wait until it is known what they mean.
    fn request(&mut self, request: Waiting, now: u64) {
        if request.2.is_pending {
            return self.pending(&request, now);
        }
        self.end_lookups(request.2.end_time, now);
        if let Some((row_ends, facts, session, origin)) = self.lookups.judge(request) {
            self.session(&row_ends, &facts, session, origin, now);
        }
    }

    /// Counts a request that still waits for its response.
    fn pending(&mut self, (row_ends, facts, session, _): &Waiting, now: u64) {
        self.seen_servers.note(row_ends, true, now);
        let counts = if self.once.is_first_pending(&facts.ends, session, now) {
            Counts::Here
        } else {
            Counts::Elsewhere
        };
        self.count(row_ends, session, ApplicationValue::pending(), counts);
    }

    /// Takes in the requests that have waited until this time of the traffic.
    fn end_lookups(&mut self, time: u64, now: u64) {
        while let Some((row_ends, facts, session, origin)) = self.lookups.due(time) {
            self.session(&row_ends, &facts, session, origin, now);
        }
    }

    /// Writes a row of the request log and adds the request to the metrics.
    fn session(
        &mut self,
        row_ends: &RowEnds,
        facts: &FlowFacts,
        session: SessionBox,
        origin: Origin,
        now: u64,
    ) {
        self.counters.sessions += 1;
        let value = ApplicationValue::from_session(&session);
        let part = match session.l7_type {
            L7Type::Response => Part::Response,
            L7Type::Request if session.has_failed() => Part::Failed(session.sequence()),
            L7Type::Request | L7Type::Session => Part::Request(session.sequence()),
        };
        let mut counts = self.look(row_ends, facts, session.l7_type == L7Type::Session, part, now);
        let Ends { client_port, server_port, .. } = facts.ends;
        let rank = events::rank(client_port, server_port, session.sequence());
        let left_out = self.limit.admit(now, rank, row_ends, &session);
        if let Some(left_out) = left_out {
            let row =
                self.log((row_ends, facts, &session, origin), left_out, counts == Counts::Elsewhere, now);
            if let Counts::Perhaps(waits) = &mut counts {
                waits.row = Some(row);
            }
        }
        self.count(row_ends, &session, value, counts);
        if left_out.is_none() {
            self.leave_out(LeftOut {
                requests: 1,
                since: now,
                row_ends: *row_ends,
                facts: *facts,
                session,
                origin,
            });
        }
    }

    /// Counts requests that have no rows in the log; `session` stands for all of them.
    fn counted(
        &mut self,
        row_ends: &RowEnds,
        facts: &FlowFacts,
        session: SessionBox,
        origin: Origin,
        exchanges: &Exchanges,
        now: u64,
    ) {
        let requests = exchanges.requests;
        self.counters.sessions += u64::from(requests);
        self.lookups.found(row_ends, &session);
        let value = ApplicationValue::from_exchanges(exchanges);
        let part = if requests > 0 { Part::Request(session.sequence()) } else { Part::Response };
        let counts = self.look(row_ends, facts, exchanges.responses > 0, part, now);
        self.count(row_ends, &session, value, counts);
        if requests > 0 {
            self.leave_out(LeftOut {
                requests,
                since: now,
                row_ends: *row_ends,
                facts: *facts,
                session,
                origin,
            });
        }
    }

    fn leave_out(&mut self, left_out: LeftOut) {
        self.limit.leave_out(left_out);
        self.counters.left_out = self.limit.left_out;
    }

    /// Writes a row of the request log, which stands for others that have none.
    fn log(
        &mut self,
        (row_ends, facts, session, origin): (&RowEnds, &FlowFacts, &Session, Origin),
        left_out: u32,
        is_duplicate: bool,
        now: u64,
    ) -> Row {
        let Self { request_log: log, config, counters, .. } = self;
        logs::push_session(&mut log.open, row_ends, facts, session, origin, now, &mut counters.truncated);
        set_row!(log.open.columns, { left_out: left_out, duplicate: is_duplicate });
        let row = log.added(row_ends);
        if is_full(&log.open, config) {
            log.cut(now);
        }
        row
    }

    /// Decides whether a view of requests counts. `is_whole`: request and response were seen.
    fn look(
        &mut self,
        row_ends: &RowEnds,
        facts: &FlowFacts,
        is_whole: bool,
        part: Part,
        now: u64,
    ) -> Counts {
        self.seen_servers.note(row_ends, true, now);
        if !row_ends.is_of_process() && !self.interfaces.counts(facts, is_whole, now) {
            return Counts::Elsewhere;
        }
        self.once.look(row_ends.point, &facts.ends, now, part)
    }

    /// Adds requests to the metrics, unless another view of them counts.
    fn count(&mut self, row_ends: &RowEnds, session: &Session, value: ApplicationValue, counts: Counts) {
        if counts == Counts::Elsewhere {
            return;
        }
        let key = ApplicationKey {
            row_ends: *row_ends,
            protocol: session.protocol,
            domain: self.intern(session.texts.request_domain()),
            endpoint: self.intern(session.texts.endpoint()),
        };
        let count = Count { second: second_of(session.end_time), key, value };
        match counts {
            Counts::Perhaps(waits) => self.once.wait(waits, count),
            Counts::Here | Counts::Elsewhere => self.application.add(count.second, count.key, &count.value),
        }
    }

    fn accept_second(&mut self, report: &FlowReport, now: u64, host: &dyn HostInfo) {
        let row_ends = self.notes.row_ends(&report.facts, now, host);
        let second = second_of(report.start_time);
        let first_in_minute = self.notes.first_in_minute(report.facts.flow_id, second / 60);
        if row_ends.is_own(host) {
            self.counters.own += 1;
        } else {
            self.seen_servers.note(&row_ends, false, now);
            if self.interfaces.counts(&report.facts, sees_both(report), now) {
                let key = NetworkKey { row_ends, l7_protocol: report.l7_protocol };
                self.network.add(second, key, &NetworkValue::from_report(report, first_in_minute));
            }
        }
        if NetworkValue::is_over(report.close_type) {
            self.notes.close(report.facts.flow_id, now);
        }
    }

    fn intern(&mut self, text: &str) -> Arc<str> {
        self.symbols.intern(text, &mut self.counters.truncated)
    }

    /// Seals intervals that are over by the clock of the traffic, and cuts batches that are too old by the
    /// clock of the process. Both times are in microseconds since 1970.
    pub fn tick(&mut self, traffic_now: u64, now: u64) {
        self.end_lookups(traffic_now, now);
        self.decide(now);
        let delay = u64::try_from(self.config.interval_delay.as_micros()).unwrap_or(u64::MAX);
        self.seal(second_of(traffic_now.saturating_sub(delay)), now);
        self.notes.purge(now);
        self.translations.purge(now);
        self.interfaces.purge(now);
        let age = u64::try_from(self.config.batch_age.as_micros()).unwrap_or(u64::MAX);
        self.cut_opened_before(now.saturating_sub(age), now);
        self.request_log.take(now, &mut self.chunks);
    }

    /// Counts requests that have waited for a better view in vain, and marks the rows of the others. Gives a
    /// row to requests that have waited for one.
    fn decide(&mut self, now: u64) {
        let Self { once, application, request_log, .. } = self;
        once.due(now, |decided| match decided {
            Decided::Counts(count) => application.add(count.second, count.key, &count.value),
            Decided::Elsewhere(row) => row.into_iter().for_each(|row| request_log.mark_duplicate(row)),
        });
        for left_out in self.limit.overdue(now) {
            let LeftOut { requests, since, row_ends, facts, session, origin } = left_out;
            let is_elsewhere = !row_ends.is_of_process() && !self.interfaces.counts(&facts, false, since);
            let is_duplicate = is_elsewhere || !self.once.is_best(row_ends.point, &facts.ends);
            self.log((&row_ends, &facts, &session, origin), requests - 1, is_duplicate, since);
        }
    }

    /// Seals everything, at the end of the process or of a capture file.
    pub fn finish(&mut self, now: u64) {
        self.end_lookups(u64::MAX, now);
        self.decide(u64::MAX);
        self.seal(u32::MAX, now);
        self.cut_opened_before(u64::MAX, now);
        self.request_log.take(u64::MAX, &mut self.chunks);
    }

    /// Finished batches, oldest first.
    pub fn take(&mut self) -> Vec<Chunk> {
        std::mem::take(&mut self.chunks)
    }

    /// The servers whose traffic is seen here, if they are not those of the last call.
    pub fn take_seen_servers(&mut self, now: u64) -> Option<Vec<(Server, Seen)>> {
        self.seen_servers.take_changed(now)
    }

    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Whether no rows wait in open intervals and batches.
    pub fn is_empty(&self) -> bool {
        self.network.is_empty()
            && self.application.is_empty()
            && self.lookups.is_empty()
            && self.once.is_empty()
            && self.flow_log.rows() == 0
            && self.request_log.is_empty()
            && self.limit.is_empty()
            && self.stacks.rows() == 0
            && self.files.rows() == 0
            && self.lives.rows() == 0
            && self.devices.rows() == 0
            && self.network_rows.iter().all(|builder| builder.rows() == 0)
            && self.application_rows.iter().all(|builder| builder.rows() == 0)
    }

    fn seal(&mut self, until: u32, now: u64) {
        let Self { config, network, network_rows, application, application_rows, chunks, .. } = self;
        network.seal(until, |interval, time, keys| {
            let builder = &mut network_rows[interval as usize];
            for (key, value) in &keys {
                metrics::push_network(builder, time, key, value, now);
                cut_when_full(builder, config, chunks);
            }
        });
        application.seal(until, |interval, time, keys| {
            let builder = &mut application_rows[interval as usize];
            for (key, value) in &keys {
                metrics::push_application(builder, time, key, value, now);
                cut_when_full(builder, config, chunks);
            }
        });
    }

    fn cut_opened_before(&mut self, limit: u64, now: u64) {
        self.request_log.cut_opened_before(limit, now);
        let chunks = &mut self.chunks;
        self.flow_log.cut_opened_before(limit, chunks);
        self.stacks.cut_opened_before(limit, chunks);
        self.files.cut_opened_before(limit, chunks);
        self.lives.cut_opened_before(limit, chunks);
        self.devices.cut_opened_before(limit, chunks);
        for builder in &mut self.network_rows {
            builder.cut_opened_before(limit, chunks);
        }
        for builder in &mut self.application_rows {
            builder.cut_opened_before(limit, chunks);
        }
    }
}

fn is_full(builder: &Builder, config: &Config) -> bool {
    builder.rows() >= config.batch_rows as usize
        || builder.bytes() >= config.batch_bytes
        || builder.shares_much_text()
}

fn cut_when_full(builder: &mut Builder, config: &Config, chunks: &mut Vec<Chunk>) {
    if is_full(builder, config) {
        builder.cut(chunks);
    }
}

/// Whether packets of both directions were seen.
fn sees_both(report: &FlowReport) -> bool {
    report.total_tx.packets > 0 && report.total_rx.packets > 0
}

/// The second of a time in microseconds; times after 2106 count in the last possible second.
fn second_of(microseconds: u64) -> u32 {
    u32::try_from(microseconds / 1_000_000).unwrap_or(u32::MAX - 120)
}
