//! Tests against a mock ZooKeeper server.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};

use super::{super::registry_snapshot::summarize, *};

/// Znode data by path.
type Nodes = BTreeMap<String, &'static str>;

/// Serves one client until it disconnects.
async fn serve(mut client: TcpStream, nodes: Nodes) {
    let mut is_greeted = false;
    while let Ok(length) = client.read_u32().await {
        let mut message = vec![0; length as usize];
        client.read_exact(&mut message).await.unwrap();
        let mut response = Vec::new();
        if is_greeted {
            let mut rest = &*message;
            let (number, operation) = (rest.get_i32(), rest.get_i32());
            // Skip the path's length prefix and the trailing watch flag.
            let path = rest.get(4..rest.len().saturating_sub(1)).unwrap_or_default();
            let found = read(&nodes, operation, &String::from_utf8_lossy(path));
            let error = match operation {
                100 if message.ends_with(b"reader:a:b") => 0,
                100 => -115,
                _ if found.is_some() => 0,
                _ => -101,
            };
            response.put_i32(number);
            response.put_i64(77);
            response.put_i32(error);
            response.extend(found.unwrap_or_default());
        } else {
            is_greeted = true;
            // Protocol version and a session timeout of 30 seconds.
            response.put_i32(0);
            response.put_i32(30_000);
            response.put_slice(&[7; 28]);
        }
        client.write_u32(response.len() as u32).await.unwrap();
        client.write_all(&response).await.unwrap();
    }
}

fn read(nodes: &Nodes, operation: i32, path: &str) -> Option<Vec<u8>> {
    let below = format!("{path}/");
    let children: std::collections::BTreeSet<_> =
        nodes.keys().filter_map(|node| node.strip_prefix(&below)?.split('/').next()).collect();
    if children.is_empty() && !nodes.contains_key(path) && operation != -11 {
        return None;
    }
    let mut response = Vec::new();
    let put = |response: &mut Vec<u8>, text: &str| {
        response.put_u32(text.len() as u32);
        response.put_slice(text.as_bytes());
    };
    match operation {
        3 => {
            // Creation zxid, last modification zxid and creation time.
            response.put_i64(if path == "/dubbo" { 9 } else { 16 });
            response.put_i64(20);
            response.put_i64(255);
        }
        4 => put(&mut response, nodes.get(path).copied().unwrap_or_default()),
        8 => {
            response.put_u32(children.len() as u32);
            children.into_iter().for_each(|child| put(&mut response, child));
        }
        _ => {}
    }
    Some(response)
}

#[tokio::test]
async fn dubbo_and_curator_services_are_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let provider = |interface: &str, port: u16, parameters: &str| {
        let url = format!("dubbo%3A%2F%2F10.0.0.7%3A{port}%2F{interface}%3Fanyhost%3Dtrue{parameters}");
        (format!("/dubbo/{interface}/providers/{url}"), "")
    };
    let many = (0..250).map(|number| (format!("/dubbo/shop.Other{number}/consumers/x"), ""));
    let nodes = [
        provider("shop.Orders", 20880, "%26application%3Dorders%26side%3Dprovider"),
        provider("shop.Bills", 20880, "%26application%3Dorders"),
        provider("shop.Old", 20881, ""),
        (
            "/services/users/5b1f".to_owned(),
            r#"{"name":"users","address":"10.0.0.8","port":80,"sslPort":443}"#,
        ),
        (
            "/services/users/a77c".to_owned(),
            r#"{"address":"10.0.0.9","port":80,"sslPort":null,"payload":{}}"#,
        ),
        ("/services/locks/one".to_owned(), "held"),
    ];
    let nodes: Nodes = nodes.into_iter().chain(many).collect();
    let serving = tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve(client, nodes.clone()));
        }
    });
    // The first server is down.
    let login = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(login.path(), "reader:a:b\n").unwrap();
    let config =
        config::Sources { zookeeper_login_file: Some(login.path().to_owned()), ..Default::default() };
    let source = find(&format!("127.0.0.1:1,{address}"), &config).await.unwrap();
    assert_eq!(source.name(), "zookeeper/ff-9");
    let (node, mut reported) = mpsc::channel(10);
    let mut report = Report::new(source.name().to_owned(), node, Arc::default());
    let task = tokio::spawn(async move { source.watch(&mut report).await });
    let expected = [
        "orders 10.0.0.7:20880/6",
        "shop.Old 10.0.0.7:20881/6",
        "users 10.0.0.8:80/6 10.0.0.8:443/6 10.0.0.9:80/6",
    ];
    assert_eq!(summarize(reported.recv().await.unwrap().resources), expected);
    task.abort();

    let error = find(&format!("{address}/elsewhere"), &config).await.err().unwrap();
    assert!(format!("{error:#}").contains("neither /dubbo nor /services"), "{error:#}");
    std::fs::write(login.path(), "reader:old").unwrap();
    let error = find(&address.to_string(), &config).await.err().unwrap();
    assert!(format!("{error:#}").contains("authentication failed"), "{error:#}");
    serving.abort();
}
