//! Makes the kernel report only a sample of requests and count the rest, in two cases: requests exceed the
//! row limit (overload), or a CPU-bound server cannot spare the time that reporting takes.
//!
//! Only connections that no other request depends on are sampled: HTTP/1, Redis and MySQL with sequential
//! requests, in processes that are pure clients or pure servers. In a process that is both, any request may
//! cause another, so all are reported. Counted requests are attributed like the last reported request on
//! their connection, so totals are exact and the split by endpoint follows the sample.
//!
//! Redis clients pipeline requests. If they wait for all responses before continuing, the kernel counts
//! pipelines, and that count is multiplied by the average length of the reported ones.

use std::time::{Duration, Instant};

use metaflow_protocols::{BoxedRequestRecord, RequestRecord, Transport};
use metaflow_schema::enums::{L7Protocol, ResponseStatus};
use rustc_hash::{FxHashMap, FxHashSet};

use super::socket::Socket;
use super::{Key, ProcessRequest, SocketVerdict, Sockets};
use crate::ebpf::events::{Counts, SocketEndpoints, sampled_place};
use crate::network::flow::{Activity, LatencyStats};

/// Sampling starts at this percentage of the row limit and stops at the limit. The hysteresis prevents
/// flapping.
const BEGIN_PERCENT: u64 = 150;
/// Requests per second at which a connection is worth sampling.
const BUSY_REQUESTS_PER_S: u32 = 20;
/// A connection with no reported request for this long is no longer sampled. At low rates, the sample may be
/// empty for a while.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Under overload the kernel may drop a connection's records. If more than half of the client's messages are
/// missing, the connection is not sampled.
const LOSS_TOLERANCE_DIVISOR: u32 = 2;
/// Older activity does not count toward whether a process is a client or a server.
const ROLE_TTL_NS: u64 = 60_000_000_000;
/// The sampling rate that includes all requests.
const ALL: u32 = u32::MAX;
/// The sample fills an eighth of the row limit. That is as informative as a larger one and saves CPU, which
/// is scarce under overload.
const SAMPLE_DIVISOR: u64 = 8;
/// The row limit divisor for CPU-bound servers, overloaded or not: every reported request takes time away
/// from the next ones.
const CPU_BOUND_SAMPLE_DIVISOR: u64 = 128;

/// Counts and outcomes of requests that were not reported individually.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestSums {
    pub requests: u32,
    pub responses: u32,
    pub client_errors: u32,
    pub server_errors: u32,
    /// Time from the first byte of a request to the first byte of its response.
    pub duration_sum_ns: u64,
    pub duration_max_ns: u64,
}

#[derive(Debug, Default)]
pub(super) struct Sampling {
    /// Reported and counted requests since the last evaluation.
    pub(super) reported: u64,
    counted: u64,
    /// Fraction of 2^32 of requests that are reported; 0 if no connection is sampled.
    share: u32,
    /// Whether requests exceed the row limit.
    is_overloaded: bool,
    /// Number of evaluations so far. A socket's counts from before the last one are stale.
    pub(super) epoch: u32,
    /// Processes that are sampled because they are pure servers.
    serving: FxHashSet<u32>,
    /// Sampled servers whose host-local clients count the errors.
    pairs: FxHashMap<SocketEndpoints, Key>,
    /// Fraction of 2^32 of requests that get a row; `None` for all.
    rows: Option<u32>,
    /// Whether the kernel has dropped records since the last evaluation because its buffer was full.
    pub(super) has_lost: bool,
}

/// Per-socket sampling state.
#[derive(Debug, Default)]
pub(super) struct SocketSampling {
    /// The verdict installed in the kernel while the socket is sampled.
    verdict: Option<SocketVerdict>,
    /// The evaluation that the following counts start from: reported requests, and client turns (the client
    /// sending after the server).
    epoch: u32,
    reported: u32,
    client_turns: u32,
    /// Client turns that started while requests were still pending.
    overlapping_turns: u32,
    pipeline: Pipeline,
    /// Whether the client makes long polls or blocking calls, which the kernel would count as slow.
    long_polls: bool,
    /// Time since the last reported request, while the socket is sampled.
    quiet: Duration,
    /// The last reported request, while the socket is sampled.
    last: Option<BoxedRequestRecord>,
}

