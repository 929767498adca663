//! Checks that decoding an untrusted batch and building its rows never uses more memory than the batch was
//! admitted with, whatever it contains.
//!
//! This is a separate test binary because the counting allocator is global.

use std::sync::{Mutex, MutexGuard, PoisonError};

use metaflow_actors::ingester;
use metaflow_actors::labeler::{Error, Input, Snapshot};
use metaflow_actors::metadata::ids::IdResolver;
use metaflow_actors::runtime::rows::BatchId;
use metaflow_schema::{
    Table,
    column::{BatchField, Encoding},
    enums::Kind,
    tables::{APPLICATION_MAP_1M, L4_FLOW_LOG, L7_FLOW_LOG, NETWORK_MAP_1S},
};
use metaflow_wire::{
    BATCH_ROWS_MAX, Batch, COLUMNS_BYTES_MAX, Columns, MalformedBatch, PROTOCOL_VERSION, decode_batch,
    encode_batch,
};
use peak_alloc::PeakAlloc;
use proptest::prelude::*;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Serializes the tests, so that one does not count another's allocations.
fn lock_allocator() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Decodes a batch. Returns the result and the peak memory used.
fn measure_decode(batch: &Batch) -> (Result<(), MalformedBatch>, usize) {
    let before = MEMORY.current_usage();
    MEMORY.reset_peak_usage();
    let table = Table::from_number(batch.table).expect("a table of the catalogue");
    let result = decode_batch(batch, table);
    let peak = MEMORY.peak_usage().saturating_sub(before);
    (result.map(drop), peak)
}

