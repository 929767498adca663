//! The fleet's requests. Those of a second are a function of that second, so packets, spans and the ledger
//! need not share any state.
//!
//! A link is a client pod and a server pod. Agents observe both sides, except that some services have no
//! agent, 2.5 % of the edges come from the internet, and one agent misses three minutes.

pub(super) mod messages;
pub(super) mod packets;

use std::{net::Ipv4Addr, ops::Range};

use metaflow_schema::enums::L7Protocol;
use metaflow_testkit::Random;

use super::size::{CLIENTS_PER_SERVICE, Size, has_agent, listener, pod_address};

pub(super) const SECOND_US: u64 = 1_000_000;
/// How long a packet takes from one host to another.
pub(super) const WIRE_US: u64 = 100;
/// No request starts this soon in a second, or ends this late. So its handshake is in its first second, and
/// both sides count it in the same one.
const MARGIN_US: u64 = 1_000;
/// The popularity of a service's endpoints, by Zipf's law.
const ENDPOINT_WEIGHTS: [u64; 10] = [2_520, 1_260, 840, 630, 504, 420, 360, 315, 280, 252];
/// The host whose agent has a gap, and the gap's seconds since the first request.
const GAP: (u32, Range<u32>) = (3, 300..480);
/// One request in this many is traced.
pub(super) const TRACE_INTERVAL: u32 = 10;
const REQUESTS_PER_TRACE: u32 = 5;

/// All requests of a fleet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Traffic {
    pub(super) size: Size,
    /// The Unix second of the first request, which starts a minute.
    pub(super) first_second: u32,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    /// Random.
    pub(super) id: u64,
    pub(super) link: Link,
    /// The server's service.
    pub(super) service: u32,
    /// Its position among the service's endpoints.
    pub(super) endpoint: usize,
    pub(super) outcome: Outcome,
    /// When the client sends it, and when the server responds, which is less than a second later.
    pub(super) start_us: u64,
    pub(super) end_us: u64,
    pub(super) trace_id: Option<u128>,
    /// The hosts that capture it on the client's and on the server's side. There is at least one.
    pub(super) observers: [Option<u32>; 2],
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Link {
    /// `None` on the internet.
    pub(super) client_pod: Option<u32>,
    pub(super) client_address: Ipv4Addr,
    pub(super) server_pod: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Success,
    ClientError,
    ServerError,
}

impl Traffic {
    /// The requests that start in a Unix second, in that order.
    pub(super) fn requests(self, second: u32) -> impl Iterator<Item = Request> {
        let mut random = Random::new(hash(second.into()));
        (0..self.size.requests_per_second).map(move |position| self.request(second, position, &mut random))
    }

    /// The time that agents catch up on when the fleet starts.
    pub(super) fn backlog(self) -> Range<u32> {
        self.first_second..self.first_second + self.size.minutes * 60
    }

    fn request(self, second: u32, position: u32, random: &mut Random) -> Request {
        let (link, observers) = loop {
            let link = link(self.size, random.below(self.size.links().into()) as u32);
            let observers = self.observers(link, second);
            if observers != [None, None] {
                break (link, observers);
            }
        };
        let service = self.size.service_of(link.server_pod);
        // Agents hide a failed lookup if the client's next one succeeds.
        let is_lookup = listener(service).0 == L7Protocol::Dns;
        let outcome = match random.below(1_000) {
            0..2 if !is_lookup => Outcome::ServerError,
            2..12 if !is_lookup => Outcome::ClientError,
            _ => Outcome::Success,
        };
        let spread = SECOND_US - MARGIN_US;
        let offset =
            (u64::from(position) * spread + random.below(spread)) / u64::from(self.size.requests_per_second);
        let start_us = u64::from(second) * SECOND_US + MARGIN_US + offset;
        let end_us = start_us + WIRE_US + latency_us(service, random);
        let end_us = if end_us % SECOND_US < spread { end_us } else { end_us + MARGIN_US };
        let is_traced = position.is_multiple_of(TRACE_INTERVAL) && link.client_pod.is_some() && !is_lookup;
        let trace = u64::from(second) << 32 | u64::from(position / TRACE_INTERVAL / REQUESTS_PER_TRACE);
        let trace_id = is_traced.then(|| u128::from(hash(trace)) << 64 | u128::from(hash(!trace)));
        let (id, endpoint) = (random.next_u64(), endpoint(random));
        Request { id, link, service, endpoint, outcome, start_us, end_us, trace_id, observers }
    }

    /// A request is captured whole or not at all, by the second in which it starts.
    fn observers(self, link: Link, second: u32) -> [Option<u32>; 2] {
        let (gap_host, gap) = GAP;
        let is_in_gap = gap.contains(&(second - self.first_second));
        let observer = |pod: u32| {
            let host = self.size.host_of(pod);
            (has_agent(self.size.service_of(pod)) && !(is_in_gap && host == gap_host)).then_some(host)
        };
        let server = observer(link.server_pod);
        [link.client_pod.and_then(observer).filter(|client| Some(*client) != server), server]
    }
}

impl Request {
    /// The ID of the client's span, which the request's trace header has.
    pub(super) fn span_id(&self) -> u64 {
        self.id | 1
    }

    /// The pod that reports the message of this request as consumed. Producers also consume their topics.
    pub(super) fn consumer_pod(&self) -> Option<u32> {
        let is_consumed = self.trace_id.is_some() && listener(self.service).0 == L7Protocol::Kafka;
        self.link.client_pod.filter(|_| is_consumed)
    }
}

pub(super) fn hash(number: u64) -> u64 {
    Random::new(number).next_u64()
}

fn link(size: Size, number: u32) -> Link {
    let Size { services, pods_per_service, .. } = size;
    let edge = number / pods_per_service;
    let server = 1 + edge / CLIENTS_PER_SERVICE;
    let mut client = 1 + (hash(edge.into()) % u64::from(services)) as u32;
    while client == server || !has_agent(client) {
        client = 1 + client % services;
    }
    let pod =
        |service: u32, position: u32| (service - 1) * pods_per_service + 1 + position % pods_per_service;
    let client_pod = (edge % 40 != 23).then(|| pod(client, number + edge));
    let on_internet = Ipv4Addr::new(203, 0, 113, 1 + (number % 250) as u8);
    Link {
        client_pod,
        client_address: client_pod.map_or(on_internet, pod_address),
        server_pod: pod(server, number),
    }
}

fn endpoint(random: &mut Random) -> usize {
    let mut rest = random.below(ENDPOINT_WEIGHTS.iter().sum());
    let mut position = 0;
    while rest >= ENDPOINT_WEIGHTS[position] {
        rest -= ENDPOINT_WEIGHTS[position];
        position += 1;
    }
    position
}

/// The services' usual latencies range from 0.4 to 5 ms. One request in 50 takes 20 times as long.
fn latency_us(service: u32, random: &mut Random) -> u64 {
    let usual = 400.0 * (f64::from(service % 12) / 3.0).exp2();
    let exponential = -(random.between(1, 1_000) as f64 / 1_001.0).ln();
    let tail = if random.percent(2) { 20.0 } else { 1.0 };
    (usual * (0.5 + exponential) * tail) as u64
}
