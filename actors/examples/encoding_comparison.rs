//! Compares SmartEncoding with strings: the same rows with 100 tags, stored as integers or as strings.
//!
//! A row has 50 client tags and 50 server tags. SmartEncoding stores 20 of each as integers. The other 30,
//! such as labels, are derived from the instance and kept in a separate table. The string encodings store all
//! of them.
//!
//! For each encoding, prints the embedded engine's CPU time for inserts and merges, the size on disk, and the
//! CPU time to filter and group by a stored tag and by a label. Run by `./dev bench`; needs the embedded
//! engine and the `metaflow` binary of the same cargo profile. The tables are in `flow_tag` because the
//! ClickHouse user may only write to MetaFlow's databases.

use std::{fmt::Write as _, process::ExitCode, time::Duration};

use anyhow::{Context, Result, ensure};
use metaflow_actors::store::Servers;
use metaflow_engine::supervisor::{Config, Engine, find_library};
use metaflow_schema::texts::{write_text, write_varint};

const ROWS_PER_BATCH: u64 = 20_000;
const BATCHES: u64 = 10;
const QUERY_RUNS: usize = 50;
/// Kernel clock ticks per second (`getconf CLK_TCK`), which is 100 on every Linux that ClickHouse supports.
const TICKS_PER_SECOND: f64 = 100.0;

const INSTANCES: u64 = 5_000;
/// Number of servers that each instance calls.
const SERVERS: u64 = 20;
/// Cardinality of each stored tag of one side: 5,000 instances of 800 services on 500 machines.
const STORED_CARDINALITIES: [u64; 20] =
    [4, 12, 500, 2_000, 20, 20, 200, 10, 500, 100, 800, 5_000, 800, 50, 30, 10, 1_000, 3_000, 600, 5_000];
/// Cardinality of each label.
const LABEL_CARDINALITIES: [u64; 30] = [
    3, 800, 40, 2_000, 7, 5_000, 12, 2, 90, 300, 800, 5, 25, 2, 3_000, 60, 4, 11, 800, 150, 2, 9, 33, 1_200,
    6, 18, 2, 70, 500, 14,
];
const SERVICE: usize = 12;
const INSTANCE: usize = 11;
/// The stored tag and the label that the queries use.
const QUERIED_TAGS: [usize; 2] = [16, STORED_CARDINALITIES.len() + 9];
/// The ID of the value that the filters select.
const WANTED: u64 = 7;

struct Encoding {
    name: &'static str,
    column: &'static str,
    is_string: bool,
    /// Whether rows are sorted by instance within a service.
    by_instance: bool,
}

const fn encoding(name: &'static str, column: &'static str, is_string: bool, by_instance: bool) -> Encoding {
    Encoding { name, column, is_string, by_instance }
}

/// The first has the codec and order of the real tables.
const ENCODINGS: [Encoding; 7] = [
    encoding("integers (SmartEncoding)", "UInt32 CODEC(ZSTD(1))", false, true),
    encoding("integers, T64", "UInt32 CODEC(T64, ZSTD(1))", false, true),
    encoding("integers, T64, by service", "UInt32 CODEC(T64, ZSTD(1))", false, false),
    encoding("LowCardinality(String)", "LowCardinality(String) CODEC(ZSTD(1))", true, true),
    encoding("LowCardinality(String), by service", "LowCardinality(String) CODEC(ZSTD(1))", true, false),
    encoding("String", "String CODEC(ZSTD(1))", true, true),
    encoding("String, by service", "String CODEC(ZSTD(1))", true, false),
];

struct Bench {
    http: reqwest::Client,
    servers: Servers,
    pid: u32,
}

#[tokio::main]
async fn main() -> Result<ExitCode> {
    let dir = tempfile::tempdir()?;
    let program = metaflow_testkit::binary("metaflow");
    ensure!(program.is_file(), "{} is missing: build the examples first", program.display());
    let engine = Engine::start(Config::new(program, find_library(None)?, dir.path().to_owned())).await?;
    let servers = engine.servers().borrow().clone();
    let pid = engine.process().borrow().context("the embedded engine is not running")?;
    let bench = Bench { http: metaflow_tls::http::builder().no_proxy().build()?, servers, pid };
    bench.prepare().await?;
    let mut all = Vec::new();
    for encoding in &ENCODINGS {
        all.push(bench.measure(encoding).await?);
    }
    engine.stop().await;
    report(&all)?;
    Ok(ExitCode::SUCCESS)
}

/// Prints each measurement along with its ratio to the first encoding.
fn report(all: &[[f64; 7]]) -> Result<()> {
    let mut text = String::from(
        "| 100 tags per row as | insert CPU us/row | bytes/row | filter CPU ms | filter, IDs cached | \
         group-by CPU ms | filter by label | group by label |\n|---|---|---|---|---|---|---|---|\n",
    );
    for (encoding, figures) in ENCODINGS.iter().zip(all) {
        write!(text, "| {} |", encoding.name)?;
        for (figure, first) in figures.iter().zip(&all[0]) {
            write!(text, " {figure:.1} ({:.1}x) |", figure / first)?;
        }
        text.push('\n');
    }
    #[expect(clippy::print_stdout, reason = "a benchmark prints its result")]
    {
        print!("{text}");
    }
    Ok(())
}

