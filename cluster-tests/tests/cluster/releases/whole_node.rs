//! Opens the whole data directory of a released node, including its store, and repeats what that node was
//! asked. Each `fixtures/format-N` has the directory and the answers, and never changes.

use std::time::UNIX_EPOCH;

use anyhow::{Context as _, Result, bail, ensure};
use metaflow_cluster_tests::fixture;
use metaflow_testkit::{Node, binary, eventually};
use serde_json::{Value, json};

#[tokio::test]
async fn a_node_of_format_1_gives_the_same_answers() -> Result<()> {
    let (dir, fixture) = (tempfile::tempdir()?, fixture::directory().join("format-1"));
    fixture::unpack(&fixture.join("node.tar.gz"), dir.path())?;
    std::fs::rename(dir.path().join("node"), dir.path().join("data"))?;
    let mut node = Node::start_with(dir.path(), &super::longest_retention()).await?;
    let answers: Vec<(Vec<Value>, Value)> =
        serde_json::from_slice(&std::fs::read(fixture.join("answers.json"))?)?;
    ensure!(answers.len() > 20, "only {} answers were recorded", answers.len());
    for (question, expected) in answers {
        eventually(&format!("{question:?} to return {expected}"), async || {
            let answer = answer(&node, &question).await?;
            ensure!(answer == expected, "{answer}");
            Ok(())
        })
        .await;
    }
    check_added_columns(&node).await?;
    check_deltas(&node).await?;
    node.terminate().await
}

/// Its rows have no method, weight or failed connections.
async fn check_added_columns(node: &Node) -> Result<()> {
    let range = "time >= 1799443020 AND time < 1799443260";
    let of_cart =
        "SELECT request_type, Sum(request), Sum(failure) FROM application WHERE auto_service = 'cart'";
    let raw = "SELECT Sum(request) FROM application WHERE auto_service = 'cart' AND server_key >= 0";
    for (sql, expected) in [
        (format!("{of_cart} AND {range} GROUP BY 1"), json!([["", 180, 9]])),
        // Raw rows are counted by the findings of a manifest that lacks some of them.
        (format!("{raw} AND {range}"), json!([[180]])),
        (format!("SELECT Sum(weight) FROM spans WHERE {range}"), json!([[120]])),
    ] {
        let answer = Value::from(node.sql("", &sql).await?);
        ensure!(answer == expected, "{sql} returned {answer}");
    }
    Ok(())
}

/// With the sort key that `samples` had, the deltas of one millisecond would replace each other.
async fn check_deltas(node: &Node) -> Result<()> {
    let (http, time) = (node.http_builder()?.build()?, UNIX_EPOCH.elapsed()?.as_nanos().to_string());
    for value in [1, 2, 2] {
        let point = json!({ "timeUnixNano": time, "asInt": value });
        let sum = json!({ "aggregationTemporality": 1, "dataPoints": [point] });
        let entry = json!({ "scopeMetrics": [{ "metrics": [{ "name": "migrated", "sum": sum }] }] });
        let request = http.post(format!("{}/v1/metrics", node.http_url()));
        request.json(&json!({ "resourceMetrics": [entry] })).send().await?.error_for_status()?;
    }
    eventually("each delta to count once", async || {
        let sum = node.number("", "SELECT Sum(value) FROM samples WHERE metric = 'migrated'").await?;
        ensure!(sum == 3.0, "{sum}");
        Ok(())
    })
    .await;
    Ok(())
}

/// A question is its kind, a text, and the kind's arguments.
async fn answer(node: &Node, question: &[Value]) -> Result<Value> {
    let words =
        Vec::from_iter(question.iter().map(|it| it.as_str().map_or_else(|| it.to_string(), String::from)));
    Ok(match &Vec::from_iter(words.iter().map(String::as_str))[..] {
        ["sql", sql] => node.sql("", sql).await?.into(),
        ["promql", query, time] => instant_values(node, "prometheus", query, time).await?,
        ["logql", query, time] => instant_values(node, "loki", query, time).await?,
        ["get", part, path] => node.get(path).await?.to_string().contains(part).into(),
        ["contains", part, arguments @ ..] => {
            let mut command = tokio::process::Command::new(binary("metaflow"));
            let output = command.args(arguments).env("METAFLOW_URL", node.http_url()).output().await?;
            String::from_utf8(output.stdout)?.contains(part).into()
        }
        _ => bail!("unknown question"),
    })
}

/// The values of an instant query, rounded to six decimals.
async fn instant_values(node: &Node, api: &str, query: &str, time: &str) -> Result<Value> {
    let request = node.http_builder()?.build()?.post(format!("{}/{api}/api/v1/query", node.http_url()));
    let body: Value = request.form(&[("query", query), ("time", time)]).send().await?.json().await?;
    let value =
        |series: &Value| Some((series["value"][1].as_str()?.parse::<f64>().ok()? * 1e6).round() / 1e6);
    let values =
        body["data"]["result"].as_array().and_then(|all| all.iter().map(value).collect::<Option<Value>>());
    values.with_context(|| body.to_string())
}
