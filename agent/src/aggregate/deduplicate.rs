//! Makes each request count once per side, client or server, although a side may have several views of it.
//!
//! A side can see a request in packets and in its process. The log has a row for each view, and the metrics
//! count the better one. Packets between two local processes belong to the server's side. Queries choose
//! between the sides.
//!
//! The decision is made per connection: when a process's requests are parsed, its packets do not count.
//! Packets wait a moment for the process's view. If that comes later still, it is the one that does not
//! count.
//!
//! Requests whose client gave up are the exception. The server may work on them for minutes, and only then
//! tell of them. So they count where the end of the connection was seen, and what the server tells later does
//! not.
//!
//! A request that still waits for its response counts in the view that tells it first. A server that hangs
//! may not even have read it.

pub(super) mod held_batches;
pub(super) mod interfaces;

use std::collections::VecDeque;
use std::net::SocketAddr;

use metaflow_protocols::RequestRecord;
use metaflow_schema::enums::ObservationPoint;
use rustc_hash::{FxHashMap, FxHashSet};

use super::metrics::{ApplicationKey, ApplicationValue};
use crate::endpoints::FlowEndpoints;
use held_batches::Row;

/// How long a lesser view waits for a better one. Events of processes are read twice a second.
const WAIT_US: u64 = 800_000;
/// How long the best view of a connection is remembered.
const KEPT_US: u64 = 60_000_000;
const PURGE_EVERY_US: u64 = 5_000_000;
/// How long a request that was given up is remembered, so that the server's view of it does not count.
const GIVEN_UP_KEPT_US: u64 = 600_000_000;
/// Sequence numbers further apart than this may belong to different connections with the same ports.
const SEQUENCE_GAP_MAX: u32 = 1 << 20;
/// Most connections that are remembered, and most requests that wait. Beyond these, a request may count
/// twice.
const CONNECTIONS_MAX: usize = 100_000;
const WAITING_MAX: usize = 100_000;

/// The two ends of a connection, in an order that does not depend on which is the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Connection {
    low: SocketAddr,
    high: SocketAddr,
    ip_protocol: u8,
}

impl Connection {
    pub(super) fn new(ends: &FlowEndpoints) -> Self {
        let client = SocketAddr::new(ends.client_ip, ends.client_port);
        let server = SocketAddr::new(ends.server_ip, ends.server_port);
        Self { low: client.min(server), high: client.max(server), ip_protocol: ends.ip_protocol }
    }
}

/// One side of a connection. It is identified by its address, since views may disagree on which is the
/// client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Side {
    connection: Connection,
    is_low: bool,
}

impl Side {
    fn new(point: ObservationPoint, ends: &FlowEndpoints) -> Self {
        use ObservationPoint::{Client, ClientProcess, Local, Rest, Server, ServerProcess};
        let connection = Connection::new(ends);
        let address = match point {
            // The client may be in a container that is too new to be known as local.
            Client | ClientProcess | Rest => SocketAddr::new(ends.client_ip, ends.client_port),
            Server | ServerProcess | Local => SocketAddr::new(ends.server_ip, ends.server_port),
        };
        Self { connection, is_low: address == connection.low }
    }
}

/// What was seen of a request. Numbers identify it within its connection; 0 if there is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Response,
    /// The request, and its response unless that was not seen.
    Request(u32),
    /// The request, and that its response will not come.
    Failed(u32),
}

