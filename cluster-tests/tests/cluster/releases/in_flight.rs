//! Opens a node and an agent of format 1 that were killed with rows in the WAL and in the spool.
//!
//! The archive also has the node's tokens file, and in `tokens.json` the tokens that it had issued.

use std::{collections::BTreeMap, process::Stdio};

use anyhow::{Result, ensure};
use metaflow_cluster_tests::fixture;
use metaflow_testkit::{Node, binary, eventually};
use serde_json::{Value, json};

#[tokio::test]
async fn unstored_rows_and_tokens_of_format_1_survive_the_upgrade_as_root() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    fixture::unpack(&fixture::directory().join("format-1/in-flight.tar.gz"), dir)?;
    let tokens: BTreeMap<String, String> = serde_json::from_slice(&std::fs::read(dir.join("tokens.json"))?)?;
    let settings =
        format!("http.tokens_file = {:?}\n{}", dir.join("tokens.toml"), super::longest_retention());
    let mut node = Node::start_with(dir, &settings).await?;

    let settings = format!(
        "data_dir = {:?}\nmachine_id = '{}'\nservers = ['{}']\ntoken_file = {:?}\nebpf.enabled = 'off'\n\
         capture.interfaces = ['lo']\nprofile.on_cpu = false\nevents.processes = false\n\
         discovery = {{ metadata_service = false, kubernetes = false, virtual_machines = false }}\n",
        dir.join("agent"),
        fixture::MACHINE_ID,
        node.grpc_address(),
        dir.join("agent.token")
    );
    std::fs::write(dir.join("agent.toml"), settings)?;
    let mut agent = tokio::process::Command::new(binary("metaflow-agent"));
    agent.arg("--config").arg(dir.join("agent.toml")).stdout(Stdio::null()).kill_on_drop(true);
    let mut agent = agent.spawn()?;

    let http = node.http_builder()?.build()?;
    let query = async |token: &str| {
        let sql = "SELECT app_service, count() FROM logs WHERE time > 0 GROUP BY 1 ORDER BY 2";
        let request = http.post(format!("{}/v1/query/", node.http_url())).bearer_auth(&tokens[token]);
        request.form(&[("sql", sql)]).send().await
    };
    eventually("all rows to be stored", async || {
        let body: Value = query("reader").await?.json().await?;
        ensure!(
            body["result"]["values"] == json!([["stored", 10], ["logged", 20], ["spooled", 30]]),
            "{body}"
        );
        Ok(())
    })
    .await;
    for (token, expected) in [("file", 200), ("agent", 403), ("revoked", 401)] {
        let status = query(token).await?.status();
        ensure!(status == expected, "{token}: {status}");
    }
    agent.kill().await?;
    node.terminate().await
}
