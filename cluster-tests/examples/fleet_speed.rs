//! Measures pages, the rollup job, ingestion and disk on a generated fleet with real agents.
//!
//! It fails if the fleet's counts differ from its ledger. With `--serve`, it only runs the fleet until
//! Ctrl-C, for `./dev demo --fleet`.
// bench: fleet.txt
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the results are the output")]

#[path = "fleet_speed/pages.rs"]
mod pages;
#[path = "fleet_speed/sizing.rs"]
mod sizing;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use metaflow_cluster_tests::fleet::{Fleet, Size};
use metaflow_testkit::wait_for;

const USAGE: &str = "usage: fleet_speed [small | reference | tiny] [OPTION]... [PART]...

The options change the size, in their order:
  --hosts=N    hosts, each with an agent process
  --rate=N     requests per second
  --minutes=N  minutes of requests at the start
  --times=N    N times the services, hosts and requests
  --shards=N   store servers, each with a node
  --serve      only runs the fleet

The first five parts are the default:
  disk     the bytes of a request in each table
  job      a minute of the rollup job, the detector and all processes
  viewers  50 viewers of different pages, against one
  main     the first screen, the map, a service's page, the request list and a trace
  wide     the first screen with 20,000 services on 100,000 hosts
  all      all pages, dashboards and commands
  TEXT     those with this text in their names";
const PARTS: [&str; 5] = ["disk", "job", "viewers", "main", "wide"];
/// Leaves time for a second attempt, because one can take over 30 seconds.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(300);
/// Merges of new rows take less.
const MERGE_SECONDS_MAX: u32 = 3;
const SETTLING_TIMEOUT: Duration = Duration::from_secs(300);

struct Arguments {
    size: Size,
    parts: Vec<String>,
    serves: bool,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse(std::env::args().skip(1)).context(USAGE)?;
    let dir = tempfile::tempdir()?;
    let run = async {
        let started = Instant::now();
        let progress = |step: &str| eprintln!("{:4} s: {step}", started.elapsed().as_secs());
        let mut fleet = Fleet::start(dir.path(), arguments.size, progress).await?;
        sizing::print_fleet(&fleet, arguments.size);
        if arguments.serves || arguments.loads_pages() {
            fleet.add_history(progress).await?;
        }
        if !arguments.serves {
            return fleet.while_ingesting(Box::pin(measure(&fleet, &arguments, progress))).await;
        }
        println!("Open {} in a browser. Ctrl-C stops the demo.", fleet.node.http_url());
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

impl Arguments {
    fn parse(words: impl Iterator<Item = String>) -> Result<Self> {
        let (options, mut parts): (Vec<_>, Vec<_>) = words.partition(|word| word.starts_with("--"));
        let named = parts.first().and_then(|word| Size::from_name(word));
        if named.is_some() {
            parts.remove(0);
        }
        let mut size = named.unwrap_or(Size::SMALL);
        for option in options.iter().filter(|option| *option != "--serve") {
            let (name, value) = option.split_once('=').unwrap_or_default();
            match (name, value.parse::<u32>()) {
                ("--hosts", Ok(hosts @ 1..=10_000)) => size.hosts = hosts,
                ("--rate", Ok(rate @ 50..=1_000_000)) => size.requests_per_second = rate,
                ("--minutes", Ok(minutes @ 2..=60)) => size.minutes = minutes,
                ("--times", Ok(factor @ 1..=10)) => size = size.times(factor),
                ("--shards", Ok(shards @ 1..=16)) => size.shards = shards,
                _ => bail!("{option} is unknown or out of range"),
            }
        }
        if parts.is_empty() {
            parts.extend(PARTS.map(str::to_owned));
        }
        Ok(Self { size, parts, serves: options.iter().any(|option| option == "--serve") })
    }

    fn has(&self, part: &str) -> bool {
        self.parts.iter().any(|own| own == part)
    }

    fn loads_pages(&self) -> bool {
        self.parts.iter().any(|part| !["disk", "job", "wide"].contains(&part.as_str()))
    }

    fn has_page(&self, page: &str) -> bool {
        let is_named = |part: &String| !PARTS.contains(&part.as_str()) && page.contains(part.as_str());
        self.has("all") || self.has("main") && pages::MAIN.contains(&page) || self.parts.iter().any(is_named)
    }
}

async fn measure(fleet: &Fleet, arguments: &Arguments, progress: impl Fn(&str)) -> Result<()> {
    progress("comparing the counts with the ledger");
    fleet.check_ledger().await?;
    if arguments.has("disk") {
        progress("measuring the disk");
        sizing::print_disk(fleet, arguments.size).await?;
    }
    progress("waiting for merges and the detector");
    if wait_for_merges(fleet).await.is_err() {
        println!("\nThe store is still merging the generated rows, which raises these figures.");
    }
    fleet.wait_for_detector().await?;
    if arguments.has("job") {
        progress("measuring a minute without users");
        sizing::print_background(fleet).await?;
    }
    if arguments.has("viewers") {
        progress("measuring viewers");
        pages::print_viewers(fleet, arguments.size).await?;
    }
    if arguments.loads_pages() {
        progress("measuring pages");
        pages::print_pages(fleet, |page| arguments.has_page(page)).await?;
    }
    let (requests, megabytes) = (fleet.check_ledger().await?, fleet.store_bytes().await? / 1_000_000);
    println!("\nSQL and pages count the ledger's {requests} requests exactly. The store has {megabytes} MB.");
    if arguments.has("wide") {
        progress("multiplying the rollups");
        pages::print_wide(fleet).await?;
    }
    progress("done");
    Ok(())
}

async fn wait_for_merges(fleet: &Fleet) -> Result<()> {
    let sql = format!("SELECT count() FROM system.merges WHERE elapsed > {MERGE_SECONDS_MAX}");
    wait_for("the merges", SETTLING_TIMEOUT, async || {
        for client in fleet.clients() {
            ensure!(client.numbers(&sql).await? == [0], "a long one is running");
        }
        Ok(())
    })
    .await
}
