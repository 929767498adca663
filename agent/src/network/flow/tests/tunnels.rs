//! Tests how tunnels affect the assignment of packets to flows.

use metaflow_schema::enums::TunnelType;

use super::*;

/// Puts a packet in a tunnel, whose ID may differ by direction.
fn tunneled(packet: Packet<'static>, [up, down]: [u32; 2]) -> Packet<'static> {
    let (source, destination) = ([192, 0, 2, 1].into(), [192, 0, 2, 2].into());
    let tunnel = |id| Tunnel { kind: TunnelType::Vxlan, id, inner_id: id, source, destination };
    let tunnel = if packet.source == CLIENT { tunnel(up) } else { tunnel(down).reversed() };
    Packet { tunnel: Some(tunnel), ..packet }
}

#[test]
fn each_direction_may_have_its_own_id() {
    let packets: Vec<_> = handshake().into_iter().map(|packet| tunneled(packet, [7, 8])).collect();
    let log = single(&packets);
    assert_eq!(
        (log.info.tunnel, log.activity.tx.packets, log.activity.rx.packets),
        (packets[0].tunnel, 2, 1)
    );
}

#[test]
fn equal_addresses_in_two_tunnels_are_two_flows() {
    let both = |packet: Packet<'static>| {
        let ids = if packet.source == CLIENT { [7, 8] } else { [8, 7] };
        ids.map(|id| tunneled(packet, [id; 2]))
    };
    let logs = run(&handshake().into_iter().flat_map(both).collect::<Vec<_>>()).logs;
    let summary =
        |log: &FlowReport| (log.info.tunnel.unwrap().id, log.activity.tx.packets, log.activity.rtt.sum);
    assert_eq!(logs.iter().map(summary).collect::<Vec<_>>(), [(7, 2, 500), (8, 2, 500)]);
}

#[test]
fn a_forged_reset_leaves_the_hosts_flow_alone() {
    let mut packets = handshake();
    let expected = single(&packets);
    packets.insert(2, tunneled(down(400, RST | ACK, 501, 101, 0), [0; 2]));
    assert_eq!(run(&packets).logs[0], expected);
}