fn varint(mut value: usize, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Encodes a length-delimited protobuf field.
fn field(number: usize, content: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(content.len() + 8);
    varint(number << 3 | 2, &mut out);
    varint(content.len(), &mut out);
    out.extend_from_slice(content);
    out
}

/// Encodes a column from its packed cells and elements.
fn column(declared: BatchField, cells: &[u8], elements: &[u8]) -> Vec<u8> {
    let mut header = Vec::new();
    for number in [1 << 3, declared.field.into(), 2 << 3, declared.encoding as usize] {
        varint(number, &mut header);
    }
    field(3, &[header, field(3, cells), field(4, elements)].concat())
}

fn batch(table: &Table, rows: u32, message: &[u8]) -> Batch {
    let payload = zstd::bulk::compress(message, 1).expect("zstd compresses any bytes");
    Batch {
        protocol_version: PROTOCOL_VERSION,
        table: table.number,
        rows,
        uncompressed_bytes: message.len().try_into().expect("cut to what is allowed"),
        crc: crc32fast::hash(&payload),
        payload: payload.into(),
        ..Batch::default()
    }
}

const TABLES: [&Table; 4] = [&L4_FLOW_LOG, &L7_FLOW_LOG, &NETWORK_MAP_1S, &APPLICATION_MAP_1M];

/// A message fragment that is larger in memory than on the wire.
#[derive(Debug, Clone)]
enum Bomb {
    Strings {
        count: usize,
        bytes: usize,
    },
    Addresses {
        count: usize,
        bytes: usize,
    },
    /// One-byte integers in the column in this slot, as both its cells and, for a map, its elements.
    Column {
        slot: usize,
        cells: usize,
    },
    Noise(Vec<u8>),
}

impl Bomb {
    fn write(&self, table: &Table, out: &mut Vec<u8>) {
        match self {
            Self::Strings { count, bytes } => out.extend(field(1, &vec![b'x'; *bytes]).repeat(*count)),
            Self::Addresses { count, bytes } => out.extend(field(2, &vec![7; *bytes]).repeat(*count)),
            Self::Column { slot, cells } => {
                if let Some(declared) = table.batch_field(slot % table.slots()) {
                    let elements = if declared.encoding == Encoding::Map { *cells } else { 0 };
                    out.extend(column(declared, &vec![1; *cells], &vec![1; elements]));
                }
            }
            Self::Noise(bytes) => out.extend(bytes),
        }
    }
}

fn bombs() -> impl Strategy<Value = Vec<Bomb>> {
    let count = prop_oneof![0..20_usize, 900..3_000_usize, Just(400_000_usize)];
    let bomb = prop_oneof![
        (count.clone(), 0..9_usize).prop_map(|(count, bytes)| Bomb::Strings { count, bytes }),
        (count.clone(), 0..17_usize).prop_map(|(count, bytes)| Bomb::Addresses { count, bytes }),
        (0..100_usize, count).prop_map(|(slot, cells)| Bomb::Column { slot, cells }),
        proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bomb::Noise),
    ];
    proptest::collection::vec(bomb, 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn opening_takes_no_more_memory_than_the_batch_was_admitted_with(
        bombs in bombs(),
        table in 0..TABLES.len(),
        rows in prop_oneof![Just(0_u32), Just(1), 2..5_000_u32, Just(BATCH_ROWS_MAX)],
    ) {
        let _alone = lock_allocator();
        let table = TABLES[table];
        let mut message = Vec::new();
        for bomb in &bombs {
            bomb.write(table, &mut message);
        }
        message.truncate(COLUMNS_BYTES_MAX);
        let batch = batch(table, rows, &message);
        let (result, peak) = measure_decode(&batch);
        // The decompressor's own memory is not charged to the batch.
        let admitted = ingester::cost(&batch) + DECOMPRESSOR_BYTES;
        prop_assert!(peak <= admitted, "{peak} bytes, {admitted} are admitted: {result:?}");
    }
}

/// Allowance for zstd's state and an error message.
const DECOMPRESSOR_BYTES: usize = 256 << 10;

#[test]
fn millions_of_empty_strings_are_rejected_before_allocation() {
    let _alone = lock_allocator();
    let message = field(1, b"").repeat(COLUMNS_BYTES_MAX / 2);
    for rows in [1, BATCH_ROWS_MAX] {
        let (result, peak) = measure_decode(&batch(&L7_FLOW_LOG, rows, &message));
        let error = result.unwrap_err().to_string();
        assert!(error.contains(&format!("more strings than {rows} rows")), "{error}");
        assert!(peak < COLUMNS_BYTES_MAX + DECOMPRESSOR_BYTES, "{peak} bytes");
    }
}

#[test]
fn a_column_is_no_longer_than_the_batch() {
    let _alone = lock_allocator();
    for (rows, expected) in [(3, None), (2, Some("column server_ip has more values than the batch's 2 rows"))]
    {
        for table in TABLES {
            let message = column(table.find_batch_field("server_ip").unwrap().1, &[1; 3], &[]);
            let result = measure_decode(&batch(table, rows, &message)).0;
            assert_eq!(result.err().map(|error| error.to_string()).as_deref(), expected, "{}", table.name);
        }
    }
}

#[test]
fn batch_with_all_distinct_strings_and_addresses_is_decoded() {
    let _alone = lock_allocator();
    let rows = 2_000;
    let texts = |column: u32| (0..rows).map(|row| u64::from(1 + column * rows + row)).collect();
    let columns = Columns {
        strings: std::iter::once(String::new()).chain((0..15 * rows).map(|n| n.to_string())).collect(),
        addresses: (0..2 * rows).map(|n| n.to_be_bytes().to_vec()).collect(),
        elements: vec![],
        cells: L7_FLOW_LOG.cells([
            ("version_id", texts(0)),
            ("request_type_id", texts(1)),
            ("http_proxy_client", texts(14)),
        ]),
    };
    let batch = encode_batch(1, 1, &L7_FLOW_LOG, rows, &columns);
    let (result, peak) = measure_decode(&batch);
    result.unwrap();
    assert!(peak <= ingester::cost(&batch) + DECOMPRESSOR_BYTES, "{peak} of {}", ingester::cost(&batch));
}

/// Assigns the same ID to every tag value.
struct OneId;

impl IdResolver for OneId {
    type Error = std::convert::Infallible;

    fn ids(&self, wanted: &[(Kind, &str)]) -> Result<Vec<u32>, Self::Error> {
        Ok(wanted.iter().map(|(_, name)| u32::from(!name.is_empty())).collect())
    }

    fn may_exist(&self, _: Kind, _: u32) -> bool {
        true
    }
}

/// Labels a batch and encodes it for ClickHouse. Returns the result and the peak memory used.
fn measure_encode(batch: &Batch) -> (Result<usize, String>, usize) {
    let before = MEMORY.current_usage();
    MEMORY.reset_peak_usage();
    let input = Input { snapshot: &Snapshot::default(), names: &OneId, id: BatchId { agent_id: 1, seq: 1 } };
    let result = match input.label(batch) {
        Ok(rows) => Ok(rows.encode_native().len()),
        Err(Error::Malformed(malformed)) => Err(malformed.to_string()),
    };
    (result, MEMORY.peak_usage().saturating_sub(before))
}

/// A batch of requests that share one string across several columns.
fn batch_with_shared_string(rows: u32, text_bytes: usize, columns: usize) -> Batch {
    let texts = |column: usize| if column < columns { vec![1; rows as usize] } else { vec![] };
    let message = Columns {
        strings: vec![String::new(), "x".repeat(text_bytes)],
        cells: L7_FLOW_LOG.cells([
            ("request_resource", texts(0)),
            ("response_result", texts(1)),
            ("trace_id", texts(2)),
            ("referer", texts(3)),
            ("http_proxy_client", texts(4)),
            ("endpoint_id", texts(5)),
        ]),
        ..Columns::default()
    };
    encode_batch(1, 1, &L7_FLOW_LOG, rows, &message)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn rows_take_no_more_memory_than_their_batch_was_admitted_with(
        rows in prop_oneof![1..20_u32, 1_000..9_000_u32],
        text_bytes in prop_oneof![0..20_usize, 200..800_usize, 10_000..200_000_usize],
        columns in 0..7_usize,
    ) {
        let _alone = lock_allocator();
        let batch = batch_with_shared_string(rows, text_bytes, columns);
        let (result, peak) = measure_encode(&batch);
        let admitted = ingester::cost(&batch) + DECOMPRESSOR_BYTES;
        prop_assert!(peak <= admitted, "{peak} bytes, {admitted} are admitted: {result:?}");
    }
}

#[test]
fn shared_strings_cannot_bypass_the_limit() {
    let _alone = lock_allocator();
    // Typical agent output: a 400-byte statement in each of 8,192 rows.
    measure_encode(&batch_with_shared_string(8_192, 400, 1)).0.unwrap();
    // Half a kilobyte on the wire, but 16 MB when encoded for ClickHouse.
    let batch = batch_with_shared_string(1_000, 16 << 10, 1);
    assert!(batch.payload.len() < 512, "{}", batch.payload.len());
    let (result, peak) = measure_encode(&batch);
    let error = result.unwrap_err();
    assert!(error.contains("request_resource") && error.contains("the limit of "), "{error}");
    assert!(peak < 4 << 20, "{peak} bytes");
}

#[test]
fn maps_take_no_more_memory_than_their_batch_was_admitted_with() {
    let _alone = lock_allocator();
    let map = |string: u64, entries: usize| {
        let columns = Columns {
            strings: vec![String::new(), "x".repeat(1_000)],
            cells: L7_FLOW_LOG.cells([("attributes", vec![entries as u64])]),
            elements: L7_FLOW_LOG.cells([("attributes", vec![string; 2 * entries])]),
            ..Columns::default()
        };
        encode_batch(1, 1, &L7_FLOW_LOG, 1, &columns)
    };
    let understated = Batch { elements: 2, ..map(0, 500_000) };
    for (batch, error) in [(map(0, 500_000), ""), (understated, "header declares"), (map(1, 50_000), "limit")]
    {
        let (result, peak) = measure_encode(&batch);
        assert!(peak <= ingester::cost(&batch) + DECOMPRESSOR_BYTES, "{peak} bytes: {result:?}");
        assert!(result.is_ok() == error.is_empty(), "{result:?}");
        assert!(result.err().unwrap_or_default().contains(error), "{error}");
    }
}
