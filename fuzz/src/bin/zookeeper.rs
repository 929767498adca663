//! Fuzzes the ZooKeeper parser.

#![no_main]

use metaflow_schema::enums::L7Protocol;

libfuzzer_sys::fuzz_target!(|input: &[u8]| metaflow_fuzz::parse(L7Protocol::ZooKeeper, 2181, input));
