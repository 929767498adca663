//! Aggregations count each request once, whichever hosts observed it, in every table.

use metaflow_actors::store::Store;
use metaflow_schema::enums::ObservationPoint::{self, Client, ClientProcess, Rest, Server, ServerProcess};
use metaflow_schema::tables::sides::GENERATION_EPOCH;

use crate::kit::{self, NEW_YEAR, query_result};

/// The start of an hour, well before the time of the queries.
const START: u32 = NEW_YEAR - 7_200;
/// The port of the first case.
const PORT_OF_RELAY: u64 = 1;
const ROLLING_RESTARTS: [&str; 2] = ["the client restarts first", "the server restarts first"];

/// One agent's observation of requests in one second.
#[derive(Clone, Copy)]
struct Observation {
    point: ObservationPoint,
    second: u32,
    requests: u32,
    client: u32,
    timed_out: bool,
    /// The client address with which the observing host forwards to [`PORT_OF_RELAY`].
    relay: u32,
    agent: u32,
    /// The second at which the agent started.
    started: u32,
    /// Whether the log has a single row with a weight for these requests.
    is_sampled: bool,
}

fn observed(point: ObservationPoint, second: u32, requests: u32) -> Observation {
    let agent = point as u32 + 1;
    Observation {
        point,
        second,
        requests,
        client: 5,
        timed_out: false,
        relay: 0,
        agent,
        started: 0,
        is_sampled: false,
    }
}

/// Ten requests per second.
fn steady(point: ObservationPoint, seconds: impl Iterator<Item = u32>) -> Vec<Observation> {
    seconds.map(|second| observed(point, second, 10)).collect()
}

/// Four minutes of steady traffic, observed by an agent that restarts during `gap`.
fn restarting(point: ObservationPoint, gap: std::ops::Range<u32>) -> Vec<Observation> {
    let after =
        steady(point, gap.end..240).into_iter().map(|one| Observation { started: gap.end - 1, ..one });
    steady(point, 0..gap.start).into_iter().chain(after).collect()
}

/// A name, the observations, and the number of requests that were sent.
fn cases() -> Vec<(&'static str, Vec<Observation>, u32)> {
    let from = |client, one| Observation { client, ..one };
    let timeout = |one| Observation { timed_out: true, ..one };
    let sampled = |one| Observation { is_sampled: true, ..one };
    let cloned = |one| Observation { agent: 1, ..one };
    let each_minute =
        |point, second: u32| (0..30).map(move |minute| observed(point, minute * 60 + second, 3));
    vec![
        ("the backend of a forwarded port", vec![from(8, observed(Server, 10, 6))], 0),
        ("both sides", vec![observed(ClientProcess, 10, 7), observed(ServerProcess, 10, 7)], 7),
        ("no agent at the server", vec![observed(Client, 0, 4), observed(Client, 59, 3)], 7),
        ("no agent at the client", vec![observed(Server, 0, 4), observed(Server, 59, 3)], 7),
        ("the client's agent restarts", [restarting(Client, 70..75), steady(Server, 0..240)].concat(), 2_400),
        ("a restart within a second", [steady(Client, 0..240), restarting(Server, 70..71)].concat(), 2_400),
        ("the server's agent is down", [steady(Client, 0..240), restarting(Server, 50..190)].concat(), 2_400),
        ("a minute boundary", vec![observed(Server, 59, 1), observed(Client, 60, 1)], 1),
        ("an hour boundary", vec![observed(Client, 3_599, 1), observed(Server, 3_601, 1)], 1),
        ("a job at each boundary", each_minute(Server, 59).chain(each_minute(Client, 60)).collect(), 90),
        (
            "a forwarded port",
            vec![observed(Client, 10, 6), Observation { relay: 8, ..observed(Server, 10, 6) }],
            6,
        ),
        ("clocks that differ", [steady(Client, 1..201), steady(Server, 0..200)].concat(), 2_000),
        ("NAT without an agent", vec![observed(Client, 10, 7), from(6, observed(Server, 10, 7))], 7),
        (
            "and a browser",
            vec![observed(Client, 10, 7), observed(Server, 10, 7), from(6, observed(Server, 10, 2))],
            9,
        ),
        ("a router", vec![observed(Client, 10, 7), observed(Rest, 10, 7), observed(Server, 10, 7)], 7),
        ("only a router", vec![observed(Rest, 10, 7)], 7),
        (
            "merged clients",
            vec![observed(Client, 10, 7), observed(Server, 10, 3), from(1, observed(Server, 10, 4))],
            7,
        ),
        (
            "loopback on two hosts",
            vec![from(0, observed(ClientProcess, 10, 7)), from(0, observed(Server, 10, 2))],
            9,
        ),
        ("a response after the timeout", vec![timeout(observed(Client, 10, 5)), observed(Server, 200, 5)], 5),
        (ROLLING_RESTARTS[0], [restarting(Client, 65..70), restarting(Server, 83..87)].concat(), 2_400),
        (ROLLING_RESTARTS[1], [restarting(Client, 103..110), restarting(Server, 83..87)].concat(), 2_400),
        ("cloned agents", vec![cloned(observed(Client, 10, 7)), cloned(observed(Server, 10, 7))], 7),
        ("a sampled client", vec![sampled(observed(Client, 10, 7)), observed(Server, 10, 7)], 7),
        (
            "a sampled server",
            vec![observed(Client, 10, 7), from(6, observed(Client, 10, 2)), sampled(observed(Server, 10, 9))],
            9,
        ),
        (
            "an unreachable server",
            vec![timeout(observed(Client, 10, 5)), from(6, observed(Server, 10, 20))],
            25,
        ),
    ]
}

