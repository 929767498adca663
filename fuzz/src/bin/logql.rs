//! Fuzzes LogQL. The input is a query and, after a zero byte, a log line. Nothing may panic, including the
//! compilation of the selections.

#![no_main]

use std::cell::Cell;

use metaflow_logql::api::Request;
use metaflow_query::Selection;
use metaflow_query::language::{Backend, Block, Each, Error, Parameters, Read};
use serde_json::Value;

const NOW: u32 = 1_700_000_000;

/// Returns one line to each scan, and cancels the query after a fixed number of checks.
struct Fixture<'a>(&'a str, Cell<u32>);

impl Backend for Fixture<'_> {
    fn rows(&self, selection: Selection, each: Each<'_, Vec<Value>>) -> Result<(), Error> {
        let request = metaflow_query::Request {
            database: None,
            now_seconds: NOW,
            timezone: None,
            is_distributed: false,
        };
        selection.compile(&request).map_err(|_| Error::Interrupted)?;
        self.check_canceled()?;
        if selection.order_by.is_empty() {
            return Ok(());
        }
        let time_ns = u64::from(NOW - 1) * 1_000_000_000;
        let mut row = vec![time_ns.into(), 1.into(), 1.into(), 1.into(), self.0.into()];
        row.resize(selection.columns.len(), "".into());
        each(row)
    }

    fn blocks(&self, _: Read, _: Each<'_, Block>) -> Result<(), Error> {
        Ok(())
    }

    fn check_canceled(&self) -> Result<(), Error> {
        self.1.set(self.1.get().checked_sub(1).ok_or(Error::Interrupted)?);
        Ok(())
    }
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let text = String::from_utf8_lossy(input);
    let (query, line) = text.split_once('\0').unwrap_or((&text, "a=1"));
    let query: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
    let parameters = Parameters::parse(b"since=60s&step=20s", &format!("query={query}"));
    for endpoint in ["query_range", "detected_fields"] {
        let backend = &Fixture(line, Cell::new(100));
        let now_ns = i64::from(NOW) * 1_000_000_000;
        let request = Request { parameters: &parameters, categorizes_labels: true, backend, now_ns };
        assert!(request.handle(endpoint).is_some());
    }
});