impl Part {
    fn number(self) -> u32 {
        match self {
            Self::Response => 0,
            Self::Request(number) | Self::Failed(number) => number,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum View {
    /// A response without its request; another view has both.
    Half,
    Packets,
    Process,
}

impl View {
    fn new(point: ObservationPoint, part: Part) -> Self {
        match point {
            _ if part == Part::Response => Self::Half,
            ObservationPoint::ServerProcess | ObservationPoint::ClientProcess => Self::Process,
            ObservationPoint::Rest
            | ObservationPoint::Client
            | ObservationPoint::Server
            | ObservationPoint::Local => Self::Packets,
        }
    }
}

/// Where a request is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Counts {
    /// In this view, immediately.
    Here,
    /// In this view, unless a better one comes in time.
    Perhaps(Waits),
    /// In a better view that is already known.
    Elsewhere,
}

/// A view that waits for a better one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Waits {
    due: u64,
    side: Side,
    view: View,
    part: Part,
    /// The view's row in the log, if it has one.
    pub(super) row: Option<Row>,
}

/// The key and values that a request adds to an interval.
#[derive(Debug)]
pub(super) struct Count {
    pub second: u32,
    pub key: ApplicationKey,
    pub value: ApplicationValue,
}

/// What became of a view that waited.
#[derive(Debug)]
pub(super) enum Decided {
    Counts(Count),
    /// A better view counts; this one's row is a duplicate.
    Elsewhere(Option<Row>),
}

#[derive(Debug)]
struct Waiting {
    waits: Waits,
    count: Count,
}

/// The best view of one side of a connection.
#[derive(Debug)]
struct Best {
    view: View,
    used: u64,
    /// The latest request that it told.
    number: u32,
    /// The first and last request that counted in packets.
    counted: Option<(u32, u32)>,
    is_server_process: bool,
}

impl Best {
    fn add_counted(&mut self, number: u32) {
        let is_near = |from: u32, to: u32| to.wrapping_sub(from) < SEQUENCE_GAP_MAX;
        self.counted = Some(match self.counted {
            Some(range) if self.has_counted(number) => range,
            Some((first, last)) if is_near(last, number) && is_near(first, number) => (first, number),
            Some((first, last)) if is_near(number, first) && is_near(number, last) => (number, last),
            _ => (number, number),
        });
    }

    fn has_counted(&self, number: u32) -> bool {
        self.counted.is_some_and(|(first, last)| number.wrapping_sub(first) <= last.wrapping_sub(first))
    }
}

#[derive(Debug, Default)]
pub(super) struct Deduplicator {
    best: FxHashMap<Side, Best>,
    /// Requests that were given up and counted, with the time of it.
    given_up: FxHashMap<(Side, u32), u64>,
    waiting: VecDeque<Waiting>,
    /// Requests that were pending at the last full minute, each by connection, sequence number and id, and
    /// that minute.
    pending: FxHashSet<(Side, u32, u64)>,
    pending_at: u64,
    purged: u64,
    /// Whether requests are seen in processes. If not, nothing needs to wait.
    sees_processes: bool,
}

impl Deduplicator {
    pub(super) fn new(sees_processes: bool) -> Self {
        Self { sees_processes, ..Self::default() }
    }

    /// Decides whether a view counts, and remembers it.
    pub(super) fn look(
        &mut self,
        point: ObservationPoint,
        ends: &FlowEndpoints,
        now: u64,
        part: Part,
    ) -> Counts {
        if !self.sees_processes {
            return Counts::Here;
        }
        let view = View::new(point, part);
        let side = Side::new(point, ends);
        if !self.given_up.is_empty() && self.given_up.contains_key(&(side, part.number())) {
            return Counts::Elsewhere;
        }
        let (remembered, is_server_process) = (self.best.len(), point == ObservationPoint::ServerProcess);
        match self.best.get_mut(&side) {
            Some(best) => {
                if view > View::Half {
                    best.used = now;
                    best.is_server_process |= is_server_process;
                }
                if view == View::Process && best.has_counted(part.number()) {
                    return Counts::Elsewhere;
                }
                // Forget the range before the sequence numbers wrap around to it.
                let is_old = 2 * SEQUENCE_GAP_MAX..u32::MAX / 2;
                best.counted.take_if(|(first, _)| is_old.contains(&part.number().wrapping_sub(*first)));
                if best.view <= view {
                    // Multiplexed requests end in any order.
                    if best.view < view || best.number.wrapping_sub(part.number()) >= SEQUENCE_GAP_MAX {
                        (best.view, best.number) = (view, part.number());
                    }
                } else if !matches!(part, Part::Failed(1..)) {
                    return Counts::Elsewhere;
                }
            }
            None if view > View::Half && remembered < CONNECTIONS_MAX => {
                self.best.insert(
                    side,
                    Best { view, used: now, number: part.number(), counted: None, is_server_process },
                );
            }
            None => {}
        }
        if view == View::Process || self.waiting.len() >= WAITING_MAX {
            return Counts::Here;
        }
        Counts::Perhaps(Waits { due: now.saturating_add(WAIT_US), side, view, part, row: None })
    }

