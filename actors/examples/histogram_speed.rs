//! Measures the cost of latency histograms: bytes on the wire and in ClickHouse, and CPU time in the agent,
//! for inserts and for percentile queries.
//!
//! The same rows are stored in the per-second table with histograms, and in the per-minute table without. Run
//! by `./dev bench`; needs the embedded engine and the `store_engine` example in the same directory.

use std::{collections::HashMap, time::SystemTime};

use anyhow::{Context, Result, bail, ensure};
use metaflow_actors::labeler::{Input, Snapshot};
use metaflow_actors::local_state::{Disk, Memory};
use metaflow_actors::metadata::dictionary::{self, Dictionary, NodeId};
use metaflow_actors::runtime::rows::{BatchId, Rows};
use metaflow_actors::store::embedded::{Config, Engine, find_library};
use metaflow_actors::store::{FenceCondition, Insert, Store};
use metaflow_query::{Compiled, Request, Statement, compile};
use metaflow_schema::{
    Table,
    enums::Kind,
    histogram::Histogram,
    tables::{APPLICATION_MAP_1M, APPLICATION_MAP_1S},
};
use metaflow_wire::{Columns, encode_batch};

const BLOCKS: u64 = 20;
const BATCHES_PER_BLOCK: u64 = 6;
const ROWS_PER_BATCH: u32 = 8_192;
const QUERY_RUNS: u32 = 10;
const HOUR: u64 = 3_600;
/// Kernel clock ticks per second (`getconf CLK_TCK`).
const TICKS_PER_SECOND: f64 = 100.0;

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let program = std::env::current_exe()?.with_file_name("store_engine");
    ensure!(program.is_file(), "{} is missing: build the examples first", program.display());
    let engine = Engine::start(Config::new(program, find_library(None)?, dir.path().to_owned())).await?;
    let store = Store::embedded(&engine, 1);
    store.migrate().await?;
    let pid = engine.process().borrow().context("the embedded engine is not running")?.to_string();
    let [with, without] = [
        measure(&store, &pid, &APPLICATION_MAP_1S).await?,
        measure(&store, &pid, &APPLICATION_MAP_1M).await?,
    ];
    engine.stop().await;
    let mut text = String::from("| | with histograms | without |\n|---|---|---|\n");
    let names = [
        "bytes per row on the wire",
        "bytes per row in ClickHouse",
        "ClickHouse CPU for inserts and merges, us per row",
        "ClickHouse CPU for Avg(rrt) over 1,000,000 rows, ms",
        "ClickHouse CPU for Percentile(rrt, 0.99) over 1,000,000 rows, ms",
    ];
    for ((name, with), without) in names.iter().zip(with).zip(without) {
        text += &format!("| {name} | {with:.1} | {without:.1} |\n");
    }
    let (per_request, per_row) = measure_agent()?;
    text += &format!("\nAgent: {per_request:.0} ns per request, {per_row:.0} ns per row for serialization\n");
    #[expect(clippy::print_stdout, reason = "a benchmark prints its result")]
    {
        print!("{text}");
    }
    Ok(())
}

/// The measurements for one table, in output order.
async fn measure(store: &Store, pid: &str, table: &'static Table) -> Result<[f64; 5]> {
    #[expect(clippy::disallowed_methods, reason = "rows must be younger than the table's TTL")]
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
    let config = dictionary::Config::new(NodeId::new(1).context("invalid node ID")?);
    let names = Dictionary::open(Disk::in_memory(&Memory::default()), config, &HashMap::new())?;
    let agent_id = names.id(Kind::Agent, "bench")?;
    let snapshot = Snapshot::default();
    let (mut wire_bytes, mut insert_cpu) = (0, 0.0);
    for block in 0..BLOCKS {
        let mut rows: Option<Rows> = None;
        for seq in block * BATCHES_PER_BLOCK..(block + 1) * BATCHES_PER_BLOCK {
            let batch =
                encode_batch(agent_id, seq, table, ROWS_PER_BATCH, &columns(table, seq, now / HOUR * HOUR));
            wire_bytes += batch.payload.len();
            let id = BatchId { agent_id, seq };
            let more = Input { snapshot: &snapshot, names: &names, id }.label(&batch)?;
            match &mut rows {
                Some(rows) => rows.append(more)?,
                None => rows = Some(more),
            }
        }
        let insert = Insert {
            table,
            block: rows.context("empty block")?.encode_native().into(),
            token: store.query_id(),
            fence: FenceCondition::Unfenced,
            query_id: store.query_id(),
        };
        let before = cpu(pid)?;
        store.insert(&insert).await?;
        insert_cpu += cpu(pid)? - before;
    }
    let before = cpu(pid)?;
    store.rows(&format!("OPTIMIZE TABLE {}.`{}` FINAL", table.database, table.name)).await?;
    insert_cpu += cpu(pid)? - before;
    let sizes = format!(
        "SELECT toString(sum(bytes_on_disk)) FROM system.parts WHERE active AND table = '{}'",
        table.name
    );
    let stored: f64 = store.rows(&sizes).await?.concat().concat().parse()?;
    let rows = (BLOCKS * BATCHES_PER_BLOCK) as f64 * f64::from(ROWS_PER_BATCH);
    let mean = query_cpu(store, pid, table, "Avg(rrt)").await?;
    let percentile = query_cpu(store, pid, table, "Percentile(rrt, 0.99)").await?;
    Ok([
        wire_bytes as f64 / rows,
        stored / rows,
        insert_cpu * 1e6 / rows,
        mean * 1e9 / rows,
        percentile * 1e9 / rows,
    ])
}

