//! A request counts once although its observers differ in its link or time, or are on the same side.

use std::ops::Range;

use metaflow_actors::store::Store;
use metaflow_schema::enums::{
    ObservationPoint::{self, Client, Rest, Server},
    SidecarHop,
};

use super::START;
use crate::kit::{self, NEW_YEAR, planned, query_result, roll_up};

const SECONDS: u32 = 180;

/// One agent's rows of one link. Request `n` is sent in second `n`.
#[derive(Clone)]
struct Observer {
    point: ObservationPoint,
    agent: u32,
    server: u32,
    client: u32,
    /// A condition on the requests that it has.
    has: &'static str,
    /// How many seconds its clock is ahead.
    skew: u32,
    /// Observers with the same number have the same sequence numbers.
    connection: u32,
    /// 6 for TCP, 17 for UDP.
    protocol: u8,
    /// Otherwise it has only flows.
    is_parsed: bool,
    hop: SidecarHop,
}

fn at(point: ObservationPoint, agent: u32, server: u32) -> Observer {
    let hop = SidecarHop::None;
    Observer {
        point,
        agent,
        server,
        client: 5,
        has: "1",
        skew: 0,
        connection: 0,
        protocol: 6,
        is_parsed: true,
        hop,
    }
}

/// A name, the observers, and how many times [`SECONDS`] requests were sent.
fn cases() -> Vec<(&'static str, Vec<Observer>, u32)> {
    let only = |has, observer| Observer { has, ..observer };
    let (even, odd) = ("n % 2 = 0", "n % 2 = 1");
    let routers = || [at(Rest, 1, 1), at(Rest, 2, 1)];
    let backends = || [only(even, at(Server, 2, 2)), only(odd, at(Server, 3, 3))];
    let with = |one: &[Observer], other: &[Observer]| [one, other].concat();
    vec![
        ("NAT", vec![at(Client, 1, 1), Observer { client: 6, ..at(Server, 2, 2) }], 1),
        ("NAT and a gap", vec![at(Client, 1, 1), only("intDiv(n, 20) != 4", at(Server, 2, 2))], 1),
        ("a load balancer", with(&[at(Client, 1, 1)], &backends()), 1),
        ("a backend without an agent", vec![at(Client, 1, 1), only(even, at(Server, 2, 2))], 1),
        (
            "no access to conntrack",
            with(&[at(Client, 1, 1), only(even, at(Client, 1, 2)), only(odd, at(Client, 1, 3))], &backends()),
            1,
        ),
        ("two routers", routers().into(), 1),
        ("two routers and a gap", vec![only("n < 120", at(Rest, 1, 1)), only("n >= 60", at(Rest, 2, 1))], 1),
        ("two routers and both ends", with(&routers(), &[at(Client, 3, 1), at(Server, 4, 1)]), 1),
        ("two routers, UDP", routers().map(|router| Observer { protocol: 17, ..router }).into(), 1),
        ("two routers, unparsed", routers().map(|router| Observer { is_parsed: false, ..router }).into(), 1),
        ("parallel routers", vec![only(even, at(Rest, 1, 1)), only(odd, at(Rest, 2, 1)), at(Rest, 3, 1)], 1),
        (
            "two agents on each host",
            vec![at(Client, 1, 1), at(Client, 2, 1), at(Server, 3, 1), at(Server, 4, 1)],
            1,
        ),
        (
            "two agents, loopback",
            [1, 2].map(|agent| Observer { client: 0, ..at(Server, agent, 1) }).into(),
            1,
        ),
        ("equal addresses", vec![at(Server, 1, 1), Observer { connection: 1, ..at(Server, 2, 1) }], 2),
        ("unrelated servers", vec![at(Client, 1, 1), Observer { connection: 1, ..at(Server, 2, 2) }], 2),
    ]
}

