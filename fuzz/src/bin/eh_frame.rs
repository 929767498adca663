//! Fuzzes the evaluation of a function's unwinding rules. The first byte is the length of the common entry.

#![no_main]

// This module is self-contained, whereas instrumenting the whole agent would take many minutes.
#[path = "../../../agent/src/profiling/unwind/cfi.rs"]
mod cfi;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((length, rest)) = input.split_first() else { return };
    let Some((common, entry)) = rest.split_at_checked((*length).into()) else { return };
    for address in [0x1000, 0x1004, 0x10ff] {
        cfi::rule(common, entry, 0x2000, address);
    }
});
