//! Links that always have requests in flight.

use std::{collections::BTreeSet, ops::Range};

use metaflow_query::rollup::observations::differences;
use metaflow_schema::enums::ObservationPoint::{self, Client, Server};
use metaflow_schema::tables::process::{AGENT_CRASH, AGENT_RESTART};
use metaflow_schema::tables::{APPLICATION_MAP_1M, APPLICATION_MAP_1S, L7_FLOW_LOG};

use super::{Observation, START, delayed, insert, observed};
use crate::kit::{self, query_result, roll_up_large};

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
        let sql = differences(table, &(START + 60..START + 360), BTreeSet::new());
        let rows = store.rows(&sql).await.unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row[0].clone())), [(2_u64 << 32).to_string()]);
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_rare_caller_without_an_agent_is_listed_although_its_server_is_sampled() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // The requests that were sampled out last get their row late.
    let sampled = busy(Server).into_iter().map(|it| Observation { is_sampled: true, ..it });
    let sampled = sampled.map(|it| Observation { second: it.second + u32::from(it.second > 100), ..it });
    let rare =
        (0..SECONDS).step_by(10).map(|second| Observation { client: 6, ..observed(Server, second, 1) });
    insert(&store, &[(1, sampled.chain(rare).chain(busy(Client)).collect())]).await;
    roll_up_large(&store, START + 300).await;
    let range = format!("time >= {START} AND time < {}", START + 300);
    let query = format!("SELECT Sum(request) FROM requests WHERE {range} AND pid_0 = 0");
    assert_eq!(query_result(&store, &query).await, [["30"]]);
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
        roll_up_large(&store, START + minute * 60).await;
    }
    roll_up_large(&store, START + SECONDS + 60).await;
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
