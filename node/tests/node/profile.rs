//! Profiles and process events: rows are ingested and then read back as a tree, as text and through SQL.

use metaflow_schema::{
    Table,
    tables::{FILE_EVENT, IN_PROCESS, PROCESS_EVENT},
};
use metaflow_wire::{Batch, Columns, encode_batch, seq};
use serde_json::json;

use crate::agents::now;
use crate::test_node::{Node, acks_until, covers};

pub(crate) fn batch<const COLUMNS: usize>(
    agent_id: u32,
    counter: u32,
    table: &Table,
    texts: &[&str],
    cells: [(&str, Vec<u64>); COLUMNS],
) -> Batch {
    let rows = cells[0].1.len() as u32;
    let strings = std::iter::once("").chain(texts.iter().copied()).map(str::to_owned).collect();
    let columns = Columns { strings, addresses: vec![], elements: vec![], cells: table.cells(cells) };
    encode_batch(agent_id, seq(1, counter), table, rows, &columns)
}

/// Stacks with 3 s and 1 s on CPU and 5 s off CPU in `shop`, and 1 s in another process.
pub(crate) fn stacks(agent_id: u32, second: u64) -> Batch {
    let texts = [
        "shop",
        "on-cpu",
        "eBPF",
        "microseconds",
        "[t] shop;main;work;[k] read",
        "[t] shop;main",
        "off-cpu",
        "[t] shop;poll",
        "other",
    ];
    let cells = [
        ("pid", vec![7, 7, 7, 8]),
        ("start_time", vec![(second - 5) * 1_000_000; 4]),
        ("time", vec![second * 1_000_000; 4]),
        ("app_service_id", vec![1, 1, 1, 9]),
        ("profile_event_type", vec![2, 2, 7, 2]),
        ("profile_language_type", vec![3; 4]),
        ("profile_value_unit", vec![4; 4]),
        ("profile_location_str", vec![5, 6, 8, 6]),
        ("profile_value", vec![3_000_000, 1_000_000, 5_000_000, 1_000_000]),
    ];
    batch(agent_id, 1, &IN_PROCESS, &texts, cells)
}

/// A process uses a tenth of a core for two minutes, and half a core for ten minutes after a pause of eight.
fn regression(agent_id: u32, start: u64) -> Batch {
    let ends = Vec::from_iter((0..120).chain(600..1_200).step_by(5).map(|second| start + second));
    let column = |value: &dyn Fn(u64) -> u64| Vec::from_iter(ends.iter().copied().map(value));
    let cells = [
        ("start_time", column(&|end| (end - 5) * 1_000_000)),
        ("time", column(&|end| end * 1_000_000)),
        ("app_service_id", column(&|_| 1)),
        ("profile_event_type", column(&|_| 2)),
        ("profile_location_str", column(&|_| 3)),
        ("profile_value", column(&|end| if end < start + 600 { 500_000 } else { 2_500_000 })),
    ];
    batch(agent_id, 4, &IN_PROCESS, &["catalog", "on-cpu", "[t] catalog;main"], cells)
}

async fn check_regression(node: &Node, start: u64) {
    for (from, to, seconds, threads) in [(0, 600, 120, 0.1), (600, 1_200, 600, 0.5), (0, 1_800, 720, 0.433)] {
        let request = json!({ "event": "on-cpu", "name": "catalog", "from": start + from, "to": start + to });
        let (_, text) = node.push("/v1/explore/profiles", request).await;
        let found: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(found["seconds"], seconds, "{text}");
        assert!((found["rows"][0]["threads"].as_f64().unwrap() - threads).abs() < 0.001, "{text}");
    }
}

fn slow_file(agent_id: u32, second: u64) -> Batch {
    let cells = [
        ("pid", vec![7]),
        ("start_time", vec![second * 1_000_000]),
        ("time", vec![second * 1_000_000 + 25_000]),
        ("event_type", vec![1]),
        ("process_kname", vec![2]),
        ("file_dir", vec![3]),
        ("file_name", vec![4]),
        ("bytes", vec![4_096]),
        ("duration", vec![25_000]),
    ];
    let texts = ["read", "shop", "/var/lib/shop", "orders.db"];
    batch(agent_id, 2, &FILE_EVENT, &texts, cells)
}

fn killed(agent_id: u32, second: u64) -> Batch {
    let cells = [
        ("pid", vec![7, 7]),
        ("time", vec![second * 1_000_000; 2]),
        ("event_type", vec![1, 2]),
        ("process_kname", vec![3, 3]),
        ("signal", vec![0, 9]),
        ("signal_name", vec![0, 4]),
        ("exit_code", vec![0, 0]),
        ("duration", vec![0, 60_000_000]),
    ];
    let texts = ["oom", "exit", "shop", "SIGKILL"];
    batch(agent_id, 3, &PROCESS_EVENT, &texts, cells)
}

