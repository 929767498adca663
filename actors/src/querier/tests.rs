//! Tests of the querier against a fake backend.

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use metaflow_schema::tables::L7_FLOW_LOG;
use serde_json::{Value, json};
use tokio::sync::Notify;

use super::*;
use crate::runtime::demand::TableState;

/// A statement and its settings.
type RecordedQuery = (String, Vec<(&'static str, String)>);

/// A backend that always returns the same response, in small chunks, or never responds.
#[derive(Default)]
struct FakeBackend {
    response: Option<Result<&'static [u8], u32>>,
    queries: Mutex<Vec<RecordedQuery>>,
    /// Responses wait while a test holds this for writing.
    gate: tokio::sync::RwLock<()>,
    /// How long each response takes.
    latency: Mutex<Option<Duration>>,
}

impl QueryBackend for Arc<FakeBackend> {
    fn select<'a>(
        &'a self,
        sql: &'a str,
        settings: &'a [(&'static str, String)],
        missing: &'a MissingShards,
    ) -> impl Stream<Item = Result<Bytes, BackendError>> + Send {
        self.queries.lock().unwrap().push((sql.to_owned(), settings.to_vec()));
        missing.extend(["us".to_owned()]);
        let body = match self.response {
            Some(Ok(body)) => stream::iter(body.chunks(3)).map(|chunk| Ok(Bytes::from_static(chunk))).boxed(),
            Some(Err(code)) => {
                stream::iter([Err(BackendError::Refused { code, message: format!("code {code}") })]).boxed()
            }
            None => stream::pending().boxed(),
        };
        stream::once(async {
            drop(self.gate.read().await);
            let latency = *self.latency.lock().unwrap();
            if let Some(latency) = latency {
                tokio::time::sleep(latency).await;
            }
            body
        })
        .flatten()
    }
}

impl Querier<Arc<FakeBackend>> {
    fn submit_for_rows(&self, sql: &str, limits: &Limits) -> Result<Body, Error> {
        self.submit(sql, limits, rows::FORMAT)
    }

    async fn all_rows(&self, sql: &str) -> Result<Vec<Value>, Error> {
        self.query(sql, &NOW).await?.collect().await
    }
}

const NOW: Request<'static> = Request::at(1_700_000_000);
const SQL: &str = "SELECT ip_1, Sum(request) AS requests FROM application_map GROUP BY ip_1";
const BODY: &[u8] = b"[\"c0\", \"c1\"]\n[\"String\", \"UInt64\"]\n\
    [\"caf\xc3\xa9\", 18446744073709551615]\n[\"\xff\", 0]\n[null, 0]\n";

async fn querier(response: Option<Result<&'static [u8], u32>>) -> Querier<Arc<FakeBackend>> {
    let config = Config {
        running_max: 1,
        waiting_max: 1,
        timeout: Duration::from_secs(5),
        memory_bytes: Some(1 << 30),
        retention: Retention::default(),
        cache_bytes: 0,
    };
    let supervisor = Supervisor::start().await.unwrap();
    Querier::start(&supervisor, Arc::new(FakeBackend { response, ..FakeBackend::default() }), config)
        .await
        .unwrap()
}

async fn until(what: &str, condition: &dyn Fn() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), waiting).await.expect(what);
}

/// The limits of a statement that tests submit directly, which puts it in the mailbox at once.
const LIMITS: Limits = Limits { rows: 10 };

async fn read(mut body: Body) -> Result<Vec<u8>, Error> {
    let mut bytes = vec![];
    while let Some(chunk) = body.next().await? {
        bytes.extend(chunk);
    }
    Ok(bytes)
}

