//! Error budgets: whose failed connections are, and what an objective for a method covers.

use metaflow_actors::querier::diagnosis;
use metaflow_actors::store::Store;
use metaflow_api::objectives::{Objective, ObjectiveChange};
use metaflow_diagnosis::objectives::{self, Book};
use metaflow_schema::enums::{Kind, ObservationPoint};

use crate::kit::{self, NEW_YEAR, query_result};

const START: u32 = NEW_YEAR - 600;

/// `cart` serves 60 requests in a minute, and is then dead for three. Its address then only has its host's
/// name, and a scanner tries another port there.
async fn insert(store: &Store) {
    let [process, host, endpoint, method] =
        [Kind::Process, Kind::Host, Kind::Endpoint, Kind::RequestType].map(|kind| kind as u8);
    let names = format!(
        "INSERT INTO flow_tag.dictionary VALUES ({process}, 1, 'cart', 0), ({endpoint}, 1, '/orders/*', 0), \
         ({method}, 1, 'GET', 0), ({method}, 2, 'DELETE', 0), ({method}, 3, 'GET', 0)"
    );
    store.rows(&names).await.unwrap();
    let shared = "time, ip_1, observation_point, server_port, server_key, client_key, auto_service_type_1, \
                  auto_service_id_1";
    let [client, server] = [ObservationPoint::Client, ObservationPoint::Server].map(|point| point as u8);
    for (interval, width) in [("1s", 1), ("1m", 60)] {
        let at =
            format!("toDateTime({START} + intDiv(number, {width}) * {width}), toIPv6('::ffff:10.0.0.2')");
        // One request in six is a slow DELETE.
        let served = format!(
            "INSERT INTO flow_metrics.`application_map.{interval}` ({shared}, endpoint_id, request_type_id, \
             request, response, rrt_count, rrt_sum) SELECT {at}, {server}, 80, 80, 5, {process}, 1, 1, \
             [2, 1, 1, 3, 3, 3][1 + number % 6], 1, 1, 1, if(number % 6 = 0, 400000, 1000) FROM numbers(60)"
        );
        let refused = format!(
            "INSERT INTO flow_metrics.`network_map.{interval}` ({shared}, failed_connection, packet_rx) \
             SELECT {at}, arrayJoin([{client}, {server}]), arrayJoin([80, 8080]) AS port, port, 5, {host}, \
             9, 1, 1 FROM numbers(60, 180)"
        );
        for sql in [served, refused] {
            store.rows(&sql).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_dead_service_spends_its_budget() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert(&store).await;
    kit::roll_up(&store, NEW_YEAR).await;
    for (query, expected) in [
        (
            "auto_service, Sum(failure), Avg(failure_ratio) FROM application WHERE {} GROUP BY 1",
            "cart 180 0.75",
        ),
        ("Sum(failed_connection) FROM network WHERE {}", "360"),
        ("Sum(request), max(time) - min(time) FROM application WHERE {}", "60 59"),
        ("request_type, Sum(request) FROM application WHERE {} GROUP BY 1", "DELETE 10 GET 50"),
        ("UniqExact(request_type) FROM application WHERE {}", "2"),
    ] {
        let query = format!("SELECT {}", query.replace("{}", &format!("time >= {START}")));
        assert_eq!(query_result(&store, &query).await.concat().join(" "), expected, "{query}");
    }

    let objective = |endpoint: &str, method: &str, latency_ms| {
        let [service, endpoint, method] = ["cart", endpoint, method].map(str::to_owned);
        Objective { service, endpoint, method, latency_ms, target: 0.99, window_days: 30 }
    };
    let expected = [
        (objective("", "", None), (180, 240)),
        (objective("/orders/*", "", None), (180, 240)),
        (objective("/orders/*", "DELETE", None), (30, 40)),
        (objective("/orders/*", "DELETE", Some(100)), (10, 10)),
        (objective("/orders/*", "GET", Some(100)), (0, 50)),
    ];
    let settings = expected.iter().map(|(objective, _)| {
        let ((key, body), _) = Book::default().plan(&ObjectiveChange::Set(objective.clone())).unwrap();
        (key, body.unwrap())
    });
    let book = Book::new(&settings.collect());
    let (supervisor, querier) = kit::querier(store).await;
    let source = diagnosis::source(&querier, NEW_YEAR);
    let all = objectives::status(&source, &book, None, NEW_YEAR).await.unwrap().objectives;
    assert_eq!(all.len(), expected.len(), "{all:#?}");
    for (objective, counts) in &expected {
        let status = all.iter().find(|it| it.objective == *objective).unwrap();
        assert_eq!((status.bad, status.requests), *counts, "{objective:?}");
        let preview = objectives::preview(&source, objective, NEW_YEAR).await.unwrap();
        assert_eq!(preview.firing.is_empty(), status.bad == 0, "{objective:?}");
    }
    supervisor.stop().await;
    engine.stop().await;
}
