//! The cases that only `./dev test all` runs.

use super::*;

#[tokio::test]
async fn rows_that_have_expired_since_the_backup_are_restored_under_a_longer_retention() {
    let [old, new, backups] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let node = Node::start_with(old.path(), &single(backups.path(), 10)).await;
    let expiry = now() + 15;
    send(&node, "a", 1, 3, expiry - 10 * 86_400, false).await;
    let (name, _) = back_up(&node, "full").await;
    drop(node);
    until("the rows to expire", async || now() > expiry + 1).await;
    let settings = single(backups.path(), 20);
    assert_eq!(restore(&name, new.path(), &settings, &[]).await.0, Some(0));
    check_requests(&Node::start_with(new.path(), &settings).await, &["a /cart 3"]).await;
}

#[tokio::test]
async fn a_lost_store_is_restored_from_s3_and_the_node_keeps_its_wal() {
    let [dir, s3, other] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let (port, s3_port, password) = (free_port(), free_port(), dir.path().join("password"));
    std::fs::write(&password, "a-password-that-both-stores-have-in-common").unwrap();
    let start_store = async |name: &str, secret: &str| {
        let (file, url) = (password.display(), format!("http://127.0.0.1:{s3_port}"));
        let arguments = format!(
            "--listen 127.0.0.1:{port} --backups s3://backups/eu --password-file {file} \
             --query-password-file {file}"
        );
        let environment =
            [("AWS_ENDPOINT_URL", &*url), ("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", secret)];
        Store::start_in(&dir.path().join(name), &arguments, &environment).await.unwrap()
    };
    let store = start_store("first", "secret").await;
    let (settings, mut node) = (store.settings.clone(), Node::start_with(dir.path(), &store.settings).await);
    send(&node, "a", 1, 3, now(), false).await;
    // The store works and restarts without the bucket.
    let engine = store.engine().unwrap();
    store.signal_engine(Signal::KILL).unwrap();
    until("a new engine", async || store.engine().is_ok_and(|it| it != engine)).await;
    send(&node, "a", 2, 1, now(), false).await;
    let (code, text) = node.ctl(&["backup"]).await;
    assert!(code != Some(0) && text.contains("502"), "{text}");

    let _s3 = start_s3(s3.path(), s3_port).await;
    // Large enough for a multipart upload.
    let logs = "INSERT INTO telemetry.logs (time, body) SELECT now() - 86400, randomString(4000) \
                FROM numbers(10000)";
    store_sql(&store, logs).await;
    back_up(&node, "full").await;
    send(&node, "a", 3, 3, now(), false).await;
    succeeds(&node, &["tag", "service", "billing", "--address", ":7777"]).await;
    let (name, share) = back_up(&node, "incremental").await;
    assert!(share < 0.05, "{share}");

    // A single node acknowledges from its WAL.
    store.kill().await.unwrap();
    assert_eq!(node.push("/write?precision=s", format!("shop sold=5 {}", now())).await.0, 204);
    node.process.kill().await.unwrap();
    let store = start_store("second", "wrong").await;
    let (code, text) = restore(&name, dir.path(), &settings, &[]).await;
    assert!(code == Some(1) && text.contains("403"), "{text}");
    store.kill().await.unwrap();
    let store = start_store("third", "secret").await;
    let (code, text) = restore(&name, dir.path(), &settings, &[]).await;
    assert!(code == Some(0) && text.contains("kept this node's settings and WAL"), "{text}");
    assert_eq!(store_sql(&store, "SELECT uniqExact(body) FROM telemetry.logs").await, "10000\n");
    let node = Node::start_with(dir.path(), &settings).await;
    check_requests(&node, &["a /cart 7"]).await;
    node.expect_rows("SELECT Sum(value) FROM samples WHERE metric = 'shop_sold'", json!([[5]])).await;
    succeeds(&node, &["dict", "verify"]).await;
    drop(node);

    // As in the store of an older release, which a refused restore must not migrate.
    store_sql(&store, "ALTER TABLE flow_metrics.`network_map.1s` DROP COLUMN packet_tx").await;
    let columns = "SELECT count() FROM system.columns WHERE database IN ('flow_metrics', 'metaflow_backup')";
    let before = store_sql(&store, columns).await;
    let (code, text) = restore(&name, other.path(), &settings, &[]).await;
    assert!(code == Some(1) && text.contains("the store is not empty"), "{text}");
    assert_eq!(store_sql(&store, columns).await, before);
    let (code, text) = restore(&name, other.path(), &settings, &["--settings-only"]).await;
    assert_eq!(code, Some(0), "{text}");
    let node = Node::start_with(other.path(), &settings).await;
    assert!(succeeds(&node, &["tag", "list"]).await.contains("billing"));
    send(&node, "a", 4, 1, now(), false).await;
    check_requests(&node, &["a /cart 8"]).await;
}
