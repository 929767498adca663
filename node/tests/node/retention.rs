//! Retention as configured in `node.toml`, and what happens when the disk fills.

use std::{path::Path, process::Command};

use metaflow_testkit::eventually;
use serde_json::json;

use crate::agents::now;
use crate::test_node::Node;

const HOUR: u64 = 3_600;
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

    fn fill(&self, leave_bytes: u64) {
        let status = rustix::fs::statvfs(self.0).unwrap();
        let bytes = status.f_bavail * status.f_frsize - leave_bytes;
        std::fs::write(self.0.join("filler"), vec![0; bytes.try_into().unwrap()]).unwrap();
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
async fn a_full_disk_loses_the_oldest_partitions_and_ingestion_continues_as_root() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let disk = SmallDisk::mount(&data);
    let node = Node::start_with(dir.path(), "[retention]\nlogs = \"20d\"\n").await;
    assert_eq!(push(&node, 21 * DAY, &["expired".to_owned()]).await, 400);
    // The first is beyond the default retention.
    for age in [19 * DAY, 5 * HOUR] {
        assert_eq!(push(&node, age, &noise()).await, 204);
    }
    let ages = "SELECT label.age, Count(row) FROM logs GROUP BY 1 ORDER BY 1";
    node.expect_rows(ages, json!([["18000", 1_280], ["1641600", 1_280]])).await;
    assert!(node.check("retention").await.contains("as configured"));

    // One MiB less than the reserve, which is an eighth of this disk.
    disk.fill(31 << 20);
    node.expect_rows(ages, json!([["18000", 1_280]])).await;
    assert_eq!(push(&node, 0, &["new".to_owned()]).await, 204);
    node.expect_rows(ages, json!([["0", 1], ["18000", 1_280]])).await;
    assert_eq!(node.metric("metaflow_retention_dropped_rows_total{table=\"logs\"}").await, 1_280.0);
    let check = node.check("retention").await;
    assert!(check.contains("dropped 1 partition(s) of logs with 1280 rows"), "{check}");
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