/// Statistics on a client's pipelining.
#[derive(Debug, Default)]
struct Pipeline {
    /// Whether the client has pipelined any requests.
    is_seen: bool,
    /// Recently reported requests, and the number of client turns that carried them.
    requests: u32,
    turns: u32,
}

/// Which processes act as clients and which as servers.
#[derive(Default)]
struct Roles {
    client_pids: FxHashSet<u32>,
    serving: FxHashSet<u32>,
    /// The server sides of connections with a known protocol.
    servers: FxHashSet<SocketEndpoints>,
    /// The subset of `servers` whose process is CPU-bound and a pure server.
    saturated: FxHashMap<SocketEndpoints, u32>,
}

/// Decides when to evaluate the request rate.
#[derive(Debug)]
pub struct SamplingTimer {
    evaluated_at: Instant,
    /// The last time at which less than half of a second's request budget had been reported since the last
    /// evaluation.
    calm: Instant,
}

impl SamplingTimer {
    const INTERVAL: Duration = Duration::from_secs(1);

    pub fn new(now: Instant) -> Self {
        Self { evaluated_at: now, calm: now }
    }

    /// If an evaluation is due, returns the duration over which to compute the request rate. One is due after
    /// a second, or earlier once a full second's budget has been reported; `reported_percent` is the share
    /// used so far. An overload may have only just started, so its rate is estimated from the second half of
    /// those requests.
    pub fn due(&mut self, now: Instant, reported_percent: u64) -> Option<Duration> {
        if reported_percent < 50 {
            self.calm = now;
        }
        let all = now - self.evaluated_at;
        let time = if reported_percent >= 100 { all.min(2 * (now - self.calm)) } else { all };
        if reported_percent < 100 && all < Self::INTERVAL {
            return None;
        }
        self.evaluated_at = now;
        Some(time)
    }
}

impl SocketSampling {
    pub(super) fn is_on(&self) -> bool {
        self.verdict.is_some()
    }

    /// Records a client turn. `is_open` is whether some of its requests are still pending.
    pub(super) fn client_turns(&mut self, epoch: u32, is_open: bool) {
        self.begin(epoch);
        self.client_turns = self.client_turns.saturating_add(1);
        self.overlapping_turns = self.overlapping_turns.saturating_add(is_open.into());
        self.pipeline.client_turns();
    }

    pub(super) fn reported(&mut self, epoch: u32, sessions: &[BoxedRequestRecord]) {
        self.begin(epoch);
        self.long_polls |= sessions.iter().any(|session| session.waiting_duration.is_some());
        self.reported = self.reported.saturating_add(sessions.len() as u32);
        self.pipeline.requests = self.pipeline.requests.saturating_add(sessions.len() as u32);
        if self.is_on() {
            self.last = sessions.last().cloned().or_else(|| self.last.take());
        }
    }

    fn begin(&mut self, epoch: u32) {
        if self.epoch != epoch {
            (self.epoch, self.reported, self.client_turns, self.overlapping_turns) = (epoch, 0, 0, 0);
        }
    }

    /// Returns the requests reported since an evaluation, or `None` if the request count cannot be derived
    /// from the client's turns. `supports_pipelining` is whether the protocol supports pipelining.
    fn since(&mut self, epoch: u32, has_lost: bool, has_pipelines: bool) -> Option<u32> {
        self.begin(epoch);
        // If records were lost, a client turn or a response may have been missed.
        let unseen = if has_lost { self.client_turns / LOSS_TOLERANCE_DIVISOR } else { 0 };
        // One request may predate the evaluation.
        let is_pipeline = self.reported > self.client_turns.saturating_add(unseen + 1);
        self.pipeline.is_seen |= is_pipeline && has_pipelines;
        (!is_pipeline || has_pipelines && self.overlapping_turns <= unseen).then_some(self.reported)
    }