    /// Whether this request waits for its response, and no other view has told so.
    pub(super) fn is_first_pending(
        &mut self,
        point: ObservationPoint,
        ends: &FlowEndpoints,
        session: &RequestRecord,
        now: u64,
    ) -> bool {
        if let Some(time) = self.given_up.get_mut(&(Side::new(point, ends), session.sequence())) {
            // The client is gone. The server may tell of the request as long as it hangs.
            *time = now;
            return false;
        }
        if std::mem::replace(&mut self.pending_at, session.end_time) != session.end_time {
            self.pending = FxHashSet::default();
        }
        let request = (Side::new(point, ends), session.sequence(), session.request_id);
        !self.pending.contains(&request)
            && (self.pending.len() >= WAITING_MAX || self.pending.insert(request))
    }

    /// Whether no better view of this connection is known.
    pub(super) fn is_best(&self, point: ObservationPoint, ends: &FlowEndpoints) -> bool {
        let best = self.best.get(&Side::new(point, ends));
        best.is_none_or(|best| best.view <= View::new(point, Part::Request(0)))
    }

    /// Keeps a count until its waiting time is over.
    pub(super) fn wait(&mut self, waits: Waits, count: Count) {
        self.waiting.push_back(Waiting { waits, count });
    }

    /// Decides on views that have waited long enough: those that are still the best of their connection
    /// count.
    pub(super) fn due(&mut self, now: u64, mut each: impl FnMut(Decided)) {
        while let Some(Waiting { waits, count }) =
            self.waiting.pop_front_if(|waiting| waiting.waits.due <= now)
        {
            let Waits { side, view, part, row, .. } = waits;
            // Packets between local processes may have the client and server reversed.
            let other = Side { is_low: !side.is_low, ..side };
            let is_reversed = count.key.row_ends.point == ObservationPoint::Local
                && self.best.get(&other).is_some_and(|best| best.is_server_process);
            let counts = !is_reversed
                && self.best.get(&side).is_none_or(|best| match part {
                    // The better view has not told this request or a later one.
                    Part::Failed(number) if best.view > view => {
                        best.number.wrapping_sub(number).cast_signed() < 0
                    }
                    _ => best.view <= view,
                });
            if let Part::Request(number @ 1..) = part
                && let Some(best) = self.best.get_mut(&side).filter(|_| counts)
            {
                best.add_counted(number);
            }
            if let Part::Failed(number @ 1..) = part
                && counts
                && self.given_up.len() < WAITING_MAX
            {
                self.given_up.insert((side, number), now);
            }
            each(if counts { Decided::Counts(count) } else { Decided::Elsewhere(row) });
        }
        if now >= self.purged.saturating_add(PURGE_EVERY_US) {
            self.purged = now;
            self.best.retain(|_, best| now.saturating_sub(best.used) < KEPT_US);
            self.given_up.retain(|_, time| now.saturating_sub(*time) < GIVEN_UP_KEPT_US);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use metaflow_schema::enums::L7Protocol;

    use super::*;
    use crate::aggregate::row_peers::RowPeers;

    fn ends(client: &str, server: &str) -> FlowEndpoints {
        let [client, server]: [SocketAddr; 2] = [client, server].map(|end| end.parse().unwrap());
        FlowEndpoints {
            client_ip: client.ip(),
            server_ip: server.ip(),
            client_port: client.port(),
            server_port: server.port(),
            ip_protocol: 6,
        }
    }

    fn count(point: ObservationPoint, ends: &FlowEndpoints) -> Count {
        let row_ends = RowPeers {
            client_ip: ends.client_ip,
            server_ip: ends.server_ip,
            server_port: ends.server_port,
            client_pid: 0,
            server_pid: 0,
            ip_protocol: ends.ip_protocol,
            point,
            interface_index: 0,
            links: Default::default(),
        };
        let (domain, endpoint) = (Arc::default(), Arc::default());
        let key = ApplicationKey { row_ends, protocol: L7Protocol::Http1, domain, endpoint };
        let mut value = ApplicationValue::default();
        value.request = 1;
        Count { second: 1, key, value }
    }

    fn counts(decided: Decided) -> Option<Count> {
        match decided {
            Decided::Counts(count) => Some(count),
            Decided::Elsewhere(_) => None,
        }
    }

    /// Enters a view of a whole request; returns true when it counts immediately.
    fn admit(once: &mut Deduplicator, point: ObservationPoint, ends: &FlowEndpoints, now: u64) -> bool {
        admit_part(once, point, ends, now, Part::Request(7))
    }

    fn admit_part(
        once: &mut Deduplicator,
        point: ObservationPoint,
        ends: &FlowEndpoints,
        now: u64,
        part: Part,
    ) -> bool {
        match once.look(point, ends, now, part) {
            Counts::Here => true,
            Counts::Perhaps(waits) => {
                once.wait(waits, count(point, ends));
                false
            }
            Counts::Elsewhere => false,
        }
    }

    #[test]
    fn a_process_that_was_seen_only_to_answer_leaves_the_count_to_those_who_saw_both() {
        let ends = ends("127.0.0.1:40000", "127.0.0.1:53");
        let mut once = Deduplicator::new(true);
        let Counts::Perhaps(half) = once.look(ObservationPoint::ServerProcess, &ends, 0, Part::Response)
        else {
            panic!()
        };
        once.wait(half, count(ObservationPoint::ServerProcess, &ends));
        assert!(!admit(&mut once, ObservationPoint::Local, &ends, 0));
        let mut counted = Vec::new();
        once.due(WAIT_US, |decided| counted.extend(counts(decided).map(|count| count.key.row_ends.point)));
        assert_eq!(counted, [ObservationPoint::Local]);
    }

    /// Enters views of one request, 50 ms apart, and returns the points at which it is counted.
    fn counted(views: &[ObservationPoint]) -> Vec<ObservationPoint> {
        let ends = ends("127.0.0.1:40000", "127.0.0.1:80");
        let mut once = Deduplicator::new(true);
        let mut counted = Vec::new();
        let mut now = 1_000_000;
        for point in views {
            now += 50_000;
            counted.extend(admit(&mut once, *point, &ends, now).then_some(*point));
            once.due(now, |decided| counted.extend(counts(decided).map(|count| count.key.row_ends.point)));
        }
        once.due(now + WAIT_US, |decided| {
            counted.extend(counts(decided).map(|count| count.key.row_ends.point))
        });
        assert!(once.is_empty());
        counted
    }

    #[test]
    fn a_request_counts_once_per_side_whichever_view_comes_first() {
        use ObservationPoint::{Client, ClientProcess, Local, Server, ServerProcess};
        let check = |views: &[ObservationPoint], expected: &[ObservationPoint]| {
            assert_eq!(counted(views), expected, "{views:?}");
        };
        check(&[Local, ServerProcess, ClientProcess], &[ServerProcess, ClientProcess]);
        check(&[ServerProcess, ClientProcess, Local], &[ServerProcess, ClientProcess]);
        check(&[ClientProcess, Local], &[ClientProcess, Local]);
        check(&[Client, ClientProcess], &[ClientProcess]);
        check(&[ClientProcess, Client], &[ClientProcess]);
        check(&[Server, ServerProcess], &[ServerProcess]);
        check(&[Local], &[Local]);
    }

    #[test]
    fn a_process_view_that_comes_after_the_packets_counted_does_not_count_again() {
        use ObservationPoint::{Local, ServerProcess};
        use Part::Request;
        let packets = [(1, Local, Request(100)), (1, Local, Request(200))];
        let process = [100, 200, 300].map(|number| (5, ServerProcess, Request(number)));
        assert_eq!(points(&[&packets[..], &process].concat()), [Local, Local, ServerProcess]);
    }

    /// Enters what each view saw of requests on one connection, and returns where each counts.
    fn points(seen: &[(u64, ObservationPoint, Part)]) -> Vec<ObservationPoint> {
        let ends = ends("127.0.0.1:40000", "127.0.0.1:80");
        let mut once = Deduplicator::new(true);
        let mut counted = Vec::new();
        for (second, point, part) in seen {
            let now = second * 1_000_000;
            once.due(now, |decided| {
                counted.extend(counts(decided).map(|count| count.key.row_ends.point));
            });
            counted.extend(admit_part(&mut once, *point, &ends, now, *part).then_some(*point));
        }
        once.due(u64::MAX, |decided| {
            counted.extend(counts(decided).map(|count| count.key.row_ends.point));
        });
        counted
    }

    #[test]
    fn a_request_that_the_client_gave_up_counts_at_once_and_not_again_when_the_server_is_done() {
        use ObservationPoint::{ClientProcess, Local, ServerProcess};
        use Part::{Failed, Request};
        // Also where the server has told all requests so far.
        for before in [&[][..], &[(1, ServerProcess, Request(100))]] {
            let seen =
                [(3, ClientProcess, Failed(300)), (8, Local, Failed(300)), (60, ServerProcess, Request(300))];
            let mut expected = vec![ClientProcess, Local];
            if !before.is_empty() {
                expected.insert(0, ServerProcess);
            }
            assert_eq!(points(&[before, &seen].concat()), expected);
        }
        // The server noticed it, too.
        let seen = [(3, Local, Failed(300)), (3, ServerProcess, Failed(300))];
        assert_eq!(points(&seen), [ServerProcess]);
        assert_eq!(points(&[seen[1], seen[0]]), [ServerProcess]);
    }

    #[test]
    fn multiplexed_requests_that_time_out_in_any_order_count_once() {
        use ObservationPoint::{Local, ServerProcess};
        let of = |point| [300, 100, 200].map(|number| (3, point, Part::Failed(number)));
        assert_eq!(points(&[of(Local), of(ServerProcess)].concat()), [ServerProcess; 3]);
        assert_eq!(points(&[of(ServerProcess), of(Local)].concat()), [ServerProcess; 3]);
    }

    #[test]
    fn connections_are_kept_apart_and_known_from_either_end() {
        let mut once = Deduplicator::new(true);
        let mut other_way = ends("127.0.0.1:80", "127.0.0.1:40000");
        let served = ObservationPoint::ServerProcess;
        assert!(admit(&mut once, served, &ends("127.0.0.1:40000", "127.0.0.1:80"), 0));
        let mut counted = Vec::new();
        for port in [40_000, 40_001] {
            other_way.server_port = port;
            assert!(!admit(&mut once, ObservationPoint::Local, &other_way, 0));
        }
        once.due(WAIT_US, |decided| {
            counted.extend(counts(decided).map(|count| count.key.row_ends.server_port))
        });
        assert_eq!(counted, [40_001]);
    }

    #[test]
    fn without_views_of_processes_nothing_waits() {
        let ends = ends("10.0.0.1:40000", "10.0.0.2:80");
        let mut once = Deduplicator::new(false);
        assert!(admit(&mut once, ObservationPoint::Server, &ends, 0));
        assert!(once.is_empty());
    }
}
