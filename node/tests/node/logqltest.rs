//! Runs the scripts of Loki's `logqltest` through the receiver, ClickHouse and the HTTP API.
//!
//! Each scenario is a tenant. The scripts bypass Loki's distributor, which would derive two labels. So
//! those are sent with a constant value, and ignored in results. An expected error may have any text.

use std::{collections::BTreeMap, fs, path::Path};

use metaflow_query::language::Scanner;
use serde_json::{Value, json};

use crate::agents::now;
use crate::test_node::Node;

type Labels = BTreeMap<String, String>;
/// A value or a gap for each step.
type Series = (Labels, Vec<Option<f64>>);

const IGNORED: &str = "ignored";

struct Case {
    tenant: usize,
    command: String,
    expected: Vec<String>,
}

/// Needs a checkout of Loki in `METAFLOW_TEST_LOKI`.
#[tokio::test]
async fn all_cases_pass() {
    let checkout = std::env::var("METAFLOW_TEST_LOKI").expect("METAFLOW_TEST_LOKI is set");
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let epoch_ns = (now() / 3_600 - 2).cast_signed() * 3_600_000_000_000;
    let files = fs::read_dir(Path::new(&checkout).join("pkg/logql/internal/logqltest/testdata")).unwrap();
    let paths =
        files.map(|it| it.unwrap().path()).filter(|it| it.extension().is_some_and(|it| it == "logqltest"));
    let script = paths.map(|path| fs::read_to_string(path).unwrap()).collect::<Vec<_>>().join("\nclear\n");
    let (scenarios, cases) = parse(&script, epoch_ns);
    for (tenant, streams) in scenarios.iter().enumerate() {
        let request =
            node.http.post(format!("{}/loki/api/v1/push", node.url)).header("x-scope-orgid", tenant);
        assert_eq!(request.json(&json!({ "streams": streams })).send().await.unwrap().status(), 204);
    }
    let lines: usize = scenarios.iter().flatten().map(|it| it["values"].as_array().unwrap().len()).sum();
    node.expect_rows("SELECT count() FROM logs", json!([[lines]])).await;
    let mut failures = vec![];
    for case in &cases {
        let actual = case.evaluate(&node, epoch_ns).await;
        if !case.accepts(actual.clone().ok()) {
            failures.push(format!("{}\n  expected {:?}\n  got {actual:?}", case.command, case.expected));
        }
    }
    assert!(failures.is_empty(), "{} failed:\n{}", failures.len(), failures.join("\n"));
    assert!(cases.len() >= 1_095, "only {} cases ran", cases.len());
}

/// The streams of each scenario, and all cases.
fn parse(script: &str, epoch_ns: i64) -> (Vec<Vec<Value>>, Vec<Case>) {
    let (mut scenarios, mut cases, mut is_loading) = (vec![vec![]], Vec::<Case>::new(), false);
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let tenant = scenarios.len() - 1;
        match line.split_once(' ').unwrap_or((line, "")) {
            ("clear", _) => scenarios.push(vec![]),
            ("load", _) => is_loading = true,
            ("eval", command) => {
                is_loading = false;
                cases.push(Case { tenant, command: command.to_owned(), expected: vec![] });
            }
            ("skip", _) => {}
            _ if is_loading => scenarios[tenant].push(stream(line, epoch_ns)),
            _ => cases.last_mut().unwrap().expected.push(line.to_owned()),
        }
    }
    (scenarios, cases)
}

/// Reads `{labels} "line" @ 0s [repeat every 10s for 6] [metadata name="value"]`.
fn stream(text: &str, epoch_ns: i64) -> Value {
    let mut scanner = Scanner::new(text);
    scanner.expect("{").unwrap();
    let mut labels = pairs(&mut scanner, "}");
    labels.entry("service_name".to_owned()).or_insert_with(|| IGNORED.to_owned());
    // The line has no escapes.
    let (quote, rest) = scanner.take_while(|_| true).split_at(1);
    let (line, rest) = rest.split_once(quote).unwrap();
    let mut scanner = Scanner::new(rest);
    let start_ns = epoch_ns + duration_ns(&mut scanner, "@");
    let (mut step_ns, mut count, mut metadata) = (0, 1, Labels::new());
    while scanner.eat("[") {
        if scanner.eat("repeat") {
            step_ns = duration_ns(&mut scanner, "every");
            scanner.expect("for").unwrap();
            count = scanner.number().unwrap().unwrap() as i64;
        }
        scanner.eat("metadata");
        metadata.extend(pairs(&mut scanner, "]"));
    }
    metadata.entry("detected_level".to_owned()).or_insert_with(|| IGNORED.to_owned());
    let entry = |at: i64| {
        json!([(start_ns + at * step_ns).to_string(), line.replace("{{.i}}", &at.to_string()), metadata])
    };
    json!({ "stream": labels, "values": (0..count).map(entry).collect::<Value>() })
}