    /// Whether the request rate is high enough to start or continue sampling. `reported` requests were
    /// reported during `time`.
    fn is_busy(&mut self, reported: u32, time: Duration) -> bool {
        self.quiet = if self.is_on() && reported == 0 { self.quiet + time } else { Duration::ZERO };
        if self.is_on() {
            self.quiet < IDLE_TIMEOUT
        } else {
            reported > 1 && u128::from(reported) * 1_000 >= u128::from(BUSY_REQUESTS_PER_S) * time.as_millis()
        }
    }
}

impl Pipeline {
    /// The counts are halved after this many turns, so older turns decay.
    const TURNS: u32 = 1_024;

    fn client_turns(&mut self) {
        if self.turns >= Self::TURNS {
            self.turns /= 2;
            self.requests /= 2;
        }
        self.turns += 1;
    }

    /// Converts a connection's pipeline counts into request counts.
    fn exchanges(&self, turns: RequestSums) -> RequestSums {
        if !self.is_seen || self.requests <= self.turns {
            return turns;
        }
        let [requests, all] = [self.requests, self.turns.max(1)].map(u64::from);
        let of =
            |count: u32| u32::try_from((u64::from(count) * requests + all / 2) / all).unwrap_or(u32::MAX);
        RequestSums {
            requests: of(turns.requests),
            responses: of(turns.responses),
            client_errors: of(turns.client_errors),
            server_errors: of(turns.server_errors),
            duration_sum_ns: turns.duration_sum_ns.saturating_mul(requests) / all,
            duration_max_ns: turns.duration_max_ns,
        }
    }
}

impl Sockets {
    /// Requests reported since the last evaluation, as a percentage of the per-second budget. An evaluation's
    /// cost grows with the number of sockets, so more sockets raise the budget.
    pub fn reported_percent(&self, rows_max: u32) -> u64 {
        // A CPU-bound server may have new connections that are not sampled yet, so evaluate sooner.
        let is_of_saturated = self.sampling.share != 0 && !self.sampling.is_overloaded;
        let wanted = if is_of_saturated { rows_max / 4 } else { rows_max };
        let bound = u64::from(wanted) + self.sockets.len() as u64;
        if rows_max == 0 { 0 } else { self.sampling.reported * 100 / bound }
    }

    /// Decides which connections to sample. Call when [`SamplingTimer`] is due, with the row limit per second
    /// (0 for unlimited) and the duration over which the requests since the last evaluation arrived. Returns
    /// the fraction of 2^32 of requests that the kernel should report on sampled connections, or 0 if none is
    /// sampled.
    pub fn sample(&mut self, rows_max: u32, time: Duration) -> u32 {
        let [reported, counted] =
            [&mut self.sampling.reported, &mut self.sampling.counted].map(std::mem::take);
        let all = reported + counted;
        let milliseconds = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let wanted = u64::from(rows_max).saturating_mul(milliseconds) / 1_000;
        let bound = if self.sampling.is_overloaded { wanted } else { wanted * BEGIN_PERCENT / 100 };
        self.sampling.is_overloaded = rows_max != 0 && all > bound;
        self.sampling.rows = None;
        if rows_max == 0 || !self.sampling.is_overloaded && self.saturated.is_empty() {
            self.sampling.share = self.end_sampling();
        } else {
            let rows = u64::from(u32::try_from(wanted).unwrap_or(u32::MAX)) << 32;
            self.sampling.share = if let Some(sampled) = self.choose(time) {
                let others = reported.saturating_sub(sampled);
                let is_calm = self.saturated.is_empty();
                let part = rows / if is_calm { SAMPLE_DIVISOR } else { CPU_BOUND_SAMPLE_DIVISOR };
                // Sampled connections get at least half of the budget, however much the others use.
                let share = part.saturating_sub(others << 32).max(part / 2);
                u32::try_from(share / (all - others).max(1)).unwrap_or(ALL).max(1)
            } else {
                self.end_sampling()
            };
            if self.sampling.is_overloaded {
                self.sampling.rows = u32::try_from(rows / all).ok();
            }
        }
        self.sampling.has_lost = false;
        self.sampling.epoch = self.sampling.epoch.wrapping_add(1);
        self.sampling.share
    }

    /// The fraction of 2^32 of requests that get a row, for [`super::merge_calls`]; `None` for all.
    pub fn rows_share(&self) -> Option<u32> {
        self.sampling.rows
    }

