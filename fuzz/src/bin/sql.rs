//! Fuzzes the SQL compiler and the filter parser. Neither a statement nor an error message may panic.

#![no_main]

use metaflow_query::filter::{Filter, Scope};
use metaflow_query::{Export, Format, Request, StoreView, compile};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let request = Request {
        database: None,
        now_seconds: 1_700_000_000,
        timezone: Some("Europe/Berlin"),
        is_distributed: false,
    };
    if let Err(error) = compile(&String::from_utf8_lossy(input), &request) {
        assert!(!error.to_string().is_empty());
    }
    let text = String::from_utf8_lossy(input);
    let (filter, _) = Filter::parse_leniently(&text, Scope::Spans);
    drop(compile(&format!("SELECT time FROM spans WHERE {}", filter.conditions().join(" AND ")), &request));
    let (sql, value) = text.split_once('\0').unwrap_or((&text, ""));
    let (sql, parameters) = (sql.to_owned(), vec![("a".to_owned(), value.to_owned())]);
    let export = Export { sql, database: None, timezone: None, format: Format::CSV, parameters };
    drop(export.compile(request.now_seconds, false, StoreView::default()));
});
