//! Links that always have requests in flight.

use std::{collections::BTreeSet, ops::Range};

use metaflow_counting::choice::observations::differences;
use metaflow_schema::{
    enums::ObservationPoint::{self, Client, Server},
    tables::{
        APPLICATION_MAP_1M, APPLICATION_MAP_1S, L7_FLOW_LOG,
        process::{AGENT_CRASH, AGENT_RESTART},
        sides::ANY_CLIENT_KEY,
    },
};

use super::{Observation, START, delayed, insert, observed, steady};
use crate::kit::{self, planned, query_result, roll_up};

/// The requests of each second that the client stamps in the next one.
const IN_FLIGHT: u32 = 3;
const RATE: u32 = 50;
const SECONDS: u32 = 420;

fn busy(point: ObservationPoint) -> Vec<Observation> {
    let at = |second, id, requests| Observation { id, ..observed(point, second, requests) };
    let settled = (0..SECONDS).map(|second| at(second, 2 * second, RATE - IN_FLIGHT));
    let in_flight = (0..SECONDS).map(|second| at(second, 2 * second + 1, IN_FLIGHT));
    settled.chain(delayed((point == Client).into(), in_flight)).collect()
}

#[tokio::test]
async fn only_links_with_a_gap_are_compared_second_by_second() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let link = |gap: Range<u32>| {
        let server = busy(Server).into_iter().filter(|it| !gap.contains(&it.second));
        server.chain(busy(Client)).collect()
    };
    insert(&store, &[(1, link(0..0)), (2, link(200..201))]).await;
    for table in [&APPLICATION_MAP_1S, &APPLICATION_MAP_1M, &L7_FLOW_LOG] {
        let sql = (differences(table, START + 60..START + 360, BTreeSet::new()).merged)(None);
        let rows = store.rows(&sql).await.unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row[0].clone())), [(2_u64 << 32).to_string()]);
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_few_requests_that_the_server_has_under_another_client_count_once() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let link = |client: u32, is_sampled: bool| {
        let merge =
            |it: Observation| if it.id == 401 { Observation { client, is_sampled, ..it } } else { it };
        Vec::from_iter(busy(Server).into_iter().map(merge).chain(busy(Client)))
    };
    insert(&store, &[(1, link(ANY_CLIENT_KEY, false)), (2, link(ANY_CLIENT_KEY, true))]).await;
    roll_up(&store, START + 300).await;
    let sent = (RATE * 300 - IN_FLIGHT).to_string();
    for table in ["application_map.1s", "application_map.1m", "requests"] {
        let query = format!(
            "SELECT Sum(request) FROM {table} WHERE time >= {START} AND time < {} AND pid_0 >= 0 \
             GROUP BY server_port",
            START + 300
        );
        assert_eq!(query_result(&store, &query).await.concat(), [sent.as_str(); 2], "{query}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn one_link_does_not_decide_the_open_minutes_of_a_sampled_server() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let sampled =
        busy(Server).into_iter().map(|it| Observation { client: ANY_CLIENT_KEY, is_sampled: true, ..it });
    let link = Vec::from_iter(sampled.chain(busy(Client)));
    let from = |client: u32, all: Vec<Observation>| {
        Vec::from_iter(all.into_iter().map(|it| Observation { client, ..it }))
    };
    let timeout = Observation { timed_out: true, ..observed(Client, 250, 1) };
    let slow = from(7, [steady(Client, 0..SECONDS), steady(Server, 0..SECONDS), vec![timeout]].concat());
    let browser = from(6, steady(Server, 0..SECONDS));
    let rare = from(6, vec![observed(Server, 290, 1)]);
    insert(&store, &[(1, [link.clone(), slow, browser].concat()), (2, [link, rare].concat())]).await;
    roll_up(&store, START + 300).await;
    let range = format!("time >= {} AND time < {}", START + 300, START + 320);
    // The service keeps its browser, and the busy client does not become one without a process.
    for (filter, expected) in [("server_port = 1", 20 * (RATE + 20)), ("server_port = 2 AND pid_0 = 0", 0)] {
        let query = format!("SELECT Sum(request) FROM requests WHERE {range} AND {filter}");
        let sql = planned(&store, &query, START + 330).await;
        assert_eq!(store.rows(&sql).await.unwrap(), [[expected.to_string()]], "{query}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn rolling_restarts_lose_at_most_the_requests_in_flight() {
    // The client's gap and the server's.
    let cases = [
        (0..0, 200..202),
        (200..203, 0..0),
        (187..190, 200..203),
        (238..242, 225..229),
        (170..200, 215..243),
    ];
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let mut links = vec![];
    for (port, (client_gap, server_gap)) in (1..).zip(&cases) {
        let mut observations = vec![];
        for (point, gap, event) in [(Client, client_gap, AGENT_RESTART), (Server, server_gap, AGENT_CRASH)] {
            let agent = port * 100 + point as u32;
            let all = busy(point).into_iter().map(|it| Observation { agent, ..it });
            observations.extend(all.filter(|it| !gap.contains(&it.second)));
            // A crash is reported from the last checkpoint on.
            let seconds = gap.len() + if event == AGENT_CRASH { 24 } else { 1 };
            let report = format!(
                "INSERT INTO event.process_event (time, agent_id, event_type, duration) \
                 SELECT toDateTime({}), {agent}, '{event}', {seconds} * 1000000 WHERE {}",
                START + gap.end,
                !gap.is_empty(),
            );
            store.rows(&report).await.unwrap();
        }
        links.push((u64::from(port), observations));
    }
    // As in production, the job compares only the minutes around the one that has just closed.
    for minute in 0..=SECONDS / 60 {
        let has_arrived = |it: &&Observation| (it.second + 50) / 60 == minute;
        let rows = |(port, all): &(u64, Vec<_>)| (*port, all.iter().filter(has_arrived).copied().collect());
        insert(&store, &links.iter().map(rows).collect::<Vec<_>>()).await;
        roll_up(&store, START + minute * 60).await;
    }
    roll_up(&store, START + SECONDS + 60).await;
    let (sent, mut wrong) = (RATE * SECONDS, vec![]);
    for (table, conditions) in [
        ("application_map.1m", ["1 = 1", "auto_service_id_0 = 0"]),
        ("application_map.1s", ["server_key > 0", "pid_0 >= 0"]),
        ("requests", ["1 = 1", "pid_0 >= 0"]),
    ] {
        for condition in conditions {
            let query = format!(
                "SELECT auto_service_id_1, Sum(request) FROM {table} WHERE time >= {START} AND {condition} \
                 GROUP BY 1 ORDER BY 1"
            );
            let rows = query_result(&store, &query).await;
            assert_eq!(rows.len(), cases.len(), "{query}");
            for (gaps, row) in cases.iter().zip(rows) {
                if row[1].parse::<u32>().unwrap().abs_diff(sent) > IN_FLIGHT {
                    wrong.push(format!("{gaps:?}: {} of {sent} in {query}", row[1]));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    engine.stop().await;
}
