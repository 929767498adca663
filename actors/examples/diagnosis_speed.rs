//! Measures a diagnosis of 2,000 services.
//!
//! Run by `./dev bench`; needs the embedded engine and the `metaflow` binary of the same cargo profile.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use metaflow_actors::querier::{self, Querier, diagnosis};
use metaflow_actors::runtime::supervisor::Supervisor;
use metaflow_actors::store::Store;
use metaflow_diagnosis::{Context, Detector};
use metaflow_engine::supervisor::{Config, Engine, find_library};
use metaflow_schema::retention::Retention;

const ROWS: &str = include_str!("../tests/store/diagnosis/rows.sql");
/// The time at which the rows end.
const NOW: u32 = 2_208_988_800;

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let program = metaflow_testkit::binary("metaflow");
    ensure!(program.is_file(), "{} is missing: build the examples first", program.display());
    let engine = Engine::start(Config::new(program, find_library(None)?, dir.path().to_owned())).await?;
    let store = Store::embedded(&engine, 1);
    store.migrate().await?;
    for insert in ROWS.replace("{services}", "2000").replace("{seconds}", "1800").split_terminator(";\n") {
        store.rows(insert).await?;
    }
    store.rows("SYSTEM STOP MERGES").await?;
    let (timeout, retention) = (Duration::from_secs(30), Retention::default());
    let config = querier::Config {
        running_max: 8,
        waiting_max: 64,
        timeout,
        memory_bytes: Some(1 << 30),
        retention,
        cache_bytes: 0,
    };
    let supervisor = Supervisor::start().await?;
    let querier = Querier::start(&supervisor, store, config).await?;
    let mut text = String::from(
        "Wall time of a diagnosis of 2,000 services with 30 minutes of history (7,200,000 rows).\n\n\
         | incidents | median of 7, ms |\n|---|---|\n",
    );
    for (time, incidents) in [(NOW - 70, 0), (NOW, 2)] {
        let mut times = vec![];
        for _ in 0..7 {
            let started = Instant::now();
            let (source, context) = (diagnosis::source(&querier, NOW), Context::default());
            let found = Detector::default().examine(&source, &context, (time, NOW), None).await?.diagnosis;
            times.push(started.elapsed().as_millis());
            ensure!(found.findings.len() == incidents, "unexpected findings: {:?}", found.findings);
        }
        times.sort_unstable();
        text += &format!("| {incidents} | {} |\n", times[times.len() / 2]);
    }
    engine.stop().await;
    #[expect(clippy::print_stdout, reason = "a benchmark prints its result")]
    {
        print!("{text}");
    }
    Ok(())
}