/// Stores the observations of a server in the request log and in all metric tables. The sides disagree about
/// the client's name and the latency.
async fn insert(store: &Store, servers: &[(u64, Vec<Observation>)]) {
    let row = |port: u64, one: &Observation| {
        let Observation { point, second, requests, client, timed_out, relay, agent, started, is_sampled } =
            *one;
        let seq = (u64::from(START + started) - GENERATION_EPOCH) << 32;
        let is_client = matches!(point, Client | ClientProcess);
        let (name, latency) = if is_client { (77, 3_000) } else { (0, 1_000) };
        let relay_server = if relay == 0 { 0 } else { PORT_OF_RELAY << 32 };
        let (second, point, timed_out) = (START + second, point as u8, u8::from(timed_out));
        format!(
            "({second}, {requests}, {timed_out}, {latency}, {}, {port}, {}, {client}, {relay_server}, \
             {relay}, {point}, {agent}, {name}, {seq})",
            u8::from(is_sampled),
            port << 32
        )
    };
    let rows: Vec<_> = servers.iter().flat_map(|(port, all)| all.iter().map(|one| row(*port, one))).collect();
    let shared = "server_port, server_key, client_key, relay_server_key, relay_client_key, \
                  observation_point, agent_id, pid_0, batch_seq";
    let types: Vec<_> = ["s", "n", "failed", "us", "sampled"].into_iter().chain(shared.split(", ")).collect();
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
            "l7_type, response_status, response_duration, sampled_out",
            "toDateTime(s), 2 - 2 * failed, 2 * failed, us, sampled * (n - 1)".to_owned(),
            "ARRAY JOIN range(if(sampled = 1, 1, n)) AS each",
        ),
        ("flow_log.l4_flow_log", "l4_byte_tx, packet_rx, syn_count", format!("toDateTime(s), {bytes}"), ""),
    ] {
        // Only the request log is sampled. Other tables merge clients under ANY_CLIENT_KEY.
        let client = if each.is_empty() { " if(sampled = 1, 1, client_key)" } else { " client_key" };
        let selected = shared.replace(" client_key", client);
        let select = format!("SELECT {values}, {selected} FROM {source} {each}");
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
                for (port, (name, _, sent)) in (1..).zip(&cases) {
                    let row = rows.iter().find(|row| row[0] == port.to_string());
                    let counted: u32 = row.map_or(0, |row| row[1].parse().unwrap());
                    // Flows may differ by 5% before the other side fills in, and have no late responses.
                    let is_flows = sum != "Sum(request)";
                    // Hours are split between minutes, so one of two gaps in the same minute remains.
                    let has_gap = condition.starts_with("1 = 1") && ROLLING_RESTARTS.contains(name);
                    let least = if is_flows || has_gap { sent - sent / 20 } else { *sent };
                    if !((least..=*sent).contains(&counted) || is_flows && name.contains("timeout")) {
                        wrong.push(format!("{name}: {counted} of {sent} in {query}"));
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
    let hung = vec![
        Observation { timed_out: true, ..observed(Client, 10, 5) },
        observed(Client, 10, 1),
        observed(Server, 10, 1),
    ];
    let both = vec![observed(Client, 10, 7), observed(Server, 10, 7)];
    let boundary = vec![observed(Server, 59, 1), observed(Client, 60, 1)];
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

#[tokio::test]
async fn rows_that_arrive_after_a_partition_replace_the_other_sides() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let query = format!("SELECT Sum(request), Avg(rrt) FROM application_map.1s WHERE time >= {START}");
    for (rows, expected) in [
        (steady(Client, 0..120), "1200 3000"),
        (steady(Server, 0..90), "1200 1000"),
        (steady(Server, 90..120), "1200 1000"),
    ] {
        insert(&store, &[(1, rows)]).await;
        assert_eq!(query_result(&store, &query).await.concat().join(" "), expected);
    }
    engine.stop().await;
}
