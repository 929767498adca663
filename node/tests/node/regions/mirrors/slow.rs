//! The cases that only `./dev test all` runs.

use super::*;

#[tokio::test]
async fn a_server_that_is_behind_gives_partial_results_and_the_loss_of_the_other_is_reported() {
    let mut shard = Shard::start(2).await;
    shard.send().await;
    shard.kill(1).await;
    shard.send().await;
    shard.expect_everything().await;

    // The two servers never meet, and a node restarts in between.
    shard.kill(0).await;
    shard.nodes[0].process.terminate().await.unwrap();
    shard.restart(1).await;
    shard.nodes[0].process.restart().await.unwrap();
    shard.expect_states(&[(0, "unreachable"), (1, "behind")]).await;
    shard.send().await;
    for node in &shard.nodes {
        let response = query_until(node, LINES, true).await;
        assert!(response.description().contains("no complete server"), "{response:?}");
        assert_eq!(response.rows(), [[json!(4)]]);
    }

    // Each has rows that the other lacks.
    shard.restart(0).await;
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;
    shard.kill(0).await;
    shard.expect_everything().await;
    assert_eq!(shard.losses().await, json!([]));

    shard.send().await;
    shard.wipe(1).await;
    shard.restart(0).await;
    until("the loss to be reported", async || shard.losses().await != json!([])).await;
    let check = shard.nodes[0].check("lost data").await;
    assert!(check.contains(&format!("{} was emptied", shard.url(1))), "{check}");
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;
    let response = query_until(&shard.nodes[1], LINES, true).await;
    assert!(response.description().contains("UTC are missing"), "{response:?}");
    assert_eq!(response.rows(), [[json!(6)]]);
    let earlier = "SELECT Count(row) FROM logs WHERE time > now() - 7200 AND time < now() - 3600";
    assert_eq!(complete(&shard.nodes[1], earlier).await, json!([[0]]));
}

#[tokio::test]
async fn a_server_with_an_older_disk_is_repaired_and_brings_no_deleted_rows_back() {
    let mut shard = Shard::start(2).await;
    shard.send().await;
    shard.nodes[0].deliver("/write", "shop note=\"victim\"").await;
    let (disk, copy) = (shard.files.directory("s0").join("store"), shard.files.0.path().join("copy"));
    shard.servers[0].as_ref().unwrap().signal_engine(Signal::STOP).unwrap();
    assert!(Command::new("cp").arg("-a").args([&disk, &copy]).status().await.unwrap().success());
    shard.servers[0].as_ref().unwrap().signal_engine(Signal::CONT).unwrap();
    shard.send().await;
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;
    let delete = ["delete", "logs", "--where", "body LIKE '%victim%'", "--since", "1h"];
    until("the deletion", async || shard.nodes[0].ctl(&delete).await.0 == Some(0)).await;
    shard.send().await;

    // The nodes know how far it had got from their own disks.
    shard.kill(0).await;
    for node in &mut shard.nodes {
        node.process.kill().await.unwrap();
    }
    std::fs::remove_dir_all(&disk).unwrap();
    std::fs::rename(copy, disk).unwrap();
    shard.restart(0).await;
    shard.nodes[0].process.restart().await.unwrap();
    let servers = shard.nodes[0].page("/v1/stores").await.body;
    let reverted = servers.as_array().unwrap().iter().find(|it| it["url"] == shard.url(0));
    assert_eq!(reverted.unwrap()["state"], "behind", "{servers}");
    shard.nodes[1].process.restart().await.unwrap();
    shard.expect_everything().await;
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;
    assert_eq!(shard.execute(1, "SELECT count() FROM telemetry.logs").await, "6\n");
    shard.kill(1).await;
    shard.expect_everything().await;
    assert_eq!(shard.losses().await, json!([]));
}

