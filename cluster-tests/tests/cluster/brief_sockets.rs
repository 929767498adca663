//! Flows whose socket is gone before the agent scans the host have their process.

use std::{net::UdpSocket, process::Command, time::Duration};

use anyhow::{Result, ensure};
use metaflow_testkit::{Node, free_port, wait_for};

use crate::unix_trace::agent;

/// The attempts are spread over a second, so that some are just before the end of an interval.
const PROGRAM: &str = r#"
import socket, sys, time
for _ in range(20):
    with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        assert tcp.connect_ex(("127.0.0.1", int(sys.argv[1]))) != 0
        udp.sendto(b"orders:1|c", ("127.0.0.1", int(sys.argv[2])))
    time.sleep(0.05)
"#;

#[tokio::test]
async fn failed_connections_and_datagrams_have_their_process_as_root() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("node")).await?;
    let _agent = agent(dir.path(), &node).await?;
    let receiver = UdpSocket::bind("127.0.0.1:0")?;
    let ports = [free_port(), receiver.local_addr()?.port()].map(|port| port.to_string());
    let program = dir.path().join("brief.py");
    std::fs::write(&program, PROGRAM)?;
    ensure!(Command::new("/usr/bin/python3").arg(program).args(&ports).status()?.success());
    for port in ports {
        let sql = format!(
            "SELECT auto_service_0, Sum(packet_tx) AS packets FROM network_map.1s WHERE server_port = {port} \
             GROUP BY auto_service_0"
        );
        wait_for("the flows", Duration::from_secs(60), async || {
            let rows = node.sql("flow_metrics", &sql).await?;
            ensure!(rows.len() == 1 && rows[0][0] == "brief.py" && rows[0][1] == 20, "{sql}: {rows:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
