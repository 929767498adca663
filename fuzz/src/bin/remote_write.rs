//! Fuzzes the Prometheus remote write decoder.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| metaflow_fuzz::receivers::run("remote_write", input));
