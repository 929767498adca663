//! Fuzzes the parser of a JVM's performance counters.

#![no_main]

// This module is self-contained, whereas instrumenting the whole agent would take many minutes.
#[path = "../../../agent/src/host/usage/jvm/perf_data.rs"]
mod perf_data;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    if let Some((gauges, pauses)) = perf_data::parse(input) {
        let numbers = pauses.as_flattened().iter().chain(&gauges.used).chain(&gauges.committed);
        assert!(numbers.chain([&gauges.heap_limit]).all(|number| number.is_finite() && *number >= 0.0));
    }
});
