//! Checks the captures that `testdata/peers/record.py` made with real clients: the requests and errors must
//! equal the client's own count in `NAME.ledger`, and the rows those in `NAME.rows`.

use metaflow_protocols::{Config, RequestRecord};
use metaflow_schema::enums::{L7Protocol, ResponseStatus};

use crate::replay::{captures, check_golden, line, locate, replay};

fn records(capture: &str) -> Vec<RequestRecord> {
    replay(capture, Config::default())
}

#[test]
fn requests_and_errors_equal_the_count_of_the_client() {
    for capture in captures("testdata/peers") {
        let records = records(&capture);
        let ledger = std::fs::read_to_string(locate(&capture).with_extension("ledger")).expect("a ledger");
        let mut found = String::new();
        let mut kinds: Vec<_> = ledger.lines().filter_map(|line| line.split(' ').nth(1)).collect();
        kinds.dedup();
        for kind in kinds {
            let of_kind = || records.iter().filter(|record| record.texts.request_type() == kind);
            let errors = of_kind().filter(|record| record.has_failed()).count();
            let successes = of_kind().filter(|record| record.status == ResponseStatus::Normal).count();
            for (count, outcome) in [(errors, "error"), (successes, "ok")] {
                found.extend((count > 0).then(|| format!("{count} {kind} {outcome}\n")));
            }
        }
        assert!(!found.is_empty() && found == ledger, "{capture}:\n{found}instead of\n{ledger}");
    }
}

#[test]
fn rows_match_the_golden_files() {
    for capture in captures("testdata/peers") {
        let rows: String = records(&capture).iter().map(|record| line(record) + "\n").collect();
        check_golden(&locate(&capture).with_extension("rows"), &rows);
    }
}

#[test]
fn protocols_are_detected_and_payloads_are_not_stored() {
    for capture in captures("testdata/peers") {
        for record in records(&capture) {
            let name = if record.protocol == L7Protocol::SqlServer { "tds" } else { record.protocol.name() };
            assert!(capture.contains(&name.to_lowercase()), "{capture}: {record:?}");
            assert!(!format!("{record:?}").contains("secret"), "{capture}: {record:?}");
        }
    }
}
