//! Failed connection attempts, and handshakes captured out of order.

use super::*;

/// Asserts the close type of packets that form one flow.
fn assert_close_type(packets: &[Packet<'_>], expected: CloseType) {
    assert_eq!(single(packets).close_type, expected, "{packets:#?}");
}

#[test]
fn reply_for_earlier_connection_indicates_port_reuse() {
    // The server acknowledges the earlier connection's data, and the client resets it.
    let refused = [up(0, SYN, 100, 0, 0), down(300, ACK, 500, 90_000_777, 0), up(400, RST, 90_000_777, 0, 0)];
    assert_close_type(&refused[..2], CloseType::ClientPortReuse);
    assert_close_type(&refused, CloseType::ClientPortReuse);
    assert_close_type(&[up(0, SYN, 100, 0, 0), down(300, RST, 90_000_777, 0, 0)], CloseType::ClientPortReuse);
    // The earlier connection ended just beyond the new sequence number. Only data in the SYN explains that.
    let near = down(300, RST | ACK, 0, 601, 0);
    assert_close_type(&[up(0, SYN, 100, 0, 0), near], CloseType::ClientPortReuse);
    assert_close_type(&[up(0, SYN, 100, 0, 500), near], CloseType::ServerReset);
    // This RST acknowledges the SYN.
    assert_close_type(&[up(0, SYN, 100, 0, 0), down(300, RST | ACK, 0, 101, 0)], CloseType::ServerReset);
    // The client retries and is accepted.
    let again = [
        up(1_000_000, SYN, 100, 0, 0),
        down(1_000_300, SYNACK, 900, 101, 0),
        up(1_000_400, ACK, 101, 901, 0),
    ];
    let closes: Vec<_> =
        run(&[&refused[..], &again].concat()).logs.iter().map(|log| log.close_type).collect();
    assert_eq!(closes, [CloseType::ClientPortReuse, CloseType::ForcedReport]);
}

#[test]
fn a_syn_begins_a_new_connection_although_the_first_one_was_not_seen() {
    let earlier = [up(0, ACK, 50, 60, 10), down(100, ACK, 60, 60, 10)];
    let later = [up(2_000_000, SYN, 100, 0, 0), down(2_000_300, ACK, 70, 60, 0)];
    let closes: Vec<_> = run(&[earlier, later].concat()).logs.iter().map(|log| log.close_type).collect();
    assert_eq!(closes, [CloseType::Unknown, CloseType::ClientPortReuse]);
}

#[test]
fn synack_retransmitted_after_ack_indicates_full_accept_queue() {
    let mut packets = handshake();
    packets.extend([
        up(1_000, ACK, 101, 501, 80),
        down(1_000_300, SYNACK, 500, 101, 0),
        up(1_000_400, ACK, 181, 501, 0),
    ]);
    assert_close_type(&packets, CloseType::ServerQueueFull);
    assert_close_type(&[&packets[..], &[up(2_000_000, RST, 181, 0, 0)]].concat(), CloseType::ServerQueueFull);
    // The server eventually accepted the connection, so it was not refused.
    let taken = [down(3_000_000, ACK, 501, 181, 0), up(4_000_000, RST, 181, 0, 0)];
    assert_close_type(&[&packets[..], &taken].concat(), CloseType::ClientReset);
}

#[test]
fn handshakes_are_measured_in_whatever_order_they_were_captured() {
    let mut packets = handshake();
    packets.extend([up(9_000, ACK, 101, 501, 80), down(9_500, ACK, 501, 181, 10)]);
    for swapped in [[0, 0], [1, 2], [0, 1]] {
        let mut packets = packets.clone();
        packets.swap(swapped[0], swapped[1]);
        let activity = single(&packets).activity;
        assert_eq!(activity.rtt_server, delay(300, 1, 300), "{swapped:?}");
        assert_eq!(activity.rtt_client, delay(200, 1, 200), "{swapped:?}");
        assert_eq!(activity.rtt, delay(500, 1, 500), "{swapped:?}");
    }
}
