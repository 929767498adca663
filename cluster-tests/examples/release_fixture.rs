//! Generates the test fixture for a release: `release_fixture NAME [PROGRAM VERSION]` writes
//! `cluster-tests/fixtures/NAME.tar.gz`, and this workspace's schema as `NAME.schema`.
//!
//! PROGRAM is that release's `metaflow` binary and VERSION its protocol version. They default to those of
//! this workspace. The node receives batches from one agent while its embedded engine is paused, and is then
//! killed. This leaves batches in its WAL, and tag values in its dictionary, that are not in ClickHouse.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, ensure};
use metaflow_cluster_tests::{
    fixture::{BATCHES, MACHINE_ID, ROWS_PER_BATCH, SECOND, pack},
    ledger::LedgerAgent,
};
use metaflow_testkit::{Node, wait_for};
use rustix::process::Signal;

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let name = arguments.next().context("missing NAME; usage: release_fixture NAME [PROGRAM VERSION]")?;
    let dir = tempfile::tempdir()?;
    let mut node = Node::configure(dir.path(), metaflow_cluster_tests::fixture::CONFIGURATION)?;
    let mut agent = LedgerAgent::new(MACHINE_ID, 1, BATCHES, ROWS_PER_BATCH, SECOND);
    if let Some(program) = arguments.next() {
        node.set_program(PathBuf::from(program));
        let version = arguments.next().context("missing protocol VERSION for PROGRAM")?;
        agent.set_protocol_version(version.parse()?);
    }
    node.restart().await?;
    agent.register(&node.grpc_url()).await?;
    node.signal_engine(Signal::STOP)?;
    let sending = agent.run(|| node.grpc_url(), Duration::from_secs(5)).await;
    ensure!(sending.is_err(), "the embedded engine stored rows although it was paused");
    ensure!(agent.received.len() == BATCHES as usize && agent.committed.is_empty(), "{agent:?}");
    // The labeler adds the tag values shortly after the batch is in the WAL.
    wait_for("the tag values of the rows", Duration::from_secs(20), async || {
        let pending = node.metric("metaflow_dictionary_pending").await?;
        ensure!(pending > 50.0, "only {pending} tag values are pending");
        Ok(())
    })
    .await?;
    let engine = node.engine();
    node.kill().await?;
    if let Some(engine) = engine {
        // A paused engine would not notice that its node is gone. This may fail if it has already exited.
        rustix::process::kill_process(engine, Signal::KILL).ok();
    }
    let path = pack(&dir.path().join("data"), &name)?;
    eprintln!("{}: {} bytes", path.display(), path.metadata()?.len());
    Ok(())
}
