//! The cases that only `./dev test all` runs.

use super::*;

#[tokio::test]
async fn top_reads_minutes_once_the_seconds_have_expired() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let minute = now() / 60 * 60 - 2 * 86_400 - 7_200;
    send_spans_at(&node, minute + 20, 10, &[("service.name", "api")]).await;
    eventually("the requests of that minute", async || {
        let body = node.page(&format!("/v1/top?seconds=40&until={}", minute + 29)).await.body;
        let is_rounded = body["warning"].as_str().is_some_and(|it| it.contains("rounded"));
        let service = &body["services"][0];
        let is_complete = service["requests"] == 10 && service["p95_us"].is_number();
        if is_rounded && is_complete { Ok(()) } else { Err(body) }
    })
    .await;
}
