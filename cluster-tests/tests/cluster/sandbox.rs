//! Runs an in-process cluster with faults on its links, once in plaintext and once with mutual TLS. Set
//! `METAFLOW_SEEDS=7,8,9` to run other seeds.

use std::time::Duration;

use anyhow::{Context as _, Result};
use metaflow_cluster_tests::sandbox::{self, Options};

async fn check(seeds: &[u64], options: Options) -> Result<()> {
    let named = std::env::var("METAFLOW_SEEDS").ok();
    let named: Option<Vec<u64>> =
        named.map(|text| text.split(',').map(|seed| seed.parse().expect("a number")).collect());
    for seed in named.as_deref().unwrap_or(seeds) {
        let dir = tempfile::tempdir()?;
        let report = sandbox::run(*seed, options, dir.path())
            .await
            .with_context(|| format!("seed {seed}: METAFLOW_SEEDS={seed} runs it again"))?;
        eprintln!("seed {seed}: {report:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_loss_or_duplicates_when_links_fail_and_nodes_crash() -> Result<()> {
    check(&[1], Options { nodes: 4, faults: Duration::from_secs(7), mutual_tls: false }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_loss_or_duplicates_with_mutual_tls() -> Result<()> {
    check(&[2], Options { nodes: 2, faults: Duration::from_secs(4), mutual_tls: true }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn alerts_survive_the_crash_of_their_node() -> Result<()> {
    let (sender, notifications) = tokio::sync::mpsc::channel(64);
    let receive = async move |axum::Json(body)| drop(sender.send(body).await);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let webhook = axum::Router::new().route("/", axum::routing::post(receive));
    tokio::spawn(async { axum::serve(listener, webhook).await });
    sandbox::alerts::run(tempfile::tempdir()?.path(), &url, notifications).await
}
