//! The figures that `docs/sizing.md` is computed from: ingestion, disk, and the work in the background.

use std::time::Duration;

use anyhow::Result;
use metaflow_cluster_tests::fleet::{
    CatchUp, Fleet, Size,
    costs::{Usage, Work},
    disk::{self, Sample},
};
use metaflow_schema::tables::{L7_FLOW_LOG, rollup::DATABASE};
use tokio::time::sleep;

/// The job's work repeats after this long.
const MINUTE: Duration = Duration::from_secs(60);
/// The statements that have started by the end of a period are in the query log this much later.
const STATEMENT_TIME: Duration = Duration::from_secs(3);

pub(crate) fn print_fleet(fleet: &Fleet, size: Size) {
    let Size { services, hosts, requests_per_second, minutes, shards, .. } = size;
    println!(
        "{services} services, {} pods, {hosts} hosts, {} links, {shards} shards, {minutes} minutes\n\
         {requests_per_second} requests per second, which is 1/{:.0} of the real rate",
        size.pods(),
        size.links(),
        size.real_rate_factor()
    );
    let CatchUp { requests, usage } = fleet.catch_up;
    let [agents, nodes, stores] =
        [usage.agents, usage.nodes, usage.stores].map(|cpu| 1e6 * cpu.as_secs_f64() / requests as f64);
    println!("CPU milliseconds per 1,000 requests: agents {agents:.1}, nodes {nodes:.1}, stores {stores:.1}");
}

pub(crate) async fn print_disk(fleet: &Fleet, size: Size) -> Result<()> {
    let samples = disk::samples(fleet).await?;
    let rate = f64::from(size.requests_per_second);
    let per_request = |sample: &Sample, amount: u64| amount as f64 / f64::from(sample.seconds) / rate;
    println!("\n{:32} rows/request bytes/request days GB retained", "");
    for sample in &samples {
        println!(
            "{:32} {:12.4} {:13.3} {:4} {:11.3}",
            format!("{}.{}", sample.table.database, sample.table.name),
            per_request(sample, sample.rows),
            per_request(sample, sample.bytes),
            sample.table.ttl_days.unwrap_or(0),
            sample.retained_bytes() / 1e9
        );
    }
    let sent = || samples.iter().filter(|sample| sample.table.database != DATABASE);
    let rows: f64 = sent().map(|sample| per_request(sample, sample.rows)).sum();
    let bytes: f64 = sent().map(|sample| per_request(sample, sample.bytes)).sum();
    println!(
        "Agents send {:.0} rows per second: {rows:.2} rows and {bytes:.0} bytes per request.",
        rows * rate
    );

    let gigabytes = |is_included: &dyn Fn(&Sample) -> bool| {
        samples.iter().filter(|sample| is_included(sample)).map(Sample::retained_bytes).sum::<f64>() / 1e9
    };
    let log = gigabytes(&|sample| sample.table.name == L7_FLOW_LOG.name);
    let raw = gigabytes(&|sample| sample.table.database == "flow_metrics");
    let rollups = gigabytes(&|sample| sample.table.database == DATABASE);
    println!(
        "With default retention, raw metrics take {raw:.2} GB and rollups {rollups:.2} GB: {:.2} times the \
         request log.\nWith the same rollups and bytes per request, the real rate makes that {:.2}.",
        (raw + rollups) / log,
        (raw + rollups / size.real_rate_factor()) / log
    );
    Ok(())
}

/// Waits for a minute without users.
pub(crate) async fn print_background(fleet: &Fleet) -> Result<()> {
    let (usage, interval, ()) = Usage::of(fleet, async {
        sleep(MINUTE).await;
        Ok(())
    })
    .await?;
    sleep(STATEMENT_TIME).await;
    let [agents, nodes, stores] = [usage.agents, usage.nodes, usage.stores].map(|cpu| cpu.as_secs_f64());
    println!(
        "\nCPU seconds in a minute without users: agents {agents:.2}, nodes {nodes:.2}, stores {stores:.2}"
    );
    for (name, work) in [("job", Work::Job), ("detector", Work::Detector)] {
        let cost = interval.cost(fleet, work).await?;
        let by_server = Vec::from_iter(cost.servers_cpu.iter().map(Duration::as_secs_f64));
        println!(
            "The {name}: {:.2} on the busiest server, {by_server:.2?} by shard; {} statements, {} rows read, \
             peak {} MiB",
            by_server.iter().copied().fold(0.0, f64::max),
            cost.statements,
            cost.rows_read,
            cost.peak_bytes >> 20
        );
    }
    // Placement is random, so shards get unequal shares of few agents.
    let mut logged = vec![];
    for client in fleet.clients() {
        let sql = "SELECT count() FROM flow_log.l7_flow_log WHERE time >= now() - 70 AND time < now() - 10";
        logged.extend(client.numbers::<1>(sql).await?);
    }
    println!("Rows of the request log in that minute: {logged:?} by shard");
    Ok(())
}
