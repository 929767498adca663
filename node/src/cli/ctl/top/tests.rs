//! Tests for the service table: joining results, avoiding double counting, and rendering.

use serde_json::json;

use super::*;

fn query_result(values: Value) -> QueryResult {
    QueryResult { values: serde_json::from_value(values).unwrap(), ..QueryResult::default() }
}

fn sample() -> BTreeMap<Key, ServiceStats> {
    let rates = query_result(json!([
        ["nginx", "HTTP", 120, 6],
        ["redis", "Redis", 30, 0],
        ["10.0.0.1", "DNS", 6, 0],
        ["idle", "HTTP", 0, 0],
    ]));
    let latencies = query_result(json!([
        ["nginx", "HTTP", 250.0, 2500.0],
        ["redis", "Redis", null, 2_000_000],
        ["unseen", "HTTP", 1, 1],
    ]));
    let callers = query_result(json!([
        ["nginx", "HTTP", "curl", 5],
        ["nginx", "HTTP", "a", 5],
        ["nginx", "HTTP", "b", 5],
        ["nginx", "HTTP", "e", 5],
        ["redis", "Redis", "", 5],
        ["redis", "Redis"],
    ]));
    let mut services = join(&rates, &latencies, &callers);
    add_pending(&mut services, &query_result(json!([["nginx", "HTTP", 12], ["hung", "MySQL", 7]])));
    services
}

#[test]
fn table_is_sorted_by_requests_and_omits_idle_services() {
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
fn encrypted_services_are_listed() {
    let mut services = sample();
    let encrypted =
        query_result(json!([["shop", "curl", 900], ["nginx", "curl", 900], ["10.0.0.7", "curl", 900]]));
    add_unparsed(&mut services, &encrypted);
    let table = render(&services, 60, false);
    assert!(
        table.ends_with("\nshop      TLS       -      -         -        -      -      curl\n"),
        "{table}"
    );
    assert_eq!(services.len(), sample().len() + 1, "requests of nginx are read");
}

#[test]
fn empty_table_has_a_notice_and_addresses_are_not_names() {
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
