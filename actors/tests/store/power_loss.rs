//! A server that loses its power closes no connections, and knows none of them when it is back.

use std::{process::Stdio, time::Duration};

use metaflow_actors::store::{Error, Store};
use metaflow_engine::Servers;
use metaflow_testkit::binary;
use metaflow_tls::{Client, ClientFiles, HTTP_1};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    time::timeout,
};

/// Reads a request, and forgets its connection. A socket in repair mode is closed without a packet.
const SERVER: &str = "
import socket, ssl, sys, time
TCP_REPAIR = 19
listener = socket.create_server(('127.0.0.1', 0))
print(listener.getsockname()[1], flush=True)
connection, _ = listener.accept()
if sys.argv[1] == 'https':
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain('store.crt', 'store.key')
    connection = context.wrap_socket(connection, server_side=True)
request = connection.recv(65536)
while b'SELECT' not in request:
    request += connection.recv(65536)
# An acknowledgment that is still delayed would make the client send again, and notice by that.
time.sleep(1)
connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
connection.close()
print('forgotten', flush=True)
";
/// Half of a request's own timeout.
const LIMIT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn a_request_fails_soon_after_its_server_has_rebooted_as_root() {
    let dir = tempfile::tempdir().unwrap();
    let mut bootstrap = Command::new(binary("metaflow"));
    bootstrap.args(["ctl", "cert", "bootstrap", "--node", "store", "--directory"]).arg(dir.path());
    assert!(bootstrap.output().await.unwrap().status.success());
    let tls = Client::load(ClientFiles { ca: dir.path().join("ca.crt"), identity: None }, HTTP_1).unwrap();
    let check = async |scheme: &str, tls: Option<&Client>| {
        let mut python = Command::new("/usr/bin/python3");
        python.args(["-c", SERVER, scheme]).current_dir(dir.path()).stdout(Stdio::piped());
        let mut server = python.kill_on_drop(true).spawn().unwrap();
        let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
        let servers = Servers {
            urls: vec![format!("{scheme}://127.0.0.1:{}", lines.next_line().await.unwrap().unwrap())],
            user: "metaflow".to_owned(),
            password: String::new(),
            reader: None,
            internal_replication: false,
            compress: false,
        };
        let result = timeout(LIMIT, Store::servers_with_tls(tls, servers, 1).rows("SELECT 1")).await;
        assert!(matches!(result, Ok(Err(Error::Unknown(_)))), "{scheme}: {result:?}");
        assert_eq!(lines.next_line().await.unwrap().as_deref(), Some("forgotten"), "{scheme}: {result:?}");
    };
    tokio::join!(check("https", Some(&tls)), check("http", None));
}
