//! Distributing plugins: from the CLI through the control stream, and failures back to the operator.

use metaflow_wire::{Heartbeat, Hello, PROTOCOL_VERSION, SyncRequest, sync_request, sync_response::Body};
use tokio_stream::wrappers::ReceiverStream;

use crate::fleet::metaflow;
use crate::test_node::{Node, TEST_TIMEOUT};

const MODULE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../plugins/modules/tars.wasm");

#[tokio::test(flavor = "multi_thread")]
async fn modules_reach_agents_and_failures_reach_the_operator() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path()).await;
    let path = directory.path().join("padded.wasm");
    let add = async |module: &[u8]| {
        std::fs::write(&path, module).unwrap();
        metaflow(&node, &["ctl", "plugin", "add", path.to_str().unwrap()]).await
    };
    let (code, _, error) = add(b"\0asm\x01\0\0\0").await;
    assert!(code != 0 && error.contains("does not export metaflow_abi_version"), "{error}");

    // A custom section makes it as large as a module can be.
    let mut module = std::fs::read(MODULE).unwrap();
    let padding = metaflow_plugin_host::MODULE_BYTES_MAX - module.len() - 4;
    module.extend([0, padding as u8 | 0x80, (padding >> 7) as u8 | 0x80, (padding >> 14) as u8]);
    module.resize(metaflow_plugin_host::MODULE_BYTES_MAX, 0);
    let checksum = metaflow_plugin_host::checksum(&module);
    let (code, out, error) = add(&module).await;
    assert!(
        code == 0 && out.contains(&format!("add protocol Tars in default, SHA-256 {checksum}")),
        "{error}"
    );

    let (requests, queue) = tokio::sync::mpsc::channel(8);
    let send = async |body| requests.send(SyncRequest { body: Some(body) }).await.unwrap();
    let (key, name) = (vec![1; metaflow_wire::AGENT_KEY_BYTES], "web-1".to_owned());
    let hello = Hello { protocol_version: PROTOCOL_VERSION, key, ..Hello::default() };
    send(sync_request::Body::Hello(Hello { machine_id: name.clone(), hostname: name, ..hello })).await;
    let mut responses = node.agent().await.sync(ReceiverStream::new(queue)).await.unwrap().into_inner();
    let mut heartbeat = Heartbeat::default();
    loop {
        let response = tokio::time::timeout(TEST_TIMEOUT, responses.message()).await.expect("a response");
        match response.unwrap().unwrap().body {
            Some(Body::Config(config)) => {
                assert!(config.toml.contains(&format!("Tars@{checksum}")), "{}", config.toml);
                heartbeat.config_version = config.version;
                send(sync_request::Body::Heartbeat(Heartbeat {
                    missing_plugin: checksum.clone(),
                    ..heartbeat.clone()
                }))
                .await;
            }
            Some(Body::PluginModule(received)) => break assert!(received.module == module),
            _ => {}
        }
    }
    heartbeat.plugin_problems.insert("Tars".to_owned(), "disabled: it loops".to_owned());
    let listing = async {
        while !metaflow(&node, &["ctl", "plugin", "list"]).await.1.contains("web-1: disabled: it loops") {
            send(sync_request::Body::Heartbeat(heartbeat.clone())).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, listing).await.expect("the problem is listed");
    send(sync_request::Body::Heartbeat(heartbeat.clone())).await;
    let (_, out, _) = metaflow(&node, &["doctor"]).await;
    assert!(out.contains("Tars on web-1: disabled: it loops"), "{out}");

    let (code, out, _) = metaflow(&node, &["ctl", "plugin", "remove", "Tars", "--dry-run"]).await;
    assert!(code == 0 && out.contains("1 agent would get a new configuration"), "{out}");
    node.terminate().await;
}
