//! TLS tests. The records have the same types and lengths as those that real programs exchange.

use super::*;
use crate::connection::tests::TestConnection;

/// A record: type, length and the start of its content.
type Record<'a> = (u8, usize, &'a [u8]);

const ENCRYPTED: &[u8] = &[0x5a; 2];
const KEYS: Record<'_> = (CHANGE_CIPHER_SPEC, 1, &[1]);

fn hello() -> Vec<u8> {
    let name = b"shop.example";
    let size = |more: usize| ((name.len() + more) as u16).to_be_bytes();
    let names = [&size(3)[..], &[0], &size(0), name].concat();
    let extensions = [&[0, 43, 0, 3, 2, 3, 4, 0, 0][..], &size(5), &names].concat();
    let length = (extensions.len() as u16).to_be_bytes();
    let body = [&[3, 3][..], &[7; 32], &[0, 0, 2, 0x13, 1, 1, 0], &length, &extensions].concat();
    [&[1, 0], &(body.len() as u16).to_be_bytes()[..], &body].concat()
}

fn bytes(records: &[Record<'_>]) -> Vec<u8> {
    let record = |(kind, length, begin): &Record<'_>| {
        let mut record = vec![*kind, 3, 3];
        record.extend((*length as u16).to_be_bytes());
        record.extend(*begin);
        record.resize(HEAD + length, 0);
        record
    };
    records.iter().flat_map(record).collect()
}

/// Sends a ClientHello followed by `turns`, which alternate between server and client, one millisecond apart.
fn handshake(turns: &[&[Record<'_>]]) -> TestConnection {
    let hello = hello();
    let mut connection = TestConnection::tcp(8443);
    connection.client(0, bytes(&[(HANDSHAKE, hello.len(), hello.as_slice())]));
    for (at, records) in turns.iter().enumerate() {
        let direction = if at % 2 == 0 { Direction::ToClient } else { Direction::ToServer };
        let bytes = bytes(records);
        connection.send(direction, (at as u64 + 1) * 1_000, &bytes, bytes.len());
    }
    connection
}

/// Server responses to a ClientHello in TLS 1.2 and 1.3.
const TLS_1_2: &[Record<'_>] =
    &[(HANDSHAKE, 112, &[2]), (HANDSHAKE, 5_791, &[11]), (HANDSHAKE, 365, &[12]), (HANDSHAKE, 4, &[14])];
const TLS_1_3: &[Record<'_>] =
    &[(HANDSHAKE, 187, &[2]), KEYS, (DATA, 42, ENCRYPTED), (DATA, 5_811, ENCRYPTED), (DATA, 69, ENCRYPTED)];

#[test]
fn aborted_handshake_is_attributed_to_the_other_side() {
    let check = |turns: &[&[Record<'_>]], expected: &str, exception: &str| {
        let mut connection = handshake(turns);
        connection.finish().check(&[&format!("HANDSHAKE shop.example Session {expected}")]);
        assert_eq!(connection.records[0].texts.response_exception(), exception);
        assert_eq!(connection.records[0].texts.endpoint(), "TLS handshake");
    };
    let unknown = "the client aborted the handshake: unknown CA";
    for server in [TLS_1_2, TLS_1_3] {
        check(&[server, &[(ALERT, 2, &[2, 48])]], "ServerError 48 2000", unknown);
    }
    let secret = "the client aborted the handshake";
    for length in [19, 35] {
        check(&[TLS_1_3, &[KEYS, (DATA, length, ENCRYPTED)]], "ServerError 0 2000", secret);
    }
    // Node.js disconnects without an alert.
    check(&[TLS_1_3], "ServerError 0 1000", secret);
    let version = "the server aborted the handshake: unsupported version of TLS";
    check(&[&[(ALERT, 2, &[2, 70])]], "ClientError 70 1000", version);
    let own = "the server aborted the handshake: internal error";
    check(&[&[(ALERT, 2, &[2, 80])]], "ServerError 80 1000", own);
    // A server that requires a client certificate sends its alert after the client has finished.
    let done: &[Record<'_>] = &[(HANDSHAKE, 102, &[16]), KEYS, (HANDSHAKE, 40, ENCRYPTED)];
    let missing = "the server aborted the handshake: certificate required";
    check(&[TLS_1_2, done, &[(ALERT, 2, &[2, 116])]], "ClientError 116 3000", missing);
}

#[test]
fn successful_handshake_is_not_reported() {
    let finished: Record<'_> = (HANDSHAKE, 40, ENCRYPTED);
    let data: Record<'_> = (DATA, 19, ENCRYPTED);
    let check = |turns: &[&[Record<'_>]]| {
        let mut connection = handshake(turns);
        assert!(connection.parser.is_over(), "nothing more is to be learnt");
        connection.finish().check(&[]);
    };
    check(&[TLS_1_2, &[(HANDSHAKE, 102, &[16]), KEYS, finished], &[KEYS, finished]]);
    check(&[&[(HANDSHAKE, 112, &[2]), KEYS, finished], &[KEYS, finished, data]]);
    check(&[TLS_1_3, &[KEYS, (DATA, 53, ENCRYPTED), data]]);
    // The server requested a certificate, and the client has none.
    check(&[TLS_1_3, &[KEYS, (DATA, 25, ENCRYPTED), (DATA, 53, ENCRYPTED)]]);
}

#[test]
fn hanging_or_non_tls_server_is_reported() {
    let mut connection = handshake(&[]);
    let mut pending = Vec::new();
    connection.parser.report_pending(60_000_000, &mut pending);
    assert_eq!(pending.len(), 1);
    connection.ended_by(Direction::ToServer, 70_000_000);
    connection.check(&["HANDSHAKE shop.example Request Timeout 0 70000000"]);

    let mut connection = handshake(&[]);
    connection.server(1_000, "HTTP/1.1 400 Bad Request\r\n\r\n").finish();
    connection.check(&["HANDSHAKE shop.example Session ServerError 0 1000"]);
}
