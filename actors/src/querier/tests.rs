//! Tests of the querier against a fake backend.

use std::sync::Mutex;

use super::*;

/// A statement and its settings.
type RecordedQuery = (String, Vec<(&'static str, String)>);

/// A backend that always returns the same response, or never responds.
#[derive(Default)]
struct FakeBackend {
    answer: Option<Result<&'static str, u32>>,
    queries: Mutex<Vec<RecordedQuery>>,
}

impl QueryBackend for FakeBackend {
    async fn select(&self, sql: &str, settings: &[(&'static str, String)]) -> Result<Vec<u8>, BackendError> {
        self.queries.lock().unwrap().push((sql.to_owned(), settings.to_vec()));
        match self.answer {
            Some(Ok(body)) => Ok(body.as_bytes().to_vec()),
            Some(Err(code)) => Err(BackendError::Refused { code, message: format!("code {code}") }),
            None => std::future::pending().await,
        }
    }
}

const SQL: &str =
    "SELECT auto_service_1, Sum(request) AS requests FROM application_map GROUP BY auto_service_1";
const BODY: &str = r#"{"meta":[{"name":"c0","type":"String"},{"name":"c1","type":"UInt64"}],
    "data":[["nginx",18446744073709551615],[null,0]],"rows":2,"statistics":{}}"#;

async fn querier(answer: Option<Result<&'static str, u32>>) -> Querier<FakeBackend> {
    let config =
        Config { running_max: 1, waiting_max: 1, timeout: Duration::from_secs(5), memory_bytes: 1 << 30 };
    let supervisor = Supervisor::start().await.unwrap();
    Querier::start(&supervisor, FakeBackend { answer, queries: Mutex::default() }, config).await.unwrap()
}

#[tokio::test]
async fn result_keeps_rows_and_uses_query_column_names() {
    let querier = querier(Some(Ok(BODY))).await;
    let answer = querier.answer(SQL, Some("flow_metrics"), 1_700_000_000).await.unwrap();
    let names: Vec<_> = answer.columns.iter().map(|column| column.name.as_str()).collect();
    assert_eq!(names, ["auto_service_1", "requests"]);
    assert_eq!(answer.columns[1].value_type, "UInt64");
    assert_eq!(answer.rows.get(), r#"[["nginx",18446744073709551615],[null,0]]"#);
    assert_eq!(answer.row_count, 2);
}

#[tokio::test]
async fn every_statement_runs_under_limits() {
    let querier = querier(Some(Ok(BODY))).await;
    querier.answer(SQL, None, 1_700_000_000).await.unwrap();
    let queries = querier.source.queries.lock().unwrap();
    let (sql, settings) = &queries[0];
    assert!(sql.ends_with(" FORMAT JSONCompact") && !sql.contains("Sum(request)"), "{sql}");
    let get = |name| settings.iter().find(|setting| setting.0 == name).map(|setting| setting.1.as_str());
    assert_eq!(get("readonly"), Some("2"));
    assert_eq!(get("max_execution_time"), Some("5"));
    assert_eq!(get("max_memory_usage"), Some("1073741824"));
    assert!(get("max_result_rows").is_some() && get("max_result_bytes").is_some());
}

#[tokio::test]
async fn show_does_not_query_clickhouse() {
    let querier = querier(None).await;
    let answer = querier.answer("SHOW TABLES", None, 1_700_000_000).await.unwrap();
    assert!(answer.rows.get().contains("l7_flow_log"));
    assert!(querier.source.queries.lock().unwrap().is_empty());
}

#[tokio::test]
async fn show_tags_includes_resource_attributes() {
    let body = r#"{"meta":[{"type":"String"},{"type":"String"},{"type":"String"},{"type":"String"},
        {"type":"String"},{"type":"String"},{"type":"String"},{"type":"String"}],
        "data":[["host.os","host.os_0","host.os_1","host.os","string","end","=",""]],"rows":1}"#;
    let answer = async |known| {
        let querier = querier(Some(known)).await;
        querier.answer("SHOW TAGS FROM application_map", None, 1_700_000_000).await.unwrap()
    };
    let (all, alone) = (answer(Ok(body)).await, answer(Err(60)).await);
    assert!(all.rows.get().contains(r#"["host","host_0""#) && all.rows.get().contains(r#"["host.os","#));
    assert_eq!((all.row_count, all.notes.len(), alone.notes.len()), (alone.row_count + 1, 0, 1));
}

#[tokio::test]
async fn rejected_queries_never_reach_clickhouse() {
    let querier = querier(Some(Ok(BODY))).await;
    for sql in
        ["SELECT * FROM url('http://x')", "DROP TABLE l7_flow_log", "", "SELECT nonsense FROM application"]
    {
        let error = querier.answer(sql, None, 1_700_000_000).await.unwrap_err();
        assert!(matches!(error, Error::Refused(_)), "{sql}: {error}");
    }
    assert!(querier.source.queries.lock().unwrap().is_empty());
}

#[tokio::test]
async fn backend_errors_are_classified() {
    type Case = (Result<&'static str, u32>, fn(&Error) -> bool);
    let cases: [Case; 6] = [
        (Err(159), |error| matches!(error, Error::TimedOut(_))),
        (Err(396), |error| matches!(error, Error::TooLarge(_))),
        (Err(241), |error| matches!(error, Error::TooLarge(_))),
        (Err(279), |error| matches!(error, Error::Unavailable(_))),
        (Err(47), |error| matches!(error, Error::Store(_))),
        (Ok("Code: 1. half a result"), |error| matches!(error, Error::Store(_))),
    ];
    for (answer, expected) in cases {
        let error = querier(Some(answer)).await.answer(SQL, None, 1_700_000_000).await.unwrap_err();
        assert!(expected(&error), "{answer:?}: {error:?}");
    }
}

#[tokio::test]
async fn queue_overflow_is_rejected_and_cancellation_frees_a_slot() {
    let querier = querier(None).await;
    let ask = || {
        let querier = querier.clone();
        tokio::spawn(async move { querier.answer(SQL, None, 1_700_000_000).await })
    };
    let until = async |what: &str, condition: &dyn Fn() -> bool| {
        let waiting = async {
            while !condition() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), waiting).await.expect(what);
    };
    let running = ask();
    until("one runs", &|| querier.running() == 1).await;
    let _waiting = ask();
    until("one waits", &|| querier.waiting() == 1).await;
    let error = querier.answer(SQL, None, 1_700_000_000).await.unwrap_err();
    assert!(matches!(error, Error::Busy { running: 1, waiting: 1 }), "{error}");
    assert_eq!(querier.source.queries.lock().unwrap().len(), 1, "the second waits");

    running.abort();
    until("the second runs", &|| querier.source.queries.lock().unwrap().len() == 2).await;
    until("nobody waits", &|| querier.waiting() == 0).await;
}

#[tokio::test]
async fn running_query_fails_with_the_actor_and_the_next_succeeds() {
    let querier = querier(None).await;
    let asking = querier.answer(SQL, None, 1_700_000_000);
    let breaking = async {
        while querier.running() == 0 {
            tokio::task::yield_now().await;
        }
        querier.mailbox().kill_actor();
    };
    let (answer, ()) = tokio::join!(asking, breaking);
    assert!(matches!(answer, Err(Error::Unavailable(_))), "{answer:?}");
    let again = async {
        while querier.answer("SHOW TABLES", None, 1_700_000_000).await.is_err() {}
        while !querier.mailbox().send(Msg::Finished) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), again).await.expect("the querier runs again");
}

#[tokio::test]
async fn compilation_waits_for_a_turn_and_gives_up_after_the_timeout() {
    let mut querier = querier(None).await;
    querier.config.timeout = Duration::from_millis(20);
    let turns = querier.compiling.acquire_many(COMPILING_MAX as u32).await.unwrap();
    let refused = querier.answer("SHOW TABLES", None, 0).await;
    assert!(matches!(refused, Err(Error::Busy { .. })), "{refused:?}");
    drop(turns);
    querier.answer("SHOW TABLES", None, 0).await.unwrap();
}