fn pairs(scanner: &mut Scanner<'_>, end: &str) -> Labels {
    let mut labels = Labels::new();
    while !scanner.eat(end) {
        let name = scanner.take_while(|letter| letter != '=').trim_matches(['"', ' ', ',']);
        scanner.expect("=").unwrap();
        labels.insert(name.to_owned(), scanner.string().unwrap().unwrap());
    }
    labels
}

fn duration_ns(scanner: &mut Scanner<'_>, keyword: &str) -> i64 {
    scanner.expect(keyword).unwrap();
    let text = scanner.take_while(|letter| !letter.is_whitespace());
    humantime::parse_duration(text).unwrap_or_else(|_| panic!("{text}")).as_nanos() as i64
}

/// Reads `{labels} 1 _ 2+3x2`.
fn series(text: &str) -> Series {
    let mut scanner = Scanner::new(text);
    let labels = if scanner.eat("{") { pairs(&mut scanner, "}") } else { Labels::new() };
    let points = scanner.take_while(|letter| letter != '#').split_whitespace().flat_map(|word| {
        let Some((run, count)) = word.split_once('x') else { return vec![word.parse().ok()] };
        let (first, step) =
            run.rfind(['+', '-']).filter(|at| *at > 0).map_or((run, "0"), |at| run.split_at(at));
        let point = |at: u32| Some(first.parse::<f64>().ok()? + f64::from(at) * step.parse::<f64>().unwrap());
        (0..=count.parse().unwrap()).map(point).collect()
    });
    (labels, points.collect())
}

impl Case {
    async fn evaluate(&self, node: &Node, epoch_ns: i64) -> Result<Vec<Series>, String> {
        let mut scanner = Scanner::new(&self.command);
        let (endpoint, [start, end, step]) = if scanner.identifier() == Some("instant") {
            let time = duration_ns(&mut scanner, "at");
            ("query", [time, time, 1_000_000_000])
        } else {
            ("query_range", ["from", "to", "step"].map(|keyword| duration_ns(&mut scanner, keyword)))
        };
        let request = (node.http.get(format!("{}/loki/api/v1/{endpoint}", node.url)))
            .header("x-scope-orgid", self.tenant)
            .query(&[("time", epoch_ns + start), ("start", epoch_ns + start), ("end", epoch_ns + end)])
            .query(&[("query", scanner.take_while(|_| true)), ("step", &format!("{}ms", step / 1_000_000))]);
        let response = request.send().await.unwrap();
        if response.status().is_client_error() {
            return Err(response.text().await.unwrap());
        }
        let data = response.json::<Value>().await.unwrap()["data"].take();
        let scalar = json!([{ "metric": {}, "value": data["result"] }]);
        let result = if data["resultType"] == "scalar" { &scalar } else { &data["result"] };
        let convert = |series: &Value| {
            let mut points = vec![None; ((end - start) / step + 1) as usize];
            for point in series["values"].as_array().into_iter().flatten().chain(series.get("value")) {
                let at = (point[0].as_f64().unwrap() * 1e9 - (epoch_ns + start) as f64) / step as f64;
                points[at.round() as usize] = point[1].as_str().unwrap().parse().ok();
            }
            (serde_json::from_value(series["metric"].clone()).unwrap(), points)
        };
        Ok(result.as_array().unwrap().iter().map(convert).collect())
    }

    /// `actual` is `None` if the query was refused.
    fn accepts(&self, actual: Option<Vec<Series>>) -> bool {
        let must_fail = self.expected[0].starts_with("expect fail");
        let Some(mut actual) = actual else { return must_fail };
        let mut expected: Vec<_> =
            self.expected.iter().filter(|it| !it.starts_with("expect")).map(|it| series(it)).collect();
        actual.iter_mut().for_each(|(labels, _)| labels.retain(|_, value| value != IGNORED));
        if !self.expected[0].starts_with("expect ordered") {
            [&mut expected, &mut actual].into_iter().for_each(|all| all.sort_by(|a, b| a.0.cmp(&b.0)));
        }
        let is_close = |(a, b): (&Option<f64>, &Option<f64>)| {
            a == b || a.zip(*b).is_some_and(|(a, b)| a.is_nan() && b.is_nan() || (a / b - 1.0).abs() < 1e-6)
        };
        let is_same = |(a, b): (&Series, &Series)| {
            a.0 == b.0 && a.1.len() == b.1.len() && a.1.iter().zip(&b.1).all(is_close)
        };
        !must_fail && expected.len() == actual.len() && expected.iter().zip(&actual).all(is_same)
    }
}
