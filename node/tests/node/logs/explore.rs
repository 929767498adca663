//! The explorers' endpoints return what SQL does: the SQL that they state, and that which a user would write.

use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_wire::{Columns, encode_batch, zigzag};
use proptest::{
    collection::vec,
    prelude::*,
    sample::{select, subsequence},
    strategy::ValueTree as _,
    test_runner::TestRunner,
};
use serde_json::{Value, json};

use crate::agents::now;
use crate::test_node::{Node, acks_until, covers};

const ROWS: usize = 60;
/// Many rows share each second.
const SECONDS: u64 = 12;
const PAGE_ROWS: usize = 25;
const CASES_PER_SIGNAL: usize = 2;
/// How much longer each request takes for its client than for its server.
const NETWORK_MICROS: u64 = 7;

/// What each signal's rows are made of: a second, one of two names, a duration, and whether it failed.
type Row = (u64, usize, u64, bool);

struct Signal {
    name: &'static str,
    time: &'static str,
    /// Fields with their columns.
    fields: [(&'static str, &'static str); 2],
    /// Terms with their meaning.
    terms: &'static [(&'static str, &'static str)],
    orders: &'static [&'static str],
    is_error: &'static str,
}

const SIGNALS: [Signal; 3] = [
    Signal {
        name: "requests",
        time: "start_time",
        fields: [("endpoint", "endpoint"), ("code", "response_code")],
        terms: &[
            ("-/CART", "endpoint != '/cart'"),
            ("duration>2ms", "response_duration > 2000"),
            ("code=2xx,500 protocol=http", "1 = 1"),
            ("status!=error", "response_code = 200"),
        ],
        orders: &["-time", "time", "-duration"],
        is_error: "response_code = 500",
    },
    Signal {
        name: "spans",
        time: "start_time",
        fields: [("span_name", "span_name"), ("attribute.shelf", "attribute.shelf")],
        terms: &[
            ("cart", "span_name = '/cart'"),
            ("duration<=0.5s", "duration <= 500000"),
            ("server=till attribute.site=a", "1 = 1"),
            ("-status=ok", "status_code = 'error'"),
        ],
        orders: &["-time", "duration"],
        is_error: "status_code = 'error'",
    },
    Signal {
        name: "logs",
        time: "end_time",
        fields: [("level", "level_str"), ("body.path", "body.path")],
        terms: &[
            ("body.path!=/pay", "body LIKE '%/cart%'"),
            ("level<warn", "level_str = 'info'"),
            ("service=till,other \"\\\"took\\\":\"", "1 = 1"),
        ],
        orders: &["-time", "time"],
        is_error: "level_str = 'error'",
    },
];

pub(super) async fn check(node: &Node) {
    let mut runner = TestRunner::deterministic();
    let row = (0..SECONDS, 0..2_usize, select(&[300, 2_500, 40_000, 900_000][..]), prop::bool::weighted(0.3));
    let start = now() - 600;
    send(node, start, &vec(row, ROWS).new_tree(&mut runner).unwrap().current()).await;
    for signal in &SIGNALS {
        let all = format!("SELECT count() FROM {} WHERE time < {}", signal.name, start + 60);
        node.expect_rows(&all, json!([[ROWS]])).await;
        let cases = (subsequence(signal.terms, 1..=2), 0..3_u64, 0..3_u64, select(signal.orders));
        for _ in 0..CASES_PER_SIGNAL {
            let (terms, late, early, order) = cases.new_tree(&mut runner).unwrap().current();
            let (filter, conditions): (Vec<_>, Vec<_>) = terms.into_iter().unzip();
            let range = start + late..start + SECONDS - early;
            let request = json!({
                "signal": signal.name, "from": range.start, "to": range.end, "filter": filter.join(" "),
                "fields": signal.fields.map(|(field, _)| field),
            });
            let range = format!("time >= {} AND time < {}", range.start, range.end);
            let rows = format!("FROM {} WHERE {range} AND {}", signal.name, conditions.join(" AND "));
            check_list(node, signal, &with(&request, json!({ "order": order })), &rows).await;
            check_counts(node, signal, &request, &rows).await;
        }
    }
    let range = json!({ "from": start, "to": start + SECONDS });
    check_rows(node, &range).await;
    check_errors(node, &range).await;
}