#[tokio::test]
async fn the_only_complete_server_is_waited_for_and_a_repair_that_keeps_failing_is_explained() {
    let mut shard = Shard::start(2).await;
    shard.send().await;
    let refuse = |table| format!("ALTER TABLE {table} MODIFY SETTING parts_to_throw_insert = 1");
    assert_eq!(shard.execute(1, &refuse("telemetry.logs")).await, "");
    shard.nodes[1].deliver("/write", "shop note=\"missed\"").await;
    until("the cause", async || shard.nodes[0].check("store servers").await.contains("Too many parts")).await;

    // The first node has no reason to avoid the second server, which takes this table.
    assert_eq!(shard.execute(0, &refuse("flow_log.l7_flow_log")).await, "");
    let recover = async {
        let started = Instant::now();
        until("twice the time that a mirror gets", async || started.elapsed().as_secs() >= 8).await;
        shard.expect_states(&[(0, "complete"), (1, "behind")]).await;
        let reset = "ALTER TABLE flow_log.l7_flow_log RESET SETTING parts_to_throw_insert";
        assert_eq!(shard.execute(0, reset).await, "");
    };
    let rows = [(SERVER, 9, "/late", "")];
    tokio::join!(ingest(&shard.nodes[0], "late", now() - 90, &rows), recover);
    let gaps =
        format!("SELECT count() FROM flow_tag.gaps WHERE server = '{}' AND part LIKE '%l7%'", shard.url(0));
    assert_eq!(shard.execute(1, &gaps).await, "0\n");
    assert_eq!(complete(&shard.nodes[0], COUNT).await, json!([[3]]));
}

#[tokio::test]
async fn a_node_that_was_away_during_a_repair_reports_no_loss_when_its_source_is_emptied() {
    let mut shard = Shard::start(2).await;
    shard.kill(1).await;
    shard.send().await;
    let saved = shard.nodes[1].process.config_file().with_file_name("data").join("store-topology");
    let knows = || std::fs::read_to_string(&saved).is_ok_and(|text| text.contains("source_id"));
    until("the node to remember the gap", async || knows()).await;
    shard.nodes[1].process.kill().await.unwrap();
    // Clocks are compared in whole seconds, with a margin.
    let stopped = now();
    until("the margin to pass", async || now() > stopped + 2).await;
    shard.restart(1).await;
    until("the repair", async || {
        let servers = shard.nodes[0].page("/v1/stores").await.body;
        servers.as_array().unwrap().iter().all(|it| it["state"] == "complete")
    })
    .await;

    shard.wipe(0).await;
    shard.nodes[1].process.restart().await.unwrap();
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;
    shard.expect_everything().await;
    assert_eq!(shard.nodes[1].page("/v1/losses").await.body, json!([]));
}

#[tokio::test]
async fn servers_are_added_replaced_and_drained_while_rows_arrive() {
    let mut shard = Shard::start(1).await;
    shard.send().await;
    let [first, second, third] = [0, 1, 2].map(|at| shard.url(at));
    for (arguments, expected) in [
        (&["add", &second][..], "cannot be used"),
        (&["drain", &first], "last server of its shard"),
        (&["drain", "eu"], "no other shard"),
        (&["drain", &second], "not a member"),
    ] {
        let (code, text) = shard.store_command(arguments).await;
        assert!(code != Some(0) && text.contains(expected), "{arguments:?}: {text}");
    }
    shard.restart(1).await;
    assert_eq!(shard.store_command(&["add", &second]).await.0, Some(0));
    shard.send().await;
    shard.expect_everything().await;
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;

    shard.restart(2).await;
    assert_eq!(shard.store_command(&["replace", &first, &third]).await.0, Some(0));
    shard.send().await;
    shard.expect_states(&[(1, "complete"), (2, "complete")]).await;
    shard.kill(0).await;
    // Its configuration names only the server that has left.
    shard.nodes[1].process.kill().await.unwrap();
    shard.nodes[1].process.restart().await.unwrap();
    assert_eq!(shard.store_command(&["drain", &second]).await.0, Some(0));
    shard.send().await;
    shard.expect_states(&[(2, "complete")]).await;
    shard.expect_everything().await;

    shard.restart(0).await;
    assert!(shard.store_command(&["add", &first]).await.1.contains("empty its directory"));
    shard.wipe(0).await;
    assert_eq!(shard.store_command(&["add", &first]).await.0, Some(0));
    shard.expect_states(&[(0, "complete"), (2, "complete")]).await;
    shard.expect_everything().await;
    let delete = ["delete", "logs", "--where", "body LIKE '%n1%'", "--since", "1h"];
    assert_eq!(shard.nodes[0].ctl(&delete).await.0, Some(0));
    for at in [0, 2] {
        assert_eq!(shard.execute(at, "SELECT count() FROM telemetry.logs").await, "7\n");
    }
    shard.kill(2).await;
    assert_ne!(shard.nodes[0].ctl(&delete).await.0, Some(0), "a server is away");
    shard.expect_states(&[(0, "complete"), (2, "unreachable")]).await;
    let (code, text) = shard.nodes[0].ctl(&[&delete[..], &["--dry-run"]].concat()).await;
    assert!(code != Some(0) && text.contains("unreachable or behind"), "{text}");
    assert_eq!(complete(&shard.nodes[1], COUNT).await, json!([[8]]));
    assert_eq!(shard.losses().await, json!([]));
    let (_, list) = shard.store_command(&["list"]).await;
    assert!(list.lines().any(|line| line.contains(&first) && line.contains("complete")), "{list}");
}

