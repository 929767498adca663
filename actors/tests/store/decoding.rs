//! The querier looks up the names in results and filters itself where it can, and that changes no result.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::Stream;
use metaflow_actors::querier::{BackendError, Querier, QueryBackend};
use metaflow_actors::store::{Store, regions::MissingShards};
use metaflow_query::language::{Column, Read};
use metaflow_query::rollup::Progress;
use metaflow_query::selection::{Aggregate, ExprKind, field};
use metaflow_query::{Request, Selection};
use metaflow_quota::Principal;
use serde_json::{Value, json};

use crate::kit::{self, NEW_YEAR};

const REQUEST: Request<'static> =
    Request { database: None, now_seconds: NEW_YEAR, timezone: None, is_distributed: false };
const RESOURCES: &str =
    "INSERT INTO flow_tag.resources (kind, key, name, apart, detail, attributes, version)";
const LOGS: &str = "INSERT INTO telemetry.logs (time, body, pod_id, auto_service_type, auto_service_id)";

/// A store that records its statements, and whether each was a trial.
#[derive(Clone)]
pub(crate) struct Recorder(pub(crate) Store, pub(crate) Arc<Mutex<Vec<(String, bool)>>>);

/// A statement on the logs.
#[derive(Debug, PartialEq)]
enum Form {
    Encoded,
    Full,
}

impl QueryBackend for Recorder {
    fn select<'a>(
        &'a self,
        sql: &'a str,
        settings: &'a [(&'static str, String)],
        missing: &'a MissingShards,
    ) -> impl Stream<Item = Result<Bytes, BackendError>> + Send {
        let is_trial = settings.iter().any(|(name, _)| *name == "max_rows_to_read");
        self.1.lock().unwrap().push((sql.to_owned(), is_trial));
        self.0.select(sql, settings, missing)
    }

    fn known_rollup_progress(&self) -> Option<Progress> {
        self.0.known_rollup_progress()
    }
}

impl Recorder {
    /// Pod N has N lines. Pods 2 and 3 are one, 4 and 5 only share their name, and 7 has none.
    async fn filled(store: Store) -> Self {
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
        store.update_shared_names(0).await.unwrap();
        Self(store, Arc::default())
    }

    /// Without the trials that have failed.
    fn take_statements(&self) -> Vec<String> {
        let all = std::mem::take(&mut *self.1.lock().unwrap());
        let has_failed = |(sql, is_trial): &(String, bool)| *is_trial && all.contains(&(sql.clone(), false));
        all.iter().filter(|it| !has_failed(it)).map(|(sql, _)| sql.clone()).collect()
    }

    fn take_forms(&self) -> Vec<Form> {
        let of_logs = self.take_statements().into_iter().filter(|sql| sql.contains("telemetry."));
        of_logs.map(|sql| if sql.contains("flow_tag.") { Form::Full } else { Form::Encoded }).collect()
    }

    async fn check(&self, query: &str, expected: Value, forms: &[Form]) {
        let (_supervisor, querier) = kit::querier(self.clone()).await;
        assert_eq!(rows(&querier, query).await, expected, "{query}");
        assert_eq!(self.take_forms(), forms, "{query}");
    }
}

pub(crate) async fn rows(querier: &Querier<impl QueryBackend>, query: &str) -> Value {
    let mut rows = querier.query(query, &REQUEST).await.unwrap_or_else(|error| panic!("{query}: {error}"));
    Value::Array(rows.collect().await.unwrap())
}

#[tokio::test]
async fn displayed_names_are_not_looked_up_by_the_statement() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let store = Recorder::filled(store).await;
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
        store.check(query, expected, &[Form::Encoded]).await;
    }
    store
        .check("SELECT upper(pod) FROM logs WHERE pod_id = 2 LIMIT 1", json!([["TWICE"]]), &[Form::Full])
        .await;
    let broken =
        "SELECT substring('中', 4 - pod_id, 1), pod FROM logs WHERE pod_id < 3 GROUP BY 1, 2 ORDER BY 1, 2";
    let by_bytes = json!([["\u{fffd}", "zoë"], ["\u{fffd}", "twice"]]);
    store.check(broken, by_bytes, &[Form::Encoded, Form::Full]).await;

    let (_supervisor, querier) = kit::querier(store.clone()).await;
    let selection = Selection::new("logs").filter(field("pod_id").is_in([1, 2])).group_by([field("pod")]);
    let selection = selection.select([Aggregate::Count]).order_by(ExprKind::Column(0));
    let mut blocks = querier.read_blocks(Read::Selection(selection.into()), NEW_YEAR).await.unwrap();
    let expected = vec![Column::Texts(vec!["twice".into(), "zoë".into()]), Column::Integers(vec![2, 1])];
    assert_eq!([blocks.next().await.unwrap(), blocks.next().await.unwrap()], [Some(expected), None]);
    assert_eq!(store.take_forms(), [Form::Encoded]);

    let (query, admit) = ("SELECT pod FROM logs WHERE pod_id = 1", || querier.admit(Principal::system(), ""));
    for panel in [admit(), admit(), admit()] {
        assert_eq!(rows(&panel, query).await, json!([["zoë"]]));
    }
    assert_eq!(store.take_statements().len(), 3 + 1, "the key is known, and they share the other lookup");
    store.0.rows(&format!("{RESOURCES} VALUES (11, 'a', 'renamed', '', '', {{}}, 3)")).await.unwrap();
    assert_eq!(rows(&admit(), query).await, json!([["renamed"]]));

    // An ID that the dictionary lacked is looked up again.
    let query = "SELECT pod FROM logs WHERE pod_id IN (1, 7) GROUP BY pod, pod_id ORDER BY pod_id";
    assert_eq!(rows(&admit(), query).await, json!([["renamed"], [""]]));
    store.0.rows("INSERT INTO flow_tag.dictionary (kind, id, name) VALUES (11, 7, 'late')").await.unwrap();
    assert_eq!(rows(&admit(), query).await, json!([["renamed"], ["late"]]));
    engine.stop().await;
}