/// CPU seconds that the embedded engine spends on one run of a query.
async fn query_cpu(store: &Store, pid: &str, table: &Table, metric: &str) -> Result<f64> {
    let sql = format!("SELECT {metric} FROM `{}`", table.name);
    let request =
        Request { database: Some("flow_metrics"), now_seconds: 0, timezone: None, is_multi_region: false };
    let Ok(Compiled::Select(Statement { sql, .. })) = compile(&sql, &request) else {
        bail!("not a SELECT query: {sql}")
    };
    store.query(&sql, &[], 1 << 20).await?;
    let before = cpu(pid)?;
    for _ in 0..QUERY_RUNS {
        store.query(&sql, &[], 1 << 20).await?;
    }
    Ok((cpu(pid)? - before) / f64::from(QUERY_RUNS))
}

/// The latencies in a row: 1 to 500 requests to one of 50 services, a few of them slow.
fn latencies(row: u64) -> impl Iterator<Item = u64> {
    let random = move |salt: u64| (row << 16 | salt).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31) >> 8;
    let usual = 200 << (row % 50 / 8);
    (0..1 + random(0) % (1 << (random(1) % 10))).map(move |request| {
        let slower = if random(request + 2).is_multiple_of(50) { 20 } else { 1 };
        (usual + random(request + 3) % usual) * slower
    })
}

fn histogram(row: u64) -> Histogram {
    let mut sum = Histogram::default();
    for latency in latencies(row) {
        // As in the agent, each request starts with its own histogram.
        let mut one = Histogram::default();
        one.add(latency, 1);
        sum.merge(&one);
    }
    sum
}

/// Builds a batch of rows. Rows for the per-minute table have no histograms.
fn columns(table: &Table, seq: u64, time: u64) -> Columns {
    let rows = || (0..u64::from(ROWS_PER_BATCH)).map(|row| seq * u64::from(ROWS_PER_BATCH) + row);
    let each = |value: &dyn Fn(u64) -> u64| rows().map(value).collect::<Vec<u64>>();
    let mut strings = vec![String::new()];
    strings.extend((0..50).map(|path| format!("/api/v1/resource-{path}/{{}}")));
    let mut known: HashMap<String, u64> = HashMap::new();
    let histograms = each(&|_| 0);
    let histograms = if std::ptr::eq(table, &raw const APPLICATION_MAP_1M) {
        histograms
    } else {
        rows()
            .map(|row| {
                *known.entry(histogram(row).to_string()).or_insert_with_key(|text| {
                    strings.push(text.clone());
                    strings.len() as u64 - 1
                })
            })
            .collect()
    };
    let count = |row| latencies(row).count() as u64;
    let cells = table.cells([
        ("time", each(&|row| time + row / 1_000 % HOUR)),
        ("client_ip", each(&|row| row * 7 % 100)),
        ("server_ip", each(&|row| 100 + row % 50)),
        ("server_port", each(&|_| 80)),
        ("protocol", each(&|_| 6)),
        ("observation_point", each(&|_| 2)),
        ("l7_protocol", each(&|_| 20)),
        ("endpoint_id", each(&|row| 1 + row % 50)),
        ("request", each(&count)),
        ("response", each(&count)),
        ("rrt_sum", each(&|row| latencies(row).sum())),
        ("rrt_count", each(&count)),
        ("rrt_max", each(&|row| latencies(row).max().unwrap_or(0))),
        ("rrt_histogram", histograms),
    ]);
    let addresses = (0..150).map(|host| vec![10, 0, 0, host]).collect();
    Columns { strings, addresses, elements: vec![], cells }
}

/// The agent's CPU time in nanoseconds, per request and per row for serializing its histogram.
fn measure_agent() -> Result<(f64, f64)> {
    let rows = 0..200_000;
    let start = cpu("thread-self")?;
    let requests: u64 = rows.clone().map(|row| latencies(row).map(std::hint::black_box).count() as u64).sum();
    let made = cpu("thread-self")?;
    let histograms: Vec<Histogram> = rows.map(histogram).collect();
    let summed = cpu("thread-self")?;
    let bytes: usize = histograms.iter().map(|histogram| histogram.to_string().len()).sum();
    let written = cpu("thread-self")?;
    ensure!(bytes > 0, "histograms are empty");
    let of_requests = (summed - made) - (made - start);
    Ok((of_requests * 1e9 / requests as f64, (written - summed) * 1e9 / histograms.len() as f64))
}

/// User and system time of a process or thread, in seconds.
fn cpu(process: &str) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
    let after_name = stat.rsplit_once(')').context("no process name")?.1;
    let fields: Vec<_> = after_name.split_whitespace().collect();
    Ok((fields[11].parse::<f64>()? + fields[12].parse::<f64>()?) / TICKS_PER_SECOND)
}
