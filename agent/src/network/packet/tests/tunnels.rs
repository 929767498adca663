//! Tests decapsulation with malformed and unusual frames.

use super::*;

fn vxlan(id: u8, inner: &[u8]) -> Vec<u8> {
    let mut udp = udp_bytes(&[&[8, 0, 0, 0, 0, 0, id, 0], &ethernet(&[], 0x0800, inner)[..]].concat());
    udp[2..4].copy_from_slice(&4_789_u16.to_be_bytes());
    udp
}

fn request() -> Vec<u8> {
    ipv4(6, 0, &tcp_bytes(flags::ACK, &[], &[b'a'; 100]))
}

#[test]
fn what_is_no_valid_tunnel_stays_the_outer_packet() {
    // No VNI flag, ARP, no IP version, and an inner length beyond the outer packet.
    for (at, value) in [(8, 0), (29, 6), (30, 0), (32, 0xff)] {
        let mut udp = vxlan(7, &request());
        udp[at] = value;
        let data = ipv4(17, 0, &udp);
        let packet = decode(&frame(LinkType::Raw, &data)).unwrap();
        assert_eq!((packet.tunnel, packet.transport.ports().1), (None, 4_789), "{at}");
        assert_eq!(packet.wire_length as usize, data.len());
    }
}

#[test]
fn nesting_is_bounded() {
    let nested = |depth| (1..=depth).fold(request(), |inner, id| ipv4(17, 0, &vxlan(id, &inner)));
    for (depth, inner_id, port) in [(1, 1, 80), (3, 1, 80), (200, 198, 4_789)] {
        let data = nested(depth);
        let packet = decode(&frame(LinkType::Raw, &data)).unwrap();
        let tunnel = packet.tunnel.unwrap();
        assert_eq!((tunnel.id, tunnel.inner_id, packet.transport.ports().1), (depth.into(), inner_id, port));
    }
}

#[test]
fn a_fragmented_or_truncated_tunnel_packet_counts_in_full_and_once() {
    let udp = vxlan(7, &request());
    let (whole, [first, second]) = (ipv4(17, 0, &udp), parts(1, 17, &udp, 80));
    let mut fragments = Fragments::default();
    for data in [&first[..], &whole[..100]] {
        let packet = fragments.decode(&frame(LinkType::Raw, data)).unwrap();
        assert_eq!((packet.payload.len(), packet.payload_length), (10, 100));
        assert_eq!(packet.wire_length as usize, whole.len());
    }
    assert_eq!(fragments.decode(&frame(LinkType::Raw, &second)).err(), Some(Skip::LaterFragment));
}

#[test]
fn a_tunneled_fragment_does_not_displace_one_of_the_host() {
    let [first, second] = parts(1, 17, &udp_bytes(&[0; 40]), 16);
    let mut forged = first.clone();
    forged[23] = 54;
    let mut fragments = Fragments::default();
    let ports = [first, ipv4(4, 0, &forged), second]
        .map(|data| fragments.decode(&frame(LinkType::Raw, &data)).unwrap().transport.ports().1);
    assert_eq!(ports, [53, 54, 53]);
}
