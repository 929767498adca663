//! Aggregations count each request once, whichever hosts observed it, in every table.

mod aliases;
mod busy_links;
mod matches;
mod open_minutes;

use std::collections::BTreeSet;

use metaflow_actors::store::Store;
use metaflow_schema::{
    enums::{
        Kind, L7Protocol,
        ObservationPoint::{self, Client, ClientProcess, Rest, Server, ServerProcess},
    },
    tables::sides::ANY_CLIENT_KEY,
};
use proptest::{
    collection::vec,
    sample::select,
    strategy::{Strategy, ValueTree as _},
    test_runner::TestRunner,
};

use crate::kit::{self, NEW_YEAR, query_result, roll_up};

/// The start of an hour, well before the time of the queries.
const START: u32 = NEW_YEAR - 7_200;
/// The port of the first case.
const PORT_OF_RELAY: u64 = 1;
const ROLLING_RESTARTS: [&str; 2] = ["the client restarts first", "the server restarts first"];

/// One agent's observation of requests in one second.
#[derive(Debug, Clone, Copy)]
struct Observation {
    point: ObservationPoint,
    second: u32,
    requests: u32,
    client: u32,
    timed_out: bool,
    protocol: L7Protocol,
    /// The client address with which the observing host forwards to [`PORT_OF_RELAY`].
    relay: u32,
    agent: u32,
    /// Identifies the requests on all sides.
    id: u32,
    /// Whether the log has a single row with a weight for these requests.
    is_sampled: bool,
    /// The server's host, if the labeler knows it.
    host: u32,
}

fn observed(point: ObservationPoint, second: u32, requests: u32) -> Observation {
    let agent = point as u32 + 1;
    Observation {
        point,
        second,
        requests,
        client: 5,
        timed_out: false,
        protocol: L7Protocol::Http1,
        relay: 0,
        agent,
        id: second,
        is_sampled: false,
        host: 0,
    }
}

/// Ten requests per second.
fn steady(point: ObservationPoint, seconds: impl Iterator<Item = u32>) -> Vec<Observation> {
    seconds.map(|second| observed(point, second, 10)).collect()
}

/// Four minutes of steady traffic, observed by an agent that restarts during `gap`.
fn restarting(point: ObservationPoint, gap: std::ops::Range<u32>) -> Vec<Observation> {
    steady(point, (0..gap.start).chain(gap.end..240))
}

/// The same requests, stamped later.
fn delayed(seconds: u32, observations: impl IntoIterator<Item = Observation>) -> Vec<Observation> {
    observations.into_iter().map(|one| Observation { second: one.second + seconds, ..one }).collect()
}

/// A name, the observations, and the number of requests that were sent.
fn cases() -> Vec<(&'static str, Vec<Observation>, u32)> {
    let from = |client, one| Observation { client, ..one };
    let timeout = |one| Observation { timed_out: true, ..one };
    let sampled = |one| Observation { is_sampled: true, ..one };
    let cloned = |one| Observation { agent: 1, ..one };
    vec![
        ("the backend of a forwarded port", vec![from(8, observed(Server, 10, 6))], 0),
        ("both sides", vec![observed(ClientProcess, 10, 7), observed(ServerProcess, 10, 7)], 7),
        ("no agent at the server", vec![observed(Client, 0, 4), observed(Client, 59, 3)], 7),
        ("no agent at the client", vec![observed(Server, 0, 4), observed(Server, 59, 3)], 7),
        (
            "a forwarded port",
            vec![observed(Client, 10, 6), Observation { relay: 8, ..observed(Server, 10, 6) }],
            6,
        ),
        ("clocks that differ", [delayed(1, steady(Client, 0..200)), steady(Server, 0..200)].concat(), 2_000),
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
            vec![
                observed(Client, 10, 7),
                from(6, observed(Client, 10, 2)),
                sampled(from(1, observed(Server, 10, 9))),
            ],
            9,
        ),
        (
            "a rare caller of a sampled server",
            vec![
                sampled(observed(Client, 10, 5_000)),
                sampled(observed(Server, 10, 5_000)),
                from(6, observed(Server, 10, 1)),
            ],
            5_001,
        ),
        (
            "an unreachable server",
            vec![timeout(observed(Client, 10, 5)), from(6, observed(Server, 10, 20))],
            25,
        ),
    ]
}