impl Bench {
    /// Creates the tables of tag values and instance labels.
    async fn prepare(&self) -> Result<()> {
        self.run("CREATE DATABASE IF NOT EXISTS flow_tag").await?;
        let names = "(kind UInt8, id UInt64, name String) ENGINE = MergeTree ORDER BY (kind, id)";
        self.run(&format!("CREATE TABLE flow_tag.bench_names {names}")).await?;
        let labels = "(id UInt64, labels Map(LowCardinality(String), String)) ENGINE = MergeTree ORDER BY id";
        self.run(&format!("CREATE TABLE flow_tag.bench_labels {labels}")).await?;
        for (tag, count) in STORED_CARDINALITIES.into_iter().enumerate() {
            let rows: Vec<_> = (0..count).map(|id| format!("({tag},{id},'{}')", name(tag, id))).collect();
            self.run(&format!("INSERT INTO flow_tag.bench_names VALUES {}", rows.join(","))).await?;
        }
        for first in (0..INSTANCES).step_by(100) {
            let of = |instance: u64| {
                let labels =
                    STORED_CARDINALITIES.len()..STORED_CARDINALITIES.len() + LABEL_CARDINALITIES.len();
                let pairs: Vec<_> =
                    labels.map(|tag| format!("'l{tag}':'{}'", name(tag, value(instance, tag)))).collect();
                format!("({instance},{{{}}})", pairs.join(","))
            };
            let rows: Vec<_> = (first..first + 100).map(of).collect();
            self.run(&format!("INSERT INTO flow_tag.bench_labels VALUES {}", rows.join(","))).await?;
        }
        Ok(())
    }

    async fn measure(&self, encoding: &Encoding) -> Result<[f64; 7]> {
        let columns: Vec<_> =
            columns(encoding).map(|column| format!("{column} {}", encoding.column)).collect();
        let key = |side: &str| match encoding.by_instance {
            true => format!("{side}{SERVICE}, {side}{INSTANCE}"),
            false => format!("{side}{SERVICE}"),
        };
        self.run(&format!(
            "CREATE TABLE flow_tag.bench (time DateTime CODEC(DoubleDelta, LZ4), \
             value UInt64 CODEC(T64, LZ4), {}) ENGINE = MergeTree ORDER BY ({}, {}, time)",
            columns.join(", "),
            key("s"),
            key("c")
        ))
        .await?;
        // Merges continue while the next block is built.
        let before = self.cpu()?;
        for batch in 0..BATCHES {
            self.insert("flow_tag.bench", block(encoding, batch)).await?;
        }
        self.run("OPTIMIZE TABLE flow_tag.bench FINAL").await?;
        let insert = self.cpu()? - before;
        let size = "SELECT sum(bytes_on_disk) FROM system.parts WHERE active AND table = 'bench'";
        let bytes: f64 = self.run(size).await?.trim().parse()?;
        let rows = (ROWS_PER_BATCH * BATCHES) as f64;
        let mut figures = [insert * 1e6 / rows, bytes / rows, 0.0, 0.0, 0.0, 0.0, 0.0];
        for (figure, sql) in figures[2..].iter_mut().zip(queries(encoding)) {
            *figure = self.query_cpu(&sql).await? * 1e3;
        }
        self.run("DROP TABLE flow_tag.bench SYNC").await?;
        Ok(figures)
    }

    /// Average CPU seconds that the embedded engine spends on one run of a query.
    async fn query_cpu(&self, sql: &str) -> Result<f64> {
        self.run(sql).await?;
        let before = self.cpu()?;
        for _ in 0..QUERY_RUNS {
            self.run(sql).await?;
        }
        Ok((self.cpu()? - before) / QUERY_RUNS as f64)
    }

    /// Total CPU seconds used by the embedded engine's process.
    fn cpu(&self) -> Result<f64> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid))?;
        let after_name = stat.rsplit_once(')').context("no process name")?.1;
        let fields: Vec<_> = after_name.split_whitespace().collect();
        let ticks: f64 = fields[11].parse::<f64>()? + fields[12].parse::<f64>()?;
        Ok(ticks / TICKS_PER_SECOND)
    }

    async fn run(&self, sql: &str) -> Result<String> {
        self.post(&[], sql.as_bytes().to_vec()).await
    }

    async fn insert(&self, table: &str, block: Vec<u8>) -> Result<()> {
        self.post(&[("query", format!("INSERT INTO {table} FORMAT Native"))], block).await.map(drop)
    }

    async fn post(&self, parameters: &[(&str, String)], body: Vec<u8>) -> Result<String> {
        let url = self.servers.urls.first().context("the embedded engine has no address")?;
        let response = self
            .http
            .post(url)
            .query(parameters)
            .header("X-ClickHouse-User", &self.servers.user)
            .header("X-ClickHouse-Key", &self.servers.password)
            .timeout(Duration::from_secs(120))
            .body(body)
            .send()
            .await?;
        let status = response.status();
        let text = response.text().await?;
        ensure!(status.is_success(), "{status}: {text}");
        Ok(text)
    }
}

