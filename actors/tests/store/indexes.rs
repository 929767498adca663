//! Name lookups and log searches on the real engine: what they return, how many rows they read, and how an
//! older store gets their indexes.

mod slow;

use metaflow_actors::store::{Store, resources};
use metaflow_query::selection::{Aggregate, field};
use metaflow_query::{Compiled, Request, Selection, compile, distributed, names::Names};
use metaflow_schema::enums::{
    Kind::Process,
    ObservationPoint::{ClientApp, ClientProcess, ServerProcess},
    ResponseStatus, SpanRole,
};
use metaflow_schema::epochs::epoch_of;
use metaflow_testkit::until;

use crate::kit::{self, NEW_YEAR};
use crate::sql;

const PODS: u32 = 100_000;
const LINES: u32 = 100_000;
const REQUEST: Request<'static> =
    Request { database: None, now_seconds: NEW_YEAR, timezone: None, is_distributed: false };

fn statement(query: &str) -> String {
    statement_for(query, false)
}

fn statement_for(query: &str, is_distributed: bool) -> String {
    match compile(query, &Request { is_distributed, ..REQUEST }) {
        Ok(Compiled::Select(statement)) => statement.sql,
        other => panic!("{query}: {other:?}"),
    }
}

/// Runs a statement and returns its sorted rows, and the rows that it read with all its subqueries.
async fn run(store: &Store, sql: &str) -> (Vec<String>, u64) {
    let before = kit::rows_read(store).await;
    let settings = [("use_query_condition_cache", "0".to_owned())];
    let body = store.query(&format!("{sql} FORMAT TSVRaw"), &settings, 1 << 20).await;
    let text = String::from_utf8(body.unwrap_or_else(|error| panic!("{sql}: {error}"))).unwrap();
    let mut rows: Vec<_> = text.lines().map(|line| line.replace('\t', " | ")).collect();
    rows.sort();
    (rows, kit::rows_read(store).await - before)
}

async fn execute(store: &Store, statements: &[&str]) {
    for sql in statements {
        store.rows(sql).await.unwrap_or_else(|error| panic!("{sql}: {error}"));
    }
}

/// Many pods that are gone, and one request to each of a few services and pods.
async fn insert_churn(store: &Store) {
    let key = "hex(sipHash128(number))";
    let resources = "INSERT INTO flow_tag.resources (kind, key, name, apart, detail, attributes, version)";
    let statements = [
        &*format!("INSERT INTO flow_tag.dictionary SELECT 11, number, {key}, 1 FROM numbers(1, {PODS})"),
        &format!(
            "{resources} SELECT 11, {key}, concat('pod-', toString(number)), '', '', \
             map('label.app', 'shop'), 1 FROM numbers(1, {PODS})"
        ),
        "INSERT INTO flow_tag.dictionary VALUES (10, 1, 'a', 0), (10, 2, 'b', 0), (10, 3, 'c', 0), \
         (10, 4, 'keyless', 0), (13, 5, 'nginx', 0), (12, 6, 'api', 0)",
        &format!(
            "{resources} VALUES (10, 'a', 'web (v2)', 'x', 'eu', {{}}, 1), \
             (10, 'b', 'web (v2)', 'y', 'us', {{}}, 1), (10, 'c', 'old', '', '', {{}}, 1)"
        ),
        &format!("{resources} VALUES (10, 'c', 'new', '', '', {{}}, 2)"),
        &format!(
            "INSERT INTO flow_log.l7_flow_log (time, observation_point, l7_type, flow_id, \
             auto_service_type_1, auto_service_id_1, pod_id_1) SELECT toDateTime({NEW_YEAR} - 60), 4, 2, \
             number, [10, 10, 10, 10, 13, 12][number], number, 1000 * number FROM numbers(1, 6)"
        ),
    ];
    execute(store, &statements).await;
    resources::update_shared_names(store, 0).await.unwrap();
}

