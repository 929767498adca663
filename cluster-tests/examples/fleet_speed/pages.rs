//! What pages cost: one by one, with many viewers, and on a far larger fleet.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use metaflow_cluster_tests::fleet::{
    Fleet, Size, clock,
    costs::{Cost, Interval, Work},
    namespace_name,
    pages::{Load, Loader, SERVICE},
    service_name, wide,
};
use serde_json::{Value, json};

pub(crate) const MAIN: [&str; 5] = ["services", "map", "service", "requests", "trace"];
const RANGES: [(&str, u32); 3] = [("15m", 900), ("24h", 86_400), ("30d", 30 * 86_400)];
/// The log line and the trace that a loader searches for must stay within the shortest range.
const LOADER_AGE_MAX: Duration = Duration::from_secs(300);
const WARM_ATTEMPTS_MAX: usize = 3;
const VIEWERS: u32 = 50;
/// A minute of refreshes, which includes the one after the job has closed a minute.
const REFRESHES: u32 = 6;
/// The most services that the first screen lists.
const LISTED_MAX: usize = 5_000;

/// A page, and the `Subjects` of `ui/tests/pages.ts` that differ from the usual ones.
type Viewer = (&'static str, Value);

pub(crate) async fn print_pages(fleet: &Fleet, is_wanted: impl Fn(&str) -> bool) -> Result<()> {
    let (mut loader, mut started) = (Loader::start(fleet).await?, Instant::now());
    let pages = Vec::from_iter(loader.pages.iter().filter(|page| is_wanted(page)).cloned());
    if !pages.is_empty() {
        print_header("Single loads");
    }
    for page in pages {
        if started.elapsed() > LOADER_AGE_MAX {
            (loader, started) = (Loader::start(fleet).await?, Instant::now());
        }
        let ranges =
            if ["diagnosis", "cli/top"].contains(&page.as_str()) { &[("", 0)][..] } else { &RANGES[..] };
        print_page(fleet, &page, ranges, async |seconds| loader.load(&page, seconds).await).await?;
    }
    Ok(())
}

/// The list of services alone. The detector finds no recent requests for the copies, so the rest of the first
/// screen would be about that.
pub(crate) async fn print_wide(fleet: &Fleet) -> Result<()> {
    wide::multiply(fleet).await?;
    print_header(&format!("With {} services on {} hosts", wide::SERVICES, wide::HOSTS));
    let load = async |seconds: u32| -> Result<Load> {
        let list = async {
            let page = fleet.node.get(&format!("/v1/services?last={seconds}&limit_scan=true")).await?;
            let listed = page["services"].as_array().map_or(0, Vec::len);
            ensure!(listed == LISTED_MAX, "only {listed} services are listed");
            Ok(())
        };
        let (interval, result) = Interval::of(fleet, async { Ok(list.await) }).await?;
        Ok(Load { interval, error: result.err().map(|error| format!("{error:#}")) })
    };
    print_page(fleet, "services", &[("15m", wide::RANGE_SECONDS)], load).await
}

pub(crate) async fn print_viewers(fleet: &Fleet, size: Size) -> Result<()> {
    let of_service = |service: u32| ("service", json!({ "service": service_name(service) }));
    let viewer = |number: u32| {
        let filter = format!("namespace={}", namespace_name(number / 10));
        match (number, number % 10) {
            (0, _) => ("services", json!({})),
            (1, _) => ("map", json!({})),
            (_, 0) => ("filter-namespace", json!({ "filters": { "namespace": filter } })),
            (_, 1) => ("filter-map", json!({ "filters": { "map": filter } })),
            _ => of_service(1 + number % size.services),
        }
    };
    let mut loader = Loader::start(fleet).await?;
    let one = refreshes(fleet, &mut loader, &[of_service(SERVICE)]).await?;
    let all = refreshes(fleet, &mut loader, &Vec::from_iter((0..VIEWERS).map(viewer))).await?;
    println!("\nThe mean of {REFRESHES} refreshes of 15 minutes, in CPU seconds:");
    let cpu = |costs: &[Cost], part: fn(&Cost) -> Duration| {
        costs.iter().map(part).sum::<Duration>().as_secs_f64() / f64::from(REFRESHES)
    };
    for (name, costs) in [("1 viewer of a service's page", &one), ("50 viewers of different pages", &all)] {
        println!(
            "{name:30} {:.3}: node {:.3}, store {:.3}; {:.1} statements; {:.1} times one viewer",
            cpu(costs, Cost::cpu),
            cpu(costs, |cost| cost.node_cpu),
            cpu(costs, Cost::store_cpu),
            costs.iter().map(|cost| cost.statements).sum::<u64>() as f64 / f64::from(REFRESHES),
            cpu(costs, Cost::cpu) / cpu(&one, Cost::cpu)
        );
    }
    Ok(())
}

/// Opens the viewers' pages, and returns the cost of each of the next windows, in which all refresh in turn.
async fn refreshes(fleet: &Fleet, loader: &mut Loader<'_>, viewers: &[Viewer]) -> Result<Vec<Cost>> {
    let mut load_all = async || -> Result<()> {
        for (page, subjects) in viewers {
            if let Some(error) = loader.view(page, RANGES[0].1, subjects).await? {
                bail!("the page {page} with {subjects} has failed: {error}");
            }
        }
        Ok(())
    };
    load_all().await?;
    let mut costs = vec![];
    for _ in 0..REFRESHES {
        clock::next_window().await;
        let (interval, ()) = Interval::of(fleet, load_all()).await?;
        costs.push(interval.cost(fleet, Work::Pages).await?);
    }
    Ok(costs)
}

fn print_header(title: &str) {
    println!("\n{title}. Times are in seconds, and the peak is one statement's.");
    println!(
        "{:36} {:>7} {:>7} {:>7} {:>7} statements   rows read peak MiB largest shard",
        "", "CPU", "node", "store", "wall"
    );
}

/// Loads each range with empty caches (cold), again in the same window (warm), and in the next (refresh).
async fn print_page(
    fleet: &Fleet,
    page: &str,
    ranges: &[(&str, u32)],
    mut load: impl AsyncFnMut(u32) -> Result<Load>,
) -> Result<()> {
    fleet.change_a_name().await?;
    clock::next_window().await;
    // The job is about to close a minute, after which no page would be warm.
    if clock::counted_until().is_multiple_of(60) {
        clock::next_window().await;
    }
    let mut loads = vec![];
    for (position, (_, seconds)) in ranges.iter().enumerate() {
        let mut window = clock::counted_until();
        loads.push((position, "cold", load(*seconds).await?));
        for attempt in 1..=WARM_ATTEMPTS_MAX {
            let previous = std::mem::replace(&mut window, clock::counted_until());
            let warm = load(*seconds).await?;
            if previous == clock::counted_until() || attempt == WARM_ATTEMPTS_MAX {
                loads.push((position, "warm", warm));
                break;
            }
        }
    }
    clock::next_window().await;
    for (position, (_, seconds)) in ranges.iter().enumerate() {
        loads.push((position, "refresh", load(*seconds).await?));
    }
    loads.sort_by_key(|(position, ..)| *position);
    for (position, state, Load { interval, error }) in loads {
        let cost = interval.cost(fleet, Work::Pages).await?;
        let Cost { node_cpu, elapsed, statements, rows_read, shard_rows_read_max, peak_bytes, .. } = cost;
        let [cpu, node, store, wall] =
            [cost.cpu(), node_cpu, cost.store_cpu(), elapsed].map(|time| time.as_secs_f64());
        println!(
            "{page:24} {:3} {state:7} {cpu:7.3} {node:7.3} {store:7.3} {wall:7.3} \
             {statements:10} {rows_read:11} {:8} {:11} %",
            ranges[position].0,
            peak_bytes >> 20,
            (100 * shard_rows_read_max).checked_div(rows_read).unwrap_or(0)
        );
        if let Some(error) = error {
            println!("  failed: {error}");
        }
    }
    Ok(())
}
