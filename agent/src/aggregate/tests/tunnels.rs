//! Tests which tunneled traffic counts.

use metaflow_schema::enums::TunnelType;

use super::*;
use crate::config::CountTunnels;
use crate::host::inventory::Host;
use crate::network::packet::Tunnel;

const OWN: [u8; 4] = [192, 0, 2, 1];
const OTHER: [u8; 4] = [192, 0, 2, 2];

/// An interface, and a tunnel's ID and destination.
type Capture = (u32, Option<(u32, [u8; 4])>);

/// Observes one request to a local server in each flow. Returns the tunnel ID and observation point of those
/// that count.
fn counted(count_tunnels: CountTunnels, flows: &[Capture]) -> Vec<(u64, u64)> {
    let host = Host::new([OWN.into(), [10, 0, 1, 1].into()], []);
    let mut emitter = Emitter::new(Config { count_tunnels, sees_processes: true, ..Config::default() });
    for (flow_id, &(interface_index, tunnel)) in (1..).zip(flows) {
        let (kind, source) = (TunnelType::Vxlan, [192, 0, 2, 9].into());
        let tunnel = tunnel.map(|(id, to)| Tunnel { kind, id, inner_id: id, source, destination: to.into() });
        let info = FlowInfo { interface_index, tunnel, ..flow(flow_id, 1, 80) };
        let mut input = Input {
            records: vec![(info, request_record(BEGIN, "/", ResponseStatus::Normal, Some(1)))],
            seconds: vec![report(info, 0, 100, CloseType::Finish)],
            ..Input::default()
        };
        emitter.accept(&mut input, BEGIN, &host);
    }
    emitter.finish(BEGIN);
    let chunks = emitter.take();
    let cell = |chunk, name, row: usize| column(chunk, name).get(row).copied().unwrap_or(0);
    let log = of_table(&chunks, &L7_FLOW_LOG);
    let rows = (0..flows.len()).filter(|row| cell(log, "duplicate", *row) == 0);
    let rows: Vec<_> =
        rows.map(|row| (cell(log, "tunnel_id", row), cell(log, "observation_point", row))).collect();
    let (totals, count) = (totals(&chunks), rows.len() as u64);
    let sums = ["application_map.1s", "network_map.1s"]
        .map(|table| totals.get(table).map_or((0, 0), |it| (it.0, it.1)));
    assert_eq!(sums, [(count, count), (count, 100 * count)], "the metrics agree with the log");
    rows
}

#[test]
fn the_hosts_tunnels_count_after_decapsulation() {
    let server = ObservationPoint::Server as u64;
    let (copy, plain) = ((2, Some((7, OWN))), (3, None));
    assert_eq!(counted(CountTunnels::Transit, &[copy, plain]), [(0, server)]);
    assert_eq!(counted(CountTunnels::Transit, &[plain, copy]), [(0, server)]);
    assert_eq!(counted(CountTunnels::Transit, &[copy]), [], "the host discarded it");
    assert_eq!(counted(CountTunnels::All, &[copy]), [(7, server)]);
}

#[test]
fn a_gateway_counts_each_tunnel_once_and_apart_from_its_own_traffic() {
    let [rest, server] = [ObservationPoint::Rest, ObservationPoint::Server].map(|point| point as u64);
    let flows = [(2, Some((7, OTHER))), (3, Some((7, OTHER))), (3, Some((8, OTHER))), (3, None)];
    assert_eq!(counted(CountTunnels::Transit, &flows), [(7, rest), (8, rest), (0, server)]);
    assert_eq!(counted(CountTunnels::None, &flows), [(0, server)]);
}
