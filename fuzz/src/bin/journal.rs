//! Fuzzes the decoder for journal entries.

#![no_main]

use metaflow_intake_formats::host::{BODY_BYTES_MAX, Host, journal};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let host = Host { name: "web-1", boot_id: "b1", now_ns: 1, had_pid: &|_, _| true };
    if let Some((group, _)) = journal(input, host) {
        assert!(group.stream.get("service_name").is_some());
        assert!(group.logs.iter().all(|record| record.body.len() <= BODY_BYTES_MAX && record.severity <= 24));
    }
});
