//! Full SQL on the real engine: results are those worked out by hand, and filters still skip rows.

mod slow;

use metaflow_actors::store::Store;
use metaflow_counting::view::Progress;
use metaflow_engine::regions;
use metaflow_engine::supervisor::{Config, Engine, Peering};
use metaflow_query::{
    Compiled, DISTRIBUTED_SETTINGS, Error, Remote, Request, Statement, StoreView, Value, compile,
    compile_with, distributed,
};

use crate::kit::{self, NEW_YEAR};

const ROWS: &str = include_str!("sql/rows.sql");
const CASES: &str = include_str!("sql/cases.txt");
const REQUEST: Request<'static> =
    Request { database: None, now_seconds: NEW_YEAR, timezone: Some("Europe/Berlin"), is_distributed: false };

fn statement(query: &str, is_distributed: bool) -> Statement {
    let rollups =
        Some(Progress { minutes_until: NEW_YEAR, hours_until: NEW_YEAR - 3_600, ..Progress::default() });
    let store = StoreView { rollups, ..StoreView::default() };
    match compile_with(query, &Request { is_distributed, ..REQUEST }, store) {
        Ok(Compiled::Select(statement)) => statement,
        other => panic!("{query}: {other:?}"),
    }
}

/// Runs a statement as the read-only user, and returns its rows with ` | ` between the cells.
pub(crate) async fn run(
    store: &Store,
    sql: &str,
    settings: &[(&'static str, String)],
) -> Result<Vec<String>, String> {
    let body = store.query(&format!("{sql} FORMAT TSVRaw"), settings, 1 << 20).await;
    let text = String::from_utf8(body.map_err(|error| error.to_string())?).unwrap();
    Ok(text.lines().map(|line| line.replace('\t', " | ")).collect())
}

async fn fill(store: &Store) {
    for insert in ROWS.split_terminator(";\n") {
        store.rows(insert).await.unwrap();
    }
    kit::roll_up(store, NEW_YEAR).await;
}

/// Checks all cases, either on the local tables or on these servers.
async fn check_cases(store: &Store, servers: Option<&Remote>, more: &[(&'static str, &str)]) {
    let mut failures = vec![];
    for case in CASES.trim_end().split("\n\n").filter(|case| !case.starts_with('#')) {
        let mut parts = case.split("\n=> ");
        let query = parts.next().unwrap();
        let Statement { sql, limits, .. } = statement(query, servers.is_some());
        let sql = servers.map(|servers| distributed(&sql, servers)).unwrap_or(sql);
        let more = more.iter().map(|(name, value)| (*name, (*value).to_owned()));
        let settings: Vec<_> = limits.settings().into_iter().chain(more).collect();
        let rows = run(store, &sql, &settings).await;
        if rows != Ok(parts.map(str::to_owned).collect()) {
            failures.push(format!("{case}\nreturned {rows:?}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[tokio::test]
async fn queries_return_the_expected_rows() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    fill(&store).await;
    check_cases(&store, None, &[]).await;

    let Statement { sql, columns, .. } =
        statement("SELECT * FROM l7_flow_log ORDER BY rrt DESC LIMIT 1", false);
    let row = store.rows(&sql).await.unwrap().remove(0);
    assert_eq!(row.len(), columns.len());
    let cell = |name| &*row[columns.iter().position(|column| column.name == name).unwrap()];
    assert_eq!(
        ["auto_service_0", "pod_1", "ip_0", "rrt"].map(cell),
        ["gateway", "web-2", "10.0.0.1", "4100"]
    );

    // Filling is the one way to generate rows without reading any.
    let endless = statement("SELECT 1 AS x ORDER BY x WITH FILL TO 1000000000000000", false).sql;
    let limits = ["max_execution_time", "wait_end_of_query"];
    let stopped = run(&store, &endless, &limits.map(|name| (name, "1".to_owned()))).await;
    assert!(stopped.as_ref().is_err_and(|error| error.contains("TIMEOUT_EXCEEDED")), "{stopped:?}");
    engine.stop().await;
}

/// Starts an engine as one of two shards, of which the other does not respond. Also returns both servers, and
/// the settings for reading them.
pub(crate) async fn one_of_two_shards(
    dir: &std::path::Path,
) -> (Engine, Store, Remote, Vec<(&'static str, &'static str)>) {
    let [own, other] = ["http://eu", "http://us"];
    let peering = Some(Peering { url: own.to_owned(), tunnel_port: 1 });
    let engine = Engine::start(Config { peering, ..kit::config(dir) }).await.unwrap();
    let store = Store::embedded(&engine, 1);
    store.migrate().await.unwrap();
    let settings = DISTRIBUTED_SETTINGS.into_iter().filter(|(name, _)| *name != "skip_unavailable_shards");
    let settings = settings.chain([("skip_unavailable_shards", "1")]).collect();
    let servers = Remote { servers: regions::servers([own, other].map(regions::host)), is_secure: false };
    (engine, store, servers, settings)
}

#[tokio::test]
async fn service_filters_use_the_primary_key_at_any_depth() {
    /// A quarter of the table. Counting reads the service's rows three times, in granules of 8,192.
    const ROWS_READ_MAX: &str = "100000";
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let names = "INSERT INTO flow_tag.dictionary SELECT 13, number + 1, concat('s', toString(number)), 0 \
                 FROM numbers(400)";
    let rows = format!(
        "INSERT INTO flow_log.l7_flow_log (time, observation_point, l7_type, auto_service_type_1, \
         auto_service_id_1, server_key, client_key) \
         SELECT toDateTime({NEW_YEAR} - 60), 4, 2, 13, number % 400 + 1, number % 400, 5 FROM numbers(400000)"
    );
    for insert in [names, &rows] {
        store.rows(insert).await.unwrap();
    }
    let count = async |query: &str, filter: &str| {
        let sql = statement(&query.replace("FILTER", filter), false).sql;
        run(&store, &sql, &[("max_rows_to_read", ROWS_READ_MAX.to_owned())]).await
    };
    for query in [
        "SELECT count() FROM l7_flow_log WHERE FILTER AND length(trace_id) = 0",
        "SELECT sum(n) OVER () FROM (SELECT count() AS n FROM l7_flow_log WHERE FILTER)",
        "WITH rows AS (SELECT * FROM l7_flow_log WHERE FILTER) SELECT count() FROM rows",
        "SELECT count() FROM (SELECT 0 AS id) one JOIN l7_flow_log ON flow_id = one.id WHERE FILTER",
        "SELECT count() FROM (SELECT 0 AS id) one LEFT JOIN l7_flow_log ON flow_id = one.id AND FILTER",
        "SELECT (SELECT count() FROM l7_flow_log WHERE FILTER)",
    ] {
        assert_eq!(count(query, "auto_service_1 = 's7'").await, Ok(vec!["1000".to_owned()]), "{query}");
    }
    let scan = count("SELECT count() FROM l7_flow_log WHERE FILTER", "upper(auto_service_1) = 'S7'").await;
    assert!(scan.as_ref().is_err_and(|error| error.contains("TOO_MANY_ROWS")), "{scan:?}");

    let plan = count("EXPLAIN SELECT count() FROM l7_flow_log WHERE FILTER", "auto_service_1 = 's7'").await;
    assert!(plan.as_ref().unwrap().iter().any(|line| line.contains("PrimaryKey")), "{plan:?}");
    engine.stop().await;
}

#[tokio::test]
async fn allowed_functions_exist_and_mistakes_are_the_clients() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let known = store.rows("SELECT name FROM system.functions").await.unwrap().concat();
    let Ok(Compiled::Catalog { rows, .. }) = compile("SHOW FUNCTIONS", &REQUEST) else { panic!("no list") };
    // The others are translated.
    let is_passed = |row: &&Vec<Value>| row[1] != Value::Text("metaflow".to_owned());
    for row in rows.iter().filter(is_passed) {
        assert!(matches!(&row[0], Value::Text(name) if known.contains(name)), "{row:?}");
    }
    for query in [
        "SELECT lower(response_code) FROM l7_flow_log",
        "SELECT substring()",
        "SELECT toHour('never')",
        "SELECT 1 IN (SELECT 1, 2)",
        "SELECT (SELECT arrayJoin([1, 2]))",
    ] {
        let message = run(&store, &statement(query, false).sql, &[]).await.unwrap_err();
        let code = message.split("Code: ").nth(1).and_then(|rest| rest.split('.').next()?.parse().ok());
        let error = Error::from_engine(code.unwrap(), &message).unwrap_or_else(|| panic!("{message}"));
        assert!(!error.message.contains("flow_log."), "{error}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn no_setting_of_a_server_makes_a_limit_cut_a_result_off() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let values = format!("toDateTime({NEW_YEAR}), number FROM numbers(100000)");
    store.rows(&format!("INSERT INTO telemetry.logs (time, pod_id) SELECT {values}")).await.unwrap();
    for (limit, mode, rows) in [
        ("max_rows_to_read", "read_overflow_mode", "SELECT pod_id FROM telemetry.logs"),
        ("max_rows_to_group_by", "group_by_overflow_mode", "SELECT pod_id FROM telemetry.logs GROUP BY 1"),
        ("max_rows_in_distinct", "distinct_overflow_mode", "SELECT DISTINCT pod_id FROM telemetry.logs"),
    ] {
        // As a profile would set them.
        let settings = [(limit, "10".to_owned()), (mode, "break".to_owned())];
        let result = store.query(&format!("SELECT sum(pod_id) FROM ({rows})"), &settings, 1 << 10).await;
        assert!(
            result
                .as_ref()
                .is_err_and(|it| it.to_string().contains("TOO_MANY_ROWS")
                    || it.to_string().contains("SET_SIZE_LIMIT")),
            "{mode}: {result:?}"
        );
    }
    engine.stop().await;
}
