//! Fuzzes the syslog decoder and its framing.

#![no_main]

use metaflow_intake_formats::host::{Host, SYSLOG_BYTES_MAX, syslog, syslog_frame};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let host = Host { name: "web-1", boot_id: "b1", now_ns: 1, had_pid: &|_, _| true };
    let decode = |message| syslog(message, [127, 0, 0, 1].into(), host);
    assert!(decode(input).stream.get("service_name").is_some());
    let mut rest = input;
    while let Ok(Some((message, length))) = syslog_frame(rest) {
        assert!(length > 0 && message.len() <= SYSLOG_BYTES_MAX);
        assert!(decode(message).logs.iter().all(|record| record.severity <= 24));
        rest = &rest[length..];
    }
});
