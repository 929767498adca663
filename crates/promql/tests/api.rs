//! The HTTP API over a scripted backend, which also checks that every selection compiles.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::cell::RefCell;

use metaflow_promql::rules::{GroupData, into_series};
use metaflow_promql::{Series, api::handle};
use metaflow_query::language::{Backend, Block, Column, Each, Error, Parameters, Read};
use metaflow_query::{Request, Selection};
use serde_json::{Value, json};

const NOW: u32 = 1_700_000_040;
const MANUAL: &str = include_str!("../../../docs/promql.md");

/// A series ID, Unix microseconds and the bits of a value.
type SampleRow = [i64; 4];

#[derive(Default)]
struct Scripted {
    /// The rows of `series`, and of the agents' tables.
    series: Vec<Value>,
    metrics: Vec<Value>,
    samples: Vec<SampleRow>,
    statements: RefCell<Vec<String>>,
}

impl Scripted {
    fn compile(&self, selection: &Selection) -> String {
        let request = Request { database: None, now_seconds: NOW, timezone: None, is_distributed: false };
        let sql = selection.compile(&request).unwrap().sql;
        self.statements.borrow_mut().push(sql.clone());
        sql
    }

    fn get(&self, endpoint: &str, parameters: &[(&str, &str)]) -> Result<String, Error> {
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish();
        let reply =
            handle(endpoint, &Parameters::parse(b"", &query), self, i64::from(NOW) * 1_000).unwrap()?;
        Ok(String::from_utf8(reply.into_body()).unwrap())
    }

    /// The result of an instant query.
    fn query(&self, query: &str, time: u32) -> Value {
        let body = self.get("query", &[("query", query), ("time", &time.to_string())]).unwrap();
        let body: Value = serde_json::from_str(&body).unwrap();
        body["data"]["result"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| json!([it["metric"], it["value"][1]]))
            .collect()
    }
}

impl Backend for Scripted {
    fn rows(&self, selection: Selection, each: Each<'_, Vec<Value>>) -> Result<(), Error> {
        self.compile(&selection);
        let rows = if selection.table.text == "series" { &self.series } else { &self.metrics };
        rows.iter().try_for_each(|row| each(row.as_array().unwrap().clone()))
    }

    fn blocks(&self, read: Read, each: Each<'_, Block>) -> Result<(), Error> {
        let Read::Selection(selection) = read else { return Ok(()) };
        if selection.table.text != "samples" {
            let column = |cell: Value| match cell {
                Value::String(text) => Column::Texts(vec![text]),
                number => Column::Integers(vec![number.as_u64().unwrap().cast_signed()]),
            };
            return self.rows(*selection, &mut |row| each(row.into_iter().map(column).collect()));
        }
        let sql = self.compile(&selection);
        let series = self.samples.chunk_by(|left, right| left[0] == right[0]);
        let selected = series.filter(|rows| sql.contains(&rows[0][0].to_string()));
        let rows = Vec::from_iter(selected.flatten().take(selection.limit as usize));
        each(
            (0..selection.columns.len())
                .map(|at| Column::Integers(rows.iter().map(|row| row[at]).collect()))
                .collect(),
        )
    }

    fn check_canceled(&self) -> Result<(), Error> {
        Ok(())
    }
}

fn sample(id: i64, ms_ago: i64, value: f64) -> SampleRow {
    [id, (i64::from(NOW) * 1_000 - ms_ago) * 1_000, value.to_bits().cast_signed(), 0]
}

