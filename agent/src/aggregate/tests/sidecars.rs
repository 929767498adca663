//! Tests of which hops through sidecar proxies count.

use std::net::SocketAddr;

use ObservationPoint::{ClientProcess, ServerProcess};

use super::*;
use crate::host::inventory::Host;
use crate::host::lookup::SidecarPods;

/// The sidecars of the pods 10.0.0.1 and 10.0.0.2.
const PROXIES: [u32; 2] = [11, 12];
const APPLICATION: u32 = 7;

/// An observer, the client's and the server's PID, and their addresses.
type Observation = (ObservationPoint, [u32; 2], [&'static str; 2]);

const WIRE: [&str; 2] = ["10.0.0.1:40002", "10.0.0.2:80"];
const FIRST: [Observation; 2] = [
    (ClientProcess, [APPLICATION, 0], ["10.0.0.1:40001", "10.96.0.9:81"]),
    (ServerProcess, [0, PROXIES[0]], ["10.0.0.1:40001", "127.0.0.1:15001"]),
];
const SECOND: [Observation; 2] = [
    (ClientProcess, [PROXIES[0], 0], WIRE),
    (ServerProcess, [0, PROXIES[1]], ["10.0.0.1:40002", "10.0.0.2:15006"]),
];
const THIRD: [Observation; 2] = [
    (ClientProcess, [PROXIES[1], APPLICATION], ["127.0.0.6:40003", "10.0.0.2:80"]),
    (ServerProcess, [PROXIES[1], APPLICATION], ["127.0.0.6:40003", "10.0.0.2:80"]),
];

fn between(addresses: [&str; 2]) -> FlowInfo {
    let [client, server] = addresses.map(|it| it.parse::<SocketAddr>().unwrap());
    let mut info = flow(client.port().into(), 0, server.port());
    let endpoints = &mut info.endpoints;
    (endpoints.client_ip, endpoints.client_port, endpoints.server_ip) =
        (client.ip(), client.port(), server.ip());
    info
}

fn host() -> Host {
    let addresses = [[10, 0, 0, 1].into(), [10, 0, 0, 2].into()];
    Host::default().with_container_addresses(addresses).with_sidecar_pods(SidecarPods {
        by_proxy_pid: PROXIES.into_iter().zip(1..).collect(),
        by_address: addresses.into_iter().zip(1..).collect(),
    })
}

/// Observes one request, 300 ms apart in this order, and then the packets of one connection. Returns its
/// metric rows as `point port hop`.
fn counted(observations: &[Observation], packets: [&str; 2], protocol: L7Protocol) -> Vec<String> {
    let [timely, held] =
        [false, true].map(|is_held| counted_with(observations, packets, protocol, is_held, None));
    assert_eq!(timely, held, "the flow's report has waited for its process");
    timely
}

/// Like [`counted`]. If `is_held`, the packets' report is accepted only after the requests. `later` replaces
/// the host while requests are still held.
fn counted_with(
    observations: &[Observation],
    packets: [&str; 2],
    protocol: L7Protocol,
    is_held: bool,
    later: Option<&Host>,
) -> Vec<String> {
    let host = host();
    let mut emitter = Emitter::new(Config { sees_processes: true, ..Config::default() });
    let mut now = BEGIN;
    for (point, [client_pid, server_pid], addresses) in observations.iter().copied() {
        let record = request_record(BEGIN + 10, "/", ResponseStatus::Normal, Some(5));
        let call =
            ProcessRequest { client_pid, server_pid, ..call_of(between(addresses), point, record, None) };
        now += 300_000;
        emitter.accept(&mut Input { calls: vec![call], ..Input::default() }, now, &host);
    }
    let second = FlowReport { l7_protocol: protocol, ..report(between(packets), 0, 100, CloseType::Finish) };
    let mut input = Input { seconds: vec![second], ..Input::default() };
    if is_held {
        emitter.preview(&input, &host);
        emitter.release_held(now, &host);
    }
    emitter.accept(&mut input, now, &host);
    emitter.release_held(now, later.unwrap_or(&host));
    emitter.finish(now);
    let chunks = emitter.take();
    assert_eq!(of_table(&chunks, &L7_FLOW_LOG).rows as usize, observations.len(), "every hop is logged");
    let metrics = of_table(&chunks, &APPLICATION_MAP_1S);
    let describe = |row: usize| {
        let cell = |name| column(metrics, name).get(row).copied().unwrap_or(0);
        let point = ObservationPoint::from_number(cell("observation_point") as u8).unwrap();
        let hop = SidecarHop::from_number(cell("sidecar_hop") as u8).unwrap();
        format!("{} {} {}", point.name(), cell("server_port"), hop.name())
    };
    let mut rows: Vec<String> = (0..metrics.rows as usize).map(describe).collect();
    rows.sort();
    rows
}

#[test]
fn only_the_hop_between_the_pods_counts_in_any_order() {
    let mut all = [FIRST, SECOND, THIRD].concat();
    for _ in 0..2 * all.len() {
        for protocol in [L7Protocol::Http1, L7Protocol::Tls] {
            assert_eq!(counted(&all, WIRE, protocol), ["c-p 80 none", "s-p 80 none"], "{all:?}");
        }
        all.rotate_left(1);
        all.swap(0, 3);
    }
}

#[test]
fn the_applications_hops_replace_an_unreadable_one() {
    assert_eq!(
        counted(&[FIRST, THIRD].concat(), WIRE, L7Protocol::Tls),
        ["c-p 81 outbound", "s-p 80 inbound"]
    );
}

#[test]
fn a_request_that_bypasses_the_sidecars_is_ordinary() {
    let direct = [(ClientProcess, [APPLICATION, 0], WIRE), (ServerProcess, [0, APPLICATION], WIRE)];
    assert_eq!(counted(&direct, WIRE, L7Protocol::Http1), ["c-p 80 none", "s-p 80 none"]);
}

#[test]
fn held_requests_count_although_their_pods_have_ended() {
    let other_pod = SidecarPods { by_proxy_pid: [(99, 9)].into_iter().collect(), ..SidecarPods::default() };
    for remaining in [SidecarPods::default(), other_pod] {
        let later = Host::default().with_sidecar_pods(remaining);
        let rows = counted_with(&[FIRST, THIRD].concat(), WIRE, L7Protocol::Tls, false, Some(&later));
        assert_eq!(rows, ["c-p 81 outbound", "s-p 80 inbound"]);
    }
}

#[test]
fn a_rewritten_request_replaces_one_that_encloses_it() {
    let call = |(point, [client_pid, server_pid], addresses): Observation, name: &str, end, duration| {
        let mut record =
            request_record(BEGIN + end, &format!("/{name}"), ResponseStatus::Normal, Some(duration));
        record.texts.set(Text::RequestDomain, name);
        ProcessRequest { client_pid, server_pid, ..call_of(between(addresses), point, record, None) }
    };
    let sent = |name, end, duration| call(FIRST[0], name, end, duration);
    let forwarded = |name| call(SECOND[0], name, 80, 60);
    for (calls, expected) in [
        (vec![forwarded("v2"), sent("cart", 90, 80)], 1),
        // The sidecar's side of the other request is unreadable.
        (vec![forwarded("v2"), sent("cart", 90, 80), sent("stock", 99, 99)], 2),
        (vec![forwarded("cart"), sent("stock", 99, 99), sent("cart", 90, 80)], 2),
        (vec![forwarded("v2"), sent("cart", 70, 60)], 2),
    ] {
        let mut emitter = Emitter::new(Config { sees_processes: true, ..Config::default() });
        emitter.accept(&mut Input { calls, ..Input::default() }, BEGIN, &host());
        emitter.release_held(BEGIN, &host());
        emitter.finish(BEGIN);
        assert_eq!(totals(&emitter.take())["application_map.1s"].1, expected);
    }
}
