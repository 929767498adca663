//! The language, tested with scripts of samples, queries and expected results, and its limits.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod histograms;
mod limits;
mod memory;
mod script;

use std::{fs, path::Path};

use script::Outcome;

/// Upstream files that test only features behind a flag.
const EXPERIMENTAL_FILES: [&str; 5] =
    ["extended_vectors", "fill-modifier", "info", "start_timestamps", "type_and_unit"];

#[test]
fn queries_return_the_expected_results() {
    let Outcome { passed, skipped, failures } = script::run(include_str!("../../testdata/language.test"));
    assert!(failures.is_empty() && skipped == 0 && passed > 0, "{}", failures.join("\n"));
}

/// Needs a checkout of Prometheus in `METAFLOW_TEST_PROMETHEUS`, at the commit in the nightly workflow.
#[test]
fn stable_cases_of_promqltest_pass() {
    let checkout = std::env::var("METAFLOW_TEST_PROMETHEUS").expect("METAFLOW_TEST_PROMETHEUS is set");
    let (mut all_passed, mut all_failures) = (0, vec![]);
    for entry in fs::read_dir(Path::new(&checkout).join("promql/promqltest/testdata")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        if !EXPERIMENTAL_FILES.contains(&name) {
            let Outcome { passed, skipped, failures } = script::run(&fs::read_to_string(&path).unwrap());
            println!("{name}: {passed} passed, {skipped} skipped, {} failed", failures.len());
            all_passed += passed;
            all_failures.extend(failures.into_iter().map(|failure| format!("{name}:{failure}")));
        }
    }
    assert!(all_failures.is_empty(), "{}", all_failures.join("\n"));
    assert!(all_passed >= 1_505, "only {all_passed} cases ran");
}