async fn send(node: &Node, start: u64, rows: &[Row]) {
    let cells = |value: &dyn Fn(&Row) -> u64| Vec::from_iter(rows.iter().map(value)).repeat(2);
    let by_side = |server: u64, client: u64| [[server; ROWS], [client; ROWS]].concat();
    let durations = rows.iter().map(|row| row.2).chain(rows.iter().map(|row| row.2 + NETWORK_MICROS));
    let micros = |row: &Row| (start + row.0) * 1_000_000;
    let columns = Columns {
        strings: ["", "/cart", "/pay"].map(str::to_owned).to_vec(),
        addresses: vec![vec![10, 0, 0, 1]],
        elements: vec![],
        cells: L7_FLOW_LOG.cells([
            ("observation_point", by_side(2, 1)),
            ("server_key", cells(&|_| 100)),
            ("l7_protocol", cells(&|_| 20)),
            ("l7_type", cells(&|_| 2)),
            ("req_tcp_seq", Vec::from_iter(1..=ROWS as u64).repeat(2)),
            ("start_time", cells(&micros)),
            ("time", cells(&|row| micros(row) + row.2)),
            ("response_duration", durations.collect()),
            ("endpoint_id", cells(&|row| 1 + row.1 as u64)),
            ("response_status", cells(&|row| if row.3 { 3 } else { 0 })),
            ("response_code", cells(&|row| zigzag(if row.3 { 500 } else { 200 }))),
        ]),
    };
    let (agent_id, sender, mut acks) = node.ingest("machine-1").await;
    sender.send(encode_batch(agent_id, 1, &L7_FLOW_LOG, 2 * ROWS as u32, &columns)).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, 1)).await;
    let attribute = |key: &str, value: &str| json!({ "key": key, "value": { "stringValue": value } });
    let resource = json!({ "attributes": [attribute("service.name", "till"), attribute("site", "a")] });
    let mut spans = vec![];
    let mut records = vec![];
    for (index, row @ &(_, name, duration, is_failed)) in rows.iter().enumerate() {
        let path = ["/cart", "/pay"][name];
        let id = format!("{:016x}", index + 1);
        spans.push(json!({
            "traceId": id.repeat(2), "spanId": id, "name": path,
            "status": { "code": 2 * u8::from(is_failed) },
            "startTimeUnixNano": format!("{}000", micros(row)),
            "endTimeUnixNano": format!("{}000", micros(row) + duration),
            "attributes": [attribute("shelf", if is_failed { "top" } else { "low" })],
        }));
        let body = json!({ "path": path, "took": duration, "order": index, "is_late": is_failed });
        records.push(json!({
            "timeUnixNano": format!("{}000", micros(row)), "severityNumber": if is_failed { 17 } else { 9 },
            "body": { "stringValue": body.to_string() },
        }));
    }
    let spans = json!({ "resourceSpans": [{ "resource": resource, "scopeSpans": [{ "spans": spans }] }] });
    node.deliver("/v1/traces", spans).await;
    let logs =
        json!({ "resourceLogs": [{ "resource": resource, "scopeLogs": [{ "logRecords": records }] }] });
    node.deliver("/v1/logs", logs).await;
}

/// Its pages have each row once.
async fn check_list(node: &Node, signal: &Signal, request: &Value, rows: &str) {
    let columns = signal.fields.map(|(_, column)| column).join(", ");
    let expected = select_rows(node, &format!("SELECT {}, {columns} {rows}", signal.time)).await;
    let mut listed = vec![];
    let mut start = json!("");
    while !start.is_null() {
        let page = explore(node, "rows", with(request, json!({ "start": start, "limit": PAGE_ROWS }))).await;
        let cells = |row: &Value| json!([row["time"], row["values"][0], row["values"][1]]);
        let own = Vec::from_iter(items(&page["rows"]).iter().map(cells));
        assert_eq!(own, stated_rows(node, &page).await, "{request}");
        listed.extend(own);
        assert!(listed.len() <= ROWS, "{request}");
        start = page["next"].clone();
    }
    assert!(!expected.is_empty(), "{request}");
    assert_eq!(sorted(listed), sorted(expected), "{request}");
}

async fn check_counts(node: &Node, signal: &Signal, request: &Value, rows: &str) {
    let columns = signal.fields.map(|(_, column)| column).join(", ");
    let sql = format!("SELECT {columns}, count(), countIf({}) {rows} GROUP BY {columns}", signal.is_error);
    let expected = select_rows(node, &sql).await;
    let found = explore(node, "groups", request.clone()).await;
    let group =
        |group: &Value| json!([group["values"][0], group["values"][1], group["count"], group["errors"]]);
    let groups = sorted(items(&found["groups"]).iter().map(group).collect());
    let stated = stated_rows(node, &found).await.iter().map(|row| items(row)[..4].into()).collect();
    assert_eq!(groups, sorted(expected.clone()), "{request}");
    assert_eq!(groups, sorted(stated), "{request}");

    let sum = |numbers: &[Value]| numbers.iter().map(|number| number.as_u64().unwrap()).sum::<u64>();
    let [all, failed] = [2, 3].map(|at| sum(&Vec::from_iter(expected.iter().map(|row| row[at].clone()))));
    let chart = explore(node, "chart", request.clone()).await;
    assert_eq!(
        [&chart["totals"], &chart["errors"]].map(|counts| sum(items(counts))),
        [all, failed],
        "{request}"
    );

    for facet in items(&explore(node, "facets", request.clone()).await["facets"]) {
        let values = items(&facet["values"]).iter().map(|value| json!([value["value"], value["count"]]));
        assert_eq!(texts(values.collect()), texts(stated_rows(node, facet).await), "{request}");
    }
}

