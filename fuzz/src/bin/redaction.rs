//! Fuzzes the redaction policy: no input panics, and redacting a result changes nothing.

#![no_main]

use std::sync::LazyLock;

use metaflow_redact::{Ids, Redaction, traffic};

static POLICY: LazyLock<Redaction> = LazyLock::new(Redaction::default);

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    traffic::url(&POLICY.query_allowlist, input);
    traffic::free_text(&POLICY.query_allowlist, input, Ids::Mask);
    traffic::name_parts(input);

    // The first line is the name of an attribute or label, or a kind of database.
    let input = String::from_utf8_lossy(input);
    let (name, value) = input.split_once('\n').unwrap_or(("", &input));
    traffic::unknown_words(value);
    let check = |rule: &dyn Fn(&str) -> Option<String>| {
        if let Some(masked) = rule(value) {
            assert_eq!(rule(&masked), None, "{value:?} became {masked:?}");
        }
    };
    check(&|text| POLICY.text(text));
    check(&|text| POLICY.identifier(text));
    check(&|text| POLICY.attribute(name, text));
    check(&|text| POLICY.label(name, text));
    check(&|text| POLICY.statement(name, text));
});