#[tokio::test]
async fn identical_queries_share_an_execution_that_outlives_its_first_reader() {
    let querier = querier(Some(Ok(BODY))).await;
    let executions = || querier.source.queries.lock().unwrap().len();
    let gate = querier.source.gate.write().await;
    let missing = MissingShards::default();
    let [first, unread] = [(); 2].map(|()| querier.submit_for_rows("a", &LIMITS).unwrap());
    let last = querier.recording(&missing).submit_for_rows("a", &LIMITS).unwrap();
    let rule = querier.for_rule(Principal::system()).submit_for_rows("a", &LIMITS).unwrap();
    let other = querier.submit_for_rows("a", &Limits { rows: 1 }).unwrap();
    until("the rule runs apart, and other limits wait", &|| {
        executions() == 2 && querier.admission.waiting() == 1
    })
    .await;
    drop((first, other, gate));
    assert_eq!(read(last).await.unwrap(), BODY, "a reader that stalls delays no other");
    assert_eq!(missing.names(), ["us".to_owned()].into());
    assert_eq!(querier.admission.running(), 1, "the buffered result holds its slot");
    let late = querier.submit_for_rows("a", &LIMITS).unwrap();
    for body in [unread, rule, late] {
        assert_eq!(read(body).await.unwrap(), BODY);
    }
    assert_eq!(executions(), 3, "a result that has begun is not shared");
}

#[tokio::test]
async fn the_slot_is_free_before_the_last_reader_sees_the_end() {
    for readers in [1, 2] {
        // The channel holds its two chunks, so the end has to wait for the reader.
        let mut querier = querier(Some(Ok(b"123456"))).await;
        querier.config.timeout = Duration::from_secs(600);
        let gate = querier.source.gate.write().await;
        let bodies = Vec::from_iter((0..readers).map(|_| querier.submit_for_rows("a", &LIMITS).unwrap()));
        until("it runs", &|| querier.admission.running() == 1).await;
        drop(gate);
        until("the slot is free", &|| querier.admission.running() == 0).await;
        for body in bodies {
            assert_eq!(read(body).await.unwrap(), b"123456");
        }
    }
}

/// A querier whose store hangs, as does the flush of names, which notifies. Requests are overdue.
async fn with_buffered_requests() -> (Querier<Arc<FakeBackend>>, Arc<Notify>) {
    let (demand, flushing) = (Demand::default(), Arc::new(Notify::new()));
    let since = std::time::Instant::now().checked_sub(Duration::from_secs(10));
    demand.set_writer(L7_FLOW_LOG.number, TableState { unread_since: since, ..TableState::default() });
    let notify = Arc::clone(&flushing);
    let flush_names: BeforeInsert = Arc::new(move || {
        notify.notify_one();
        Box::pin(std::future::pending())
    });
    let (supervisor, config) = (Supervisor::start().await.unwrap(), querier(None).await.config);
    let querier = Querier::start_with_demand(
        &supervisor,
        Arc::new(FakeBackend::default()),
        config,
        demand,
        flush_names,
    );
    (querier.await.unwrap(), flushing)
}

#[tokio::test]
async fn a_rule_waits_for_buffered_rows() {
    let (querier, _) = with_buffered_requests().await;
    let (rule, senders) = (querier.for_rule(Principal::system()), querier.demand.senders());
    let is_waiting = || senders.borrow().contains_key(&L7_FLOW_LOG.number);
    tokio::select! {
        _ = rule.all_rows("SELECT flow_id FROM l7_flow_log") => panic!("it did not wait"),
        () = until("it waits for the rows", &is_waiting) => {}
    }
    assert!(querier.source.queries.lock().unwrap().is_empty());
}

#[tokio::test]
async fn new_names_are_stored_before_a_lookup_while_their_rows_stay_buffered() {
    let (querier, flushing) = with_buffered_requests().await;
    tokio::select! {
        _ = querier.all_rows("SHOW TAG host VALUES FROM logs") => panic!("it did not wait"),
        () = flushing.notified() => {}
    }
    assert!(querier.source.queries.lock().unwrap().is_empty());
    assert!(querier.demand.senders().borrow().is_empty());
}

