//! Benchmarks query compilation. Statements are compiled round-robin many times, so CPU caches are warm as on
//! a busy node.
//!
//! `METAFLOW_BENCH_STATEMENTS` may name a file with other statements, one per line.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use divan::Bencher;
use metaflow_query::{Request, compile};

/// Typical dashboard and ad hoc queries.
const STATEMENTS: &str = "\
SELECT auto_service_1, Sum(request) AS requests, Avg(rrt) FROM application WHERE time > now() - 300 GROUP BY \
    auto_service_1 ORDER BY requests DESC
SELECT time(time, 60) AS t, host_1, Max(byte), Avg(rtt), Percentile(rtt, 0.95) FROM network_map WHERE time \
    >= 1699990000 AND time <= 1700000000 GROUP BY t, host_1 ORDER BY t
SELECT start_time, ip_0, auto_service_0, auto_service_1, endpoint, Enum(response_status), \
    response_duration FROM l7_flow_log WHERE auto_service_1 = 'nginx' AND response_code >= 500 ORDER BY \
    start_time DESC LIMIT 100
SELECT auto_service_0, auto_service_1, Enum(l7_protocol), Sum(request), Avg(error_ratio), Max(rrt) FROM \
    application_map WHERE (pod_ns_1 IN ('a', 'b', 'c') OR pod_1 LIKE 'x*') AND NOT exist(pod_0) GROUP BY \
    auto_service_0, auto_service_1, Enum(l7_protocol) HAVING Sum(request) > 10 LIMIT 50
select TopK(ip_0, pod_0, 10), Uniq(pod) from l4_flow_log where ip_0 = '10.0.0.0/8' limit 1
SHOW TAG host VALUES FROM network WHERE host LIKE 'web*' LIMIT 20
SHOW TAGS FROM l7_flow_log
";

fn main() {
    divan::main();
}

/// Each sample is one statement, so the median is that of all statements.
#[divan::bench(sample_count = 14_000, sample_size = 1)]
fn translate(bencher: Bencher) {
    let text = match std::env::var_os("METAFLOW_BENCH_STATEMENTS") {
        Some(path) => std::fs::read_to_string(path).unwrap(),
        None => STATEMENTS.to_owned(),
    };
    let request =
        Request { database: None, now_seconds: 1_700_000_000, timezone: None, is_distributed: false };
    let mut statements = text.lines().filter(|line| !line.trim().is_empty()).cycle();
    bencher
        .counter(1_u32)
        .with_inputs(|| statements.next().unwrap())
        .bench_local_values(|statement| compile(statement, &request).unwrap());
}
