//! Fuzzes the readers of a Python process's memory. The input is that memory: `_PyRuntime` at address 0, and
//! a code object at 256. The modules are included by path, because the agent is too large to instrument.

#![no_main]
#![expect(dead_code, reason = "only the agent uses the offsets of threads and frames")]

#[path = "../../../agent/src/profiling/python/code.rs"]
mod code;
#[path = "../../../agent/src/profiling/python/layout.rs"]
mod layout;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let memory = |address: u64, buffer: &mut [u8]| {
        buffer.copy_from_slice(input.get(address as usize..)?.get(..buffer.len())?);
        Some(())
    };
    for layout in (10..=15).filter_map(|minor| layout::Layout::of(minor, input)) {
        let name = code::function_name(&memory, &layout, 256, |_| true);
        assert!(name.is_none_or(|name| name.chars().count() < 600));
    }
});