#[tokio::test]
async fn a_statement_does_not_wait_in_the_queue_of_another_principal() {
    let mut querier = querier(Some(Ok(BODY))).await;
    querier.config.running_max = 2;
    let backend = Arc::new(FakeBackend { response: Some(Ok(BODY)), ..FakeBackend::default() });
    let querier = Querier::start(&Supervisor::start().await.unwrap(), backend, querier.config).await.unwrap();
    let [greedy, modest] = ["greedy", "modest"].map(|name| querier.admit(Principal::token(name), ""));
    let [_unread, queued] = ["a", "b"].map(|sql| greedy.submit_for_rows(sql, &LIMITS).unwrap());
    until("one waits", &|| querier.admission.waiting() == 1).await;
    assert_eq!(read(modest.submit_for_rows("b", &LIMITS).unwrap()).await.unwrap(), BODY);
    assert_eq!(querier.admission.waiting(), 1);
    greedy.ticket().kill();
    assert!(matches!(read(queued).await, Err(Error::Killed)));
}

#[tokio::test]
async fn a_query_does_not_join_a_statement_that_has_run_for_long() {
    let mut querier = querier(None).await;
    querier.config.timeout = Duration::from_secs(600);
    let _first = querier.submit_for_rows("a", &LIMITS).unwrap();
    until("it runs", &|| querier.admission.running() == 1).await;
    tokio::time::sleep(sharing::JOINABLE_DURATION).await;
    let _second = querier.submit_for_rows("a", &LIMITS).unwrap();
    until("it waits for a slot of its own", &|| querier.admission.waiting() == 1).await;
}

#[tokio::test]
async fn all_readers_get_the_error_and_the_last_one_cancels() {
    let failing = querier(Some(Err(241))).await;
    for body in [(); 2].map(|()| failing.submit_for_rows("a", &LIMITS).unwrap()) {
        assert!(matches!(read(body).await, Err(Error::TooLarge(_))));
    }
    let hanging = querier(None).await;
    let bodies = [(); 2].map(|()| hanging.submit_for_rows("a", &LIMITS).unwrap());
    until("it runs", &|| hanging.admission.running() == 1).await;
    drop(bodies);
    until("it is canceled", &|| hanging.admission.running() == 0).await;
}

#[tokio::test]
async fn only_interactive_queries_end_the_buffering_and_only_of_their_tables() {
    let querier = querier(Some(Ok(BODY))).await;
    let requested = || Vec::from_iter(querier.demand.requests().borrow().counts.keys().copied());
    let sql = "SELECT ip_1, Count(row) FROM l7_flow_log GROUP BY ip_1";
    querier.for_rule(Principal::system()).all_rows(sql).await.unwrap();
    assert!(requested().is_empty());
    querier.all_rows(sql).await.unwrap();
    assert_eq!(requested(), [L7_FLOW_LOG.number]);
}

#[tokio::test]
async fn rows_are_typed_and_use_the_query_column_names() {
    let querier = querier(Some(Ok(BODY))).await;
    let mut rows = querier.query::<(Option<String>, u64)>(SQL, &NOW).await.unwrap();
    let names: Vec<_> = rows.columns.iter().map(|column| column.name.as_str()).collect();
    assert_eq!(names, ["ip_1", "requests"]);
    assert_eq!(rows.columns[1].value_type, "UInt64");
    let expected = [(Some("caf\u{e9}".to_owned()), u64::MAX), (Some("\u{fffd}".to_owned()), 0), (None, 0)];
    assert_eq!(rows.collect().await.unwrap(), expected);
    let mismatch = querier.query::<(u64, u64)>(SQL, &NOW).await.unwrap().next().await;
    assert!(matches!(mismatch, Err(Error::Store(_))), "{mismatch:?}");
}