/// A few lines that stand out, in several blocks.
async fn insert_logs(store: &Store) {
    let sql = format!(
        r"INSERT INTO telemetry.logs (time, body) SELECT toDateTime({NEW_YEAR} - 1000) + number / 100,
        transform(number, [7, 8, 20007, 20008, 40007, 40008, 60007, 60008, 80007], [
            'java.lang.OutOfMemoryError', 'οδος unknown', 'ÉCHEC de Connexion', 'ОшиБКа связи',
            '数据库连接失败', 'no DISK', 'C:\\Temp\\100%_full', 'no diſk', 'BROKEN PIPE'],
            'request completed') FROM numbers({LINES})"
    );
    store.rows(&sql).await.unwrap();
}

#[tokio::test]
async fn name_lookups_do_not_read_the_pods_that_ever_existed() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert_churn(&store).await;
    let check = async |sql: &str, expected: &[&str]| {
        let (rows, read) = run(&store, sql).await;
        assert_eq!(rows, expected, "{sql}");
        assert!(read < u64::from(PODS) / 10, "{read} rows were read by {sql}");
    };
    for (filter, expected) in [
        ("auto_service_1 = 'web (v2)'", &["1", "2"][..]),
        ("auto_service_1 = 'web (v2) (us)'", &["2"]),
        ("auto_service_1 IN ('new', 'keyless', 'nginx', 'api')", &["3", "4", "5", "6"]),
        // An earlier name, a key, and a qualifier that is not displayed.
        ("auto_service_1 IN ('old', 'c', 'web (v2) (y)', 'web')", &[]),
        ("pod_1 = 'pod-3000'", &["3"]),
        ("auto_service_1 ILIKE '%(EU)'", &["1"]),
        ("auto_service_1 LIKE '%p%'", &["6"]),
        ("upper(auto_service_1) = 'NEW'", &["3"]),
    ] {
        check(&statement(&format!("SELECT flow_id FROM l7_flow_log WHERE {filter}")), expected).await;
    }
    let services = ["api", "keyless", "new", "nginx", "web (v2) (eu)", "web (v2) (us)"];
    for (query, expected) in [
        ("SELECT auto_service_1 FROM l7_flow_log", &services[..]),
        ("SELECT auto_service_1 FROM l7_flow_log GROUP BY 1", &services),
        ("SELECT pod_1, pod_1.label.app FROM l7_flow_log WHERE flow_id = 2", &["pod-2000 | shop"]),
        ("SELECT Any(auto_service_1) FROM l7_flow_log WHERE flow_id = 3", &["new"]),
        ("SELECT auto_service_1 FROM l7_flow_log WHERE flow_id = 99", &[]),
        ("SELECT Uniq(pod_1), Uniq(auto_service_1), Uniq(auto_instance_1) FROM l7_flow_log", &["6 | 6 | 0"]),
        ("SELECT TopK(pod_1, 2) FROM l7_flow_log WHERE flow_id = 2", &["pod-2000"]),
        ("SELECT Uniq(pod_1.label.app), TopK(pod_1.label.app, 2) FROM l7_flow_log", &["1 | shop"]),
    ] {
        for is_distributed in [false, true] {
            check(&statement_for(query, is_distributed), expected).await;
        }
    }
    let key = store.rows("SELECT hex(sipHash128(toUInt64(7)))").await.unwrap().concat().concat();
    let keys = Names::key_statements(&[(10, 2), (11, 7)]);
    check(&keys[0].sql, &["10 | b | 2 | ", &format!("11 | {key} | 7 | ")]).await;
    let mut names = Names::default();
    names.add_key((10, "b".to_owned(), 2, String::new()));
    names.add_key((11, key.clone(), 7, String::new()));
    let resources = names.resource_statements();
    check(&resources[0].sql, &["10 | b | 1 | web (v2) (us)", &format!("11 | {key} | 1 | pod-7")]).await;

    let (plan, _) = run(&store, &statement("EXPLAIN SELECT pod_1 FROM l7_flow_log GROUP BY 1")).await;
    assert!(plan.iter().any(|line| line.contains("flow_log.l7_flow_log")), "{plan:?}");
    engine.stop().await;
}

