//! Operators alert on lost rows, so what an agent cannot read is reported apart from them.

use std::{process::Command, time::Duration};

use anyhow::{Result, ensure};
use metaflow_testkit::{Node, wait_for};

use crate::unix_trace::agent;

/// Serves files as nginx does by default.
const PROGRAM: &str = r#"
import socket, tempfile
with socket.create_server(("127.0.0.1", 0)) as listener, tempfile.TemporaryFile(buffering=0) as file:
    file.write(bytes(1000))
    with socket.create_connection(listener.getsockname()) as client, listener.accept()[0] as server:
        for _ in range(20):
            client.sendall(b"GET /file HTTP/1.1\r\nHost: shop\r\n\r\n")
            server.recv(1000)
            server.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n")
            client.recv(1000)
            file.seek(0)
            server.sendfile(file)
            client.recv(1000, socket.MSG_WAITALL)
"#;

#[tokio::test]
async fn bodies_that_are_sent_with_sendfile_are_unparsed_and_not_lost_as_root() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("node")).await?;
    let _agent = agent(dir.path(), &node).await?;
    ensure!(Command::new("/usr/bin/python3").args(["-c", PROGRAM]).status()?.success());
    wait_for("the agent's report", Duration::from_secs(60), async || {
        let agent = &node.get("/v1/cluster/agents").await?["agents"][0];
        let transfers = agent["unparsed"]["transfer whose payload cannot be read"].as_u64();
        ensure!(transfers >= Some(20), "{agent}");
        // The agent observes the other tests too, and may fall behind them.
        let mut reasons = agent["losses"].as_object().into_iter().flat_map(|it| it.keys());
        ensure!(reasons.all(|reason| !reason.starts_with("unseen")), "{agent}");
        Ok(())
    })
    .await
}
