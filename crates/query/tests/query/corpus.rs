//! Checks which third-party statements in `sql/dialect.sql` compile, and why the others do not.
//!
//! The corpus is in the directory given by `METAFLOW_CORPUS`, by default `../shared/corpus` next to the
//! workspace.

use std::{collections::BTreeMap, fs, path::PathBuf};

use metaflow_query::{Request, compile};

/// Rejected statements: a unique substring, the expected error, and why rejecting it is correct.
const REJECTED: &[(&str, &str, &str)] = &[
    ("`metrics.xxx.yyy`", "no tag or metric metrics.xxx.yyy", "requests have no metrics of their own"),
    ("from cpu where `tag.abc`", "unknown table cpu", "no such table"),
    ("Percentile(`metrics.xxx`", "unknown table cpu", "no such table"),
    ("`deepflow_server.queue`", "unknown table deepflow_server.queue", "another system's own telemetry"),
    ("time(time,5,1,0)", "unknown table deepflow_agent_collect_sender", "another system's own telemetry"),
    ("time(time,120,1,0)", "unknown table deepflow_agent_collect_sender", "another system's own telemetry"),
    ("from deepflow_agent_queue", "unknown table deepflow_agent_queue", "another system's own telemetry"),
    ("from l7_packet", "unknown table l7_packet", "no such table"),
    (
        "GROUP BY l2_vpc_1",
        "pod is selected but not in GROUP BY",
        "a group has many pods, and none is the right one",
    ),
    (
        "host_hostname_id",
        "Expected close delimiter",
        "the line is damaged: several statements cut into one another",
    ),
    ("tag host_ip values", "cannot be filtered by other tags", "it is an attribute of hosts"),
    ("tag chost_ip values", "no tag or metric chost_ip", "machines have one name"),
    ("FROM log WHERE", "unknown table log", "no such table"),
];

fn statements() -> Vec<String> {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..");
    let corpus =
        std::env::var_os("METAFLOW_CORPUS").map_or_else(|| root.join("../shared/corpus"), PathBuf::from);
    let path = corpus.join("sql/dialect.sql");
    let text = fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("{}: {error}; METAFLOW_CORPUS names the corpus", path.display()));
    text.lines().filter(|line| !line.trim().is_empty()).map(str::to_owned).collect()
}

#[test]
fn corpus_statements_compile_or_fail_as_expected() {
    let mut refused: BTreeMap<&str, usize> = BTreeMap::new();
    for statement in statements() {
        let expected = REJECTED.iter().find(|(chunk, ..)| statement.contains(chunk));
        let result = compile(
            &statement,
            &Request { database: None, now_seconds: 1_705_370_600, timezone: None, is_distributed: false },
        );
        match (expected, result) {
            (None, Ok(_)) => {}
            (Some((chunk, message, _)), Err(error)) => {
                assert!(error.message.contains(message), "{statement}\nis refused with: {error}");
                *refused.entry(chunk).or_default() += 1;
            }
            (None, Err(error)) => panic!("{statement}\nis refused: {error}"),
            (Some((_, message, _)), Ok(_)) => panic!("{statement}\ncompiles, expected: {message}"),
        }
    }
    assert_eq!(refused.len(), REJECTED.len(), "a reason that no statement has: {refused:?}");
    assert!(refused.values().all(|times| *times == 1), "{refused:?}");
}
