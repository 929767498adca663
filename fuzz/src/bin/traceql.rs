//! Fuzzes TraceQL over a few spans whose parents form a cycle. Nothing may panic, including the compilation
//! of the selections.

#![no_main]

use metaflow_query::Selection;
use metaflow_query::language::{self, Block, Each, Error, Parameters, Read};
use metaflow_traceql::{Backend, api::Request};
use serde_json::Value;

const NOW: u32 = 1_700_000_000;

struct Fixture;

impl language::Backend for Fixture {
    fn rows(&self, selection: Selection, each: Each<'_, Vec<Value>>) -> Result<(), Error> {
        let request = metaflow_query::Request {
            database: None,
            now_seconds: NOW,
            timezone: None,
            is_distributed: false,
        };
        selection.compile(&request).map_err(|_| Error::Interrupted)?;
        [("1", "2", 1), ("2", "1", 0), ("3", "1", 1)].into_iter().try_for_each(|(id, parent, number)| {
            let mut row = vec![id.into(), "a".into(), id.into(), parent.into()];
            row.resize(selection.columns.len(), Value::from(number));
            each(row)
        })
    }

    fn blocks(&self, _: Read, _: Each<'_, Block>) -> Result<(), Error> {
        Ok(())
    }

    fn check_canceled(&self) -> Result<(), Error> {
        Ok(())
    }
}

impl Backend for Fixture {
    fn assemble(&self, _: metaflow_traceql::Seed<'_>) -> Result<metaflow_traceql::Assembled, Error> {
        Ok(metaflow_traceql::Assembled::default())
    }
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let query: String = input.iter().map(|byte| format!("%{byte:02x}")).collect();
    let parameters = Parameters::parse(b"limit=1", &format!("q={query}"));
    let request = Request { parameters: &parameters, backend: &Fixture, now_seconds: NOW };
    let values = format!("v2/search/tag/{}/values", String::from_utf8_lossy(input));
    for endpoint in ["search", "metrics/query_range", &values] {
        assert!(request.handle(endpoint).is_some());
    }
});
