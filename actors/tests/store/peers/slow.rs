//! The cases that only `./dev test all` runs.

use super::*;

#[tokio::test]
async fn named_rows_are_grouped_filtered_and_counted_with_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    store_names(&store).await;
    let resolved = across_shards(10).into_iter().map(|one| Seen { client: FRONTEND, server: BACKEND, ..one });
    let reused = [across_shards(10), vec![by_client(130, FRONTEND), by_server(130, (4, 1))]].concat();
    let two_clients = [across_shards(10), vec![by_client(11, (3, 1)), by_server(11, BACKEND)]].concat();
    insert(&store, &[across_shards(10), resolved.collect(), reused, two_clients]).await;
    let edges = "region_0, auto_service_0, region_1, auto_service_1, Sum(request)";
    // While the minutes are open, and when they are closed.
    let tables = ["application_map.1s", "application_map.1m", "requests"];
    for (table, until) in [START, NEW_YEAR].into_iter().flat_map(|until| tables.map(|it| (it, until))) {
        kit::roll_up(&store, until).await;
        for (columns, rest, expected) in [
            (
                edges,
                "GROUP BY 1, 2, 3, 4",
                "eu cron us backend 1, eu frontend eu database 1, eu frontend us backend 4",
            ),
            (
                "auto_service_0, Sum(request)",
                "AND auto_service_1 = 'backend' GROUP BY 1",
                "cron 1, frontend 4",
            ),
            ("Sum(request)", "AND auto_service_0 = 'frontend' AND auto_service_1 LIKE 'back%'", "4"),
            ("Sum(request)", "AND auto_service_0 = 'frontend' AND auto_service_1 != 'backend'", "1"),
            ("Sum(request)", "AND auto_service = 'backend'", "5"),
            ("Sum(request)", "AND auto_service_1 = 'backend'", "5"),
            ("Sum(request)", "AND host_0 = 'a' AND region_1 = 'us'", "5"),
            ("Sum(request)", "AND host_0 = 'a' AND auto_service_1 = '10.2.0.1'", "0"),
            ("auto_instance_1, host_1, Uniq(auto_service_0)", "GROUP BY 1, 2", "backend b 2, database a 1"),
            // The servers' rows. Two programs share a client address, so only their host is certain.
            (
                "auto_service_0, host_0, Sum(request)",
                "AND observation_point = 's-p' GROUP BY 1, 2",
                "10.1.0.1 a 2, frontend a 4",
            ),
        ] {
            let table = if rest.contains("observation_point") {
                table.replace("requests", "l7_flow_log")
            } else {
                table.to_owned()
            };
            let query = format!("SELECT {columns} FROM {table} WHERE time >= {START} {rest}");
            let rows: Vec<_> = query_result(&store, &query).await.iter().map(|row| row.join(" ")).collect();
            assert_eq!(rows.join(", "), expected, "{query}");
        }
    }
    engine.stop().await;
}