#[tokio::test]
async fn groups_with_one_name_are_merged_before_any_is_left_out() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let store = Recorder::filled(store).await;
    let counts = "SELECT pod, count() AS n FROM logs WHERE pod_id < 5 GROUP BY pod";
    let merged = json!([["twice", 5]]);
    store.check(&format!("{counts} ORDER BY n DESC LIMIT 1"), merged.clone(), &[Form::Encoded]).await;
    let by_label =
        "SELECT pod.label.app AS app, count() AS n, min(pod_id), max(pod_id) FROM logs GROUP BY app";
    let expected = json!([["shop", 1, 1, 1], ["", 27, 2, 7]]);
    store.check(&format!("{by_label} ORDER BY n"), expected, &[Form::Encoded]).await;
    let distinct = "SELECT pod, uniqExact(body) FROM logs WHERE pod_id IN (2, 3) GROUP BY pod";
    store.check(distinct, json!([["twice", 3]]), &[Form::Encoded, Form::Full]).await;
    let top = format!("{counts} HAVING n > 4");
    store.check(&top, merged.clone(), &[Form::Encoded, Form::Full]).await;
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    for _ in 0..2 {
        assert_eq!(rows(&querier, &top).await, merged);
    }
    assert_eq!(store.take_forms(), [Form::Encoded, Form::Full, Form::Full], "it is tried only once");
    engine.stop().await;
}

#[tokio::test]
async fn large_results_are_complete() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // The keys do not fit into one statement.
    let (key, pods) = ("leftPad(toString(number), 40, 'k')", "FROM numbers(1, 10002)");
    for sql in [
        format!("INSERT INTO flow_tag.dictionary (kind, id, name) SELECT 11, number, {key} {pods}"),
        format!("{RESOURCES} SELECT 11, {key}, concat('pod-', number), '', '', map(), 1 {pods}"),
        format!("{LOGS} SELECT toDateTime({NEW_YEAR} - 60), '', number, 0, 0 {pods}"),
    ] {
        store.rows(&sql).await.unwrap();
    }
    let store = Recorder(store, Arc::default());
    for (count, forms) in [(10_000, &[Form::Encoded][..]), (10_002, &[Form::Encoded, Form::Full])] {
        for group in ["", "GROUP BY pod, pod_id"] {
            let query =
                format!("SELECT pod FROM logs WHERE pod_id <= {count} {group} ORDER BY pod_id LIMIT 20000");
            store.check(&query, (1..=count).map(|at| json!([format!("pod-{at}")])).collect(), forms).await;
        }
    }
    engine.stop().await;
}

#[tokio::test]
async fn patterns_and_labels_are_searched_once_for_all_statements_of_a_page() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let (id, pods) = ("4000000000 + number", "FROM numbers(100000)");
    let labels =
        "map('label.team', toString(number % 2), 'label.own', toString(number), 'label.env', 'prod')";
    for sql in [
        format!("INSERT INTO flow_tag.dictionary (kind, id, name) SELECT 11, {id}, hex(number) {pods}"),
        format!("{RESOURCES} SELECT 11, hex(number), concat('pod-', number), '', '', {labels}, 1 {pods}"),
        format!("{LOGS} SELECT toDateTime({NEW_YEAR} - 60), '', {id}, 0, 0 {pods}"),
    ] {
        store.rows(&sql).await.unwrap();
    }
    let store = Recorder(store, Arc::default());
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    for (filter, count, is_shared) in [
        ("pod LIKE 'web%'", 0, true),
        ("pod LIKE '%-7'", 1, true),
        ("pod REGEXP '7$'", 10_000, true),
        ("k8s.label.team = 'none'", 0, true),
        ("k8s.label.own = '7'", 1, true),
        ("k8s.label.team = '1'", 50_000, true),
        // These have too many IDs.
        ("pod LIKE 'pod%'", 100_000, false),
        ("k8s.label.env = 'prod'", 100_000, false),
    ] {
        let [matching, others] =
            ["", "NOT"].map(|not| format!("SELECT count() FROM logs WHERE {not} ({filter})"));
        let counts = tokio::join!(rows(&querier, &matching), rows(&querier, &others));
        assert_eq!(counts, (json!([[count]]), json!([[100_000 - count]])), "{filter}");
        let searches = store.take_statements().iter().filter(|sql| sql.contains("flow_tag.")).count();
        assert_eq!(searches, if is_shared { 1 } else { 3 }, "{filter}");
    }

    // A tail would lose the lines that an earlier search does not know of.
    let query = "SELECT count() FROM logs WHERE pod LIKE 'new%'";
    assert_eq!(rows(&querier, query).await, json!([[0]]));
    store.0.rows(&format!("{RESOURCES} VALUES (11, '07', 'new', '', '', {{}}, 2)")).await.unwrap();
    assert_eq!(rows(&querier.without_shared_searches(), query).await, json!([[1]]));
    engine.stop().await;
}

#[tokio::test]
async fn among_few_pods_a_new_label_counts_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let store = Recorder::filled(store).await;
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    let query = "SELECT count() FROM logs WHERE k8s.label.app = 'shop'";
    assert_eq!(rows(&querier, query).await, json!([[1]]));
    let labeled = format!("{RESOURCES} VALUES (11, 'b', 'twice', '', '', {{'label.app': 'shop'}}, 2)");
    store.0.rows(&labeled).await.unwrap();
    assert_eq!(rows(&querier, query).await, json!([[6]]));
    engine.stop().await;
}
