//! Aggregations count each request once, whichever hosts observed it, in every table.

use metaflow_actors::store::Store;
use metaflow_schema::enums::ObservationPoint::{self, Client, ClientProcess, Rest, Server, ServerProcess};

use crate::kit::{self, NEW_YEAR, query_result};

/// The start of an hour, well before the time of the queries.
const START: u32 = NEW_YEAR - 7_200;
const PORT_OF_RELAY: u64 = 9;

/// One agent's observation of requests in one second.
#[derive(Clone, Copy)]
struct Seen {
    point: ObservationPoint,
    second: u32,
    requests: u32,
    client: u32,
    timed_out: bool,
    /// The client address with which the observing host forwards to [`PORT_OF_RELAY`].
    relay: u32,
    agent: u32,
}

fn seen(point: ObservationPoint, second: u32, requests: u32) -> Seen {
    Seen { point, second, requests, client: 5, timed_out: false, relay: 0, agent: point as u32 + 1 }
}

/// Ten requests per second.
fn steady(point: ObservationPoint, seconds: impl Iterator<Item = u32>) -> Vec<Seen> {
    seconds.map(|second| seen(point, second, 10)).collect()
}

/// A name, the observations, and the number of requests that were made.
fn cases() -> Vec<(&'static str, Vec<Seen>, u32)> {
    let from = |client, one| Seen { client, ..one };
    let timeout = |one| Seen { timed_out: true, ..one };
    let but = |gap: std::ops::Range<u32>| (0..240).filter(move |second| !gap.contains(second));
    let each_minute = |point, second: u32| (0..30).map(move |minute| seen(point, minute * 60 + second, 3));
    vec![
        ("both sides", vec![seen(ClientProcess, 10, 7), seen(ServerProcess, 10, 7)], 7),
        ("no agent at the server", vec![seen(Client, 0, 4), seen(Client, 59, 3)], 7),
        ("no agent at the client", vec![seen(Server, 0, 4), seen(Server, 59, 3)], 7),
        (
            "the client's agent restarts",
            [steady(Client, but(70..75)), steady(Server, 0..240)].concat(),
            2_400,
        ),
        (
            "the server's agent is down",
            [steady(Client, 0..240), steady(Server, but(50..190))].concat(),
            2_400,
        ),
        ("a minute boundary", vec![seen(Server, 59, 1), seen(Client, 60, 1)], 1),
        ("an hour boundary", vec![seen(Client, 3_599, 1), seen(Server, 3_601, 1)], 1),
        ("a job at each boundary", each_minute(Server, 59).chain(each_minute(Client, 60)).collect(), 90),
        // Its port is PORT_OF_RELAY.
        ("the backend of a forwarded port", vec![from(8, seen(Server, 10, 6))], 0),
        ("a forwarded port", vec![seen(Client, 10, 6), Seen { relay: 8, ..seen(Server, 10, 6) }], 6),
        ("clocks that differ", [steady(Client, 1..201), steady(Server, 0..200)].concat(), 2_000),
        ("NAT without an agent", vec![seen(Client, 10, 7), from(6, seen(Server, 10, 7))], 7),
        ("and a browser", vec![seen(Client, 10, 7), seen(Server, 10, 7), from(6, seen(Server, 10, 2))], 9),
        ("a router", vec![seen(Client, 10, 7), seen(Rest, 10, 7), seen(Server, 10, 7)], 7),
        ("only a router", vec![seen(Rest, 10, 7)], 7),
        ("merged clients", vec![seen(Client, 10, 7), seen(Server, 10, 3), from(1, seen(Server, 10, 4))], 7),
        ("loopback on two hosts", vec![from(0, seen(ClientProcess, 10, 7)), from(0, seen(Server, 10, 2))], 9),
        ("a response after the timeout", vec![timeout(seen(Client, 10, 5)), seen(Server, 200, 5)], 5),
        ("an unreachable server", vec![timeout(seen(Client, 10, 5)), from(6, seen(Server, 10, 20))], 25),
    ]
}