/// More [`cases`], with gaps and with requests that the sides stamp at different times.
fn timing_cases() -> Vec<(&'static str, Vec<Observation>, u32)> {
    let timeout = |one| Observation { timed_out: true, ..one };
    let each_minute = |point| (0..30).map(move |minute| observed(point, minute * 60 + 59, 3));
    vec![
        ("the client's agent restarts", [restarting(Client, 70..75), steady(Server, 0..240)].concat(), 2_400),
        ("a restart within a second", [steady(Client, 0..240), restarting(Server, 70..71)].concat(), 2_400),
        ("the server's agent is down", [steady(Client, 0..240), restarting(Server, 50..190)].concat(), 2_400),
        ("a minute boundary", [steady(Server, 59..60), delayed(1, steady(Client, 59..60))].concat(), 10),
        ("an hour boundary", vec![observed(Client, 3_599, 1), observed(Server, 3_601, 1)], 1),
        ("a job at each boundary", each_minute(Server).chain(delayed(1, each_minute(Client))).collect(), 90),
        (
            "a restart with requests in flight",
            [restarting(Server, 62..96), delayed(1, steady(Client, 0..240))].concat(),
            2_400,
        ),
        (
            "a delayed response among others",
            [steady(Server, 0..240), restarting(Client, 50..51), delayed(80, steady(Client, 50..51))]
                .concat(),
            2_400,
        ),
        (
            "a response that was lost",
            [restarting(Client, 50..51), steady(Server, 0..240), vec![timeout(observed(Client, 140, 10))]]
                .concat(),
            2_400,
        ),
    ]
}

/// Stores the observations of a server in the request log and in all metric tables. The sides disagree about
/// the client's name and the latency.
async fn insert(store: &Store, servers: &[(u64, Vec<Observation>)]) {
    let row = |port: u64, one: &Observation| {
        let Observation {
            point,
            second,
            requests,
            client,
            timed_out,
            protocol,
            relay,
            agent,
            id,
            is_sampled,
            host,
        } = *one;
        let is_client = matches!(point, Client | ClientProcess);
        let (name, latency) = if is_client { (77, 3_000) } else { (0, 1_000) };
        let relay_server = if relay == 0 { 0 } else { PORT_OF_RELAY << 32 };
        let (second, point, timed_out) = (START + second, point as u8, u8::from(timed_out));
        format!(
            "{second},{requests},{timed_out},{latency},{},{port},{},{client},{relay_server},{relay},{point},\
             {agent},{name},{},{host},{id}",
            u8::from(is_sampled),
            port << 32,
            protocol as u8
        )
    };
    let rows: Vec<_> = servers.iter().flat_map(|(port, all)| all.iter().map(|one| row(*port, one))).collect();
    let shared = "server_port, server_key, client_key, relay_server_key, relay_client_key, \
                  observation_point, agent_id, pid_0, l7_protocol, host_id_1";
    let types = format!("s, n, failed, us, sampled, {shared}, id").replace(',', " UInt64,");
    // Several statements, because their size is limited.
    store
        .rows(&format!(
            "CREATE OR REPLACE TABLE flow_log.observed ({types} UInt64) ENGINE = MergeTree ORDER BY s"
        ))
        .await
        .unwrap();
    for rows in rows.chunks(3_000) {
        let source = format!("format(CSV, '{types} UInt64', '{}')", rows.join("\n"));
        store.rows(&format!("INSERT INTO flow_log.observed SELECT * FROM {source}")).await.unwrap();
    }
    let minute = "s - s % 60, arrayLast(start -> start <= s % 60, [0, 2, 20, 40, 58])";
    let requests =
        "start_second, request, response, timeout, rrt_sum, rrt_count, endpoint_id, request_checksum";
    let counts = "n, n - n * failed, n * failed, (n - n * failed) * us, n - n * failed, id, intHash32(id)";
    let (flows, bytes) =
        ("start_second, l4_byte_tx, packet_rx, syn_timeout", "n * 1000, n - n * failed, failed");
    for (table, columns, values, each) in [
        ("flow_metrics.`application_map.1s`", requests, format!("s, 0, {counts}"), ""),
        ("flow_metrics.`application_map.1m`", requests, format!("{minute}, {counts}"), ""),
        ("flow_metrics.`network_map.1s`", flows, format!("s, 0, {bytes}"), ""),
        ("flow_metrics.`network_map.1m`", flows, format!("{minute}, {bytes}"), ""),
        (
            "flow_log.l7_flow_log",
            "l7_type, response_status, response_duration, sampled_out, endpoint_id, req_tcp_seq",
            "toDateTime(s), 2 - 2 * failed, 2 * failed, us, sampled * (n - 1), id, 1 + id * 100 + each"
                .to_owned(),
            "ARRAY JOIN range(if(sampled = 1, 1, n)) AS each",
        ),
    ] {
        let select = format!("SELECT {values}, {shared}, server_port FROM flow_log.observed {each}");
        let insert = format!("INSERT INTO {table} (time, {columns}, {shared}, auto_service_id_1) {select}");
        store.rows(&insert).await.unwrap();
    }
}

