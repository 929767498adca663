//! An agent follows another host's capture through a pipe that stays open.

use std::{
    process::Stdio,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, ensure};
use metaflow_testkit::{Node, binary, wait_for};
use tokio::{io::AsyncWriteExt as _, process::Command};

/// Four requests on loopback, over Ethernet and IPv4.
const RECORDED: &[u8] = include_bytes!("../../../crates/protocols/testdata/http1.pcap");
const FILE_HEADER_BYTES: usize = 24;
const RECORD_HEADER_BYTES: usize = 16;

/// The recording as if it were captured now, between 192.0.2.1 and a server at 192.0.2.80.
fn live_stream() -> Result<Vec<u8>> {
    let (mut stream, mut at) = (RECORDED.to_vec(), FILE_HEADER_BYTES);
    let number = |at: usize| anyhow::Ok(u32::from_le_bytes(RECORDED[at..at + 4].try_into()?));
    let shift = UNIX_EPOCH.elapsed()?.as_secs() as u32 - number(at)?;
    while at < stream.len() {
        stream[at..at + 4].copy_from_slice(&(number(at)? + shift).to_le_bytes());
        let frame = &mut stream[at + RECORD_HEADER_BYTES..];
        let [source, destination] = if frame[34..36] == [0, 80] { [80, 1] } else { [1, 80] };
        frame[26..34].copy_from_slice(&[192, 0, 2, source, 192, 0, 2, destination]);
        at += RECORD_HEADER_BYTES + number(at + 8)? as usize;
    }
    Ok(stream)
}

#[tokio::test]
async fn requests_of_a_silent_stream_appear_under_its_host_name() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("node")).await?;
    let mut command = Command::new(binary("metaflow-agent"));
    command.args(["follow", "--host-name", "till-7", "--address", "192.0.2.80"]);
    command.args(["--server", &node.grpc_address(), "--data-dir"]).arg(dir.path().join("data"));
    let mut agent = command.stdin(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut input = agent.stdin.take().context("no stdin")?;
    input.write_all(&live_stream()?).await?;
    let sql = "SELECT host_1, Enum(observation_point), Sum(request) AS requests FROM application_map.1s \
               GROUP BY host_1, observation_point";
    wait_for("the requests", Duration::from_secs(60), async || {
        let rows = serde_json::to_string(&node.sql("flow_metrics", sql).await?)?;
        ensure!(rows == r#"[["till-7","s",4]]"#, "{rows}");
        Ok(())
    })
    .await?;
    drop(input);
    ensure!(agent.wait().await?.success());
    Ok(())
}
