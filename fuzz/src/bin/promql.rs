//! Fuzzes the PromQL parser and evaluator over a few awkward series. Neither may panic or exceed its limits.

#![no_main]

use std::cell::Cell;

use metaflow_promql::{Fetch, Query, STALE_BITS, Series, Source, Steps};
use metaflow_query::language::{Error, NAME};
use metaflow_schema::native_histogram::NativeHistogram;

const HISTOGRAMS: [&str; 4] = [
    "8;3;5;0.001;1;-2147483648:1 2147483647:1;;;",
    "-4;9;NaN;1e300;0;1:2;3:7;;",
    "-53;2;1;0;0;0:1 2:1;;1 2;gauge",
    "0;0;0;0;0;;;;",
];

/// Cancels the query after a fixed number of checks.
struct Fixture(Cell<u32>);

impl Source for Fixture {
    fn select(&self, _: &Fetch<'_>, each: &mut dyn FnMut(Series) -> Result<(), Error>) -> Result<(), Error> {
        let values = vec![1.0, 5.0, 0.0, f64::INFINITY, f64::NAN, f64::from_bits(STALE_BITS), -f64::MAX];
        let times_ms: Vec<i64> = (0..7).map(|at| at * 20_000).collect();
        ["0.5", "+Inf", "x", "native"].into_iter().try_for_each(|le| {
            let labels = [(NAME, "m"), ("job", "ä"), ("le", le)].into_iter().collect();
            let (times_ms, values) = (times_ms.clone(), values.clone());
            let mut series = Series { labels, times_ms, values, is_exact: le == "x", ..Series::default() };
            for (at, text) in HISTOGRAMS.into_iter().enumerate().filter(|_| le == "native") {
                series.set_histogram(at, NativeHistogram::parse(text).expect("the text is valid").into());
            }
            each(series)
        })
    }

    fn check_canceled(&self) -> Result<(), Error> {
        self.0.set(self.0.get().checked_sub(1).ok_or(Error::Interrupted)?);
        Ok(())
    }
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let text = String::from_utf8_lossy(input);
    for steps in [Steps::instant(60_000), Steps::range(0, 150_000, 30_000).expect("the range is valid")] {
        let query = Query::parse(&text, steps);
        if let Err(error) = query.and_then(|query| query.evaluate(&Fixture(Cell::new(20)), 1 << 20)) {
            assert!(!error.to_string().is_empty());
        }
    }
});
