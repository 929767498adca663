//! A window keeps its rows when those that it is added up from are deleted.

use std::{future::poll_fn, pin::pin, task::Poll};

use metaflow_actors::store::RollupJob;

use super::{START, UNTIL, cell};
use crate::kit::{self, NEW_YEAR, query_result, roll_up};

#[tokio::test]
async fn a_minute_keeps_its_rows_if_their_source_is_deleted_while_it_is_added_up() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let insert = async |table: &str, column: &str, minute: u32| {
        let table = format!("flow_metrics.`{table}` (time, observation_point, {column})");
        cell(&store, &format!("INSERT INTO {table} VALUES ({minute}, 2, 5)")).await;
    };
    // The first minute has rollups already, and the second still has its per-minute rows.
    for (minute, interval) in [(START, "1m"), (START + 3_600, "1s")] {
        insert("network_map.1m", "byte_tx", minute).await;
        if interval == "1m" {
            roll_up(&store, UNTIL).await;
        } else {
            insert("network_map.1s", "byte_tx", minute).await;
        }
        insert("application_map.1m", "request", minute).await;
        let mut job = RollupJob::new(store.clone());
        let mut round = pin!(job.run(UNTIL));
        // The job adds up requests some statements before flows, and advances only while it is polled.
        let requests = format!("SELECT count() FROM rollup.`application.1m` WHERE time = {minute}");
        while cell(&store, &requests).await == "0" {
            assert!(futures::poll!(&mut round).is_pending());
        }
        cell(&store, &format!("TRUNCATE TABLE flow_metrics.`network_map.{interval}`")).await;
        let interrupted = round.await;
        roll_up(&store, UNTIL).await;
        let query = format!("SELECT Sum(byte_tx) FROM network.1m WHERE time >= {minute}");
        assert_eq!(query_result(&store, &query).await, [["5"]], "{interval}");
        assert!(interrupted.unwrap_err().to_string().contains("rows disappeared"));
    }
    engine.stop().await;
}

#[tokio::test]
async fn an_hour_keeps_its_rows_whenever_its_minutes_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let table = "flow_metrics.`application_map.1m` (time, observation_point, request)";
    let generations = async |table: &str, time: u32| {
        cell(&store, &format!("SELECT uniqExact(generation) FROM rollup.`{table}` WHERE time = {time}")).await
    };
    // Each hour gets a late row, and loses its minutes a step later than the one before.
    for steps in 0.. {
        let hour = NEW_YEAR - 86_400 - steps * 3_600;
        cell(&store, &format!("INSERT INTO {table} SELECT {hour} + number * 60, 2, 100 FROM numbers(2)"))
            .await;
        roll_up(&store, UNTIL).await;
        cell(&store, &format!("INSERT INTO {table} VALUES ({hour} + 60, 2, 7)")).await;
        let mut job = RollupJob::new(store.clone());
        let mut round = pin!(job.run(UNTIL));
        while generations("manifest", hour + 60).await == "1" {
            assert!(futures::poll!(&mut round).is_pending());
        }
        // Every poll after the first follows a response to the job.
        let mut left = steps;
        poll_fn(|context| {
            assert!(round.as_mut().poll(context).is_pending());
            left.checked_sub(1).map_or(Poll::Ready(()), |fewer| {
                left = fewer;
                Poll::Pending
            })
        })
        .await;
        let was_added_up = generations("application.1h", hour).await == "2";
        cell(&store, "TRUNCATE TABLE rollup.`application.1m`").await;
        round.await.ok();
        roll_up(&store, UNTIL).await;
        let query = format!("SELECT Sum(request) FROM `application.1h` WHERE time = {hour}");
        let sum = query_result(&store, &query).await.concat().concat();
        assert!(["200", "207"].contains(&sum.as_str()), "{sum} after {steps} steps");
        if was_added_up {
            break;
        }
    }
    engine.stop().await;
}

#[tokio::test]
async fn an_hour_keeps_its_rows_once_its_minutes_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let insert = async |values: String| {
        let table = "flow_metrics.`application_map.1m` (time, observation_point, request)";
        cell(&store, &format!("INSERT INTO {table} {values}")).await;
        roll_up(&store, UNTIL).await;
        query_result(&store, "SELECT Sum(request) FROM `application.1h`").await
    };
    let hour = START / 3_600 * 3_600;
    assert_eq!(insert(format!("SELECT {hour} + number * 60, 2, 100 FROM numbers(60)")).await, [["6000"]]);
    cell(&store, "TRUNCATE TABLE rollup.`application.1m`").await;
    for minute in [5, 40] {
        assert_eq!(insert(format!("VALUES ({hour} + {minute} * 60, 2, 7)")).await, [["6000"]]);
    }
    engine.stop().await;
}
