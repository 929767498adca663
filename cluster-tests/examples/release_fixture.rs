//! Makes the test data of a release: `release_fixture NAME [PROGRAM VERSION]` writes
//! `cluster-tests/fixtures/NAME.tar.gz`.
//!
//! PROGRAM is the `metaflow` binary of that release and VERSION its protocol version; without them, those of
//! this workspace are used. The node receives batches from one agent while its engine is stopped, and is then
//! killed. So its write-ahead log has batches, and its dictionary has names, that the store does not have.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, ensure};
use metaflow_cluster_tests::{
    fixture::{BATCHES, MACHINE_ID, ROWS_A_BATCH, SECOND, pack},
    ledger::LedgerAgent,
    process::Node,
    wait_for,
};
use rustix::process::Signal;

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let name =
        arguments.next().context("the name is missing; usage: release_fixture NAME [PROGRAM VERSION]")?;
    let folder = tempfile::tempdir()?;
    let mut node = Node::configure(folder.path(), metaflow_cluster_tests::fixture::CONFIGURATION)?;
    let mut agent = LedgerAgent::new(MACHINE_ID, 1, BATCHES, ROWS_A_BATCH, SECOND);
    if let Some(program) = arguments.next() {
        node.run_program(PathBuf::from(program));
        let version = arguments.next().context("the protocol version of PROGRAM is missing")?;
        agent.speak_version(version.parse()?);
    }
    node.restart().await?;
    agent.greet(&node.grpc_url()).await?;
    node.signal_engine(Signal::STOP)?;
    let sending = agent.run(|| node.grpc_url(), Duration::from_secs(5)).await;
    ensure!(sending.is_err(), "the engine stores rows although it was stopped");
    ensure!(agent.received.len() == BATCHES as usize && agent.committed.is_empty(), "{agent:?}");
    // The labeler adds the names shortly after the log has the batch.
    wait_for("the names of the rows", Duration::from_secs(20), async || {
        let pending = node.metric("metaflow_dictionary_pending").await?;
        ensure!(pending > 50.0, "{pending} names");
        Ok(())
    })
    .await?;
    let engine = node.engine();
    node.kill().await?;
    if let Some(engine) = engine {
        // A stopped engine would not notice that its node is gone. This may fail if the engine has ended
        // after all.
        rustix::process::kill_process(engine, Signal::KILL).ok();
    }
    let path = pack(&folder.path().join("data"), &name)?;
    eprintln!("{}: {} bytes", path.display(), path.metadata()?.len());
    Ok(())
}