#[tokio::test]
async fn a_server_that_is_added_gets_the_rollups_that_the_default_retention_would_discard() {
    let mut shard =
        Shard::start_with(1, "[retention]\nraw_minute_metrics = \"90d\"\nminute_metrics = \"90d\"\n").await;
    let (table, minute) = ("flow_metrics.`application_map.1m`", (now() - 40 * 86_400) / 60 * 60);
    let definition = format!("SHOW CREATE TABLE {table}");
    until("the retention", async || shard.execute(0, &definition).await.contains("Day(90)")).await;
    let columns = "time, request, server_key, observation_point";
    let insert = format!("INSERT INTO {table} ({columns}) VALUES ({minute}, 5, 1, {SERVER})");
    assert_eq!(shard.execute(0, &insert).await, "");
    let sql = format!("SELECT Sum(request) FROM application WHERE time >= {minute} AND time < {minute} + 60");
    shard.nodes[0].expect_rows(&sql, json!([[5]])).await;

    shard.restart(1).await;
    assert_eq!(shard.store_command(&["add", &shard.url(1)]).await.0, Some(0));
    // The job shares its result for these late rows before the server is seeded.
    shard.send().await;
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;
    shard.kill(0).await;
    shard.expect_states(&[(0, "unreachable"), (1, "complete")]).await;
    assert_eq!(complete(&shard.nodes[0], &sql).await, json!([[5]]));
}

#[tokio::test]
async fn a_server_that_is_repaired_during_a_deletion_does_not_keep_the_rows() {
    let mut shard = Shard::start(2).await;
    shard.send().await;
    shard.expect_everything().await;
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;
    // Servers are taken in the order of their URLs.
    let first = usize::from(shard.url(1) < shard.url(0));
    assert_eq!(shard.execute(1 - first, "SYSTEM STOP MERGES telemetry.logs").await, "");
    let count = "SELECT count() FROM telemetry.logs";
    let repair = async {
        until("the first server to lose the rows", async || shard.execute(first, count).await == "0\n").await;
        // As a repair does with the batches that one server lacks.
        let rows = shard.execute(1 - first, "SELECT * FROM telemetry.logs FORMAT JSONEachRow").await;
        let copy =
            format!("INSERT INTO telemetry.logs SETTINGS insert_deduplicate = 0 FORMAT JSONEachRow {rows}");
        assert_eq!(shard.execute(first, &copy).await, "");
        assert_eq!(shard.execute(1 - first, "SYSTEM START MERGES telemetry.logs").await, "");
    };
    let delete = shard.nodes[0].ctl(&["delete", "logs", "--all", "--since", "1h"]);
    let ((code, text), ()) = tokio::join!(delete, repair);
    assert_eq!(code, Some(0), "{text}");
    for at in 0..2 {
        assert_eq!(shard.execute(at, count).await, "0\n");
    }
}

