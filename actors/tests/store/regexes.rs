//! The node's regular expressions mean what they do in RE2, and so do the conditions that push them down.
//!
//! The judge is the RE2 inside ClickHouse. Unlike `match`, `replaceRegexpOne` calls it without shortcuts.

use std::collections::BTreeSet;

use metaflow_actors::store::Store;
use metaflow_query::language::{Matcher, Regex, SearchGuard, tags};
use metaflow_query::selection::{Operator, Predicate, field};
use metaflow_query::{Request, Selection};
use proptest::{prelude::*, strategy::ValueTree as _, test_runner::TestRunner};

use crate::kit::{self, NEW_YEAR};

const LETTERS: [char; 18] =
    ['a', 'A', 'k', '\u{212A}', 'ſ', 'ä', 'Ä', 'σ', 'ς', '1', '-', '<', '[', '&', ' ', '\n', '\x0B', '\0'];
const WORDS: [&str; 8] = ["München", "MÜNCHEN", "ошибк", "ошибки", "ОШИБКА", "a b", "cart-1.eu", "aaaA"];
/// As users write them.
const PATTERNS: [&str; 20] = [
    "(?i)münchen",
    "(?i)ошибк.*",
    "ошибки?",
    "ошибки*",
    "ошибки{0,1}",
    r"[\w-.]+",
    r"\S+\s\S+",
    r".*\bb\b.*",
    r"\<a\>?",
    r"[[a&&]+",
    r"(?P<name>cart)-\d\.(?:eu|us)",
    r"aaa\x41",
    r"\x61aaA",
    "[]a]aaA",
    "a{02}",
    r"\w{8}-\w{4}-\w{4}|a{3}A",
    r"\Qошибки\E?",
    r"\Qcart-1.\Eeu",
    "c(?i)ART.*|münchen",
    r"(?i)[^\x00-\x{10FFFF}]|[\x{80}-\x{10FFFF}]",
];
const RANDOM_PATTERNS: &str = concat!(
    r"(\(\?[imsU]\)|\(\?-s\))?(\||(",
    r"[aAksäσ1 .^$<&-]|\\[dDsSwWbBnv<]|\\x00|\((\?i:|\?-s:)?[akä.]{0,2}(\|[A1])?\)",
    r"|\[\^?([akä<&\[]|a-z|\\[sSwWd]|\[:\^?(upper|space|punct):\]){1,2}-?\]",
    r")([?*+]\??|\{0,2\})?){1,3}",
);

fn values() -> Vec<String> {
    let pairs = LETTERS.iter().flat_map(|one| LETTERS.iter().map(move |other| format!("{one}{other}")));
    pairs.chain(LETTERS.map(String::from)).chain(WORDS.map(String::from)).chain([String::new()]).collect()
}

fn literal(text: &str) -> String {
    format!("unhex('{}')", text.bytes().map(|it| format!("{it:02x}")).collect::<Vec<_>>().concat())
}

/// The positions among [`values`] that a statement returns.
async fn found(store: &Store, sql: &str) -> BTreeSet<usize> {
    let rows = store.rows(sql).await.unwrap_or_else(|error| panic!("{sql}: {error}"));
    rows.concat().iter().map(|it| it.parse().unwrap()).collect()
}

async fn found_by_re2(store: &Store, pattern: &str) -> BTreeSet<usize> {
    let replaced = format!("replaceRegexpOne(body, {}, '!')", literal(&format!("(?-s){pattern}")));
    found(store, &format!("SELECT pod_id FROM telemetry.logs WHERE {replaced} != body")).await
}

async fn found_by(store: &Store, condition: Predicate) -> BTreeSet<usize> {
    let request = Request { database: None, now_seconds: NEW_YEAR, timezone: None, is_distributed: false };
    let selection = Selection::new("logs").select([field("pod_id")]).filter(condition);
    found(store, &selection.compile(&request).unwrap().sql).await
}

#[tokio::test]
async fn node_and_store_match_what_re2_does() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let values = values();
    let row = |(at, value): (usize, &String)| format!("({NEW_YEAR} - 60, {at}, {})", literal(value));
    let rows = Vec::from_iter(values.iter().enumerate().map(row)).join(", ");
    store.rows(&format!("INSERT INTO telemetry.logs (time, pod_id, body) VALUES {rows}")).await.unwrap();
    let those = |holds: &dyn Fn(&str) -> bool| {
        BTreeSet::from_iter((0..values.len()).filter(|at| holds(&values[*at])))
    };
    let mut runner = TestRunner::deterministic();
    let random = (0..100).map(|_| RANDOM_PATTERNS.new_tree(&mut runner).unwrap().current());
    let mut faults = vec![];
    for pattern in PATTERNS.map(String::from).into_iter().chain(random) {
        let mut check = |what: &str, found: &BTreeSet<usize>, expected: &BTreeSet<usize>| {
            let wrong = found.symmetric_difference(expected).next();
            faults.extend(wrong.map(|at| format!("{what} {pattern:?} on {:?}", values[*at])));
        };
        let expected = found_by_re2(&store, &format!("^(?s:{pattern})$")).await;
        let matcher =
            Matcher::regex(String::new(), pattern.clone()).unwrap_or_else(|it| panic!("{pattern}: {it}"));
        check("matcher", &those(&|it| matcher.accepts(it)), &expected);
        let exact = tags::exact(&matcher, field("body")).unwrap_or_else(|| panic!("{pattern} is not pushed"));
        check("pushed matcher", &found_by(&store, exact).await, &expected);

        // In a search, RE2 also finds `\B` between the bytes of one character, so LogQL does not push it.
        if !pattern.contains(r"\B") {
            let (regex, expected) = (Regex::new(&pattern).unwrap(), found_by_re2(&store, &pattern).await);
            let search = |it: &str| SearchGuard::run(|| Ok(()), |guard| regex.is_match(it, guard)).unwrap();
            check("search", &those(&search), &expected);
            let condition = field("body").compare(Operator::Match, format!("(?-s){pattern}"));
            check("pushed search", &found_by(&store, condition).await, &expected);
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
    engine.stop().await;
}
