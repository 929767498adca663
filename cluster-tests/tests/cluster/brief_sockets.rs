//! Flows whose socket is gone before the agent scans the host have their process.

use std::{
    net::{TcpListener, UdpSocket},
    process::Command,
    time::Duration,
};

use anyhow::{Result, ensure};
use metaflow_testkit::{Node, free_port, wait_for};
use serde_json::json;

use crate::unix_trace::agent;

/// The attempts are spread over a second, so that some are just before the end of an interval. Datagrams from
/// one port are one flow with one process, so each program has its own UDP ports: the even or the odd ones.
const PROGRAM: &str = r#"
import socket, sys, time
def datagram_socket():
    while True:
        udp = socket.socket(type=socket.SOCK_DGRAM)
        udp.bind(("", 0))
        if udp.getsockname()[1] % 2 == sys.argv[0].endswith("other.py"):
            return udp
for _ in range(20):
    with socket.socket() as tcp, datagram_socket() as udp:
        assert tcp.connect_ex(("127.0.0.1", int(sys.argv[1]))) != 0
        udp.sendto(b"orders:1|c", ("127.0.0.1", int(sys.argv[2])))
    with socket.create_connection(("127.0.0.1", int(sys.argv[3]))) as short:
        short.sendall(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")
    time.sleep(0.05)
"#;

#[tokio::test]
async fn short_and_failed_connections_and_datagrams_have_their_process_as_root() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("node")).await?;
    let _agent = agent(dir.path(), &node).await?;
    let (receiver, listener) = (UdpSocket::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?);
    let ports = [free_port(), receiver.local_addr()?.port(), listener.local_addr()?.port()];
    let ports = ports.map(|port| port.to_string());
    // A server's only client would lend its name to the rows without a process.
    for name in ["brief.py", "other.py"] {
        let program = dir.path().join(name);
        std::fs::write(&program, PROGRAM)?;
        ensure!(Command::new("/usr/bin/python3").arg(program).args(&ports).status()?.success());
    }
    for (port, metric) in ports.iter().zip(["packet_tx", "packet_tx", "new_flow"]) {
        // What a flow reports after its process has exited is the host's.
        let sql = format!(
            "SELECT auto_service_0, Sum({metric}) FROM network_map.1s WHERE server_port = {port} \
             GROUP BY auto_service_0 HAVING Sum({metric}) > 0 ORDER BY auto_service_0"
        );
        wait_for("the flows", Duration::from_secs(60), async || {
            let rows = node.sql("flow_metrics", &sql).await?;
            ensure!(json!(rows) == json!([["brief.py", 20], ["other.py", 20]]), "{sql}: {rows:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