    /// Ends sampling in two steps: first every request is reported, along with the counts that precede it; at
    /// the next evaluation the connections are released.
    fn end_sampling(&mut self) -> u32 {
        if !matches!(self.sampling.share, 0 | ALL) {
            return ALL;
        }
        if self.sampling.share == ALL {
            self.stop_sampling(|_| true);
        }
        0
    }

    fn stop_sampling(&mut self, predicate: impl Fn(&Socket) -> bool) {
        for (key, socket) in self.sockets.iter_mut().filter(|(_, socket)| predicate(socket)) {
            if std::mem::take(&mut socket.sampling).is_on() {
                self.verdicts.push((socket.verdict_target(key.socket), SocketVerdict::ReportAll));
            }
        }
    }

    /// Decides for each connection whether to sample it. Returns the number of requests that the sampled ones
    /// reported, or `None` if there are no such connections.
    fn choose(&mut self, time: Duration) -> Option<u64> {
        let Roles { client_pids, serving, servers, saturated } = self.roles();
        // Two sockets may map to the same slot in the kernel's table. One that is already sampled keeps it.
        let mut slots: FxHashMap<u32, u64> = FxHashMap::default();
        let mut clients: FxHashMap<SocketEndpoints, u64> = FxHashMap::default();
        for (key, socket) in self.sockets.iter_mut() {
            let reported = socket.reported_since(&self.sampling);
            let is_client = socket.is_client_now();
            let has_other_role = if is_client { &serving } else { &client_pids }.contains(&socket.pid);
            let fits = (self.sampling.is_overloaded || saturated.contains_key(&socket.server()))
                && socket.is_countable_in_kernel()
                && socket.ends.transport == Transport::Tcp
                && !socket.is_tls
                && !socket.sampling.long_polls
                && socket.closed_until.is_none()
                && !has_other_role
                && reported.is_some_and(|reported| socket.sampling.is_busy(reported, time));
            if !fits {
                continue;
            }
            let holder = slots.entry(sampled_place(key.socket)).or_insert(key.socket);
            if socket.sampling.is_on() {
                *holder = key.socket;
            }
            if is_client {
                clients.insert(socket.ends, key.socket);
            }
        }
        let is_sampled = |socket: u64| slots.get(&sampled_place(socket)) == Some(&socket);
        self.sampling.serving.clear();
        self.sampling.pairs.clear();
        let mut sampled = None;
        for (key, socket) in self.sockets.iter_mut() {
            let is_client = socket.is_client_now();
            let verdict = is_sampled(key.socket).then(|| {
                let is_pair = if is_client {
                    servers.contains(&socket.server())
                } else {
                    clients.get(&socket.ends.other()).is_some_and(|client| is_sampled(*client))
                };
                SocketVerdict::Sample { protocol: socket.protocol(), is_client, is_pair }
            });
            if let Some(SocketVerdict::Sample { is_pair, .. }) = verdict {
                let reported = socket.reported_since(&self.sampling).unwrap_or(0);
                *sampled.get_or_insert(0) += u64::from(reported);
                if !is_client {
                    self.sampling.serving.insert(socket.pid);
                    if is_pair {
                        self.sampling.pairs.insert(socket.ends, key);
                    }
                }
            }
            if verdict != socket.sampling.verdict {
                socket.sampling.verdict = verdict;
                self.verdicts
                    .push((socket.verdict_target(key.socket), verdict.unwrap_or(SocketVerdict::ReportAll)));
            }
        }
        sampled
    }

    fn roles(&mut self) -> Roles {
        let mut roles = Roles::default();
        let since = self.latest_ns.saturating_sub(ROLE_TTL_NS);
        let talking = |(_, socket): &(Key, &mut Socket)| {
            socket.last_used_ns >= since && socket.protocol() != L7Protocol::Unknown
        };
        for (_, socket) in self.sockets.iter_mut().filter(talking) {
            if socket.is_client_now() {
                roles.client_pids.insert(socket.pid);
            } else {
                roles.serving.insert(socket.pid);
                roles.servers.insert(socket.ends);
                if self.saturated.contains(socket.pid) {
                    roles.saturated.insert(socket.ends, socket.pid);
                }
            }
        }
        roles.saturated.retain(|_, pid| !roles.client_pids.contains(pid));
        roles
    }