#[test]
fn bodies_have_the_format_of_prometheus() {
    let check = |endpoint, parameters: &[_], data: &str| {
        let body = Scripted::default().get(endpoint, parameters).unwrap();
        assert_eq!(body, format!(r#"{{"status":"success","data":{data}}}"#));
    };
    check("query", &[("query", "1+1"), ("time", "4")], r#"{"resultType":"scalar","result":[4,"2"]}"#);
    check("query", &[("query", "'a'"), ("time", "4.25")], r#"{"resultType":"string","result":[4.25,"a"]}"#);
    check(
        "query_range",
        &[("query", "1e-7 / (time() - 1)"), ("start", "1"), ("end", "2.5"), ("step", "1s")],
        r#"{"resultType":"matrix","result":[{"metric":{},"values":[[1,"+Inf"],[2,"1e-7"]]}]}"#,
    );
    check(
        "label/le/values",
        &[("match[]", "traces_spanmetrics_latency_bucket"), ("limit", "1")],
        r#"["+Inf"],"warnings":["the result is truncated to the limit, 1 of 19"]"#,
    );
    // Grafana probes for exemplars with milliseconds.
    check(
        "query_exemplars",
        &[("query", "test"), ("start", "1700000000000"), ("end", "1700001800000")],
        "[]",
    );
}

#[test]
fn bad_parameters_are_named() {
    for (endpoint, parameters, expected) in [
        ("query", &[][..], "the parameter query is missing"),
        ("query", &[("query", "1"), ("time", "soon")], "invalid parameter time: soon"),
        ("query_range", &[("query", "1"), ("start", "1"), ("end", "2"), ("step", "0")], "parameter step"),
        ("query_range", &[("query", "m[1m]"), ("start", "1"), ("end", "2"), ("step", "1")], "range vector"),
        ("series", &[], "the parameter match[] is missing"),
        ("labels", &[("match[]", "1")], "match[] must be a selector"),
    ] {
        let result = Scripted::default().get(endpoint, parameters);
        assert!(matches!(&result, Err(Error::Invalid(message)) if message.contains(expected)), "{result:?}");
    }
}

#[test]
fn the_manual_lists_every_metric_and_its_queries_compile() {
    let backend = Scripted::default();
    let metadata: Value = serde_json::from_str(&backend.get("metadata", &[]).unwrap()).unwrap();
    for name in metadata["data"].as_object().unwrap().keys() {
        assert!(MANUAL.contains(&format!("| `{name}` |")), "{name}");
    }
    let blocks = MANUAL.split("```promql\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    for query in blocks.flat_map(str::lines) {
        backend.query(query, NOW);
    }
    let labels: Value = serde_json::from_str(&backend.get("labels", &[]).unwrap()).unwrap();
    let custom = ["tag.a", "metaflow_cloud.tag.a", "client_k8s.label.a"].map(Value::from);
    for label in labels["data"].as_array().unwrap().iter().chain(&custom) {
        backend.query(&format!(r#"sum by ({label}) ({{__name__=~".+"}})"#), NOW);
    }
}

/// A row of `series`: the metric, the ID, the metric's key, the sender and the labels.
fn series(id: u64, labels: &Value) -> Value {
    json!(["m", id, 1, "", labels.to_string()])
}

#[test]
fn matchers_narrow_the_statement_for_series() {
    let pod = "arrayElement(labels, 'pod')";
    for (matcher, expected) in [
        (r#"metaflow_pod="x""#, "AND (pod_id IN ".to_owned()),
        (r#"pod!="x""#, format!("NOT ({pod} = 'x')")),
        (r#"pod!~"x|y""#, format!("NOT ({pod} IN ('x', 'y'))")),
        (r#"metaflow_service="x""#, "(auto_service_type, auto_service_id) IN ".to_owned()),
        (r#"metaflow_sender="x""#, "(sender = 'x')".to_owned()),
        (r#"code=~".*5..""#, r"match(arrayElement(labels, 'code'), '^(\x3F:.*5..)$')".to_owned()),
        (r#"code=~"(?i).*err""#, "ilike(arrayElement(labels, 'code'), '%err%')".to_owned()),
        (r#"metaflow_service=~".*(cart|pay)""#, "like(name, '%cart%') OR like(name, '%pay%')".to_owned()),
        (r#"job="""#, "(arrayElement(labels, 'job') = '')".to_owned()),
        (r#"metaflow_pod!~"x|y""#, "AND NOT (pod_id IN ".to_owned()),
        (r#"metaflow_pod!~"x.*""#, r"match(name, '^(\x3F:x.*)$')".to_owned()),
        (r#"metaflow_pod="""#, "(pod_id = 0)".to_owned()),
        (r#"metaflow_pod=~"[a-z]*""#, r"match(name, '^(\x3F:[a-z]*)$')".to_owned()),
        (r#"code!~"(?i)no""#, r"match(arrayElement(labels, 'code'), '^(\x3F:[Nn][Oo])$')".to_owned()),
    ] {
        let backend = Scripted::default();
        backend.query(&format!("m{{{matcher}}}"), NOW);
        let statements = backend.statements.borrow();
        assert!(statements.last().unwrap().contains(&expected), "{matcher}: {statements:?}");
    }
}

#[test]
fn negated_matchers_narrow_the_statement_for_the_agents_metrics() {
    for (matcher, expected) in [
        (r#"service!="x""#, "NOT ((auto_service_type_1, auto_service_id_1) IN "),
        (r#"endpoint!~"/health.*""#, r"match(name, '^(\x3F:/health.*)$')"),
        (r#"endpoint!~`.*\bä\S`"#, r"match(name, '^(\x3F:.*\\bä[^"),
        (r#"pod=~"[a-z]*""#, r"match(name, '^(\x3F:[a-z]*)$')"),
        (r#"pod!~`web-\w{9,10}-\w{5}`"#, "[0-9A-Z_a-z]{5})$')"),
        (
            r#"host=~".*",pod=~".*",az=~".+",region=~".*",vpc=~".*",pod_ns!~"kube-.*""#,
            r"match(name, '^(\x3F:kube\\-.*)$')",
        ),
    ] {
        let backend = Scripted::default();
        backend.query(&format!("rate(metaflow_requests_total{{{matcher}}}[5m])"), NOW);
        let statements = backend.statements.borrow();
        let found = statements.iter().find(|it| it.contains("application_map")).unwrap();
        assert!(found.contains(expected), "{matcher}: {found}");
    }
}

#[test]
fn the_largest_selectors_still_compile() {
    let list = (0..12_000).map(|it| format!("{it:04x}")).collect::<Vec<_>>().join("|");
    let regexes = [r#"metaflow_sender=~"(a[0-9]{99}.*){3}""#; 128].join(",");
    let branches = vec![format!(r#"metaflow_pod=~"(a|b)(c|d)(e|f){}.*""#, "x".repeat(100)); 128].join(",");
    let [services, senders] = ["service", "sender"].map(|tag| format!(r#"metaflow_{tag}=~"{list}""#));
    let excluded =
        |text: &str| Vec::from_iter((0..128).map(|it| format!(r#"metaflow_service!~"{it}{text}""#)));
    let [long, large] = [&"a.".repeat(240), "[a-z]{99}x{2}"].map(|text| excluded(text).join(","));
    let lists = vec![format!(r#"metaflow_service!~"{}""#, &list[..2_004]); 16].join(",");
    for matchers in [&long, &large, &lists, &excluded(".*").join(",")].map(|it| it.replace("metaflow_", "")) {
        let query = format!("metaflow_requests_total{{{matchers}}}");
        assert_eq!(Scripted::default().query(&query, NOW), json!([]));
    }
    for matchers in [services, senders, regexes, branches, long, large, lists] {
        assert_eq!(Scripted::default().query(&format!("m{{{matchers}}}"), NOW), json!([]));
    }
    let metrics =
        (0..5_000).map(|it| json!([format!("m{it}"), u64::MAX - it, u64::from(u32::MAX) - it, "", ""]));
    let backend = Scripted { series: metrics.collect(), ..Scripted::default() };
    assert_eq!(backend.query(r#"{__name__=~"m[0-9]+"}"#, NOW), json!([]));
}

#[test]
fn a_label_that_was_sent_needs_no_lookup_of_tags() {
    // An aggregation reads only the labels that the query names.
    let (series, samples) = (vec![json!(["m", 7001, 1, "", "x", ""])], vec![sample(7001, 0, 1.0)]);
    let backend = Scripted { series, samples, ..Scripted::default() };
    assert_eq!(backend.query(r#"sum by (pod) (m{pod="x"})"#, NOW), json!([[{ "pod": "x" }, "1"]]));
    let statements = backend.statements.borrow();
    assert!(statements.len() == 2 && !statements[1].contains("`series`"), "{statements:?}");
    assert!(!statements[0].contains("flow_tag"), "{statements:?}");
}

#[test]
fn senders_stay_apart_only_if_they_write_at_the_same_time() {
    let check = |senders: [&str; 2], seconds_ago: [i64; 4], query, expected: Value| {
        let series = [7001, 7002].iter().zip(senders).map(|(id, sender)| json!(["m", id, 1, sender, ""]));
        let points = [(7001, 0.0), (7001, 2.0), (7002, 10.0), (7002, 13.0)].into_iter().zip(seconds_ago);
        let samples = points.map(|((id, value), ago)| sample(id, ago * 1_000, value)).collect();
        let backend = Scripted { series: series.collect(), samples, ..Scripted::default() };
        assert_eq!(backend.query(query, NOW), expected, "{senders:?} {query}");
    };
    check(["a", "b"], [40, 30, 20, 10], "m + 0", json!([[{}, "13"]]));
    let apart = json!([[{ "metaflow_sender": "a" }, "2"], [{ "metaflow_sender": "b" }, "13"]]);
    check(["a", "b"], [40, 20, 30, 10], "sort(m + 0)", apart);
    for (query, expected) in [("m + 0", "15"), ("increase(m[1h])", "5"), ("increase(m[15s])", "3")] {
        check(["a@1", "a@2"], [40, 20, 30, 10], query, json!([[{}, expected]]));
    }
}

#[test]
fn deltas_count_once_at_their_own_times() {
    // Ages, values and keys: a retry, a second worker, a retry whose time was corrected, and a late delta.
    let points = [(100, 1.0, 1), (10, 2.0, 2), (10, 2.0, 2), (10, 2.0, 3), (11, 2.0, 3), (70, 100.0, 4)];
    let delta = |(age, value, key): (i64, f64, i64)| {
        let mut row = sample(7001, age * 1_000, value);
        row[3] = key;
        row
    };
    let backend = Scripted {
        series: vec![json!(["m", 7001, 1, "+delta", ""])],
        samples: points.map(delta).into(),
        // The total of the deltas before the range.
        metrics: vec![json!([7001, 1_000.0])],
        ..Scripted::default()
    };
    for (query, expected) in [
        ("increase(m[1h])", "105"),
        ("increase(m[1m])", "4"),
        ("increase(m[1m] offset 1m)", "101"),
        ("rate(m[16s])", "0.25"),
        ("m + 0", "1105"),
    ] {
        assert_eq!(backend.query(query, NOW), json!([[{}, expected]]), "{query}");
    }
}

#[test]
fn the_members_of_an_ha_pair_are_one_series() {
    let backend = counters([("replica a", 7.0, &[58, 43]), ("replica b", 10.0, &[55, 40, 25, 10])]);
    for (query, expected) in [("m + 0", "55"), ("count_over_time(m[1m])", "4"), ("resets(m[1m])", "0")] {
        assert_eq!(backend.query(query, NOW), json!([[{}, expected]]), "{query}");
    }
}

/// A store of counters with the same labels. Each has a sender, a first value, and the ages of its samples in
/// seconds, and rises by 1 per second.
fn counters(all: [(&str, f64, &[i64]); 2]) -> Scripted {
    let mut backend = Scripted::default();
    for (id, (sender, first, ages)) in (7001..).zip(all) {
        backend.series.push(json!(["m", id, 1, sender, ""]));
        backend
            .samples
            .extend(ages.iter().map(|age| sample(id, age * 1_000, first + (ages[0] - age) as f64)));
    }
    backend
}

#[test]
fn senders_that_overlap_outside_the_range_are_not_joined() {
    for all in [
        // The first has ended just inside the range, while the second was already writing.
        [("a", 1e3, &[55][..]), ("b", 5e6, &[50, 35, 20, 5])],
        // The first is still writing when the second starts.
        [("a", 1e3, &[55, 40, 25, 10]), ("b", 5e6, &[5])],
        // One follows the other.
        [("a", 1e3, &[58, 43]), ("b", 0.0, &[28, 13])],
        // It restarts soon after the start of the range.
        [("a", 1e3, &[58, 50]), ("b", 0.0, &[47, 17])],
    ] {
        let rates = counters(all).query("rate(m[1m]) < 1.5", NOW);
        assert_eq!(rates.as_array().unwrap().len(), 1, "{all:?}: {rates}");
        // If it is a restart after all, a gauge must not count twice.
        assert_eq!(counters(all).query("m + 0", NOW).as_array().unwrap().len(), 1, "{all:?}");
    }
}

#[test]
fn results_that_several_senders_distort_have_a_warning() {
    let time = NOW.to_string();
    let warnings = |[one, other]: [&str; 2], query| {
        let mut backend = counters([(one, 0.0, &[61, 31, 1]), (other, 0.0, &[60, 30, 0])]);
        // An aggregation reads a hash of the labels in their place.
        if !str::starts_with(query, 'i') {
            backend.series.iter_mut().for_each(|row| row[4] = "1".into());
        }
        let body = backend.get("query", &[("query", query), ("time", &time)]).unwrap();
        body.parse::<Value>().unwrap()["warnings"].to_string()
    };
    assert!(warnings(["a", "b"], "sum(rate(m[5m]))").contains("several senders"));
    assert!(warnings(["a@1", "b@1"], "irate(m[5m])").contains("use rate"));
    assert_eq!(warnings(["a@1", "b@1"], "increase(m[5m])"), "null");
}

#[test]
fn a_recorded_series_with_a_tenant_counts_once_in_later_rules() {
    let (labels, now_ms) = (json!({ "__tenant_id__": "a", "job": "x" }), i64::from(NOW) * 1_000);
    let mut group = GroupData::default();
    let recorded = [("__name__", "m"), ("__tenant_id__", "a"), ("job", "x")].into_iter().collect();
    group.recorded.add(&Series {
        labels: recorded,
        times_ms: vec![now_ms],
        values: vec![5.0],
        ..Series::default()
    });
    let stored = Scripted {
        series: vec![series(7001, &labels)],
        samples: vec![sample(7001, 60_000, 4.0)],
        ..Scripted::default()
    };
    for backend in [Scripted::default(), stored] {
        let result = into_series(group.evaluate("m + 0", now_ms, &backend, now_ms).unwrap().value, now_ms);
        let shown = result.iter().map(|it| (it.labels.to_string(), it.values[0]));
        assert_eq!(Vec::from_iter(shown), [(r#"{job="x"}"#.to_owned(), 5.0)]);
    }
}

#[test]
fn dense_series_are_read_in_smaller_batches_and_resent_samples_count_once() {
    let series = [7001, 7002].map(|id| series(id, &json!({ "id": id.to_string() }))).into();
    // In descending order of time.
    let dense = |id, count: i64| (0..count).map(move |ms_ago| sample(id, ms_ago, 1.0));
    let samples = dense(7001, 999_990).chain(dense(7002, 20)).chain(dense(7002, 20)).collect();
    let mut backend = Scripted { series, samples, ..Scripted::default() };
    let expected = json!([[{ "id": "7001" }, "999990"], [{ "id": "7002" }, "20"]]);
    assert_eq!(backend.query("count_over_time(m[1h])", NOW), expected);
    assert_eq!(backend.statements.borrow().len(), 4);
    backend.samples.iter_mut().for_each(|row| row[0] = 7001);
    assert!(matches!(backend.get("query", &[("query", "m")]), Err(Error::TooLarge(_))));
}

#[test]
fn computed_counters_are_exact_and_share_their_origin() {
    let metrics = [(300, 60), (180, 30)].map(|(ago, requests)| json!(["HTTP", "web", NOW - ago, requests]));
    let backend = Scripted { metrics: metrics.into(), ..Scripted::default() };
    let check = |query, time, expected: &str| {
        assert_eq!(backend.query(query, time), json!([[{ "protocol": "HTTP", "service": "web" }, expected]]));
    };
    check("increase(metaflow_requests_total[5m])", NOW - 10, "90");
    check("increase(metaflow_requests_total[5m])", NOW, "90");
    // Only 290 seconds have arrived.
    check("round(29 * rate(metaflow_requests_total[5m]), 0.001)", NOW, "9");
    check("metaflow_requests_total - metaflow_requests_total offset 3m", NOW - 10, "30");
}

#[test]
fn a_sum_of_rates_reads_one_row_per_step_and_reports_its_rounding() {
    let hour = NOW / 3_600 * 3_600;
    let metrics =
        [(3, 36_000), (2, 3_600), (1, 7_200)].map(|(ago, count)| json!([hour - ago * 3_600, count]));
    let backend = Scripted { metrics: metrics.into(), ..Scripted::default() };
    let (start, end) = ((hour - 3_600).to_string(), hour.to_string());
    let query = "round(sum(rate(metaflow_requests_total[61m])), 0.001)";
    let body =
        backend.get("query_range", &[("query", query), ("start", &start), ("end", &end), ("step", "1h")]);
    let body: Value = serde_json::from_str(&body.unwrap()).unwrap();
    assert_eq!(body["data"]["result"][0]["values"][1], json!([hour, "2"]), "{body}");
    assert!(body["infos"][0].as_str().unwrap().contains("rounded"), "{body}");
}

#[test]
fn the_values_of_a_label_are_not_read_again_for_each_family() {
    let backend = Scripted::default();
    backend.get("label/service/values", &[("match[]", r#"{__name__=~"metaflow_.+"}"#)]).unwrap();
    let statements = backend.statements.take();
    let distinct = std::collections::BTreeSet::from_iter(&statements);
    assert!(!statements.is_empty() && statements.len() == distinct.len(), "{statements:#?}");
}
