//! Synthetic traces, sent as an agent would send them. A user calls a frontend, which calls several services
//! in sequence, each of which calls a database. Since the correct tree is known, a test can check what the
//! node returns.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_wire::{
    Batch, Columns, Hello, PROTOCOL_VERSION, SyncRequest, agent_service_client::AgentServiceClient,
    encode_batch, seq, sync_request, sync_response, zigzag,
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Real agents wait for a commit indefinitely. It is slow if a saturated node has to look up every peer.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(180);
/// Thread ID of the frontend. The other services use the following IDs.
const FRONTEND_THREAD: u32 = 500;
/// Rows per service: the client and server observations of its call, and the same for its database call.
const ROWS_PER_SERVICE: u32 = 4;

/// Sends one batch and waits until it is stored. Returns the agent ID.
pub async fn deliver(server: &str, machine_id: &str, make: impl FnOnce(u32, u64) -> Batch) -> Result<u32> {
    let mut client = AgentServiceClient::connect(server.to_owned()).await?;
    let (hello_sender, hellos) = mpsc::channel(1);
    let hello = Hello {
        protocol_version: PROTOCOL_VERSION,
        key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
        machine_id: machine_id.to_owned(),
        hostname: machine_id.to_owned(),
        ..Default::default()
    };
    hello_sender.send(SyncRequest { body: Some(sync_request::Body::Hello(hello)) }).await?;
    let mut responses =
        timeout(RESPONSE_TIMEOUT, client.sync(ReceiverStream::new(hellos))).await??.into_inner();
    let response = timeout(RESPONSE_TIMEOUT, responses.message()).await??.context("the Sync stream ended")?;
    let Some(sync_response::Body::Welcome(welcome)) = response.body else {
        bail!("the first response is not a Welcome")
    };
    let seq = seq(1, 0);
    let (sender, batches) = mpsc::channel(1);
    let mut acks =
        timeout(RESPONSE_TIMEOUT, client.ingest(ReceiverStream::new(batches))).await??.into_inner();
    sender.send(make(welcome.agent_id, seq)).await?;
    loop {
        let ack = timeout(COMMIT_TIMEOUT, acks.message()).await??.context("the Ingest stream ended")?;
        if ack.committed.iter().any(|range| (range.first..=range.last).contains(&seq)) {
            return Ok(welcome.agent_id);
        }
        anyhow::ensure!(ack.rejected.is_empty(), "rejected: {:?}", ack.rejected);
    }
}

/// Number of rows in a trace with this many services.
pub fn rows(services: u32) -> u32 {
    2 + services * ROWS_PER_SERVICE
}

/// The fields that vary between rows.
struct SyntheticRow {
    point: u32,
    path: String,
    /// Start and end, in microseconds since the start of the trace.
    time: (u64, u64),
    seq: u32,
    syscalls: (u64, u64),
    /// Thread on the side where the row was observed.
    thread: u32,
    addresses: (u32, u32),
    traced: bool,
}

/// Generates one trace. Only the user's request carries the trace ID; the other rows are linked by
/// correlation IDs and TCP sequence numbers.
pub fn batch(agent_id: u32, seq: u64, trace_id: &str, services: u32, start: u64) -> Batch {
    const POINT: [u32; 4] = [3, 1, 2, 4];
    let [client_process, _, server, server_process] = POINT;
    let step = 200;
    let last = u64::from(services) * step + 100;
    let base = (u64::from(agent_id) << 32) | ((start % 100_000) << 12);
    let mut made = Vec::new();
    let mut push = |point, path: String, time, seq, (syscalls, thread), addresses, traced| {
        made.push(SyntheticRow { point, path, time, seq, syscalls, thread, addresses, traced });
    };
    // Like the agent, assign a correlation ID to each served request and to the requests sent while serving
    // it.
    push(server, "/front".into(), (0, last + 20), 1, ((0, 0), 0), (0, 1), true);
    push(server_process, "/front".into(), (5, last + 10), 1, ((base, base), FRONTEND_THREAD), (0, 1), true);
    for nth in 0..u64::from(services) {
        let (begin, number) = (50 + nth * step, nth as u32);
        let path = format!("/service/{nth}");
        let front = (base, base);
        let own = (base + 1 + nth, base + 1 + nth);
        push(
            client_process,
            path.clone(),
            (begin, begin + 180),
            10 + number,
            (front, FRONTEND_THREAD),
            (1, 2),
            false,
        );
        push(
            server_process,
            path,
            (begin + 10, begin + 170),
            10 + number,
            (own, FRONTEND_THREAD + 1 + number),
            (1, 2),
            false,
        );
        let query = format!("/data/{nth}");
        push(
            client_process,
            query.clone(),
            (begin + 20, begin + 150),
            10_000 + number,
            (own, FRONTEND_THREAD + 1 + number),
            (2, 3),
            false,
        );
        push(server, query, (begin + 30, begin + 140), 10_000 + number, ((0, 0), 0), (2, 3), false);
    }
    encode_batch(agent_id, seq, &L7_FLOW_LOG, made.len() as u32, &columns(&made, trace_id, start))
}

fn columns(made: &[SyntheticRow], trace_id: &str, start: u64) -> Columns {
    let mut strings = vec![String::new(), "GET".to_owned(), trace_id.to_owned()];
    let path = strings.len() as u64;
    strings.extend(made.iter().map(|row| row.path.clone()));
    let each = |value: &dyn Fn(&SyntheticRow) -> u64| made.iter().map(value).collect::<Vec<u64>>();
    let all = |value: u64| vec![value; made.len()];
    // Make sequence numbers differ between traces.
    let salt = (start as u32).wrapping_mul(2_654_435_761) & !0xffff;
    Columns {
        addresses: (0..4_u8).map(|host| vec![10, 9, 0, host + 1]).collect(),
        strings,
        elements: vec![],
        cells: L7_FLOW_LOG.cells([
            ("client_ip", each(&|row| row.addresses.0.into())),
            ("server_ip", each(&|row| row.addresses.1.into())),
            ("server_port", all(80)),
            ("protocol", all(6)),
            ("observation_point", each(&|row| row.point.into())),
            ("client_port", all(40_000)),
            ("flow_id", each(&|row| row.seq.into())),
            ("start_time", each(&|row| start + row.time.0)),
            ("time", each(&|row| start + row.time.1)),
            ("response_duration", each(&|row| row.time.1 - row.time.0)),
            ("l7_protocol", all(20)),
            ("l7_type", all(2)),
            ("signal_source", each(&|row| if row.syscalls.0 == 0 { 0 } else { 3 })),
            ("request_type_id", all(1)),
            ("request_resource", (0..made.len() as u64).map(|nth| path + nth).collect()),
            ("trace_id", each(&|row| if row.traced { 2 } else { 0 })),
            ("response_code", all(zigzag(200))),
            ("req_tcp_seq", each(&|row| salt.wrapping_add(row.seq).into())),
            ("resp_tcp_seq", each(&|row| salt.wrapping_add(row.seq).wrapping_add(30_000).into())),
            ("syscall_thread_0", each(&|row| if row.point == 3 { row.thread.into() } else { 0 })),
            ("syscall_thread_1", each(&|row| if row.point == 4 { row.thread.into() } else { 0 })),
            ("syscall_trace_id_request", each(&|row| row.syscalls.0)),
            ("syscall_trace_id_response", each(&|row| row.syscalls.1)),
        ]),
    }
}