async fn check_rows(node: &Node, range: &Value) {
    for (signal, field) in [("requests", "endpoint"), ("spans", "attribute.shelf"), ("logs", "body.path")] {
        let list = with(range, json!({ "signal": signal, "fields": [field], "limit": 9 }));
        let rows = explore(node, "rows", list.clone()).await["rows"].take();
        let details = explore(node, "row", with(&list, json!({ "id": rows[4]["id"] }))).await;
        let expected = json!({ "name": field, "value": rows[4]["values"][0] });
        assert!(items(&details["row"]["fields"]).contains(&expected), "{details}");
        if signal == "logs" {
            let around =
                explore(node, "rows", with(&list, json!({ "around": rows[4]["id"], "limit": 4 }))).await;
            assert_eq!((items(&around["rows"]), &around["newer"]), (&items(&rows)[2..6], &rows[1]["id"]));
            assert_eq!(stated_rows(node, &around).await.len(), 4);
        }
    }
    let sides = with(range, json!({ "signal": "requests", "fields": ["duration", "other_duration"] }));
    let sides = explore(node, "rows", sides).await;
    let network = |row: &Value| Some(row["values"][1].as_u64()? - row["values"][0].as_u64()?);
    assert_eq!(Vec::from_iter(items(&sides["rows"]).iter().map(network)), [Some(NETWORK_MICROS); ROWS]);
    let errors = with(range, json!({ "signal": "spans", "area": { "only_errors": true } }));
    let comparison = explore(node, "comparison", errors).await;
    assert_eq!(comparison["differences"][0]["term"], "attribute.shelf=top", "{comparison}");
    let refused = json!({ "signal": "logs", "filter": "a code=500" });
    let (status, text) = node.push("/v1/explore/chart", refused).await;
    assert!(status == 400 && text.contains("code=500: does not apply to logs (line 1, column 3)"), "{text}");
}

async fn check_errors(node: &Node, range: &Value) {
    let failures = explore(node, "failures", range.clone()).await;
    let cells = |group: &Value| json!([group["endpoint"], group["status"], group["code"], group["count"]]);
    let stated = stated_rows(node, &failures)
        .await
        .iter()
        .map(|row| json!([row[2], row[3], row[4], row[6]]))
        .collect();
    let groups = sorted(items(&failures["groups"]).iter().map(cells).collect());
    assert_eq!((groups.len(), groups), (2, sorted(stated)));
    let exceptions = explore(node, "exceptions", json!({})).await;
    let group = &exceptions["groups"][0];
    assert_eq!(json!([group["type"], group["count"]]), json!(["StockError", 1]), "{exceptions}");
    let found = explore(node, "occurrences", json!({ "key": group["key"] })).await;
    assert!(found["occurrences"][0]["stack"].as_str().unwrap().contains("at reserve"), "{found}");
}

async fn explore(node: &Node, endpoint: &str, request: Value) -> Value {
    let (status, text) = node.push(&format!("/v1/explore/{endpoint}"), &request).await;
    assert_eq!(status, 200, "{endpoint}: {request}: {text}");
    serde_json::from_str(&text).unwrap()
}

async fn select_rows(node: &Node, sql: &str) -> Vec<Value> {
    let response = node.sql("", sql).await;
    assert_eq!(response.status, 200, "{sql}: {}", response.description());
    response.rows().into_iter().map(Value::from).collect()
}

async fn stated_rows(node: &Node, response: &Value) -> Vec<Value> {
    select_rows(node, response["sql"].as_str().unwrap()).await
}

fn with(request: &Value, more: Value) -> Value {
    let fields = request.as_object().unwrap().clone().into_iter();
    fields.chain(serde_json::from_value::<serde_json::Map<_, _>>(more).unwrap()).collect()
}

fn items(list: &Value) -> &[Value] {
    list.as_array().unwrap()
}

/// Facets and groups have numbers as text.
fn texts(rows: Vec<Value>) -> Vec<String> {
    rows.into_iter().map(|row| row.to_string().replace('"', "")).collect()
}

fn sorted(rows: Vec<Value>) -> Vec<String> {
    let mut rows = texts(rows);
    rows.sort();
    rows
}