#[tokio::test]
async fn an_unread_result_holds_its_slot_until_it_is_dropped_or_times_out() {
    let mut querier = querier(Some(Ok(BODY))).await;
    let mut first = querier.query::<Value>(SQL, &NOW).await.unwrap();
    assert!(first.next().await.unwrap().is_some());
    assert_eq!(querier.admission.running(), 1, "a row arrives while the statement is still running");
    drop(first);
    let patient = querier.clone();
    querier.config.timeout = Duration::from_millis(200);
    let mut unread = querier.query::<Value>(SQL, &NOW).await.unwrap();
    assert_eq!(patient.all_rows(SQL).await.unwrap().len(), 3);
    let rest = unread.collect().await;
    assert!(matches!(rest, Err(Error::TimedOut(_))), "{rest:?}");
}

#[tokio::test]
async fn rules_run_while_readers_hold_every_slot() {
    let querier = querier(Some(Ok(BODY))).await;
    let mut unread = querier.query::<Value>(SQL, &NOW).await.unwrap();
    assert_eq!(querier.for_rule(Principal::system()).all_rows(SQL).await.unwrap().len(), 3);
    assert_eq!(unread.collect().await.unwrap().len(), 3, "the rule did not wait for this one's timeout");
}

#[tokio::test]
async fn a_result_is_an_error_if_the_actor_fails_partway() {
    let querier = querier(Some(Ok(BODY))).await;
    let mut rows = querier.query::<Value>(SQL, &NOW).await.unwrap();
    querier.mailbox.kill_actor();
    // The statement cannot finish while its result is unread, so only the restart frees its slot.
    while querier.all_rows(SQL).await.is_err() {
        tokio::task::yield_now().await;
    }
    let rest = rows.collect().await;
    assert!(matches!(rest, Err(Error::Unavailable(_))), "{rest:?}");
}

#[tokio::test]
async fn every_statement_runs_under_limits() {
    let mut querier = querier(Some(Err(158))).await;
    (querier.config.timeout, querier.config.memory_bytes) = (Duration::from_secs(200), Some(8 << 30));
    querier.all_rows(SQL).await.unwrap_err();
    let queries = querier.source.queries.lock().unwrap();
    let (sql, settings) = &queries[0];
    assert!(sql.ends_with(rows::FORMAT) && !sql.contains("Sum(request)"), "{sql}");
    let get = |name| settings.iter().find(|setting| setting.0 == name).map(|setting| setting.1.as_str());
    assert_eq!(get("readonly"), Some("2"));
    assert_eq!(get("max_execution_time"), Some("200"));
    assert_eq!(get("max_memory_usage"), Some("8589934592"));
    assert!(get("max_result_rows").is_some() && get("max_result_bytes").is_some());
}

#[tokio::test]
async fn the_timeout_applies_to_all_statements_of_a_query_together() {
    let mut querier = querier(Some(Ok(BODY))).await;
    querier.config.timeout = Duration::from_secs(1);
    // Each of the two alone is within the timeout and its grace: the check of the pattern, and the query.
    *querier.source.latency.lock().unwrap() = Some(Duration::from_secs(2));
    let result = querier.all_rows("SELECT body, time FROM logs WHERE body REGEXP 'a+b'").await;
    assert!(matches!(result, Err(Error::TimedOut(_))), "{result:?}");
}

#[tokio::test]
async fn show_does_not_query_clickhouse() {
    let querier = querier(None).await;
    let response = querier.all_rows("SHOW TABLES").await.unwrap();
    assert!(response.iter().any(|row| row[0] == "l7_flow_log"));
    assert!(querier.source.queries.lock().unwrap().is_empty());
}

#[tokio::test]
async fn show_tags_includes_resource_attributes() {
    let body = br#"[]
        ["String", "String", "String", "String", "String", "String", "String", "String"]
        ["host.os", "host.os_0", "host.os_1", "host.os", "string", "end", "=", ""]
"#;
    let tags = async |response| {
        let querier = querier(Some(response)).await;
        let mut rows = querier.query::<Value>("SHOW TAGS FROM application_map", &NOW).await.unwrap();
        let names: Vec<Value> = rows.collect().await.unwrap().iter().map(|row| row[0].clone()).collect();
        (names, rows.notes.len())
    };
    let (mut catalog, notes) = tags(Err(60)).await;
    assert!(catalog.contains(&json!("host")) && notes == 1);
    catalog.push(json!("host.os"));
    assert_eq!(tags(Ok(body)).await, (catalog, 0));
}

