//! PromQL on summaries, compared with the same queries on samples.
//!
//! Every series of `m` has a twin in `raw` that is one second later. Steps that are shifted likewise see the
//! same samples, but are not aligned to summaries.

use metaflow_actors::store::rollup::summarize_samples;
use metaflow_actors::store::{self, Servers};
use metaflow_schema::{retention::Retention, tables::telemetry::STALE_MARKER_BITS};

use super::*;
use crate::receivers::remote_write;

const DAY: u64 = 86_400;
/// The samples start four hours before one midnight, and end four hours after the next.
const SPAN: u64 = DAY + 8 * 3_600;

struct Fixture {
    nodes: [Node; 2],
    stores: [store::Store; 2],
    start: u64,
}

impl Fixture {
    /// Stores samples, whose times are relative to the start, in one region.
    async fn write(&self, region: usize, case: &str, samples: impl Iterator<Item = (u64, f64)> + Clone) {
        let count = async || {
            let sql = "SELECT count() FROM telemetry.samples";
            self.stores[region].rows(sql).await.unwrap()[0][0].parse::<usize>().unwrap()
        };
        let expected = count().await + 2 * samples.clone().count();
        for (name, start) in [("m", self.start), ("raw", self.start + 1)] {
            let samples: Vec<_> = samples.clone().map(|(at, value)| (start + at, value.to_bits())).collect();
            let labels = [("__name__", name), ("case", case), ("instance", "web:80")];
            assert_eq!(remote_write(&self.nodes[region], &labels, &samples).await, 204);
        }
        let series = format!("SELECT Count(row) FROM series WHERE label.case = '{case}'");
        until("the samples", async || {
            json!(self.nodes[region].sql("", &series).await.rows()) == json!([[2]])
                && count().await == expected
        })
        .await;
    }

    /// Runs the job until queries use its results.
    async fn summarize(&self) {
        until("the summaries", async || {
            for store in &self.stores {
                while summarize_samples(store, now() as u32, Retention::default()).await.unwrap() {}
            }
            self.query("m", 0, SPAN, 300).await.1
        })
        .await;
    }

    /// The case, step and value of each point, and whether summaries were read.
    async fn query(&self, query: &str, from: u64, to: u64, step: u64) -> (Vec<(String, u64, f64)>, bool) {
        let (start, end) = (self.start + from, self.start + to);
        let path =
            format!("/prometheus/api/v1/query_range?query={query}&start={start}&end={end}&step={step}");
        let (body, mut points) = (self.nodes[0].page(&path).await.body, vec![]);
        for series in body["data"]["result"].as_array().unwrap_or_else(|| panic!("{query}: {body}")) {
            for (time, value) in
                serde_json::from_value::<Vec<(u64, String)>>(series["values"].clone()).unwrap()
            {
                points.push((series["metric"]["case"].to_string(), time - start, value.parse().unwrap()));
            }
        }
        (points, body["infos"].to_string().contains("summaries"))
    }

    /// Compares a query, in which `$` is the metric, at all steps from `from`. Returns whether it read
    /// summaries.
    async fn compare(&self, query: &str, from: u64) -> bool {
        let to = SPAN.max(from);
        let (actual, is_summarized) = self.query(&query.replace('$', "m"), from, to, 300).await;
        // A single step would read summaries at any time.
        let (mut expected, is_twin_summarized) =
            self.query(&query.replace('$', "raw"), from + 1, to + 301, 300).await;
        expected.retain(|(_, at, _)| *at <= to - from);
        assert!(!is_twin_summarized && !expected.is_empty(), "{query}");
        for (actual, expected) in actual.iter().zip(&expected) {
            let is_close = actual.2.total_cmp(&expected.2).is_eq()
                || (actual.2 - expected.2).abs() <= 1e-12 * expected.2.abs();
            let is_same = is_close && (&actual.0, actual.1) == (&expected.0, expected.1);
            assert!(is_same, "{query}: {actual:?} instead of {expected:?}");
        }
        assert_eq!(actual.len(), expected.len(), "{query}");
        is_summarized
    }
}