#[tokio::test]
async fn a_server_that_refuses_inserts_is_avoided_and_damaged_parts_are_copied_again() {
    let mut shard = Shard::start(2).await;
    shard.send().await;
    let table = "ALTER TABLE flow_log.l7_flow_log";
    assert_eq!(shard.execute(0, &format!("{table} MODIFY SETTING parts_to_throw_insert = 1")).await, "");
    let started = Instant::now();
    shard.send().await;
    assert!(started.elapsed() < Duration::from_secs(30), "{:?}", started.elapsed());
    shard.expect_states(&[(0, "behind"), (1, "complete")]).await;
    shard.expect_everything().await;
    assert_eq!(shard.execute(0, &format!("{table} RESET SETTING parts_to_throw_insert")).await, "");
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;

    let parts = "SELECT path FROM system.parts WHERE table IN ('l7_flow_log', 'dictionary')";
    assert_eq!(shard.execute(1, "SYSTEM STOP MERGES").await, "");
    let parts = shard.execute(1, parts).await;
    shard.kill(1).await;
    for part in parts.lines().filter(|part| Path::new(part).exists()) {
        std::fs::write(Path::new(part).join("data.bin"), "").unwrap();
    }
    shard.restart(1).await;
    let count = "SELECT count() FROM flow_log.l7_flow_log";
    until("the rows to be copied", async || shard.execute(1, count).await == "4\n").await;
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;
    shard.kill(0).await;
    shard.expect_everything().await;
}

#[tokio::test]
async fn both_servers_are_restored_from_a_backup_and_each_arbitrates_its_own_ids() {
    let mut shard = Shard::start(2).await;
    shard.send().await;
    assert!(shard.nodes[0].ctl(&["backup"]).await.1.contains("is a full backup"));
    shard.send().await;
    let (_, text) = shard.nodes[1].ctl(&["backup"]).await;
    let (name, _) = text.split_once(" is an incremental backup").expect(&text);

    // One node keeps its disk, and the other is given the state of the one that made the backup.
    for at in 0..2 {
        shard.nodes[at].process.kill().await.unwrap();
        shard.wipe(at).await;
    }
    std::fs::remove_dir_all(shard.files.directory("n2").join("data")).unwrap();
    let config = shard.nodes[1].process.config_file();
    let (code, text) =
        crate::secure::run(&["ctl", "restore", name, "--config", config.to_str().unwrap()]).await;
    assert_eq!(code, Some(0), "{text}");
    for node in &mut shard.nodes {
        node.process.restart().await.unwrap();
    }
    shard.expect_states(&[(0, "complete"), (1, "complete")]).await;
    shard.send().await;
    shard.expect_everything_but_a_loss(true).await;
    let losses = shard.losses().await;
    let restores = losses.as_array().unwrap().iter().filter(|it| it["kind"] == "store");
    assert_eq!(Vec::from_iter(restores.map(|it| it["description"].to_string().contains("restored"))), [true]);

    // While the first server by URL is away, only odd ranges are claimed.
    let first = usize::from(shard.url(1) < shard.url(0));
    shard.kill(first).await;
    shard.expect_everything_but_a_loss(true).await;
    let highest = "SELECT max(number) FROM flow_tag.id_ranges WHERE node = 2";
    let mut before = shard.execute(1 - first, highest).await;
    for _ in 0..2 {
        shard.nodes[1].process.kill().await.unwrap();
        std::fs::remove_dir_all(shard.files.directory("n2").join("data/state")).unwrap();
        shard.nodes[1].process.restart().await.unwrap();
        let after = shard.execute(1 - first, highest).await;
        assert!(after != before && after.trim().parse::<u32>().unwrap() % 2 == 1, "{before} {after}");
        before = after;
    }
}
