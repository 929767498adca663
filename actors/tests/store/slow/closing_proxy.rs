//! A proxy without a server accepts connections and closes them at once.

use std::{net::TcpListener, time::Duration};

use futures::future::try_join_all;
use metaflow_actors::store::Store;
use metaflow_engine::Servers;
use tokio::time::timeout;

/// The close races with the request, which a client without a guard against that loses once in about 20,000.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn every_request_fails_instead_of_waiting_for_its_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = Servers {
        urls: vec![format!("http://{}", listener.local_addr().unwrap())],
        user: "metaflow".to_owned(),
        password: String::new(),
        reader: None,
        internal_replication: false,
        compress: false,
    };
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let store = Store::servers(servers, 1);
    let clients = [(); 8].map(|()| store.clone()).map(|store| {
        tokio::spawn(async move {
            for _ in 0..5_000 {
                let result = timeout(Duration::from_secs(30), store.query("SELECT 1", &[], 100)).await;
                result.expect("the request ends").unwrap_err();
            }
        })
    });
    try_join_all(clients).await.unwrap();
}
