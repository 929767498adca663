//! The cases that only `./dev test all` runs.

use super::*;

/// ClickHouse cannot interrupt this function call, which takes minutes.
#[tokio::test(flavor = "multi_thread")]
async fn uninterruptible_query_is_ended_by_a_restart_and_only_its_client_is_refused() -> Result<()> {
    const ENDLESS: &str = "WITH leftPad('', 1000, 'a') AS a SELECT positionCaseInsensitive(\
                           replaceAll(replaceAll(left(a, 200), 'a', a), 'a', a), concat(a, 'b'))";
    let dir = tempfile::tempdir()?;
    let mut node = Node::start_with(dir.path(), "[query]\nrunning_max = 2\nwaiting_max = 0").await?;
    let engine = node.engine();
    let hostile = node.http_builder()?.local_address(Some([127, 0, 0, 66].into())).build()?;
    let send = |sql| hostile.post(format!("{}/v1/query/", node.http_url())).form(&[("sql", sql)]);
    let abandoned = send(ENDLESS).timeout(Duration::from_secs(8)).send().await;
    ensure!(abandoned.is_err(), "{abandoned:?}");
    let response = send(SQL).send().await?.text().await?;
    ensure!(response.contains("too many queries: 1 running"), "{response}");

    let restarted = async {
        while node.engine().is_none_or(|current| Some(current) == engine) {
            node.sql("flow_log", SQL).await.context("another client's query failed")?;
        }
        node.sql("flow_log", SQL).await
    };
    tokio::time::timeout(6 * TEST_TIMEOUT, restarted).await.context("the engine still runs the query")??;
    let response = send(SQL).send().await?.text().await?;
    ensure!(response.contains("may query again in"), "{response}");
    let report = node.get("/v1/doctor").await?;
    ensure!(report.to_string().contains("127.0.0.66 is suspended"), "{report}");
    node.terminate().await
}