#[tokio::test]
async fn rejected_queries_never_reach_clickhouse() {
    let querier = querier(Some(Ok(BODY))).await;
    for sql in
        ["SELECT * FROM url('http://x')", "DROP TABLE l7_flow_log", "", "SELECT nonsense FROM application"]
    {
        let error = querier.all_rows(sql).await.unwrap_err();
        assert!(matches!(error, Error::Refused(_)), "{sql}: {error}");
    }
    assert!(querier.source.queries.lock().unwrap().is_empty());
}

#[tokio::test]
async fn backend_errors_are_classified() {
    type Case = (Result<&'static [u8], u32>, fn(&Error) -> bool);
    let cases: [Case; 9] = [
        (Err(159), |error| matches!(error, Error::TimedOut(_)) && error.to_string().contains("overloaded")),
        (Err(396), |error| matches!(error, Error::TooLarge(_))),
        (Err(241), |error| matches!(error, Error::TooLarge(_))),
        (Err(279), |error| matches!(error, Error::Unavailable(_))),
        (Err(43), |error| matches!(error, Error::Refused(_))),
        (Err(47), |error| matches!(error, Error::Store(_))),
        (Ok(b"Code: 1. half a result"), |error| matches!(error, Error::Store(_))),
        (Ok(b""), |error| matches!(error, Error::Store(_))),
        (Ok(&BODY[..BODY.len() - 1]), |error| matches!(error, Error::Store(_))),
    ];
    for (response, expected) in cases {
        let error = querier(Some(response)).await.all_rows(SQL).await.unwrap_err();
        assert!(expected(&error), "{response:?}: {error:?}");
    }
}

#[tokio::test]
async fn queue_overflow_is_rejected_and_cancellation_frees_a_slot() {
    let querier = querier(None).await;
    let request = |limit: u32| {
        let querier = querier.clone();
        tokio::spawn(async move { querier.all_rows(&format!("{SQL} LIMIT {limit}")).await })
    };
    let running = request(1);
    until("one runs", &|| querier.admission.running() == 1).await;
    let _waiting = request(2);
    until("one waits", &|| querier.admission.waiting() == 1).await;
    let error = querier.all_rows(SQL).await.unwrap_err();
    assert!(matches!(error, Error::Busy { running: 1, waiting: 1 }), "{error}");
    assert_eq!(querier.source.queries.lock().unwrap().len(), 1, "the second waits");

    running.abort();
    until("the second runs", &|| querier.source.queries.lock().unwrap().len() == 2).await;
    until("the queue is empty", &|| querier.admission.waiting() == 0).await;
}

#[tokio::test]
async fn running_query_fails_with_the_actor_and_the_next_succeeds() {
    let querier = querier(None).await;
    let task = querier.all_rows(SQL);
    let breaking = async {
        while querier.admission.running() == 0 {
            tokio::task::yield_now().await;
        }
        querier.mailbox.kill_actor();
    };
    let (response, ()) = tokio::join!(task, breaking);
    assert!(matches!(response, Err(Error::Unavailable(_))), "{response:?}");
    let again = async {
        while querier.all_rows("SHOW TABLES").await.is_err() {}
        while querier.submit_for_rows("a", &LIMITS).is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), again).await.expect("the querier runs again");
}

#[tokio::test]
async fn compilation_waits_for_a_permit_and_gives_up_after_the_timeout() {
    let mut querier = querier(None).await;
    querier.config.timeout = Duration::from_millis(20);
    let permits =
        querier.pools().compilers.try_acquire(&Principal::system(), admission::COMPILING_MAX).unwrap();
    let rejected = querier.all_rows("SHOW TABLES").await;
    assert!(matches!(rejected, Err(Error::Busy { .. })), "{rejected:?}");
    drop(permits);
    querier.all_rows("SHOW TABLES").await.unwrap();
}