/// Stores the observations of a server in the request log and in all metric tables. The sides disagree about
/// the client's name and the latency.
async fn insert(store: &Store, servers: &[(u64, Vec<Seen>)]) {
    let row = |port: u64, one: &Seen| {
        let Seen { point, second, requests, client, timed_out, relay, agent } = *one;
        let is_client = matches!(point, Client | ClientProcess);
        let (name, latency) = if is_client { (77, 3_000) } else { (0, 1_000) };
        let relay_server = if relay == 0 { 0 } else { PORT_OF_RELAY << 32 };
        let (second, point, timed_out) = (START + second, point as u8, u8::from(timed_out));
        format!(
            "({second}, {requests}, {timed_out}, {latency}, {port}, {}, {client}, {relay_server}, {relay}, \
             {point}, {agent}, {name})",
            port << 32
        )
    };
    let rows: Vec<_> = servers.iter().flat_map(|(port, all)| all.iter().map(|one| row(*port, one))).collect();
    let shared = "server_port, server_key, client_key, relay_server_key, relay_client_key, \
                  observation_point, agent_id, pid_0";
    let types: Vec<_> = ["s", "n", "failed", "us"].into_iter().chain(shared.split(", ")).collect();
    let source = format!("values('{} UInt64', {})", types.join(" UInt64, "), rows.join(", "));
    let minute = "s - s % 60, arrayLast(start -> start <= s % 60, [0, 2, 20, 40, 58])";
    let requests = "start_second, request, response, timeout, rrt_sum, rrt_count";
    let counts = "n, n - n * failed, n * failed, (n - n * failed) * us, n - n * failed";
    let (flows, bytes) =
        ("start_second, l4_byte_tx, packet_rx, syn_timeout", "n * 1000, n - n * failed, failed");
    for (table, columns, values, each) in [
        ("flow_metrics.`application_map.1s`", requests, format!("s, 0, {counts}"), ""),
        ("flow_metrics.`application_map.1m`", requests, format!("{minute}, {counts}"), ""),
        ("flow_metrics.`network_map.1s`", flows, format!("s, 0, {bytes}"), ""),
        ("flow_metrics.`network_map.1m`", flows, format!("{minute}, {bytes}"), ""),
        (
            "flow_log.l7_flow_log",
            "l7_type, response_status, response_duration",
            "toDateTime(s), 2 - 2 * failed, 2 * failed, us".to_owned(),
            "ARRAY JOIN range(n) AS each",
        ),
        ("flow_log.l4_flow_log", "l4_byte_tx, packet_rx, syn_count", format!("toDateTime(s), {bytes}"), ""),
    ] {
        let select = format!("SELECT {values}, {shared} FROM {source} {each}");
        store.rows(&format!("INSERT INTO {table} (time, {columns}, {shared}) {select}")).await.unwrap();
    }
}

#[tokio::test]
async fn every_table_counts_each_request_once() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let cases = cases();
    let servers: Vec<_> = (1..).zip(&cases).map(|(port, (_, rows, _))| (port, rows.clone())).collect();
    insert(&store, &servers).await;
    let requests = ["application_map.1s", "application_map.1m", "l7_flow_log"].map(|it| (it, "Sum(request)"));
    let flows = ["network_map.1s", "network_map.1m", "l4_flow_log"].map(|it| (it, "Sum(l4_byte) / 1000"));
    let mut wrong = vec![];
    for (table, sum) in requests.into_iter().chain(flows) {
        // Per minute and per hour; for services and for edges.
        for condition in [format!("time >= {START}"), "1 = 1".to_owned()] {
            for condition in [format!("{condition} AND pid_0 >= 0"), condition] {
                let query = format!("SELECT server_port, {sum} FROM {table} WHERE {condition} GROUP BY 1");
                let rows = query_result(&store, &query).await;
                for (port, (name, _, made)) in (1..).zip(&cases) {
                    let row = rows.iter().find(|row| row[0] == port.to_string());
                    let counted: u32 = row.map_or(0, |row| row[1].parse().unwrap());
                    // Flows may differ by 5% before the other side fills in, and have no late responses.
                    let is_flows = sum != "Sum(request)";
                    let least = if is_flows { made - made / 20 } else { *made };
                    if !((least..=*made).contains(&counted) || is_flows && name.contains("timeout")) {
                        wrong.push(format!("{name}: {counted} of {made} in {query}"));
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    engine.stop().await;
}

#[tokio::test]
async fn services_use_the_servers_figures_and_edges_the_clients() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let restarts =
        [steady(Client, (0..240).filter(|at| at / 10 != 1)), steady(Server, (0..60).chain(120..240))];
    let hung =
        vec![Seen { timed_out: true, ..seen(Client, 10, 5) }, seen(Client, 10, 1), seen(Server, 10, 1)];
    let both = vec![seen(Client, 10, 7), seen(Server, 10, 7)];
    let boundary = vec![seen(Server, 59, 1), seen(Client, 60, 1)];
    insert(&store, &[(1, both), (2, restarts.concat()), (3, hung), (4, boundary)]).await;
    let split = format!("time >= {}", START + 60);
    for table in ["application_map.1s", "application_map.1m", "l7_flow_log"] {
        for (columns, port, rest, expected) in [
            ("Sum(request), Avg(rrt)", 1, "", "7 1000"),
            ("pid_0, Sum(request), Avg(rrt)", 1, "GROUP BY pid_0", "77 7 3000"),
            ("Sum(request)", 1, "AND agent_id > 0", "14"),
            // Conditions apply to the rows that count, and do not make the other side fill in.
            ("Sum(request)", 1, "AND pid_0 = 0", "0"),
            ("Sum(request)", 1, "AND rrt > 2000", "0"),
            ("Sum(request)", 4, &format!("AND {split}"), "0"),
            // Each side fills the other's gap, but its latencies are not mixed in.
            ("Sum(request), Avg(rrt)", 2, "", "2400 1000"),
            ("Sum(request), Avg(rrt)", 2, "AND pid_0 >= 0", "2400 3000"),
            ("Sum(request), Avg(rrt)", 2, &format!("AND {split} AND time < {}", START + 120), "600 3000"),
            ("Sum(request), Sum(timeout)", 3, "", "6 5"),
        ] {
            let filter = format!("time >= {START} AND server_port = {port} {rest}");
            let query = format!("SELECT {columns} FROM {table} WHERE {filter}");
            assert_eq!(query_result(&store, &query).await.concat().join(" "), expected, "{query}");
        }
    }
    engine.stop().await;
}
