//! Retention as configured in `node.toml`, and what happens when the disk fills.

use std::{path::Path, process::Command};

use metaflow_testkit::{eventually, until};
use serde_json::json;

use crate::agents::now;
use crate::test_node::Node;

const DAY: u64 = 86_400;

async fn push(node: &Node, age_seconds: u64, lines: &[String]) -> u16 {
    let time = format!("{}000000000", now() - age_seconds);
    let values: Vec<_> = lines.iter().map(|line| json!([time, line])).collect();
    let body = json!({ "streams": [{ "stream": { "age": age_seconds.to_string() }, "values": values }] });
    node.push("/loki/api/v1/push", body).await.0
}

/// A tmpfs, unmounted on drop.
struct SmallDisk<'a>(&'a Path);

impl<'a> SmallDisk<'a> {
    fn mount(path: &'a Path) -> Self {
        std::fs::create_dir(path).unwrap();
        let mount =
            Command::new("mount").args(["-t", "tmpfs", "-o", "size=256m", "tmpfs"]).arg(path).status();
        assert!(mount.unwrap().success(), "this test needs root");
        Self(path)
    }

    /// Grows or shrinks another program's file until this much is free.
    fn fill(&self, leave_bytes: u64) {
        let file = std::fs::File::options().create(true).append(true).open(self.0.join("filler")).unwrap();
        let status = rustix::fs::statvfs(self.0).unwrap();
        let bytes = file.metadata().unwrap().len() + status.f_bavail * status.f_frsize - leave_bytes;
        file.set_len(bytes).unwrap();
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    }
}

impl Drop for SmallDisk<'_> {
    fn drop(&mut self) {
        // Lazily, because the node may still be exiting.
        drop(Command::new("umount").arg("--lazy").arg(self.0).status());
    }
}

/// About 5 MiB of lines, which compress to no less than half of that.
fn noise() -> Vec<String> {
    let word = |_| format!("{:016x}", std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ()));
    (0..1_280).map(|_| (0..256).map(word).collect()).collect()
}

#[tokio::test]
async fn history_survives_a_missing_setting_and_a_neighbor_but_yields_to_new_rows_as_root() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let disk = SmallDisk::mount(&data);
    let node = Node::start_with(dir.path(), "[retention]\nlogs = \"20d\"\n").await;
    assert_eq!(push(&node, 21 * DAY, &["expired".to_owned()]).await, 400);
    // This is beyond the default retention.
    assert_eq!(push(&node, 19 * DAY, &noise()).await, 204);
    let ages = "SELECT label.age, Count(row) FROM logs GROUP BY 1 ORDER BY 1";
    node.expect_rows(ages, json!([["1641600", 1_280]])).await;
    node.terminate().await;
    let node = Node::start(dir.path()).await;
    let expect_check =
        async |text: &str| until(text, async || node.check("retention").await.contains(text)).await;

    // One MiB less than the reserve, which is an eighth of this disk.
    disk.fill(31 << 20);
    expect_check("no history is dropped").await;
    disk.fill((32 << 20) + (512 << 10));
    expect_check("retention.logs is not set, and stays at 20d").await;
    node.expect_rows(ages, json!([["1641600", 1_280]])).await;

    assert_eq!(push(&node, 0, &noise()).await, 204);
    node.expect_rows("SELECT Count(row) FROM logs WHERE label.age = '0'", json!([[1_280]])).await;
    // Makes up for the WAL, so that only the new rows are short of space.
    disk.fill(31 << 20);
    node.expect_rows(ages, json!([["0", 1_280]])).await;
    expect_check("dropped 1 partition(s) of logs with 1280 rows").await;
    assert_eq!(node.metric("metaflow_retention_dropped_rows_total{table=\"logs\"}").await, 1_280.0);
    assert!(std::fs::read_to_string(dir.path().join("node.log")).unwrap().contains("dropped a partition"));

    for (days, warns) in [(20, true), (1, false)] {
        let sql = format!("SELECT count() FROM logs WHERE time > now() - {days} * 86400");
        let logql = format!(r#"/loki/api/v1/query?query=count_over_time({{age="0"}}[{days}d])"#);
        eventually(&format!("a warning for {days} days: {warns}"), async || {
            let notes =
                [&node.sql("", &sql).await.body["DESCRIPTION"], &node.page(&logql).await.body["warnings"]]
                    .map(ToString::to_string);
            let is_expected = notes.iter().all(|it| it.contains("dropped to free disk space") == warns);
            if is_expected { Ok(()) } else { Err(notes.join("; ")) }
        })
        .await;
    }
}