#[tokio::test]
async fn every_table_counts_each_request_once() {
    let mut cases = [cases(), timing_cases()].concat();
    count_in_every_table(cases.clone()).await;
    // Without merged clients, the per-minute rows also show which links of the per-second rows differ.
    cases.retain(|(_, rows, _)| rows.iter().all(|one| one.client != ANY_CLIENT_KEY));
    count_in_every_table(cases).await;
}

async fn count_in_every_table(cases: Vec<(&str, Vec<Observation>, u32)>) {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let servers: Vec<_> = (1..).zip(&cases).map(|(port, (_, rows, _))| (port, rows.clone())).collect();
    insert(&store, &servers).await;
    // Only per-second rows separate the gaps of rolling restarts.
    roll_up(&store, NEW_YEAR).await;
    let requests = ["application_map.1s", "application_map.1m", "requests"].map(|it| (it, "Sum(request)"));
    let flows = ["network_map.1s", "network_map.1m"].map(|it| (it, "Sum(l4_byte) / 1000"));
    let mut wrong = vec![];
    for (table, sum) in requests.into_iter().chain(flows) {
        let short = format!("time >= {START} AND time < {}", START + 600);
        for range in [&short, "1 = 1"] {
            // By service, instance and edge; and from raw rows, for services and for edges.
            let rollups = ["1 = 1", "server_port > 0", "auto_service_id_0 = 0"].map(|it| (it, false));
            for (condition, is_raw) in
                rollups.into_iter().chain([("server_key > 0", true), ("pid_0 >= 0", true)])
            {
                let query = format!(
                    "SELECT auto_service_id_1, {sum} FROM {table} WHERE {range} AND {condition} GROUP BY 1"
                );
                let rows = query_result(&store, &query).await;
                for (port, (name, observations, sent)) in (1..).zip(&cases) {
                    let row = rows.iter().find(|row| row[0] == port.to_string());
                    let counted: u32 = row.map_or(0, |row| row[1].parse().unwrap());
                    // Flows may differ by 5% before the other side fills in, and have no late responses.
                    let is_flows = sum != "Sum(request)";
                    // The parts of raw minutes are too long to separate two gaps in the same minute.
                    let has_gap = ROLLING_RESTARTS.contains(name) && is_raw && table.ends_with("1m");
                    let least = if is_flows || has_gap { sent - sent / 20 } else { *sent };
                    if range == short && observations.iter().any(|one| one.second >= 600) {
                        continue;
                    }
                    // Flows have no checksum, so steady traffic hides the second that is in flight.
                    let most = sent + if is_flows && name.contains("in flight") { 10 } else { 0 };
                    if !((least..=most).contains(&counted) || is_flows && name.contains("timeout")) {
                        wrong.push(format!("{name}: {counted} of {sent} in {query}"));
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    engine.stop().await;
}

/// The requests of one link, each with its own delay on each side, and whether at most one side has gaps.
fn random_link() -> impl Strategy<Value = (Vec<Observation>, bool)> {
    let gaps = || vec((0..300_u32, select(vec![1, 5, 70])), 0..3);
    let shape = (select(vec![0_u32, 1, 5, 40]), select(vec![1_u32, 4, 30]), gaps(), gaps());
    shape.prop_flat_map(|(delay_max, interval_max, client_gaps, server_gaps)| {
        vec((1..=interval_max, [0..=delay_max, 0..=delay_max]), 300).prop_map(move |requests| {
            // Delays of more than a bucket are only matched in the absence of gaps.
            let gaps = [&client_gaps, &server_gaps].map(|it| if delay_max > 5 { &[][..] } else { &it[..] });
            let (mut second, mut observations) = (0, vec![]);
            for (interval, delays) in requests {
                second += interval;
                for ((point, gaps), delay) in [Client, Server].into_iter().zip(gaps).zip(delays) {
                    if second < 300
                        && !gaps.iter().any(|(start, length)| (*start..start + length).contains(&second))
                    {
                        observations.extend(delayed(delay, [observed(point, second, 1)]));
                    }
                }
            }
            (observations, gaps.iter().any(|gaps| gaps.is_empty()))
        })
    })
}

#[tokio::test]
async fn no_request_counts_twice_whatever_the_delays_and_gaps() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let mut runner = TestRunner::default();
    let links: Vec<_> =
        (1..=100).map(|port| (port, random_link().new_tree(&mut runner).unwrap().current())).collect();
    insert(&store, &links.iter().map(|(port, (rows, _))| (*port, rows.clone())).collect::<Vec<_>>()).await;
    roll_up(&store, NEW_YEAR).await;
    let mut wrong = vec![];
    for table in ["application_map.1s", "application_map.1m", "requests"] {
        for rest in [format!("time < {}", START + 600), "pid_0 >= 0".to_owned()] {
            let query = format!(
                "SELECT server_port, endpoint_id, Sum(request) FROM {table} WHERE time >= {START} AND {rest} \
                 GROUP BY 1, 2 LIMIT 100000"
            );
            let rows = query_result(&store, &query).await;
            wrong.extend(rows.iter().filter(|row| row[2] != "1").map(|row| format!("{row:?} in {query}")));
            for (port, (observations, _)) in links.iter().filter(|(_, (_, is_complete))| *is_complete) {
                let sent: BTreeSet<_> = observations.iter().map(|one| one.id).collect();
                let counted = rows.iter().filter(|row| row[0] == port.to_string()).count();
                if counted != sent.len() {
                    wrong.push(format!("link {port}: {counted} of {} in {query}", sent.len()));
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
        [steady(Client, (0..240).filter(|at| at / 10 != 19)), steady(Server, (0..60).chain(120..240))];
    let hung = vec![
        Observation { timed_out: true, ..observed(Client, 10, 5) },
        observed(Client, 10, 1),
        observed(Server, 10, 1),
    ];
    let both = vec![observed(Client, 10, 7), observed(Server, 10, 7)];
    let boundary = vec![observed(Server, 59, 1), observed(Client, 60, 1)];
    let handshakes = Observation { protocol: L7Protocol::Tls, ..observed(Client, 10, 2) };
    let with_handshakes = [both.clone(), vec![handshakes]].concat();
    // For an hour, the server finishes requests a minute after their clients gave up.
    let slow = |second| {
        [Observation { timed_out: true, ..observed(Client, second, 1) }, observed(Server, second + 60, 1)]
    };
    let chronic = (0..3_600).step_by(60).flat_map(slow).collect();
    // The client's figures count from 200 seconds on, which is half of the time.
    let timeout = Observation { timed_out: true, ..observed(Client, 320, 1) };
    let incident = [steady(Client, 0..400), steady(Server, 0..400), vec![timeout]].concat();
    let servers = [both, restarts.concat(), hung, boundary, with_handshakes, chronic, incident];
    insert(&store, &(1..).zip(servers).collect::<Vec<_>>()).await;
    roll_up(&store, NEW_YEAR).await;
    let split = format!("time >= {}", START + 60);
    for table in ["application_map.1s", "application_map.1m", "requests"] {
        for (columns, port, rest, expected) in [
            ("Sum(request), Avg(rrt)", 1, "", "7 1000"),
            ("pid_0, Sum(request), Avg(rrt)", 1, "GROUP BY pid_0", "77 7 3000"),
            ("Sum(request)", 1, "AND agent_id > 0", if table == "requests" { "7" } else { "14" }),
            // Conditions apply to the rows that count, and do not make the other side fill in.
            ("Sum(request)", 1, "AND pid_0 = 0", "0"),
            ("Sum(request)", 1, "AND rrt > 2000", "0"),
            ("Sum(request)", 4, &format!("AND {split}"), "0"),
            // Each side fills the other's gap, but its latencies are not mixed in.
            ("Sum(request), Avg(rrt)", 2, "", "2400 1000"),
            ("Sum(request), Avg(rrt)", 2, "AND pid_0 >= 0", "2400 3000"),
            ("Sum(request), Avg(rrt)", 2, &format!("AND {split} AND time < {}", START + 120), "600 3000"),
            ("Sum(request), Sum(timeout)", 3, "", "6 5"),
            ("Sum(request)", 5, "", "9"),
            ("Sum(request), Sum(timeout)", 6, "", "60 60"),
            // Latencies around a timeout are not left out.
            ("Sum(request), round(Avg(rrt))", 7, "", "4001 2000"),
        ] {
            let filter = format!("time >= {START} AND server_port = {port} {rest}");
            let query = format!("SELECT {columns} FROM {table} WHERE {filter}");
            assert_eq!(query_result(&store, &query).await.concat().join(" "), expected, "{query}");
        }
        let of_all = format!("SELECT Avg(rrt) FROM {table} WHERE time >= {START}");
        assert_eq!(query_result(&store, &of_all).await, [["1000"]], "{of_all}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_span_that_two_nodes_stored_is_two_rows_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // Two spans, one of them resent, and two observed requests on one flow.
    let rows = ["4, 1, 1, 7", "4, 1, 2, 7", "4, 1, 1, 8", "3, 0, 5, 9", "3, 0, 5, 9"];
    let rows = rows.map(|row| format!("(toDateTime({START}), {row})")).join(", ");
    let columns = "time, signal_source, app_service_id, agent_id, flow_id";
    store.rows(&format!("INSERT INTO flow_log.l7_flow_log ({columns}) VALUES {rows}")).await.unwrap();
    for (query, expected) in [
        ("Count(row) FROM l7_flow_log WHERE signal_source = 'otel'", "3"),
        ("app_service_id, Count(row) FROM l7_flow_log GROUP BY 1", "0 2 1 3"),
        ("Count(row) FROM l7_flow_log WHERE signal_source = 'otel' GROUP BY auto_service_0", "3"),
        ("count() FROM (SELECT flow_id FROM l7_flow_log WHERE app_service_id = 1)", "3"),
        ("agent_id, Count(row) FROM l7_flow_log WHERE app_service_id = 1 GROUP BY 1", "1 2 2 1"),
    ] {
        assert_eq!(
            query_result(&store, &format!("SELECT {query}")).await.concat().join(" "),
            expected,
            "{query}"
        );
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
        roll_up(&store, NEW_YEAR).await;
        assert_eq!(query_result(&store, &query).await.concat().join(" "), expected);
    }
    engine.stop().await;
}

#[tokio::test]
async fn server_spans_count_only_where_no_agent_observes_the_service() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let (span, process, named) = (ObservationPoint::ServerApp, Kind::Process, Kind::AppService);
    // The service and its host, an observation, and whether that counts.
    let cases = [
        (named, 1, 0, span, 10, true),
        // The host's agent observes nothing on its port.
        (named, 2, 9, span, 10, true),
        (process, 3, 9, span, 10, true),
        // The agent stamps the request in the minute before the span's, and is gone later.
        (process, 4, 9, ServerProcess, 59, true),
        (process, 4, 9, span, 60, false),
        (process, 4, 9, span, 400, true),
        (process, 5, 9, ClientProcess, 10, true),
        (process, 5, 9, span, 10, false),
    ];
    for (table, amount) in
        [("flow_metrics.`application_map.1s`", "request"), ("flow_log.l7_flow_log", "duplicate")]
    {
        let row = |(port, (kind, service, host, point, second, _)): (
            usize,
            &(Kind, u32, u32, ObservationPoint, u32, bool),
        )| {
            let amount = u8::from(amount == "request" || *point == span);
            let (time, kind, point) = (START + second, *kind as u8, *point as u8);
            format!("(toDateTime({time}), {port}, {port}, {kind}, {service}, {host}, {point}, {amount})")
        };
        let rows = cases.iter().enumerate().map(row).collect::<Vec<_>>().join(",");
        let columns = "time, server_port, server_key, auto_service_type_1, auto_service_id_1, host_id_1, \
                       observation_point";
        store.rows(&format!("INSERT INTO {table} ({columns}, {amount}) VALUES {rows}")).await.unwrap();
    }
    let expected = cases.iter().enumerate().filter(|(_, case)| case.5).map(|(port, _)| port.to_string());
    for (table, until) in [("application_map.1s", 0), ("requests", 0), ("application_map.1s", NEW_YEAR)] {
        roll_up(&store, until).await;
        let range = format!("time >= {START} AND time < {}", START + 600);
        let query = format!(
            "SELECT server_port FROM {table} WHERE {range} GROUP BY 1 HAVING Sum(request) = 1 ORDER BY 1"
        );
        assert_eq!(
            query_result(&store, &query).await.concat(),
            expected.clone().collect::<Vec<_>>(),
            "{query}"
        );
    }
    engine.stop().await;
}

#[tokio::test]
async fn hops_inside_pods_count_only_for_what_the_hop_between_them_lacks() {
    use metaflow_schema::enums::SidecarHop::{self, Inbound, Outbound, Passthrough};
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // Server 1 is a pod, 2 its Kubernetes service, and 3 is outside the cluster.
    let (outbound, inbound) = ((ClientProcess, Outbound, 2, 5, 20), (ServerProcess, Inbound, 1, 1, 20));
    let plain = |point, requests| (point, SidecarHop::None, 1, 6, requests);
    // Each has rows of point, hop, server, client and requests, and the counts for services and for edges.
    let cases = [
        (vec![outbound, inbound], [20, 20]),
        (vec![inbound, plain(ClientProcess, 20)], [20, 20]),
        (vec![inbound, plain(Server, 20), plain(Client, 20)], [20, 20]),
        (vec![(ClientProcess, Outbound, 2, 5, 15), inbound, plain(Server, 5)], [20, 20]),
        (vec![(ClientProcess, Passthrough, 2, 6, 20), plain(ServerProcess, 20)], [20, 20]),
        (vec![(ClientProcess, Passthrough, 3, 5, 7), (ClientProcess, Outbound, 3, 5, 2)], [9, 9]),
    ];
    let mut values = vec![];
    for (port, (rows, _)) in (1_u64..).zip(&cases) {
        for (point, hop, server, client, requests) in rows.iter().copied() {
            let (point, hop, key, cluster) = (point as u8, hop as u8, (port * 4 + server) << 32, server != 3);
            let cluster = u8::from(cluster);
            values.push(format!(
                "({START},{port},{point},{hop},{key},{client},{cluster},{requests},{requests})"
            ));
        }
    }
    let columns = "time, server_port, observation_point, sidecar_hop, server_key, client_key, \
                   pod_cluster_id_1, request, response";
    let insert =
        format!("INSERT INTO flow_metrics.`application_map.1s` ({columns}) VALUES {}", values.join(","));
    store.rows(&insert).await.unwrap();
    roll_up(&store, NEW_YEAR).await;
    for (at, condition) in ["time > 0", "pid_0 >= 0"].into_iter().enumerate() {
        let query = format!(
            "SELECT server_port, Sum(request) FROM application_map.1s WHERE {condition} GROUP BY 1 ORDER BY 1"
        );
        let counted: Vec<_> = query_result(&store, &query).await.iter().map(|row| row[1].clone()).collect();
        assert_eq!(
            counted,
            cases.iter().map(|(_, sent)| sent[at].to_string()).collect::<Vec<_>>(),
            "{query}"
        );
    }
    engine.stop().await;
}