/// The tag columns that an encoding stores, prefixed with `c` for the client and `s` for the server.
fn columns(encoding: &Encoding) -> impl Iterator<Item = String> {
    let tags = if encoding.is_string {
        STORED_CARDINALITIES.len() + LABEL_CARDINALITIES.len()
    } else {
        STORED_CARDINALITIES.len()
    };
    ["c", "s"].into_iter().flat_map(move |side| (0..tags).map(move |tag| format!("{side}{tag}")))
}

/// Queries that filter (without and with cached IDs) and group by a stored server tag, then by a label.
fn queries(encoding: &Encoding) -> [String; 5] {
    let [tag, label] = QUERIED_TAGS;
    let [wanted, wanted_label] = QUERIED_TAGS.map(|tag| name(tag, WANTED));
    let filter = |condition: String| format!("SELECT sum(value) FROM flow_tag.bench WHERE {condition}");
    let busiest = "ORDER BY total DESC LIMIT 100";
    if encoding.is_string {
        let group =
            |tag| format!("SELECT s{tag}, sum(value) AS total FROM flow_tag.bench GROUP BY s{tag} {busiest}");
        let [one, other] = [(tag, &wanted), (label, &wanted_label)]
            .map(|(tag, wanted)| filter(format!("s{tag} = '{wanted}'")));
        return [one.clone(), one, group(tag), other, group(label)];
    }
    let group = |column: usize, names: &str| {
        format!(
            "SELECT name, sum(part) AS total FROM (SELECT g.part, n.name FROM (SELECT id, {names}) AS n \
             RIGHT ANY JOIN (SELECT toUInt64(s{column}) AS id, sum(value) AS part FROM flow_tag.bench \
             GROUP BY id) AS g ON n.id = g.id) GROUP BY name {busiest}"
        )
    };
    let (names, labels) = ("flow_tag.bench_names", "flow_tag.bench_labels");
    [
        filter(format!("s{tag} IN (SELECT id FROM {names} WHERE kind = {tag} AND name = '{wanted}')")),
        filter(format!("s{tag} IN arrayDistinct([{WANTED}])")),
        group(tag, &format!("name FROM {names} WHERE kind = {tag}")),
        filter(format!(
            "s{INSTANCE} IN (SELECT id FROM {labels} WHERE labels['l{label}'] = '{wanted_label}')"
        )),
        group(INSTANCE, &format!("labels['l{label}'] AS name FROM {labels}")),
    ]
}

/// The string for a tag value, about as long as those in a real fleet.
fn name(tag: usize, id: u64) -> String {
    format!("{}-{id}-of-cluster-{}", PREFIXES[tag % PREFIXES.len()], id % 7)
}

const PREFIXES: [&str; 5] =
    ["payment-gateway", "node", "checkout-service", "eu-central", "inventory-worker-7c9d8f"];

/// The value of an instance's tag. As in a real fleet, the instance determines all tags of its side.
fn value(instance: u64, tag: usize) -> u64 {
    instance % STORED_CARDINALITIES.iter().chain(&LABEL_CARDINALITIES).nth(tag).copied().unwrap_or(1)
}

/// The client and server instances of a row.
fn instances(row: u64) -> [u64; 2] {
    let random = row.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20;
    let client = random % INSTANCES;
    [client, (client * 31 + random / INSTANCES % SERVERS * 7) % INSTANCES]
}

/// Builds one block in Native format.
fn block(encoding: &Encoding, batch: u64) -> Vec<u8> {
    let rows = batch * ROWS_PER_BATCH..(batch + 1) * ROWS_PER_BATCH;
    let columns: Vec<_> = columns(encoding).collect();
    let mut out = Vec::new();
    write_varint(columns.len() as u64 + 2, &mut out);
    write_varint(ROWS_PER_BATCH, &mut out);
    header("time", "DateTime", &mut out);
    rows.clone().for_each(|row| out.extend_from_slice(&(1_700_000_000 + row as u32 / 5_000).to_le_bytes()));
    header("value", "UInt64", &mut out);
    rows.clone().for_each(|row| out.extend_from_slice(&(row % 977).to_le_bytes()));
    for (at, column) in columns.iter().enumerate() {
        let (side, tag) = (at / (columns.len() / 2), at % (columns.len() / 2));
        let values = rows.clone().map(|row| value(instances(row)[side], tag));
        if encoding.is_string {
            header(column, "String", &mut out);
            values.for_each(|value| write_text(&name(tag, value), &mut out));
        } else {
            header(column, "UInt32", &mut out);
            values.for_each(|value| out.extend_from_slice(&(value as u32).to_le_bytes()));
        }
    }
    out
}

fn header(name: &str, clickhouse: &str, out: &mut Vec<u8>) {
    write_text(name, out);
    write_text(clickhouse, out);
}