#[tokio::test]
async fn profiles_file_events_and_process_exits_are_queryable() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let (agent_id, sender, mut acks) = node.ingest("machine-1").await;
    let second = now();
    for batch in [stacks(agent_id, second), slow_file(agent_id, second), killed(agent_id, second)] {
        let number = batch.seq;
        sender.send(batch).await.unwrap();
        acks_until(&mut acks, |ack| covers(&ack.committed, number)).await;
    }
    flame_data(&node).await;
    sql(&node).await;
    check_commands(&node).await;
    let batch = regression(agent_id, second / 60 * 60 - 3_600);
    let number = batch.seq;
    sender.send(batch).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, number)).await;
    check_regression(&node, second / 60 * 60 - 3_600).await;
    node.terminate().await;
}

async fn flame_data(node: &Node) {
    let post = async |body: serde_json::Value| {
        let request = node.http.post(format!("{}/v1/profile/ProfileTracing", node.url)).json(&body);
        let response = request.send().await.unwrap();
        (response.status().as_u16(), response.json::<serde_json::Value>().await.unwrap())
    };
    let (status, response) = post(
        json!({ "app_service": "shop", "profile_event_type": "on-cpu", "profile_language_type": "eBPF" }),
    )
    .await;
    let data = &response["DATA"];
    assert_eq!((status, &data["functions"]), (200, &json!(["shop", "[t] shop", "main", "work", "[k] read"])));
    let million =
        |numbers: [[i64; 4]; 5]| numbers.map(|[a, b, own, all]| [a, b, own * 1_000_000, all * 1_000_000]);
    assert_eq!(
        data["node_values"]["values"],
        json!(million([[0, -1, 0, 4], [1, 0, 0, 4], [2, 1, 1, 4], [3, 2, 0, 3], [4, 3, 3, 3]]))
    );
    let (_, waits) = post(json!({ "app_service": "shop", "profile_event_type": "off-cpu" })).await;
    assert_eq!(waits["DATA"]["functions"], json!(["shop", "[t] shop", "poll"]));
    let (_, one) = post(json!({ "tag_filter": "pid = 8" })).await;
    assert_eq!(one["DATA"]["functions"], json!(["Total", "[t] shop", "main"]));
    let (_, none) = post(json!({ "app_service": "shop", "time_end": 1_000 })).await;
    assert_eq!(none["DATA"]["functions"], json!(["shop"]));
    let (status, refused) = post(json!({ "tag_filter": "nonsense = 1" })).await;
    assert!(status == 400 && refused["DESCRIPTION"].as_str().unwrap().contains("nonsense"), "{refused}");

    let page = format!("{}/v1/profile/folded?app_service=shop", node.url);
    let text = node.http.get(page).send().await.unwrap().text().await.unwrap();
    let mut lines: Vec<_> = text.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["shop;[t] shop;main 1000000", "shop;[t] shop;main;work;[k] read 3000000"]);
}

async fn sql(node: &Node) {
    let sql = "SELECT app_service, profile_event_type, Sum(profile_value) AS value FROM in_process WHERE \
        time > now() - 600 \
               GROUP BY app_service, profile_event_type ORDER BY value DESC";
    let rows = node.sql("profile", sql).await.rows();
    assert_eq!(
        (&rows[0][0], &rows[0][1], rows[0][2].as_f64()),
        (&json!("shop"), &json!("off-cpu"), Some(5e6))
    );
    let sql = "SELECT file_dir, file_name, event_type, bytes, duration, host FROM file_event WHERE duration \
        > 10000";
    let rows = node.sql("event", sql).await.rows();
    assert_eq!(rows[0][..3], [json!("/var/lib/shop"), json!("orders.db"), json!("read")]);
    assert_eq!((rows[0][3].as_f64(), rows[0][4].as_f64()), (Some(4096.0), Some(25_000.0)));
    // An unknown process is named after the agent's host.
    assert_eq!(rows[0][5], "machine-1-host");
    let sql =
        "SELECT event_type, process_kname, signal_name FROM process_event WHERE pid = 7 ORDER BY event_type";
    let rows = node.sql("event", sql).await.rows();
    assert_eq!(
        rows,
        [[json!("exit"), json!("shop"), json!("SIGKILL")], [json!("oom"), json!("shop"), json!("")]]
    );
}

async fn check_commands(node: &Node) {
    for (arguments, code, part) in [
        (&["profile", "shop"][..], 0, "[k] read"),
        (&["profile", "shop", "--folded"], 0, "shop;[t] shop;main;work;[k] read 3000000"),
        (&["profile", "shop", "--event", "off-cpu", "-o", "csv"], 0, "5000000,5000000,poll"),
        (&["profile", "--where", "pid = 8", "--folded"], 0, "Total;[t] shop;main 1000000"),
        // These processes are not in the inventory, so their service is named after the host.
        (&["profile", "machine-1-host", "--folded"], 0, "machine-1-host;[t] shop;main 2000000"),
        (&["profile", "nobody"], 3, "no on-cpu samples for nobody"),
        (&["profile", "nobody", "--event", "off-cpu"], 3, "profile.off_cpu = true"),
    ] {
        let (status, text) = node.ctl(arguments).await;
        assert_eq!(status, Some(code), "{arguments:?}: {text}");
        assert!(text.contains(part), "{arguments:?}: {text}");
    }
}
