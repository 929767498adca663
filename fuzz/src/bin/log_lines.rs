//! Fuzzes the decoder for log files, in all formats.

#![no_main]

use encoding_rs::{GBK, UTF_8, UTF_16LE};
use metaflow_intake_formats::host::{BODY_BYTES_MAX, Decoded, End, LineFormat, Lines};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let is_start: &dyn Fn(&[u8]) -> bool = &|line| !line.starts_with(b" ");
    for format in [LineFormat::Plain, LineFormat::Cri, LineFormat::Docker] {
        for is_start in [None, Some(is_start)] {
            // Reading in two steps gives the same records as reading at once.
            let lines = Lines { format, encoding: UTF_8, is_start, now_ns: 1 };
            let input = &input[..input.len().min(4_096)];
            let Decoded { records: all, consumed, .. } = lines.decode(input, End::Final);
            assert_eq!(consumed, input.len());
            assert!(all.iter().all(|record| record.body.len() <= BODY_BYTES_MAX && record.severity <= 24));
            let Decoded { records: mut stepwise, consumed, .. } =
                lines.decode(&input[..input.len() / 2], End::Growing);
            stepwise.extend(lines.decode(&input[consumed..], End::Final).records);
            assert_eq!(stepwise, all);
            for encoding in [GBK, UTF_16LE] {
                assert_eq!(Lines { encoding, ..lines }.decode(input, End::Final).consumed, input.len());
            }
        }
    }
});
