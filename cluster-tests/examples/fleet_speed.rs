//! Measures the UI's pages, the dashboards and the detector on a generated fleet, during ingestion.
//!
//! Arguments: the size (`reference`, which is the default, `small` or `tiny`), and what to measure if not
//! everything: parts of the names of pages, `ui` for those of the UI, or `jobs`. `--shards=N` divides the
//! store. With `--serve`, it only runs the fleet until Ctrl-C, for `./dev demo --fleet`.
// bench: fleet.txt
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the results are the output")]

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use metaflow_cluster_tests::fleet::{
    Fleet, Size,
    pages::{self, Cost, Loader},
};
use metaflow_testkit::wait_for;

const USAGE: &str =
    "usage: fleet_speed [--serve] [--shards=1..16] [reference | small | tiny] [PAGE | ui | jobs]...";
const RANGES: [(&str, u32); 3] = [("15m", 900), ("24h", 86_400), ("30d", 30 * 86_400)];
/// Two runs of the jobs and rules with the longest interval.
const BACKGROUND_PERIOD: Duration = Duration::from_secs(120);
/// Leaves time for a second attempt, because one can take over 30 seconds.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(300);
const ROUNDS: usize = 3;
/// A page that costs more is loaded once.
const REPEATED_CPU_MAX: Duration = Duration::from_secs(5);
/// A load that follows another sooner could be served from the node's caches.
const PAUSE: Duration = Duration::from_secs(5);
/// The log line and the trace that a loader searches for must stay within the shortest range.
const LOADER_AGE_MAX: Duration = Duration::from_secs(300);

#[tokio::main]
async fn main() -> Result<()> {
    let (flags, words): (Vec<_>, Vec<_>) = std::env::args().skip(1).partition(|word| word.starts_with("--"));
    let mut size = Size::from_name(words.first().map_or("reference", String::as_str)).context(USAGE)?;
    for flag in flags.iter().filter(|flag| *flag != "--serve") {
        let shards = flag.strip_prefix("--shards=").and_then(|it| it.parse().ok());
        size.shards = shards.filter(|it| (1..=16).contains(it)).context(USAGE)?;
    }
    let dir = tempfile::tempdir()?;
    let run = async {
        let started = Instant::now();
        let progress = |step: &str| eprintln!("{:4} s: generating {step}", started.elapsed().as_secs());
        let fleet = Fleet::start(dir.path(), size, progress).await?;
        println!(
            "{} services, {} pods, {} hosts, {} links, {} shards: generated in {} s, {} MB",
            size.services,
            size.pods(),
            size.hosts,
            size.links(),
            size.shards,
            started.elapsed().as_secs(),
            fleet.store_bytes().await? / 1_000_000
        );
        if !flags.iter().any(|flag| flag == "--serve") {
            return fleet.while_ingesting(measure(&fleet, words.get(1..).unwrap_or_default())).await;
        }
        println!("Open {} in a browser. Ctrl-C stops the demo.", fleet.node.http_url());
        println!("Pages are slower at first, while the store merges the generated rows.");
        fleet.while_ingesting(std::future::pending()).await
    };
    let result = tokio::select! {
        result = Box::pin(run) => result,
        signal = tokio::signal::ctrl_c() => Ok(signal?),
    };
    // The engine outlives its store by a moment, and may still create files.
    let remove = async || std::fs::remove_dir_all(dir.path()).context("failed to delete the data");
    result.and(wait_for("the data to be deleted", REMOVE_TIMEOUT, remove).await)
}

async fn measure(fleet: &Fleet, wanted: &[String]) -> Result<()> {
    let is_wanted = |matches: &dyn Fn(&str) -> bool| wanted.is_empty() || wanted.iter().any(|it| matches(it));
    eprintln!("waiting for merges");
    if !fleet.wait_until_settled().await? {
        println!("The store is still merging the generated rows, which raises these figures.");
    }
    if is_wanted(&|word| word == "jobs") {
        println!("\nWithout users, in percent of one core:");
        let costs = pages::background(fleet, BACKGROUND_PERIOD).await?;
        for (name, cost) in
            ["the detector's statements", "rollups, other jobs and the node"].into_iter().zip(costs)
        {
            let share = 100.0 * cost.cpu().div_duration_f64(cost.elapsed);
            let (rows, peak) = (cost.rows_read / cost.elapsed.as_secs().max(1), cost.peak_bytes >> 20);
            println!("{name:34} {share:5.1} %, {rows} rows read per second, peak {peak} MiB");
        }
    }
    let (mut loader, mut started) = (Loader::start(fleet).await?, Instant::now());
    let pages = loader.pages.iter().filter(|page| {
        is_wanted(&|word| if word == "ui" { !page.contains('/') } else { page.contains(word) })
    });
    let ranges =
        |page: &str| if ["diagnosis", "cli/top"].contains(&page) { &[("", 0)][..] } else { &RANGES[..] };
    let mut results: Vec<_> =
        pages.flat_map(|page| ranges(page).iter().map(|range| (page.clone(), range, vec![]))).collect();
    for _ in 0..ROUNDS {
        for (page, (range, seconds), loads) in &mut results {
            if loads.first().is_none_or(|(cost, _): &(Cost, _)| cost.cpu() < REPEATED_CPU_MAX) {
                if started.elapsed() > LOADER_AGE_MAX {
                    (loader, started) = (Loader::start(fleet).await?, Instant::now());
                }
                tokio::time::sleep(PAUSE).await;
                let (cost, error) = loader.load(page, *seconds).await?;
                eprintln!(
                    "{page} {range}: {:.2} s {}",
                    cost.cpu().as_secs_f64(),
                    error.as_deref().unwrap_or("")
                );
                loads.push((cost, error));
            }
        }
    }
    println!("\nThe median of up to {ROUNDS} loads. Times are in seconds, and the peak is one statement's.");
    println!(
        "{:29} {:>7} {:>7} {:>7} {:>7} statements   rows read peak MiB largest shard",
        "", "CPU", "node", "store", "wall"
    );
    for (page, (range, _), mut loads) in results {
        loads.sort_by_key(|(cost, _)| cost.cpu());
        let (cost, _) = &loads[loads.len() / 2];
        let Cost { node_cpu, store_cpu, elapsed, statements, rows_read, shard_rows_read_max, peak_bytes } =
            cost;
        let [cpu, node, store, wall] =
            [cost.cpu(), *node_cpu, *store_cpu, *elapsed].map(|it| it.as_secs_f64());
        println!(
            "{page:25} {range:3} {cpu:7.2} {node:7.2} {store:7.2} {wall:7.2} \
             {statements:10} {rows_read:11} {:8} {:11} %",
            peak_bytes >> 20,
            (100 * shard_rows_read_max).checked_div(*rows_read).unwrap_or(0)
        );
        if let Some(error) = loads.iter().find_map(|(_, error)| error.as_ref()) {
            println!("  failed: {error}");
        }
    }
    Ok(())
}
