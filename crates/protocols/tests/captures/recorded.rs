//! Checks the requests parsed from our own captures against what the clients in `testdata/record.sh` sent and
//! received. Redaction is on, as it is by default.

use metaflow_protocols::{Config, RequestRecord};
use metaflow_schema::enums::L7Protocol;

use crate::replay::{replay, status};

/// Each expected line has the request type, resource, status and response code. Returns the records.
#[track_caller]
fn check(capture: &str, protocol: L7Protocol, expected: &[&str]) -> Vec<RequestRecord> {
    let records = replay(&format!("testdata/{capture}.pcap"), Config::default());
    let summary = |record: &RequestRecord| {
        let (kind, resource) = (record.texts.request_type(), record.texts.request_resource().trim_end());
        format!("{kind} | {resource} | {} {}", status(record.status), record.response_code)
    };
    assert_eq!(records.iter().map(summary).collect::<Vec<_>>(), expected, "{capture}");
    assert!(records.iter().all(|record| record.protocol == protocol), "{records:?}");
    records
}

#[test]
fn curl_and_nginx_over_http1() {
    let expected = [
        "GET | /items/42?token=? | ok 200",
        "GET | /missing | client_error 404",
        "POST | /orders | ok 201",
        "HEAD | /broken | server_error 503",
    ];
    for record in check("http1", L7Protocol::Http1, &expected) {
        assert_eq!((record.texts.request_domain(), record.version), ("shop.test", "1.1"));
        assert!(record.texts.user_agent().starts_with("curl/") && record.response_duration.is_some());
    }
}

#[test]
fn nghttp_and_nginx_over_http2() {
    let expected =
        ["GET | /items/42 | ok 200", "GET | /missing | client_error 404", "GET | /broken | server_error 503"];
    let records = check("http2", L7Protocol::Http2, &expected);
    let streams: Vec<_> =
        records.iter().map(|record| (record.request_id, record.texts.request_domain())).collect();
    assert_eq!(streams, [(13, "shop.test"), (15, "shop.test"), (17, "shop.test")]);
}

#[test]
fn curl_rejects_a_self_signed_certificate() {
    // Alert 48 is `unknown_ca`.
    check("tls", L7Protocol::Tls, &["HANDSHAKE | shop.test | server_error 48"]);
}

#[test]
fn redis_cli_with_and_without_pipelining() {
    let expected = [
        "RPUSH | RPUSH queue ? ? | ok 0",
        "RPUSH | RPUSH queue ? ? | ok 0",
        "SET | SET cart:1 ? | ok 0",
        "GET | GET cart:1 | ok 0",
        "INCR | INCR cart:1 | client_error 0",
        "LRANGE | LRANGE queue 0 -1 | ok 0",
        // redis-cli ends a pipeline with this command.
        "ECHO | ECHO ? | ok 0",
    ];
    let records = check("redis", L7Protocol::Redis, &expected);
    assert_eq!(records[4].texts.response_exception(), "ERR value is not an integer or out of range");
}

#[test]
fn mariadb_client_with_and_without_compression() {
    let expected = [
        "LOGIN | Login username: shop db: shop | ok 0",
        "COM_QUERY | INSERT INTO items VALUES (?, ?), (?, ?) | ok 0",
        "COM_QUERY | SELECT name FROM items WHERE id > ? | ok 0",
        "COM_QUERY | SELECT name FROM missing | client_error 1146",
        "COM_QUIT |  | ok 0",
    ];
    for capture in ["mysql", "mysql_compressed"] {
        let records = check(capture, L7Protocol::MySql, &expected);
        assert!(records.iter().all(|record| record.texts.request_domain() == "shop"));
    }
}

#[test]
fn perl_prepares_a_mariadb_statement() {
    let expected = [
        "LOGIN | Login username: shop db: shop | ok 0",
        // The driver configures the session.
        "COM_QUERY | SET NAMES ? | ok 0",
        "COM_QUERY | SET character_set_server = ? | ok 0",
        "COM_QUERY | SET collation_connection = ? | ok 0",
        "COM_QUERY | SET collation_server = ? | ok 0",
        "COM_STMT_PREPARE | SELECT id FROM items WHERE name = ? | ok 0",
        "COM_STMT_EXECUTE | SELECT id FROM items WHERE name = ? | ok 0",
        "COM_STMT_CLOSE |  | ok 0",
        "COM_QUIT |  | ok 0",
    ];
    check("mysql_prepared", L7Protocol::MySql, &expected);
    let unredacted = replay("testdata/mysql_prepared.pcap", Config { redact: false, ..Config::default() });
    assert_eq!(unredacted[6].texts.request_resource(), "pear");
}

#[test]
fn psql_sends_simple_queries() {
    let expected = [
        "LOGIN | Login username: shop db: postgres | ok 0",
        "QUERY | INSERT INTO items VALUES (?, ?), (?, ?) | ok 0",
        "QUERY | SELECT name FROM items WHERE id > ? | ok 0",
        "QUERY | SELECT name FROM missing | client_error 0",
        "TERMINATE |  | ok 0",
    ];
    let records = check("postgresql", L7Protocol::PostgreSql, &expected);
    assert_eq!(records[0].texts.user_agent(), "psql");
    assert!(records[3].texts.response_exception().starts_with("42P01: relation"));
}

#[test]
fn pgbench_executes_a_prepared_statement_twice() {
    let expected = [
        // pgbench connects once to check the server, and again to run the statements.
        "LOGIN | Login username: shop db: postgres | ok 0",
        "TERMINATE |  | ok 0",
        "LOGIN | Login username: shop db: postgres | ok 0",
        "PARSE | SELECT name FROM items WHERE id = $1 | ok 0",
        "EXECUTE | SELECT name FROM items WHERE id = $1 | ok 0",
        "EXECUTE | SELECT name FROM items WHERE id = $1 | ok 0",
        "TERMINATE |  | ok 0",
    ];
    check("postgresql_prepared", L7Protocol::PostgreSql, &expected);
}

#[test]
fn dig_and_dnsmasq_over_udp_and_tcp() {
    let expected = [
        "A | shop.test | ok 0",
        "MX | shop.test | ok 0",
        "A | missing.test | client_error 3",
        "A | example.com | server_error 5",
    ];
    for capture in ["dns", "dns_tcp"] {
        let records = check(capture, L7Protocol::Dns, &expected);
        let responses: Vec<_> = records.iter().map(|record| record.texts.response_result()).collect();
        assert_eq!(responses, ["A=10.0.0.7 TTL=0", "MX=10 mail.test TTL=0", "", ""]);
    }
}