/// Pods with a log line each, which says what is special about them. Recent ones are in every block by key.
async fn insert_pods_in_use(store: &Store) {
    let second = |days_ago: u32| NEW_YEAR - 60 - days_ago * 86_400;
    let [epoch, version]: [&dyn Fn(u32) -> u64; 2] =
        [&|days| epoch_of(second(days)).into(), &|days| u64::from(second(days)) * 1_000];
    let resources = "INSERT INTO flow_tag.resources (kind, key, name, apart, detail, attributes, version)";
    let (key, recent) = ("hex(sipHash128(number))", format!("FROM numbers({PODS} + 100, 1000)"));
    let statements = [
        &*format!("INSERT INTO flow_tag.dictionary SELECT 11, number, {key}, {} {recent}", epoch(0)),
        &format!(
            "{resources} SELECT 11, {key}, concat('web-', number), '', '', map(), {} {recent}",
            version(0)
        ),
        "OPTIMIZE TABLE flow_tag.dictionary FINAL",
        "OPTIMIZE TABLE flow_tag.resources FINAL",
        "SYSTEM STOP MERGES",
    ];
    execute(store, &statements).await;
    // The age of its line in days, its epochs, and its versions: their age, name and label.
    let pods: [(&str, u32, &[u64], &[_]); 8] = [
        ("new", 0, &[epoch(0)], &[(0, "web", "1")]),
        ("old", 0, &[epoch(0), epoch(90)], &[(90, "web", "1")]),
        ("changed", 0, &[epoch(0)], &[(90, "web-a", "1"), (1, "web-b", "1"), (0, "db", "x")]),
        ("changed-once", 0, &[epoch(0)], &[(90, "db-a", "x"), (80, "web-c", "1")]),
        ("reported-late", 0, &[epoch(11)], &[(90, "web-d", "1")]),
        ("unreported", 0, &[0], &[(90, "web-e", "1")]),
        ("web-keyless", 0, &[epoch(0)], &[]),
        ("ended", 29, &[epoch(29)], &[(29, "web-f", "1")]),
    ];
    for (id, (key, age, epochs, versions)) in (PODS + 1..).zip(pods) {
        let line = format!(
            "INSERT INTO telemetry.logs (time, body, pod_id, auto_instance_type, auto_instance_id) \
             SELECT toDateTime({}), '{key}', {id}, 11, {id}",
            second(age)
        );
        let entries = epochs
            .iter()
            .map(|it| format!("INSERT INTO flow_tag.dictionary VALUES (11, {id}, '{key}', {it})"));
        let versions = versions.iter().map(|(age, name, label)| {
            let values =
                format!("'{name}', '{key}', '{key}', {{'label.tier': '{label}'}}, {}", version(*age));
            format!("{resources} VALUES (11, '{key}', {values})")
        });
        for sql in entries.chain(versions).chain([line]) {
            execute(store, &[&sql]).await;
        }
    }
    resources::update_shared_names(store, version(0)).await.unwrap();
}

#[tokio::test]
async fn patterns_and_labels_are_not_compared_with_the_pods_that_ended_before_the_range() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store, servers, settings) = sql::one_of_two_shards(dir.path()).await;
    let settings = Vec::from_iter(settings.into_iter().map(|(name, value)| (name, value.to_owned())));
    insert_churn(&store).await;
    insert_pods_in_use(&store).await;
    let labeled = "changed-once ended new old reported-late unreported";
    let named = &*format!("{labeled} web-keyless");
    for (filter, expected) in [
        ("pod LIKE 'web%'", named),
        ("auto_instance LIKE 'web%'", named),
        ("pod NOT LIKE 'web%'", "changed"),
        ("pod LIKE '%(old)'", "old"),
        ("pod LIKE 'changed%'", ""),
        ("k8s.label.tier = '1'", labeled),
        ("pod.label.tier < 2", labeled),
        ("k8s.label.tier = ''", "web-keyless"),
        ("upper(pod) LIKE 'WEB%'", named),
        ("upper(auto_instance) = 'WEB (OLD)'", "old"),
        ("upper(k8s.label.tier) = 'X'", "changed"),
    ] {
        for days in [1, 30, 365] {
            let query = format!("SELECT body FROM logs WHERE time > now() - {days} * 86400 AND {filter}");
            let (rows, read) = run(&store, &statement(&query)).await;
            let expected = expected.split_whitespace().filter(|it| days > 1 || *it != "ended");
            assert_eq!(rows, Vec::from_iter(expected), "{query}");
            assert!(days == 365 || read < u64::from(PODS) / 4, "{read} rows were read by {query}");
            if days == 1 {
                let on_shards =
                    distributed(&statement_for(&format!("{query} ORDER BY body"), true), &servers);
                assert_eq!(sql::run(&store, &on_shards, &settings).await.unwrap(), rows, "{query}");
            }
        }
    }
    let listing = "SHOW TAG pod VALUES FROM logs WHERE pod IN ('web', 'web-d', 'web-e', 'pod-7')";
    let (rows, read) = run(&store, &statement(listing)).await;
    assert_eq!(
        rows,
        [(1, "web"), (5, "web-d"), (6, "web-e")].map(|(id, it)| format!("{} | {it}", PODS + id))
    );
    assert!(read < u64::from(PODS) / 4, "{read} rows were read to list the pods");
    engine.stop().await;
}

