//! Fuzzes batch decoding. An input is a table number, a row count and the uncompressed payload. The target
//! adds compression and the checksum, which mutations would otherwise never get past.

#![no_main]

use metaflow_schema::Table;
use metaflow_wire::{Batch, PROTOCOL_VERSION, decode_batch};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let [table, rows, plain @ ..] = input else { return };
    let Some(table) = Table::from_number((*table).into()) else { return };
    let payload = zstd::bulk::compress(plain, 1).expect("zstd can compress any input");
    let batch = Batch {
        protocol_version: PROTOCOL_VERSION,
        table: table.number,
        rows: (*rows).into(),
        uncompressed_bytes: plain.len() as u32,
        crc: crc32fast::hash(&payload),
        payload: payload.into(),
        ..Batch::default()
    };
    if let Ok(columns) = decode_batch(&batch, table) {
        assert!(columns.strings.iter().map(String::len).sum::<usize>() <= plain.len());
    }
});