    /// Stops sampling a process that opens a connection, because its outgoing requests may be caused by those
    /// that it serves.
    pub(super) fn on_connect(&mut self, pid: u32) {
        if self.sampling.serving.remove(&pid) {
            self.stop_sampling(|socket| socket.pid == pid);
        }
    }

    /// Processes the kernel's counts for a connection.
    pub(super) fn counted(
        &mut self,
        time: u64,
        socket: u64,
        counts: Counts,
        error: [u8; 8],
        out: &mut Vec<ProcessRequest>,
    ) {
        // Nothing was counted, and a reported request may still be pending.
        if counts == Counts::default() {
            return;
        }
        let key = Key { socket, peer: None };
        let Some(known) = self.sockets.get_mut(&key) else {
            self.sampling.counted += u64::from(counts.requests);
            return;
        };
        let exchanges = known.sampling.pipeline.exchanges(exchanges(counts, error, known.protocol()));
        self.sampling.counted += u64::from(exchanges.requests);
        let server = self.sampling.pairs.get(&known.ends.other()).copied();
        known.resume_after_gap(&mut self.sessions);
        self.emit_requests(key, out);
        self.count_like_last(time, key, exchanges, out);
        let RequestSums { client_errors, server_errors, .. } = exchanges;
        if let Some(server) = server.filter(|_| client_errors + server_errors != 0) {
            let errors = RequestSums { client_errors, server_errors, ..RequestSums::default() };
            self.count_like_last(time, server, errors, out);
        }
    }

    /// Emits the counted requests as a copy of the last reported one, which they most likely resemble.
    fn count_like_last(
        &mut self,
        time: u64,
        key: Key,
        exchanges: RequestSums,
        out: &mut Vec<ProcessRequest>,
    ) {
        self.record_served(key, exchanges.requests as usize, |activity| {
            activity.merge(&to_activity(&exchanges))
        });
        let now_us = self.moment(time).wall_us;
        let Some(known) = self.sockets.get(&key) else { return };
        let last = known.sampling.last.clone();
        let mut session = last.unwrap_or_else(|| RequestRecord::empty(known.protocol()));
        (session.start_time, session.end_time) = (now_us, now_us);
        (session.req_tcp_seq, session.resp_tcp_seq) = (0, 0);
        let call = known.call(session, self.peer_pid(key, known.ends), false);
        out.push(ProcessRequest { counted: Some(exchanges), ..call });
    }
}

impl Socket {
    fn reported_since(&mut self, sampling: &Sampling) -> Option<u32> {
        let has_pipelines =
            metaflow_protocols::counting(self.protocol()).is_some_and(|known| known.supports_pipelining);
        self.sampling.since(sampling.epoch, sampling.has_lost, has_pipelines)
    }
}

/// Converts the kernel's counts, classifying errors as client or server errors.
fn exchanges(counts: Counts, error: [u8; 8], protocol: L7Protocol) -> RequestSums {
    let Counts { requests, responses, errors, duration_sum_ns, duration_max_ns } = counts;
    let errors = u32::try_from(errors).unwrap_or(u32::MAX);
    let status = metaflow_protocols::counting(protocol).map(|counting| (counting.status)(error));
    let of = |at_fault| if status == Some(at_fault) { errors } else { 0 };
    let [client_errors, server_errors] = [ResponseStatus::ClientError, ResponseStatus::ServerError].map(of);
    RequestSums { requests, responses, client_errors, server_errors, duration_sum_ns, duration_max_ns }
}

fn to_activity(exchanges: &RequestSums) -> Activity {
    let RequestSums { requests, responses, client_errors, server_errors, duration_sum_ns, duration_max_ns } =
        *exchanges;
    Activity {
        l7_request: requests,
        l7_response: responses,
        l7_client_error: client_errors,
        l7_server_error: server_errors,
        l7_rrt: LatencyStats {
            sum: duration_sum_ns / 1_000,
            count: responses,
            max: u32::try_from(duration_max_ns / 1_000).unwrap_or(u32::MAX),
        },
        ..Activity::default()
    }
}
