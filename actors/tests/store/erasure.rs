//! Finds and erases what outlives deleted rows: the quotes of incidents, and the names of resources.

use metaflow_actors::store::erasure;
use metaflow_query::Request;
use metaflow_query::deletion::{Deletion, Erasure};
use metaflow_schema::enums::Kind;

use crate::kit;

#[tokio::test]
async fn quotes_and_the_names_of_processes_and_ended_pods_are_found() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let now = store.seconds().await.unwrap();
    let (process, pod) = (Kind::Process as u8, Kind::Pod as u8);
    for sql in [
        "INSERT INTO telemetry.logs (time, body) SELECT now() - 60, arrayJoin(\
         ['12:00 login of `ann` failed', 'ann: timeout', 'bob: timeout', 'job-ann ended'])"
            .to_owned(),
        format!(
            "INSERT INTO flow_tag.dictionary (kind, id, name) \
             VALUES ({process}, 1, 'job-ann'), ({pod}, 2, 'ended'), ({pod}, 3, 'running')"
        ),
        format!(
            "INSERT INTO flow_tag.resources (kind, key, name, until, version) \
             VALUES ({pod}, 'ended', 'ann-1', {now}, 1), ({pod}, 'running', 'ann-2', 0, 1)"
        ),
    ] {
        store.rows(&sql).await.unwrap();
    }
    let quotes = ["401 login of 'ann' fai…", "timeout", "job-ann", "disk full"].map(str::to_owned);
    let request = Request { database: None, now_seconds: now, timezone: None, is_distributed: false };
    let seconds = now - 600..now;
    let deletion = Deletion::compile("logs", Some("body LIKE '%ann%'"), seconds.clone(), &request).unwrap();
    let found =
        erasure::find_erasable(&store, &Erasure::of_rows(&deletion, &seconds, &quotes)).await.unwrap();
    assert_eq!(found.quotes, quotes[..1], "another row has the timeout, and the job is a tag value");

    let mut found = erasure::find_erasable(&store, &Erasure::like("%ann%", &quotes)).await.unwrap();
    found.ids.sort();
    assert_eq!(found.quotes, quotes[..1]);
    assert_eq!(found.ids, [(Kind::Pod, 2), (Kind::Process, 1)]);
    let mut values = erasure::values_of(&store, &found.ids).await.unwrap();
    values.sort();
    assert_eq!(values, ["ann-1", "ended", "job-ann"]);
    erasure::erase(&store, &found).await.unwrap();
    let names = store.rows("SELECT shown FROM flow_tag.ids ORDER BY id").await.unwrap().concat();
    assert_eq!(names, ["(deleted)", "(deleted)", "ann-2"]);
    assert_eq!(store.rows("SELECT name FROM flow_tag.resources").await.unwrap(), [["ann-2"]]);
    assert_eq!(found.kept, 1);

    let (container, host) = (Kind::Container as u8, Kind::Host as u8);
    for sql in [
        format!(
            "INSERT INTO flow_tag.dictionary (kind, id, name) \
             VALUES ({container}, 4, 'c0'), ({host}, 5, 'h0')"
        ),
        format!(
            "INSERT INTO flow_tag.resources (kind, key, name, version) \
             VALUES ({container}, 'c0', 'bob-1', 1), ({host}, 'h0', 'bob-2', 1)"
        ),
    ] {
        store.rows(&sql).await.unwrap();
    }
    let found = erasure::find_erasable(&store, &Erasure::like("bob-%", &[])).await.unwrap();
    assert_eq!((found.ids, found.kept), (vec![(Kind::Container, 4)], 1));
    engine.stop().await;
}
