//! Results have the current names of their IDs, and groups with one name are merged.

use metaflow_actors::querier::{Querier, QueryBackend, blocks};
use metaflow_actors::store::{Store, resources};
use metaflow_query::language::{Column, Read};
use metaflow_query::selection::{Aggregate, ExprKind, field};
use metaflow_query::{Request, Selection};
use serde_json::{Value, json};

use crate::kit::{self, NEW_YEAR};

const REQUEST: Request<'static> =
    Request { database: None, now_seconds: NEW_YEAR, timezone: None, is_distributed: false };
const RESOURCES: &str =
    "INSERT INTO flow_tag.resources (kind, key, name, apart, detail, attributes, version)";
const LOGS: &str = "INSERT INTO telemetry.logs (time, body, pod_id, auto_service_type, auto_service_id)";

/// Pod N has N lines. Pods 2 and 3 are one, 4 and 5 only share their name, and 7 has none.
async fn fill(store: &Store) {
    for sql in [
        "INSERT INTO flow_tag.dictionary (kind, id, name) VALUES (11, 1, 'a'), (11, 2, 'b'), \
         (11, 3, 'b'), (11, 4, 'c'), (11, 5, 'it''s \\\\ \\x3F'), (11, 6, '47244640257,1')",
        &format!(
            "{RESOURCES} VALUES (11, 'a', 'zoë', '', '', {{'label.app': 'shop'}}, 2), \
             (11, 'b', 'twice', '', '', {{}}, 1), (11, 'c', 'web', 'x', 'eu', {{}}, 1), \
             (11, 'it''s \\\\ \\x3F', 'web', 'y', 'us', {{}}, 1)"
        ),
        &format!("{RESOURCES} VALUES (11, 'a', 'outdated', '', '', {{}}, 1)"),
        &format!(
            "{LOGS} SELECT toDateTime({NEW_YEAR} - 60), toString(arrayJoin(range(number))), number, \
             if(number = 7, 254, 11), number FROM numbers(1, 7)"
        ),
    ] {
        store.rows(sql).await.unwrap();
    }
    resources::update_shared_names(store, 0).await.unwrap();
}

pub(crate) async fn rows(querier: &Querier<impl QueryBackend>, query: &str) -> Value {
    let mut rows = querier.query(query, &REQUEST).await.unwrap_or_else(|error| panic!("{query}: {error}"));
    Value::Array(rows.collect().await.unwrap())
}

#[tokio::test]
async fn rows_and_groups_have_their_current_names() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    fill(&store).await;
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    let counts = "SELECT auto_service AS s, count() AS n FROM logs WHERE pod_id != 3 GROUP BY s";
    for (query, expected) in [
        (&*format!("{counts} ORDER BY n DESC LIMIT 2"), json!([["internet", 7], ["47244640257,1", 6]])),
        (&format!("{counts} ORDER BY s DESC LIMIT 2 OFFSET 1"), json!([["web (us)", 5], ["web (eu)", 4]])),
        (&format!("{counts} HAVING n < 3 ORDER BY s"), json!([["twice", 2], ["zoë", 1]])),
        (&format!("{counts} HAVING n > 7"), json!([])),
        (
            "SELECT pod, body FROM logs WHERE pod_id < 3 GROUP BY pod, body ORDER BY pod, body DESC",
            json!([["twice", "1"], ["twice", "0"], ["zoë", "0"]]),
        ),
        (
            "SELECT pod, pod.label.app FROM logs WHERE pod_id IN (1, 7) ORDER BY pod_id LIMIT 2",
            json!([["zoë", "shop"], ["", ""]]),
        ),
        (
            "SELECT host, TopK(auto_service, 3) FROM logs GROUP BY host",
            json!([["", "internet,47244640257,1,web (us)"]]),
        ),
    ] {
        assert_eq!(rows(&querier, query).await, expected, "{query}");
    }
    let broken =
        "SELECT substring('中', 4 - pod_id, 1), pod FROM logs WHERE pod_id < 3 GROUP BY 1, 2 ORDER BY 1, 2";
    assert_eq!(rows(&querier, broken).await, json!([["\u{fffd}", "zoë"], ["\u{fffd}", "twice"]]));

    let selection = Selection::new("logs").filter(field("pod_id").is_in([1, 2])).group_by([field("pod")]);
    let selection = selection.select([Aggregate::Count]).order_by(ExprKind::Column(0));
    let mut blocks = blocks::read(&querier, Read::Selection(selection.into()), NEW_YEAR).await.unwrap();
    let expected = vec![Column::Texts(vec!["twice".into(), "zoë".into()]), Column::Integers(vec![2, 1])];
    assert_eq!([blocks.next().await.unwrap(), blocks.next().await.unwrap()], [Some(expected), None]);

    // Changes show at once, in results and in filters.
    let query = "SELECT pod, count() FROM logs WHERE k8s.label.app = 'shop' GROUP BY pod";
    assert_eq!(rows(&querier, query).await, json!([["zoë", 1]]));
    let changed = "(11, 'a', 'renamed', '', '', {'label.app': 'shop'}, 3), \
                   (11, 'b', 'twice', '', '', {'label.app': 'shop'}, 2)";
    store.rows(&format!("{RESOURCES} VALUES {changed}")).await.unwrap();
    assert_eq!(rows(&querier, &format!("{query} ORDER BY pod")).await, json!([["renamed", 1], ["twice", 5]]));
    engine.stop().await;
}

#[tokio::test]
async fn groups_with_one_name_are_merged_before_any_is_left_out() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    fill(&store).await;
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    let counts = "SELECT pod, count() AS n FROM logs WHERE pod_id < 5 GROUP BY pod";
    let by_label =
        "SELECT pod.label.app AS app, count() AS n, min(pod_id), max(pod_id) FROM logs GROUP BY app";
    for (query, expected) in [
        (&*format!("{counts} ORDER BY n DESC LIMIT 1"), json!([["twice", 5]])),
        (&format!("{counts} HAVING n > 4"), json!([["twice", 5]])),
        (&format!("{by_label} ORDER BY n"), json!([["shop", 1, 1, 1], ["", 27, 2, 7]])),
        ("SELECT pod, uniqExact(body) FROM logs WHERE pod_id IN (2, 3) GROUP BY pod", json!([["twice", 3]])),
    ] {
        assert_eq!(rows(&querier, query).await, expected, "{query}");
    }
    engine.stop().await;
}
