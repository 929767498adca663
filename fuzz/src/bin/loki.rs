//! Fuzzes the Loki push decoder.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| metaflow_fuzz::receivers::run("loki", input));
