//! Agents restart on links that always have requests in flight.

use metaflow_schema::enums::ObservationPoint::{Client, Server};
use metaflow_schema::tables::process::{AGENT_CRASH, AGENT_RESTART};

use super::{Observation, START, delayed, insert, observed};
use crate::kit::{self, query_result, roll_up_large};

/// The requests of each second that the client stamps in the next one.
const IN_FLIGHT: u32 = 3;
const RATE: u32 = 50;
const SECONDS: u32 = 420;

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
            let at = |second, id, requests| Observation { id, agent, ..observed(point, second, requests) };
            let settled = (0..SECONDS).map(|second| at(second, 2 * second, RATE - IN_FLIGHT));
            let in_flight = (0..SECONDS).map(|second| at(second, 2 * second + 1, IN_FLIGHT));
            let all = settled.chain(delayed((point == Client).into(), in_flight));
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