/// Stores a case, whose number becomes its service, namespace and port.
async fn insert(store: &Store, cases: &[(u32, Vec<Observer>)], seconds: Range<u32>) {
    let select = |case: u32, observer: &Observer| {
        let Observer { point, agent, server, client, has, skew, connection, protocol, is_parsed, hop } =
            *observer;
        format!(
            "SELECT number AS n, toDateTime({START} + {skew} + n) AS at, {case} AS id, {} AS point, \
             {agent} AS agent, intHash64({case} * 9 + {server}) AS server, {client} AS client, \
             {protocol} AS transport, \
             intHash32({case} * 9000 + {connection} * 1000 + n) AS seq, {is_parsed} AS parsed, {} AS hop \
             FROM numbers({}, {}) WHERE {has}",
            point as u8,
            hop as u8,
            seconds.start,
            seconds.len(),
        )
    };
    let selects = cases.iter().flat_map(|(case, all)| all.iter().map(|observer| select(*case, observer)));
    let selects = Vec::from_iter(selects).join(" UNION ALL ");
    let create =
        format!("CREATE OR REPLACE TABLE flow_log.observed ENGINE = MergeTree ORDER BY n AS {selects}");
    store.rows(&create).await.unwrap();
    let shared = "auto_service_id_1, pod_ns_id_1, pod_cluster_id_1, observation_point, agent_id, server_key, \
                  client_key, protocol";
    let minute = "toStartOfMinute(at), arrayLast(start -> start <= n % 60, [0, 2, 20, 40, 58])";
    let (requests, flows) =
        ("start_second, sidecar_hop, request, response, request_checksum", "start_second, l4_byte_tx");
    for (table, columns, values, condition) in [
        ("flow_metrics.`application_map.1s`", requests, "at, 0, hop, 1, 1, seq".to_owned(), "parsed"),
        ("flow_metrics.`application_map.1m`", requests, format!("{minute}, hop, 1, 1, seq"), "parsed"),
        ("flow_metrics.`network_map.1s`", flows, "at, 0, 1".to_owned(), "hop = 0"),
        ("flow_metrics.`network_map.1m`", flows, format!("{minute}, 1"), "hop = 0"),
        ("flow_log.l4_flow_log", "syn_seq, synack_seq", "at, seq, seq".to_owned(), "NOT parsed"),
        (
            "flow_log.l7_flow_log",
            "l7_type, sidecar_hop, req_tcp_seq, resp_tcp_seq, request_id",
            "at, 2, hop, seq * (transport = 6), seq * (transport = 6), seq * (transport = 17)".to_owned(),
            "parsed",
        ),
    ] {
        let sql = format!(
            "INSERT INTO {table} (time, {columns}, {shared}) SELECT {values}, id, id, 1, point, agent, \
             server, client, transport FROM flow_log.observed WHERE {condition}"
        );
        store.rows(&sql).await.unwrap();
    }
}

/// Appends the counts that differ from those of the cases, for services and edges, in rollups and raw rows.
async fn check(store: &Store, cases: &[(&str, Vec<Observer>, u32)], wrong: &mut Vec<String>) {
    let requests = ["application_map.1s", "application_map.1m", "requests"].map(|table| (table, "request"));
    for (table, metric) in
        requests.into_iter().chain([("network_map.1s", "l4_byte"), ("network_map.1m", "l4_byte")])
    {
        for filter in ["1 = 1", "auto_service_id_0 = 0", "server_key > 0", "pid_0 >= 0"] {
            let query = format!(
                "SELECT auto_service_id_1, Sum({metric}) FROM {table} WHERE time >= {START} AND {filter} \
                 GROUP BY 1"
            );
            let rows = query_result(store, &query).await;
            for (case, (name, observers, times)) in (1..).zip(cases) {
                let counted = rows.iter().find(|row| row[0] == case.to_string()).map_or("0", |row| &row[1]);
                let sent = if metric == "request" && !observers[0].is_parsed { 0 } else { times * SECONDS };
                if counted != sent.to_string() {
                    wrong.push(format!("{name}: {counted} of {sent} in {query}"));
                }
            }
        }
    }
}

#[tokio::test]
async fn observers_with_the_same_requests_count_as_one() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let mut cases = cases();
    cases.push((
        "an unreadable sidecar at the client",
        vec![Observer { hop: SidecarHop::Outbound, connection: 1, ..at(Client, 1, 1) }, at(Server, 2, 2)],
        1,
    ));
    let numbered = Vec::from_iter((1..).zip(cases.iter().map(|(_, observers, _)| observers.clone())));
    insert(&store, &numbered, 0..SECONDS).await;
    roll_up(&store, START + 120).await;
    // The open minute continues the last closed one.
    let mut wrong = vec![];
    for filter in ["1 = 1", "pid_0 >= 0"] {
        let query = format!(
            "SELECT auto_service_id_1, Sum(request) FROM application_map.1s WHERE time >= {} AND {filter} \
             GROUP BY 1",
            START + 120
        );
        for row in store.rows(&planned(&store, &query, START + 185).await).await.unwrap() {
            let (name, _, times) = &cases[row[0].parse::<usize>().unwrap() - 1];
            if row[1].parse::<u32>().unwrap() > times * 60 {
                wrong.push(format!("{name}: {} in {query}", row[1]));
            }
        }
    }
    // Two recordings, of which the later one is computed before the other arrives.
    let recordings = [Observer { skew: 1_200, ..at(Client, 1, 1) }, at(Server, 2, 1)];
    cases.push(("clocks that are 20 minutes apart", recordings.to_vec(), 1));
    for recording in recordings {
        insert(&store, &[(cases.len() as u32, vec![recording])], 0..SECONDS).await;
        roll_up(&store, NEW_YEAR).await;
    }
    check(&store, &cases, &mut wrong).await;
    assert!(wrong.is_empty(), "{wrong:#?}");
    engine.stop().await;
}