#[tokio::test]
async fn many_pods_are_named_without_reading_those_that_ever_existed() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store, servers, settings) = sql::one_of_two_shards(dir.path()).await;
    let settings = Vec::from_iter(settings.into_iter().map(|(name, value)| (name, value.to_owned())));
    insert_churn(&store).await;
    insert_pods_in_use(&store).await;
    let ids = format!("SELECT arrayJoin(arrayConcat([7], range({PODS} + 100, {PODS} + 1100))) AS id");
    let lines =
        format!("INSERT INTO telemetry.logs (time, pod_id) SELECT toDateTime({NEW_YEAR}), id FROM ({ids})");
    execute(&store, &[&lines]).await;
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    let before = kit::rows_read(&store).await;
    let names =
        crate::decoding::rows(&querier, "SELECT pod FROM logs WHERE body IN ('', 'changed') ORDER BY pod_id")
            .await;
    let read = kit::rows_read(&store).await - before;
    let recent = (PODS + 100..PODS + 1_100).map(|id| format!("web-{id}"));
    let expected = ["pod-7", "db"].map(str::to_owned).into_iter().chain(recent);
    assert_eq!(names, serde_json::Value::from_iter(expected.map(|name| vec![name])));
    assert!(read < u64::from(PODS) / 10, "{read} rows were read");

    // A subquery looks up its names itself.
    for (clauses, expected) in
        [("GROUP BY pod", "1002 | db | 1"), ("AND time > now() - 90 AND pod_id != 7", "1001 | db | 0")]
    {
        let query = format!(
            "SELECT uniqExact(pod), min(pod), countIf(pod = 'pod-7') \
             FROM (SELECT pod FROM logs WHERE body IN ('', 'changed') {clauses})"
        );
        let statement = kit::statement(&store, &query, NEW_YEAR).await;
        let (rows, read) = run(&store, &statement.sql).await;
        assert_eq!(rows, [expected], "{query}");
        assert!(read < u64::from(PODS) / 4, "{read} rows were read by {query}");
        assert_eq!(sql::run(&store, &distributed(&statement.sql, &servers), &settings).await.unwrap(), rows);
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_new_pod_is_not_compared_with_the_pods_that_ever_existed() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert_churn(&store).await;
    // It takes the name of another. Then it is renamed, while its earlier row still has that name.
    for (version, name, shown) in [(5, "pod-2000", "pod-2000 ()"), (6, "other", "pod-2000")] {
        let columns = "(kind, key, name, apart, detail, version)";
        let row = format!("(11, 'new', '{name}', 'b', 'b', {version})");
        execute(&store, &[&format!("INSERT INTO flow_tag.resources {columns} VALUES {row}")]).await;
        let before = kit::rows_read(&store).await;
        resources::update_shared_names(&store, version).await.unwrap();
        let read = kit::rows_read(&store).await - before;
        assert!(read < u64::from(PODS) / 10, "{read} rows were read");
        assert_eq!(
            run(&store, &statement("SELECT pod_1 FROM l7_flow_log WHERE flow_id = 2")).await.0,
            [shown]
        );
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_services_logs_are_found_by_either_name_without_reading_all_others() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let logs = format!(
        "INSERT INTO telemetry.logs (time, auto_service_type, auto_service_id, app_service_id) \
         SELECT toDateTime({NEW_YEAR} - 60), 13, number % 100, number % 100 FROM numbers({LINES})"
    );
    execute(&store, &[&logs, "INSERT INTO flow_tag.dictionary VALUES (13, 3, 'web', 0), (21, 70, 'web', 0)"])
        .await;
    let query = "SELECT count() FROM logs WHERE auto_service = 'web' OR app_service = 'web'";
    let (rows, read) = run(&store, &statement(query)).await;
    assert!(rows == ["2000"] && read < u64::from(LINES) / 3, "{rows:?} from {read} rows");
    engine.stop().await;
}

#[tokio::test]
async fn log_searches_skip_blocks_and_miss_no_line() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert_logs(&store).await;
    for (filter, lines) in [
        ("body ILIKE '%outofMEMORY%'", 1),
        ("body LIKE '%OutOfMemory%'", 1),
        ("body LIKE '%outofmemory%'", 0),
        ("body ILIKE '%échec DE conn%'", 1),
        ("body ILIKE '%èchec de conn%'", 0),
        ("body LIKE '%ÉCHEC%'", 1),
        ("body ILIKE '%ΟΔΟΣ unknown%'", 1),
        ("body ILIKE '%ΟΔΟΣ%'", 1),
        ("body ILIKE '%ошибка%'", 1),
        ("body ILIKE '%ОШИБКА%СВЯЗ_'", 1),
        ("body LIKE '%ошибка%'", 0),
        ("body ILIKE '%连接失败%'", 1),
        (r"body ILIKE '%c:\\\\temp\\\\100\\%\\_f%'", 1),
        (r"body LIKE '%C:\\Temp%'", 1),
        ("body LIKE '%Memory%' OR body ILIKE '%broken%'", 2),
        (r"body REGEXP 'lang\\.Out.*Errors?'", 1),
        ("body REGEXP '(?i)échec de|n (pipe|link)'", 2),
        ("body REGEXP '(Fatal)?Memory'", 1),
        ("body REGEXP '(?i)disk'", 2),
        ("body REGEXP '(?i)ошибка|οδοσ'", 2),
    ] {
        let (rows, read) = run(&store, &statement(&format!("SELECT body FROM logs WHERE {filter}"))).await;
        assert_eq!(rows.len(), lines, "{filter}");
        // No index helps where a branch has no four letters that are certain.
        let is_indexed = !filter.contains("link");
        assert!(read < u64::from(LINES) / 3 || !is_indexed, "{read} rows were read for {filter}");
        let others = statement(&format!("SELECT count() FROM logs WHERE NOT ({filter})"));
        assert_eq!(run(&store, &others).await.0, [(LINES as usize - lines).to_string()], "NOT {filter}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_search_for_an_id_skips_most_lines_with_other_ids() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let insert = format!(
        "INSERT INTO telemetry.logs (time, body) SELECT toDateTime({NEW_YEAR} - 1000) + number / 100, \
         if(number = 7, 'order=52841937 span=00f067aa0ba902b7', concat('order=', \
         toString(intHash64(number) % 100000000), ' span=', hex(sipHash64(number)))) FROM numbers({LINES})"
    );
    execute(&store, &[&insert]).await;
    for id in ["52841937", "00f067aa0ba902b7"] {
        let query = format!("SELECT count() FROM logs WHERE body ILIKE '%{id}%'");
        let (found, read) = run(&store, &statement(&query)).await;
        assert_eq!(found, ["1"], "{id}");
        assert!(read < u64::from(LINES) / 5, "{read} rows were read for {id}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn an_older_store_gets_the_indexes_for_its_existing_rows() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let older = [
        "ALTER TABLE telemetry.logs DROP INDEX by_ngram",
        "ALTER TABLE flow_tag.dictionary DROP PROJECTION by_name",
        "ALTER TABLE flow_tag.dictionary RESET SETTING deduplicate_merge_projection_mode",
        "ALTER TABLE flow_tag.resources DROP PROJECTION by_name",
        "ALTER TABLE flow_tag.resources DROP PROJECTION by_version",
        "ALTER TABLE flow_tag.dictionary DROP INDEX by_term",
        "ALTER TABLE flow_tag.resources RESET SETTING deduplicate_merge_projection_mode",
    ];
    execute(&store, &older).await;
    insert_churn(&store).await;
    insert_logs(&store).await;
    store.migrate().await.unwrap();
    let pending = "SELECT 1 FROM system.mutations WHERE NOT is_done";
    until("the parts to be updated", async || store.rows(pending).await.unwrap().is_empty()).await;
    for query in [
        "SELECT body FROM logs WHERE body ILIKE '%outofmemory%'",
        "SELECT flow_id FROM l7_flow_log WHERE pod_1 = 'pod-3000'",
        "SELECT count() FROM logs WHERE time > now() - 1 AND pod LIKE 'web%'",
    ] {
        let (rows, read) = run(&store, &statement(query)).await;
        assert!(rows.len() == 1 && read < 20_000, "{query}: {rows:?} after {read} rows");
    }
    engine.stop().await;
}

#[tokio::test]
async fn series_are_found_by_label_without_reading_their_whole_metric() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let insert = format!(
        "INSERT INTO telemetry.series (time, metric, series_id, labels) SELECT toDateTime({NEW_YEAR}), 'm', \
         intHash64(number), map('pod', concat('web-', toString(number % 10000))) FROM numbers(50000)"
    );
    execute(&store, &[&insert]).await;
    for (condition, count) in [("= 'web-7'", 5), ("IN ('web-7', 'web-8')", 10)] {
        let query = format!("SELECT series_id FROM series WHERE metric = 'm' AND label.pod {condition}");
        let (rows, read) = run(&store, &statement(&query)).await;
        assert!(rows.len() == count && read < 5_000, "{condition}: {rows:?} from {read} rows");
    }
    engine.stop().await;
}

#[tokio::test]
async fn searches_for_failed_slow_or_traced_requests_skip_the_others() {
    const REQUESTS: u64 = 200_000;
    const START: u32 = NEW_YEAR - 600;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let insert = format!(
        "INSERT INTO flow_log.l7_flow_log (time, observation_point, auto_service_type_1, auto_service_id_1, \
         server_key, trace_id, response_status, response_code, response_duration) \
         WITH number % 1000 = 7 AS fails \
         SELECT toDateTime({START} + number % 240), {}, {}, number % 97, number % 97, toString(number), \
         fails * {}, if(fails, 503, 200), if(number = 9, 2000000, 900) FROM numbers({REQUESTS})",
        ServerProcess as u8,
        Process as u8,
        ResponseStatus::ServerError as u8,
    );
    store.rows(&insert).await.unwrap();
    kit::roll_up(&store, NEW_YEAR).await;
    let end = START + 210;
    for (source, expected) in [
        ("requests WHERE response_code >= 500", "200"),
        ("requests WHERE response_status_str IN ('timeout', 'server error')", "200"),
        ("requests WHERE response_duration > 1000000", "1"),
        ("l7_flow_log WHERE trace_id = '7'", "1"),
    ] {
        let query = format!(
            "SELECT count() FROM {source} AND time > {START} AND time < {end} GROUP BY auto_service_type_1"
        );
        let before = kit::rows_read(&store).await;
        assert_eq!(kit::query_result(&store, &query).await, [[expected]], "{query}");
        let read = kit::rows_read(&store).await - before;
        assert!(read < REQUESTS / 4, "{query} read {read} rows");
    }
    engine.stop().await;
}

#[tokio::test]
async fn the_rows_of_a_pod_a_host_or_a_stream_are_found_without_reading_all_others() {
    const ROWS: u64 = 200_000;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // Each service has 2,000 rows. Only the seventh has an attribute, and a request that takes two seconds.
    let insert = |table: &str, columns: &str, values: &str| {
        format!(
            "INSERT INTO {table} (time, attributes, {columns}) WITH 1 + number % 100 AS n SELECT \
             toDateTime({NEW_YEAR} - 60), if(n = 7, map('user', 'x'), map()), {values} FROM numbers({ROWS})"
        )
    };
    let request_columns = "auto_service_id_1, pod_id_0, pod_id_1, host_id_0, host_id_1, start_time, \
                           x_request_id_1, endpoint_id";
    let request_values =
        format!("n, n, n + 1, n, n + 1, toDateTime({NEW_YEAR} - 60 - 2 * (number = 6)), toString(number), n");
    let statements = [
        &*insert(
            "telemetry.logs",
            "auto_service_id, pod_id, host_id, labels",
            "n, n, n, map('app', toString(n))",
        ),
        &insert("telemetry.spans", "auto_service_id, pod_id", "n, n"),
        &insert("flow_log.l7_flow_log", request_columns, &request_values),
        "INSERT INTO flow_tag.dictionary VALUES (11, 7, 'web-1', 0), (3, 7, 'rack-1', 0), \
         (42, 7, '/cart', 0)",
    ];
    execute(&store, &statements).await;
    let count = async |source| run(&store, &statement(&format!("SELECT count() FROM {source}"))).await;
    for (source, expected) in [
        ("logs WHERE label.app = '7'", "2000"),
        // What LogQL makes of a tag.
        ("logs WHERE label.metaflow_pod = 'web-1' OR pod = 'web-1'", "2000"),
        ("logs WHERE label.metaflow_host = 'rack-1' OR host = 'rack-1'", "2000"),
        ("spans WHERE attribute.user = 'x'", "2000"),
        ("l7_flow_log WHERE attribute.user = 'x'", "2000"),
        ("spans WHERE pod = 'web-1'", "2000"),
        ("l7_flow_log WHERE x_request_id = '1234'", "1"),
        ("l7_flow_log WHERE endpoint = '/cart'", "2000"),
        // What TraceQL makes of a name.
        ("l7_flow_log WHERE NOT exist(endpoint) OR endpoint LIKE '%/cart' OR endpoint LIKE '% '", "2000"),
        ("spans WHERE exist(attribute.user)", "2000"),
        ("l7_flow_log WHERE exist(attribute.user)", "2000"),
        ("l7_flow_log WHERE toInt64((end_time - start_time) * 1000) > 1000000000", "1"),
    ] {
        let (rows, read) = count(source).await;
        assert!(rows == [expected] && read < ROWS / 4, "{source}: {rows:?} from {read} rows");
    }
    // What TraceQL makes of an attribute.
    let spans = Selection::new("spans").filter(field("attribute.user").is_present());
    let (rows, read) = run(&store, &spans.select([Aggregate::Count]).compile(&REQUEST).unwrap().sql).await;
    assert!(rows == ["2000"] && read < ROWS / 4, "{rows:?} from {read} rows");
    kit::roll_up(&store, NEW_YEAR).await;
    for filter in ["pod = 'web-1'", "host = 'rack-1'"] {
        let query = format!("SELECT count() FROM l7_flow_log WHERE time > now() - 120 AND {filter}");
        let (rows, read) = run(&store, &kit::statement(&store, &query, NEW_YEAR).await.sql).await;
        assert!(rows == ["4000"] && read < ROWS / 4, "{query}: {rows:?} from {read} rows");
    }
    assert_eq!(count("l7_flow_log WHERE NOT exist(attribute.user)").await.0, ["198000"]);
    // A missing key reads as an empty value, which no index has.
    for source in ["logs WHERE label.other IN ('', 'a')", "l7_flow_log WHERE attribute.user IN ('', 'x')"] {
        assert_eq!(count(source).await.0, [ROWS.to_string()], "{source}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_search_for_a_rare_attribute_or_text_skips_the_other_log_lines() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let insert = format!(
        "INSERT INTO telemetry.logs (time, auto_service_id, body, attributes) SELECT toDateTime({NEW_YEAR} - \
         60), number, if(number = 3, 'Traceback', 'fine'), map(if(number IN (50000, 50001), \
         'exception.type', 'user'), if(number = 50001, '', 'x')) FROM numbers({LINES})"
    );
    execute(&store, &[&insert]).await;
    let count =
        async |filter| run(&store, &statement(&format!("SELECT count() FROM logs WHERE {filter}"))).await;
    let (found, read) = count("exist(`attribute.exception.type`) OR body REGEXP 'Traceback'").await;
    assert_eq!(found, ["2"]);
    assert!(read < u64::from(LINES / 4), "read {read} rows");
    assert_eq!(count("NOT exist(`attribute.exception.type`)").await.0, [(LINES - 1).to_string()]);
    engine.stop().await;
}
