//! Runs the agent's probes and socket tracking in this process, and converts the observed requests to rows.

use std::{
    ops::ControlFlow,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use metaflow_actors::querier::trace::Row as TraceRow;
use metaflow_agent::clock;
use metaflow_agent::ebpf::events;
use metaflow_agent::ebpf::loader::{Probes, Settings};
use metaflow_agent::ebpf::request::ProcessRequest;
use metaflow_agent::ebpf::sockets::{Config, Sockets};
use metaflow_protocols::Transport;
use metaflow_schema::enums::{ObservationPoint, SignalSource};
use metaflow_testkit::holds_within;

use super::{Chain, verdict::belongs_to_trace};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What an observer captured.
#[derive(Debug, Default)]
pub struct Observations {
    pub rows: Vec<TraceRow>,
    /// Records dropped because a buffer was full, and transfers whose payload could not be read.
    pub dropped: u64,
    pub unseen: u64,
}

/// Observes the ports of a chain until it is stopped.
pub struct Observer {
    calls: Arc<Mutex<Vec<ProcessRequest>>>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<(u64, u64)>,
}

impl Observer {
    pub fn start(chain: &Chain) -> Result<Self> {
        let ports = chain.ports();
        // Use a large ring buffer, because no request may be lost even if this thread has to wait for a CPU.
        let settings = Settings { only_ports: ports.clone(), ring_bytes: 64 << 20, ..Settings::default() };
        let (probes, report) = Probes::open(&settings);
        let mut probes = probes.with_context(|| format!("eBPF is not available: {report:#?}"))?;
        let begin = Instant::now();
        let are_probed = holds_within(WAIT_TIMEOUT, || {
            probes.search_libraries(u64::try_from(begin.elapsed().as_millis()).unwrap_or(u64::MAX));
            chain.probed_pids.iter().all(|pid| probes.has_uprobes(*pid))
        });
        ensure!(are_probed, "failed to attach probes to one of {:?}", chain.probed_pids);
        // The requests contain the trace numbers, so they must not be redacted.
        let config = metaflow_protocols::Config { redact: false, ..metaflow_protocols::Config::default() };
        let mut sockets = Sockets::new(Config {
            sockets_max: 65_536,
            parser_config: Arc::new(config),
            tls: true,
            correlation_id_base: 0,
        });
        sockets.set_clock(clock::wall_minus_monotonic_us());
        ports.iter().for_each(|port| sockets.add_server_port(Transport::Tcp.ip_protocol(), *port));
        let calls = Arc::<Mutex<Vec<ProcessRequest>>>::default();
        let stop = Arc::new(AtomicBool::new(false));
        let (into, halt) = (Arc::clone(&calls), Arc::clone(&stop));
        let thread = std::thread::Builder::new()
            .name("observer".to_owned())
            .spawn(move || observe(probes, sockets, begin, &into, &halt))?;
        Ok(Self { calls, stop, thread })
    }

    /// Stops once this many spans have been observed, or after a timeout.
    pub fn finish(self, expected_spans: usize) -> Result<Observations> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let seen = || {
            let calls = self.calls.lock().unwrap_or_else(PoisonError::into_inner);
            let records = calls.iter().map(|call| &call.record);
            let of_traces = records
                .filter(|record| belongs_to_trace(record.l7_type as u8, record.texts.request_resource()));
            of_traces.count()
        };
        while seen() < expected_spans && Instant::now() < deadline {
            std::thread::park_timeout(POLL_INTERVAL * 10);
        }
        self.stop.store(true, Ordering::Relaxed);
        let (dropped, unseen) = self.thread.join().ok().context("the observer panicked")?;
        let calls = std::mem::take(&mut *self.calls.lock().unwrap_or_else(PoisonError::into_inner));
        ensure!(!calls.is_empty(), "no requests were observed");
        Ok(Observations { rows: calls.into_iter().map(row).collect(), dropped, unseen })
    }
}

fn observe(
    mut probes: Probes,
    mut sockets: Sockets,
    started: Instant,
    into: &Mutex<Vec<ProcessRequest>>,
    halt: &AtomicBool,
) -> (u64, u64) {
    let mut calls = Vec::new();
    while !halt.load(Ordering::Relaxed) {
        let mut began = Vec::new();
        let taken = probes.poll(&mut |record| {
            if let Ok(event) = events::read(record) {
                if let events::Event::Exec { task } = event {
                    began.push(task.pid);
                }
                sockets.event(&event, &mut calls);
            }
            ControlFlow::Continue(())
        });
        let now_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        began.into_iter().for_each(|pid| probes.on_exec(pid, now_ms));
        probes.search_libraries(now_ms);
        sockets.tick(taken.seen_until, &mut calls);
        for (target, verdict) in sockets.take_verdicts() {
            probes.set_socket_verdict(target, verdict);
        }
        into.lock().unwrap_or_else(PoisonError::into_inner).append(&mut calls);
        std::thread::park_timeout(POLL_INTERVAL);
    }
    let losses = probes.losses();
    (losses.dropped, losses.unseen)
}

/// Converts a request to the form in which ClickHouse returns it.
fn row(call: ProcessRequest) -> TraceRow {
    // Requests are not sampled here, so `counted` is not needed.
    let ProcessRequest {
        info,
        point,
        client_pid,
        server_pid,
        threads,
        coroutines,
        correlation_ids,
        source,
        record,
        counted: _,
        inferred_correlation_id: _,
        is_encrypted: _,
    } = call;
    let (record, is_client) = (*record, point == ObservationPoint::ClientProcess);
    TraceRow {
        start_time: record.start_time,
        end_time: record.end_time,
        agent_id: 1,
        flow_id: info.flow_id,
        observation_point: point as u8,
        signal_source: SignalSource::Ebpf as u8,
        req_tcp_seq: record.req_tcp_seq,
        resp_tcp_seq: record.resp_tcp_seq,
        request_id: record.request_id,
        syscall_trace_id_request: correlation_ids[0],
        syscall_trace_id_response: correlation_ids[1],
        syscall_thread_0: if is_client { threads[0] } else { 0 },
        syscall_thread_1: if is_client { 0 } else { threads[0] },
        syscall_coroutine_0: coroutines[0],
        syscall_coroutine_1: coroutines[1],
        syscall_trace_source: source as u8,
        l7_type: record.l7_type as u8,
        l7_protocol: record.protocol.name().to_owned(),
        client_port: info.endpoints.client_port,
        server_port: info.endpoints.server_port,
        ip_0: info.endpoints.client_ip.to_string(),
        ip_1: info.endpoints.server_ip.to_string(),
        pid_0: client_pid,
        pid_1: server_pid,
        trace_id: record.texts.trace_id().to_owned(),
        span_id: record.texts.span_id().to_owned(),
        parent_span_id: record.texts.parent_span_id().to_owned(),
        x_request_id_0: record.texts.x_request_id_request().to_owned(),
        x_request_id_1: record.texts.x_request_id_response().to_owned(),
        request_resource: record.texts.request_resource().to_owned(),
        ..TraceRow::default()
    }
}
