//! The bundled protocols pair messages in the order of the client, of the server and of the wire.

use metaflow_schema::enums::{L7Protocol, L7Type};

use crate::connection::{Connection, Installed};

/// Builds a request with an ID, or a response to it that succeeds or fails.
type Exchange = (L7Protocol, fn(u8) -> Vec<u8>, fn(u8, bool) -> Vec<u8>);

/// Three requests as a server that responds at once sees them, as their client does, as they may appear on
/// the wire, and with responses that overtake each other. Negative numbers are responses.
const ORDERS: [[i8; 6]; 4] =
    [[1, -1, 2, -2, 3, -3], [1, 2, 3, -1, -2, -3], [1, 2, -1, 3, -2, -3], [1, 2, -2, 3, -3, -1]];

fn brpc(metadata: &[u8]) -> Vec<u8> {
    let length = (metadata.len() as u32).to_be_bytes();
    [&b"PRPC"[..], &length, &length, metadata].concat()
}

fn openwire(command: &[u8]) -> Vec<u8> {
    [&(command.len() as u32).to_be_bytes()[..], command].concat()
}

/// A frame without a header map and content.
fn sofarpc(start: &[u8]) -> Vec<u8> {
    [start, b"\0\x0c\0\0\0\0\0\0com.alipay.A"].concat()
}

fn someip(id: u8, kind: u8, code: u8) -> Vec<u8> {
    vec![0x12, 0x34, 0, 1, 0, 0, 0, 8, 0, 1, 0, id, 1, 1, kind, code]
}

/// A packet with an empty payload, whose field has this head.
fn tars(fields: &[u8], payload_head: u8) -> Vec<u8> {
    [&[0, 0, 0, fields.len() as u8 + 10, 0x10, 1, 0x2c][..], fields, &[payload_head, 0, 0x0c]].concat()
}

/// ZMTP is missing, because it pairs only the messages of clients that wait for each response.
const EXCHANGES: [Exchange; 5] = [
    (
        L7Protocol::Brpc,
        |id| brpc(&[&b"\x0a\x0b\x0a\x04Cart\x12\x03Add\x20"[..], &[id]].concat()),
        |id, fails| brpc(&[0x12, 2, 8, u8::from(fails), 0x20, id]),
    ),
    (
        L7Protocol::OpenWire,
        |id| openwire(&[&[6, 0, 0, 0, id][..], b"\x01\0\x01\x64\x01\0\x04jobs"].concat()),
        |id, fails| openwire(&[30 + u8::from(fails), 0, 0, 0, 0, 0, 0, 0, 0, id, 0]),
    ),
    (
        L7Protocol::SofaRpc,
        |id| sofarpc(&[1, 1, 0, 1, 1, 0, 0, 0, id, 1, 0, 0, 0, 100]),
        |id, fails| sofarpc(&[1, 0, 0, 2, 1, 0, 0, 0, id, 1, 0, 2 * u8::from(fails)]),
    ),
    (L7Protocol::SomeIp, |id| someip(id, 0, 0), |id, fails| someip(id, 0x80, u8::from(fails))),
    (
        L7Protocol::Tars,
        |id| tars(&[0x3c, 0x40, id, 0x56, 1, b'S', 0x66, 1, b'm'], 0x7d),
        |id, fails| tars(&[0x30, id, 0x4c, 0x50, u8::from(fails)], 0x6d),
    ),
];

/// Checks that only the request whose response is an error fails.
fn check_order((protocol, request, response): Exchange, order: [i8; 6], failing: u8) {
    let mut connection = Connection::tcp();
    if protocol == L7Protocol::OpenWire {
        let offer = openwire(b"\x01ActiveMQ\0\0\0\x0c\0");
        connection.client(&offer).server(&offer);
    }
    for step in order {
        match step.unsigned_abs() {
            id if step > 0 => connection.client(request(id)),
            id => connection.server(response(id, id == failing)),
        };
    }
    connection.records.sort_by_key(|record| record.req_tcp_seq);
    let found: Vec<_> =
        connection.records.iter().map(|row| (row.protocol, row.l7_type, row.has_failed())).collect();
    assert_eq!(found, [1, 2, 3].map(|id| (protocol, L7Type::Session, id == failing)), "{order:?}");
}

#[test]
fn concurrent_requests_are_matched_in_any_order() {
    let installed = Installed::protocols();
    for exchange in EXCHANGES {
        for order in ORDERS {
            (1..=3).for_each(|failing| check_order(exchange, order, failing));
        }
    }
    installed.check_running();
}
