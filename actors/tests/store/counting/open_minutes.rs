//! The minutes that the job has not reached may count too little, but nothing twice.

use metaflow_schema::enums::L7Protocol;
use metaflow_schema::enums::ObservationPoint::{Client, Server};

use super::{Observation, START, cases, delayed, insert, observed, steady, timing_cases};
use crate::kit::{self, planned, roll_up};

fn on_host(rows: impl IntoIterator<Item = Observation>) -> Vec<Observation> {
    rows.into_iter().map(|one| Observation { host: 1, ..one }).collect()
}

/// As in production, the job sees each minute end before the next one has rows.
#[tokio::test]
async fn open_minutes_count_nothing_twice_and_become_exact() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let cases = [cases(), timing_cases()].concat();
    let mut wrong = vec![];
    for minute in 0..7 {
        // Up to the middle of an open minute.
        let arrived = |one: &&Observation| (minute * 60..minute * 60 + 60).contains(&(one.second + 30));
        let rows = |(port, (_, all, _)): (u64, &(_, Vec<Observation>, _))| {
            (port, on_host(all.iter().filter(arrived).copied()))
        };
        insert(&store, &(1..).zip(&cases).map(rows).collect::<Vec<_>>()).await;
        roll_up(&store, START + minute * 60).await;
        for condition in ["1 = 1", "auto_service_id_0 = 0", "pid_0 >= 0"] {
            let query = format!(
                "SELECT auto_service_id_1, Sum(request) FROM application_map.1s WHERE time >= {START} AND \
                 time < {} AND {condition} GROUP BY 1",
                START + minute * 60 + 60,
            );
            let sql = planned(&store, &query, START + minute * 60 + 40).await;
            assert!(!sql.contains("span_role"), "{sql}");
            let rows = store.rows(&sql).await.unwrap();
            for (port, (name, observations, sent)) in (1..).zip(&cases) {
                let row = rows.iter().find(|row| row[0] == port.to_string());
                let counted: u32 = row.map_or(0, |row| row[1].parse().unwrap());
                let is_complete = minute == 6 && observations.iter().all(|one| one.second < 360);
                if counted > *sent || is_complete && counted < *sent {
                    wrong.push(format!("{name}: {counted} of {sent} after minute {minute} in {query}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    engine.stop().await;
}

#[tokio::test]
async fn rows_that_arrive_after_a_decision_count_nothing_twice() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    roll_up(&store, START).await;
    let from = |client, one| Observation { client, ..one };
    let (client, translated) = (observed(Client, 10, 7), from(6, observed(Server, 10, 7)));
    let neighbor = [Client, Server].map(|point| from(9, observed(point, 10, 2)));
    let early = [vec![client], vec![translated], [&[client], &neighbor[..]].concat(), vec![client]];
    let late = [translated, client, translated, observed(Server, 10, 7)].map(|one| vec![one]);
    insert(&store, &(1..).zip(early).collect::<Vec<_>>()).await;
    let mut statements = vec![];
    for table in ["application_map.1s", "requests"] {
        for condition in ["1 = 1", "pid_0 >= 0"] {
            let query = format!(
                "SELECT Sum(request) FROM {table} WHERE time >= {START} AND {condition} GROUP BY server_port \
                 ORDER BY server_port"
            );
            statements.push(planned(&store, &query, START + 30).await);
        }
    }
    insert(&store, &(1..).zip(late).collect::<Vec<_>>()).await;
    for sql in statements {
        assert_eq!(store.rows(&sql).await.unwrap().concat(), ["7", "7", "9", "7"], "{sql}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn the_open_minutes_continue_the_sides_of_the_last_closed_one() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let from = |client, point, second| Observation { client, ..observed(point, second, 1) };
    let timeout = |second| Observation { timed_out: true, ..from(6, Client, second) };
    let skewed = [steady(Client, 0..80), delayed(1, steady(Server, 0..80))].concat();
    let handshake = |one| Observation { protocol: L7Protocol::Tls, ..one };
    let late = Observation { id: 50, ..from(6, Server, 70) };
    let burst = observed(Client, 70, 7);
    let merged = Observation { client: 1, is_sampled: true, ..observed(Server, 70, 7) };
    // Each has its requests up to 90 seconds.
    let servers = [
        // Browsers come and go, while an observed client has requests in flight at the end of the minute.
        (on_host(skewed.into_iter().chain([from(6, Server, 10), from(7, Server, 70)])), 802),
        // Nothing is known of this server, whose first request is in the open minute.
        (vec![from(5, Client, 70)], 1),
        // The server's agent has stopped, and a new client appears.
        (on_host([from(5, Client, 10), from(5, Client, 70), from(6, Client, 70)]), 3),
        // One client cannot reach the server. The clock of another is ten seconds ahead.
        (on_host([timeout(50), from(5, Server, 55), Observation { id: 55, ..from(5, Client, 65) }]), 2),
        // The same with failed handshakes, which the server reports later, and a scanner's.
        (on_host([timeout(50), from(7, Server, 10), late].map(handshake)), 2),
        // After a browser's request, a burst makes the server's agent merge its clients.
        (on_host([from(5, Client, 10), from(5, Server, 10), from(6, Server, 10), burst, merged]), 9),
        // The agent on the server's host misses a request, and another server gets its first browser.
        (on_host([from(5, Client, 70)]), 1),
        (on_host([from(5, Server, 70)]), 1),
    ];
    for minute in [0, 1] {
        let of_minute =
            |rows: &[Observation]| rows.iter().filter(|it| it.second / 60 == minute).copied().collect();
        insert(&store, &Vec::from_iter((1..).zip(servers.iter().map(|(rows, _)| of_minute(rows))))).await;
        roll_up(&store, START + 60).await;
    }
    let expected = Vec::from_iter((1..).zip(&servers).map(|(port, (_, sent))| format!("{port} {sent}")));
    for closed_until in [START + 60, START + 120] {
        roll_up(&store, closed_until).await;
        for table in ["application_map.1s", "requests"] {
            // For services and for edges.
            for more in ["", ", Uniq(pid_0)"] {
                let query = format!(
                    "SELECT server_port, Sum(request){more} FROM {table} WHERE time >= {START} GROUP BY 1 \
                     ORDER BY 1"
                );
                let rows = store.rows(&planned(&store, &query, START + 100).await).await.unwrap();
                assert_eq!(Vec::from_iter(rows.iter().map(|row| row[..2].join(" "))), expected, "{query}");
            }
        }
    }
    engine.stop().await;
}

#[tokio::test]
async fn decisions_are_written_only_when_they_change() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let version = async || {
        store.decide_open_minutes(START + 30).await.unwrap();
        store.rows("SELECT max(version) FROM rollup.open_minutes").await.unwrap().concat().concat()
    };
    assert_eq!(version().await, "0");
    insert(&store, &[(1, vec![observed(Client, 10, 1)])]).await;
    let first = version().await;
    insert(&store, &[(1, vec![observed(Client, 11, 1)])]).await;
    assert_eq!(version().await, first);
    insert(&store, &[(2, vec![observed(Client, 10, 1)])]).await;
    assert_ne!(version().await, first);
    engine.stop().await;
}
