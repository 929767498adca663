//! Measures what choosing between client and server rows adds to the CPU time of an aggregation.
//!
//! Run by `./dev bench`; needs the embedded engine and the `metaflow` binary of the same cargo profile.

use std::fmt::Write as _;

use anyhow::{Context, Result, bail, ensure};
use metaflow_actors::store::Store;
use metaflow_engine::supervisor::{Config, Engine, find_library};
use metaflow_query::{Compiled, Request, Statement, compile};

/// 2040-01-01 00:00 UTC, so that no table's TTL has expired.
const NOW: u32 = 2_208_988_800;
/// Each measurement repeats its query for this many kernel clock ticks of 10 ms.
const TICKS_MIN: u32 = 100;

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let program = metaflow_testkit::binary("metaflow");
    ensure!(program.is_file(), "{} is missing: build the examples first", program.display());
    let engine = Engine::start(Config::new(program, find_library(None)?, dir.path().to_owned())).await?;
    let store = Store::embedded(&engine, 1);
    store.migrate().await?;
    let pid = engine.process().borrow().context("the embedded engine is not running")?;
    let mut text = String::from(
        "ClickHouse CPU time for a total and a latency per server. Each table has 3,600,000 rows: one \
         hour\nof 100 services with 5 clients each. The servers do not observe a tenth of the clients' \
         rows.\n\n| table | range | services | one fixed side, ms | chosen side, ms | ratio \
         |\n|---|---|---|---|---|---|\n",
    );
    for (database, table, columns, values) in [
        ("flow_metrics", "application_map.1s", "request, response, rrt_count, rrt_sum", "n, n, n, n * 1000"),
        ("flow_log", "l7_flow_log", "l7_type, response_duration", "2, n * 1000"),
    ] {
        fill(&store, &format!("{database}.`{table}`"), columns, values).await?;
        for (range, seconds) in [("5 min", 300), ("1 h", 3_600)] {
            for (services, filter) in
                [("all", ""), ("one", "AND auto_service_type_1 = 1 AND auto_service_id_1 = 7")]
            {
                let query = |side: &str| {
                    format!(
                        "SELECT server_port, Sum(request), Avg(rrt) FROM {table} \
                         WHERE time >= now() - {seconds} {filter} {side} GROUP BY 1"
                    )
                };
                let fixed = query_ms(&store, pid, &query("AND observation_point = 4")).await?;
                let chosen = query_ms(&store, pid, &query("")).await?;
                let ratio = chosen / fixed;
                writeln!(text, "| {table} | {range} | {services} | {fixed:.0} | {chosen:.0} | {ratio:.1} |")?;
            }
        }
    }
    engine.stop().await;
    #[expect(clippy::print_stdout, reason = "a benchmark prints its result")]
    {
        print!("{text}");
    }
    Ok(())
}

/// Stores two rows per second for each of 500 links. Every tenth link has both of them at the client.
async fn fill(store: &Store, table: &str, columns: &str, values: &str) -> Result<()> {
    for from in (0..3_600_000).step_by(200_000) {
        let insert = format!(
            "INSERT INTO {table} (time, agent_id, batch_seq, observation_point, server_port, server_key, \
             client_key, auto_service_type_1, auto_service_id_1, auto_service_id_0, {columns}) WITH \
             intDiv(number, 1000) AS second, intDiv(number % 1000, 2) AS link, intDiv(link, 5) AS service, 1 \
             + cityHash64(intDiv(number, 2)) % 20 AS n SELECT toDateTime({NOW} - 3600 + second), number % \
             1000, second, 3 + (number % 2 AND link % 10), service, cityHash64(service), link + 2, 1, \
             service, link, {values} FROM numbers({from}, 200000)"
        );
        store.rows(&insert).await?;
    }
    store.rows(&format!("OPTIMIZE TABLE {table} FINAL")).await?;
    Ok(())
}

/// The engine's mean CPU time for a query.
async fn query_ms(store: &Store, pid: u32, query: &str) -> Result<f64> {
    let request = Request { database: None, now_seconds: NOW, timezone: None, is_multi_region: false };
    let Compiled::Select(Statement { sql, .. }) = compile(query, &request)? else {
        bail!("not a SELECT query: {query}")
    };
    // ClickHouse compiles an expression when it runs for the third time.
    for _ in 0..4 {
        store.query(&sql, &[], 1 << 20).await?;
    }
    let (before, mut runs) = (ticks(pid)?, 0);
    while ticks(pid)? - before < TICKS_MIN {
        store.query(&sql, &[], 1 << 20).await?;
        runs += 1;
    }
    Ok(f64::from(ticks(pid)? - before) * 10.0 / f64::from(runs))
}

/// User and system time of a process.
fn ticks(pid: u32) -> Result<u32> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let after_name = stat.rsplit_once(')').context("no process name")?.1;
    let fields: Vec<_> = after_name.split_whitespace().collect();
    Ok(fields[11].parse::<u32>()? + fields[12].parse::<u32>()?)
}