fn connect(files: &Files, port: u16) -> store::Store {
    let ca = metaflow_tls::ClientFiles { ca: files.0.path().join("ca.crt"), identity: None };
    let tls = metaflow_tls::Client::load(ca, metaflow_tls::HTTP_1).unwrap();
    let (urls, user, password) =
        (vec![format!("https://127.0.0.1:{port}")], "metaflow".into(), PASSWORD.into());
    let servers =
        Servers { urls, user, password, reader: None, internal_replication: false, compress: false };
    store::Store::servers_with_tls(Some(&tls), servers, 9)
}

async fn write_cases(fixture: &Fixture) {
    let times = |first: u64, interval: usize| (first..SPAN).step_by(interval);
    let counter = |at: u64| (at, (at % 5_003 + at * at % 41) as f64);
    // These samples are on the bounds of intervals, hours and days. Some are resent.
    fixture.write(0, "counter", times(0, 60).map(counter)).await;
    fixture.write(0, "counter", times(0, 420).map(counter)).await;
    fixture.write(0, "gauge", times(7, 47).map(|at| (at, (at * at % 1_009) as f64 - 300.5))).await;
    fixture.write(0, "steady", times(3, 20).map(|at| (at, at as f64))).await;
    let with = |value: f64, period: u64| move |at| if at % period == 0 { (at, value) } else { counter(at) };
    let with_gaps = times(0, 130).filter(|at| at % 9_000 > 2_000);
    fixture.write(0, "stale", with_gaps.map(with(f64::from_bits(STALE_MARKER_BITS), 3))).await;
    fixture.write(0, "nan", times(0, 100).map(with(f64::NAN, 77))).await;
    fixture.write(0, "moved", times(5, 60).filter(|at| *at < 50_000).map(counter)).await;
    fixture.write(1, "moved", times(5, 60).filter(|at| *at > 50_000).map(counter)).await;
    fixture.write(0, "both", times(0, 120).map(counter)).await;
    fixture.write(1, "both", times(0, 90).map(counter)).await;
}

#[tokio::test]
async fn summaries_give_the_results_of_samples() {
    let (files, ports) = (Files::new().await, [free_port(), free_port()]);
    let [eu, us] = files.stores(ports, [None; 2]).await;
    let nodes = files.nodes([("eu", &eu.settings), ("us", &us.settings)]).await;
    let stores = ports.map(|port| connect(&files, port));
    let fixture = Fixture { nodes, stores, start: (now() / DAY - 3) * DAY - 4 * 3_600 };
    for (node, store) in fixture.nodes.iter().zip(&fixture.stores) {
        query_until(node, COUNT, false).await;
        // A merge of resent samples would withdraw their day until the job runs again.
        store.rows("SYSTEM STOP MERGES").await.unwrap();
    }
    write_cases(&fixture).await;
    fixture.summarize().await;

    let reducers = ["min", "max", "sum", "avg", "count", "last"].map(|name| format!("{name}_over_time"));
    for function in reducers.iter().map(String::as_str).chain(["rate", "increase", "delta"]) {
        assert!(fixture.compare(&format!("{function}($[10m])"), 0).await, "{function}");
    }
    for (query, from, is_summarized) in [
        ("$", 0, true),
        ("time() - timestamp($)", 0, true),
        ("increase($[100000s] offset 1h)", SPAN + 17, true),
        ("avg_over_time($[100000s] offset 1h)", SPAN + 17, true),
        ("rate(${case='steady'}[11m])", 0, true),
        ("rate(${case='counter'}[11m])", 0, true),
        ("rate(${case=~'moved'}[5m])", 0, true),
        ("rate(${case=~'both|nan'}[5m])", 0, false),
        ("max_over_time($[11m])", 0, false),
        ("irate($[10m])", 0, false),
    ] {
        assert_eq!(fixture.compare(query, from).await, is_summarized, "{query}");
    }

    // A late sample, which is also a reset, counts both before and after its day is summarized again.
    fixture.write(0, "steady", [(40_000, 1.0)].into_iter()).await;
    let query = "increase(${case='steady'}[10m])";
    assert!(!fixture.compare(query, 0).await);
    fixture.summarize().await;
    assert!(fixture.compare(query, 0).await);
}
