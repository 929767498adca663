//! Tests how VLAN tags affect the assignment of packets to flows.

use super::*;

fn tagged(mut packet: Packet<'static>, vlan: u16) -> Packet<'static> {
    packet.vlan = vlan;
    packet
}

#[test]
fn a_tag_in_one_direction_makes_no_second_flow() {
    for tags in [[7, 0], [0, 7]] {
        let packets: Vec<_> = handshake()
            .into_iter()
            .map(|packet| {
                let is_up = packet.source == CLIENT;
                tagged(packet, tags[usize::from(is_up)])
            })
            .collect();
        let log = single(&packets);
        assert_eq!((log.info.vlan, log.activity.tx.packets, log.activity.rx.packets), (7, 2, 1), "{tags:?}");
    }
}

#[test]
fn equal_addresses_in_two_vlans_are_two_flows() {
    // As seen on a port that receives packets both before and after routing.
    let packets: Vec<_> = handshake()
        .into_iter()
        .flat_map(|packet| {
            let way = if packet.source == CLIENT { [7, 8] } else { [8, 7] };
            way.map(|vlan| tagged(packet, vlan))
        })
        .collect();
    let mut flows: Vec<_> = run(&packets)
        .logs
        .iter()
        .map(|log| (log.info.vlan, log.activity.tx.packets, log.activity.rx.packets))
        .collect();
    flows.sort_unstable();
    assert_eq!(flows, [(7, 2, 1), (8, 2, 1)]);
}
