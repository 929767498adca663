//! Tests of the table of services: joining the answers, avoiding double counts, and printing.

use serde_json::json;

use super::*;

fn answer(values: Value) -> Answer {
    Answer { values: serde_json::from_value(values).unwrap(), ..Answer::default() }
}

fn sample() -> BTreeMap<Key, Service> {
    let rates = answer(json!([
        ["nginx", "HTTP", 120, 6],
        ["redis", "Redis", 30, 0],
        ["10.0.0.1", "DNS", 6, 0],
        ["idle", "HTTP", 0, 0],
    ]));
    let delays = answer(json!([
        ["nginx", "HTTP", 250.0, 2500.0],
        ["redis", "Redis", null, 2_000_000],
        ["unseen", "HTTP", 1, 1],
    ]));
    let callers = answer(json!([
        ["nginx", "HTTP", "curl", 5],
        ["nginx", "HTTP", "a", 5],
        ["nginx", "HTTP", "b", 5],
        ["nginx", "HTTP", "e", 5],
        ["redis", "Redis", "", 5],
        ["redis", "Redis"],
    ]));
    let mut services = join(&rates, &delays, &callers);
    add_pending(&mut services, &answer(json!([["nginx", "HTTP", 12], ["hung", "MySQL", 7]])));
    services
}

#[test]
fn the_table_is_sorted_by_requests_and_leaves_out_the_idle() {
    let expected = "\
SERVICE   PROTOCOL  REQ/S  ERRORS    PENDING  P50    P95    CALLERS
nginx     HTTP      2.0    5.0% (6)  12       250us  2.5ms  a, b, curl, +1
redis     Redis     0.5    0         0        -      2.00s  -
10.0.0.1  DNS       0.1    0         0        -      -      -
hung      MySQL     0.0    0         7        -      -      -
";
    assert_eq!(render(&sample(), 60, false), expected);
}

#[test]
fn services_whose_requests_cannot_be_read_are_there() {
    let mut services = sample();
    let encrypted = answer(json!([["shop", "curl", 900], ["nginx", "curl", 900], ["10.0.0.7", "curl", 900]]));
    add_unread(&mut services, &encrypted);
    let table = render(&services, 60, false);
    assert!(
        table.ends_with("\nshop      TLS       -      -         -        -      -      curl\n"),
        "{table}"
    );
    assert_eq!(services.len(), sample().len() + 1, "requests of nginx are read");
}

#[test]
fn an_empty_table_says_so_and_addresses_are_no_names() {
    assert!(render(&BTreeMap::new(), 60, true).contains("(no requests yet)"));
    for (name, expected) in [("nginx", true), ("", false), ("::1", false), ("10.1.2.3", false)] {
        assert_eq!(is_named(name), expected, "{name}");
    }
}

#[test]
fn the_statements_count_each_request_once() {
    for sql in statements(60) {
        let request = metaflow_query::Request { database: None, now_seconds: 1_700_000_000, timezone: None };
        let compiled = metaflow_query::compile(&sql, &request);
        let Ok(metaflow_query::Compiled::Select { sql, .. }) = compiled else { panic!("{compiled:?}") };
        assert!(sql.contains("duplicate"), "{sql}");
    }
}
