//! The counts of a small generated fleet, and the rows that each of its pages reads, which unlike their CPU
//! time do not depend on the machine.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use metaflow_cluster_tests::fleet::{
    Fleet, Size,
    costs::Work,
    pages::{Load, Loader},
};
use metaflow_schema::enums::{ObservationPoint, SpanRole};
use metaflow_testkit::rounds;

/// The longest is first, because it reads every tier. Only `./dev test all` has the others for every page.
const RANGES: [u32; 3] = [30 * 86_400, 900, 86_400];
const MAIN_PAGES: [&str; 4] = ["services", "map", "service", "requests"];

/// The most rows that a page may read, in thousands, whatever its range. That is well above what was
/// measured, because it depends on the merges and on the length of the open minute.
const ROWS_MAX: [(&str, u64); 46] = [
    ("services", 2_500),
    ("filter-text", 2_500),
    ("filter-namespace", 2_500),
    ("filter-label", 4_000),
    ("filter-pod", 5_500),
    ("filter-no-namespace", 2_500),
    ("filter-no-endpoint", 5_500),
    ("filter-map", 3_000),
    ("filter-requests", 5_000),
    ("filter-request-text", 5_000),
    ("map", 2_500),
    ("service", 5_500),
    ("service-instances", 6_500),
    ("service-dependencies", 7_000),
    ("service-network", 5_500),
    ("service-logs", 5_500),
    ("requests", 3_500),
    ("filter-failures", 4_000),
    ("errors", 2_000),
    ("host", 1_600),
    ("metrics", 100),
    ("spans", 250),
    ("logs", 250),
    ("log-search", 40),
    ("log-streams", 60),
    ("navigation", 1_000),
    ("completion", 1_000),
    ("add-data", 1_000),
    ("trace", 300),
    ("trace-search", 1_200),
    ("databases", 5_000),
    ("queues", 1_000),
    ("dns", 1_400),
    ("network", 1_600),
    ("kubernetes", 1_400),
    ("hosts", 500),
    ("jvm", 500),
    ("grafana/health", 100),
    ("grafana/service", 12_000),
    ("grafana/services", 6_000),
    ("overview", 1_000),
    ("slos", 1_000),
    ("diagnosis", 5_000),
    ("cli/top", 2_500),
    ("cli/requests", 2_000),
    ("cli/logs", 250),
];

#[tokio::test]
async fn pages_read_a_bounded_number_of_rows() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let started = Instant::now();
    let progress = |step: &str| eprintln!("{} s: {step}", started.elapsed().as_secs());
    let mut fleet = Box::pin(Fleet::start(dir.path(), Size::TINY, progress)).await?;
    fleet.add_history(progress).await?;
    let checks = async {
        fleet.check_ledger().await?;
        check_fixture(&fleet).await?;
        check_latest_rows(&fleet).await?;
        progress("loading the pages");
        check_pages(&fleet).await
    };
    fleet.while_ingesting(Box::pin(checks)).await
}

/// The bounds and the ledger mean little unless the rows have the tags and the variety of real ones.
async fn check_fixture(fleet: &Fleet) -> Result<()> {
    let (from, to) = (fleet.first_second(), fleet.first_second() + 600);
    let range = format!("time >= {from} AND time < {to}");
    for (table, amounts) in [
        ("application_map", "sum(request), sum(rrt_sum), toUInt32(sum(request_checksum))"),
        ("network_map", "sum(byte_rx), sum(new_flow), sum(packet_tx)"),
    ] {
        let sums = async |interval| {
            let sql = format!("SELECT {amounts} FROM flow_metrics.`{table}.{interval}` WHERE {range}");
            fleet.client.numbers::<3>(&sql).await
        };
        assert_eq!(sums("1s").await?, sums("1m").await?, "{table}");
    }
    let variety = format!(
        "SELECT uniqExactIf(host_id_1, host_id_1 != 0), uniqExact(auto_service_id_1), uniqExact(pod_id_1), \
         uniqExact(l7_protocol), countIf(pod_id_1 = 0) FROM flow_log.l7_flow_log \
         WHERE toUnixTimestamp(time) < {to} AND observation_point < {}",
        ObservationPoint::ClientApp as u8
    );
    // One pod has been replaced.
    let expected = [Size::TINY.hosts, Size::TINY.services, Size::TINY.pods() + 1, 5, 0].map(u64::from);
    assert_eq!(fleet.client.numbers(&variety).await?, expected, "{variety}");
    let consumed =
        format!("SELECT count() FROM flow_log.l7_flow_log WHERE span_role = {}", SpanRole::Consumer as u8);
    assert_ne!(fleet.client.numbers(&consumed).await?, [0], "some spans must count");
    Ok(())
}

/// Only large tables are searched from the end of the range, and never for a computed order.
async fn check_latest_rows(fleet: &Fleet) -> Result<()> {
    let range = format!("time >= {} AND time < {}", fleet.first_second(), fleet.first_second() + 600);
    // The last seconds fill the first list, minutes the second, and nothing the third.
    for (filter, limit, expected) in [
        ("", "20", 20..=20),
        (" AND req_tcp_seq % 100 = 7", "50 OFFSET 10", 50..=50),
        (" AND req_tcp_seq % 100 = 7", "5000", 100..=4_999),
    ] {
        let list = async |key: &str| {
            let sql = format!(
                "SELECT start_time, response_duration FROM requests WHERE {range}{filter} \
                 ORDER BY {key} DESC, response_duration LIMIT {limit}"
            );
            fleet.node.sql("", &sql).await
        };
        let rows = list("start_time").await?;
        assert!(expected.contains(&rows.len()), "{} rows with LIMIT {limit}", rows.len());
        assert_eq!(rows, list("greatest(start_time, start_time)").await?, "LIMIT {limit}");
    }
    fleet.client.execute("SYSTEM FLUSH LOGS").await?;
    let narrowed = "SELECT count() FROM system.query_log WHERE type = 'QueryFinish' AND user = \
                    'metaflow_query' AND query LIKE '%Micro(start_time) >=%'";
    let [attempts] = fleet.client.numbers(narrowed).await?;
    assert!(attempts >= 3, "only {attempts} statements read less than their range");
    Ok(())
}

async fn check_pages(fleet: &Fleet) -> Result<()> {
    let mut loader = Loader::start(fleet).await?;
    let (mut failures, mut total) = (Vec::new(), 0);
    for page in loader.pages.clone() {
        let (_, bound) =
            ROWS_MAX.iter().find(|(known, _)| *known == page).context(format!("{page} has no bound"))?;
        let ranges = match page.as_str() {
            // Dashboards take long, and these have their own range.
            name if name.contains('/') || name == "diagnosis" || name == "slos" => 1,
            name if MAIN_PAGES.contains(&name) || name.starts_with("service-") => 3,
            _ => rounds(1, 3),
        };
        for seconds in &RANGES[..ranges as usize] {
            let Load { interval, error } = loader.load(&page, *seconds).await?;
            let cost = interval.cost(fleet, Work::Pages).await?;
            let result = format!("{page}, {seconds} s: {} rows of at most {}", cost.rows_read, bound * 1_000);
            eprintln!("{result}");
            total += cost.rows_read;
            if error.is_some() || cost.rows_read > bound * 1_000 {
                let statements = loader.largest_statements(cost.elapsed).await?;
                failures.push(format!("{result} {}\n{statements}", error.unwrap_or_default()));
            }
        }
    }
    ensure!(total > 0, "the query log has none of the pages' statements");
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
