//! Encodes columns as a compressed, checksummed batch, and decodes untrusted batches.
//!
//! Decoding checks every size before allocating. Column lengths and list indexes are validated later, when
//! the labeler turns the columns into rows.

use std::cell::RefCell;

use metaflow_schema::{Table, column::Encoding};
use zstd::bulk::{Compressor, Decompressor};

use crate::{
    BATCH_BYTES_MAX, BATCH_ELEMENTS_MAX, BATCH_ROWS_MAX, Batch, COLUMNS_BYTES_MAX, PROTOCOL_VERSION,
    PROTOCOL_VERSION_OLDEST, columns::Columns, is_supported_version,
};

/// On our column data, zstd level 1 is within 8% of level 3's size at half the CPU time.
const COMPRESSION_LEVEL: i32 = 1;

// Reuse the contexts, because creating one queries the CPU's features. That is slow on virtual machines,
// where it took half the CPU time of a lightly loaded agent.
thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> =
        RefCell::new(Compressor::new(COMPRESSION_LEVEL).expect("the zstd level is valid"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Why a batch cannot be decoded. Retrying does not help.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum MalformedBatch {
    #[error(
        "protocol version {0} is not supported, this release supports {PROTOCOL_VERSION_OLDEST} to \
         {PROTOCOL_VERSION}: update nodes before agents, one release at a time"
    )]
    Version(u32),
    #[error("payload of {0} bytes exceeds the limit of {BATCH_BYTES_MAX}")]
    PayloadSize(usize),
    #[error("{0} rows exceed the limit of {BATCH_ROWS_MAX}")]
    Rows(u32),
    #[error("{0} array and map elements exceed the limit of {BATCH_ELEMENTS_MAX}")]
    Elements(u32),
    #[error("uncompressed size of {0} bytes exceeds the limit of {COLUMNS_BYTES_MAX}")]
    UncompressedSize(u32),
    #[error("payload checksum is {actual:#010x}, expected {expected:#010x}")]
    Checksum { expected: u32, actual: u32 },
    #[error("payload is not valid zstd data that decompresses to {0} bytes")]
    Compression(u32),
    #[error("failed to decode columns: {0}")]
    Encoding(String),
    #[error("the batch lists more {what} than {rows} rows can reference")]
    Entries { what: &'static str, rows: u32 },
    #[error("column {column} has more values than the batch's {rows} rows")]
    Cells { column: &'static str, rows: u32 },
    #[error("at column {column}, the batch has more than the {elements} elements that its header declares")]
    UndeclaredElements { column: &'static str, elements: u32 },
    #[error("column {column} has encoding {found}, but must be encoded as {expected:?}")]
    ColumnEncoding { column: &'static str, found: u64, expected: Encoding },
    #[error("column {0} occurs twice")]
    RepeatedColumn(&'static str),
}

impl MalformedBatch {
    pub(crate) fn encoding(error: impl ToString) -> Self {
        Self::Encoding(error.to_string())
    }
}

/// A batch sequence number: the spool generation in the high half and a counter in the low half.
pub fn seq(generation: u32, counter: u32) -> u64 {
    u64::from(generation) << 32 | u64::from(counter)
}

/// Encodes columns as a batch for the wire and the spool.
///
/// # Panics
///
/// If a column does not belong to the table.
pub fn encode_batch(agent_id: u32, seq: u64, table: &Table, rows: u32, columns: &Columns) -> Batch {
    let plain = columns.encode(table);
    let elements: usize = columns.elements.iter().map(|(_, elements)| elements.len()).sum();
    let payload = compress(&plain);
    Batch {
        protocol_version: PROTOCOL_VERSION,
        agent_id,
        seq,
        table: table.number,
        rows,
        elements: u32::try_from(elements).unwrap_or(u32::MAX),
        uncompressed_bytes: u32::try_from(plain.len()).unwrap_or(u32::MAX),
        crc: crc32fast::hash(&payload),
        payload: payload.into(),
        resent: false,
    }
}

fn compress(plain: &[u8]) -> Vec<u8> {
    COMPRESSOR.with_borrow_mut(|compressor| compressor.compress(plain)).expect("zstd can compress any input")
}

fn decompress(payload: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    DECOMPRESSOR.with_borrow_mut(|decompressor| decompressor.decompress(payload, bytes_max)).ok()
}

/// Validates what can be checked without reading the payload.
pub fn check_header(batch: &Batch) -> Result<(), MalformedBatch> {
    if !is_supported_version(batch.protocol_version) {
        return Err(MalformedBatch::Version(batch.protocol_version));
    }
    if batch.payload.len() > BATCH_BYTES_MAX {
        return Err(MalformedBatch::PayloadSize(batch.payload.len()));
    }
    if batch.rows > BATCH_ROWS_MAX {
        return Err(MalformedBatch::Rows(batch.rows));
    }
    if batch.elements > BATCH_ELEMENTS_MAX {
        return Err(MalformedBatch::Elements(batch.elements));
    }
    if batch.uncompressed_bytes as usize > COLUMNS_BYTES_MAX {
        return Err(MalformedBatch::UncompressedSize(batch.uncompressed_bytes));
    }
    Ok(())
}

/// Decodes an untrusted batch of this table.
pub fn decode_batch(batch: &Batch, table: &Table) -> Result<Columns, MalformedBatch> {
    check_header(batch)?;
    let actual = crc32fast::hash(&batch.payload);
    if actual != batch.crc {
        return Err(MalformedBatch::Checksum { expected: batch.crc, actual });
    }
    let plain = decompress(&batch.payload, batch.uncompressed_bytes as usize)
        .filter(|plain| plain.len() == batch.uncompressed_bytes as usize)
        .ok_or(MalformedBatch::Compression(batch.uncompressed_bytes))?;
    Columns::decode(&plain, batch, table)
}

#[cfg(test)]
mod tests {
    use metaflow_schema::{columns, tables::DEVICE};

    use super::*;
    use crate::{from_zigzag, zigzag};

    const TABLE: Table = Table {
        parts: &[(
            columns! {
                /// a string
                13 => name: Text Plain;
                /// a signed number
                27 => code: I64 Plain;
                /// a float
                300 => value: F64 Plain;
                /// an array
                4 => bounds: F64Array Plain;
                /// a map
                5 => labels: Map Plain;
            },
            0,
        )],
        ..DEVICE
    };

    /// `TABLE` as another release might declare it.
    const OTHER: Table = Table {
        parts: &[(
            columns! {
                /// the same
                13 => name: LowCardinality Plain;
            },
            0,
        )],
        ..DEVICE
    };

    fn columns() -> Columns {
        Columns {
            strings: vec![String::new(), "GET".into()],
            addresses: vec![vec![10, 0, 0, 1]],
            cells: TABLE.cells([
                ("name", vec![1, 0]),
                ("code", vec![zigzag(-1), zigzag(i64::MIN)]),
                ("value", vec![1.5_f64.to_bits(), u64::MAX]),
                ("bounds", vec![0, 1]),
                ("labels", vec![1, 0]),
            ]),
            elements: TABLE.cells([("bounds", vec![0.5_f64.to_bits()]), ("labels", vec![1, 0])]),
        }
    }

    fn sample_batch() -> Batch {
        encode_batch(7, seq(3, 9), &TABLE, 2, &columns())
    }

    #[test]
    fn batch_round_trips() {
        let batch = sample_batch();
        assert_eq!(decode_batch(&batch, &TABLE).unwrap(), columns());
        assert_eq!((batch.seq, batch.elements), ((3 << 32) + 9, 3));
        let signed = [0, -1, i64::MIN, i64::MAX];
        assert_eq!(signed.map(zigzag).map(from_zigzag), signed);
    }

    #[test]
    fn unknown_columns_are_skipped() {
        let decoded = decode_batch(&sample_batch(), &OTHER).unwrap();
        assert_eq!((decoded.cells, decoded.elements), (vec![(13, vec![1, 0])], vec![]));
    }

    #[test]
    fn invalid_columns_are_rejected_by_name() {
        let error = |table: &Table, cells, elements| {
            let batch = encode_batch(7, 1, table, 1, &Columns { cells, elements, ..Columns::default() });
            decode_batch(&batch, &TABLE).unwrap_err().to_string()
        };
        let one = |field| (field, vec![1]);
        assert_eq!(
            error(&DEVICE, vec![one(5)], vec![]),
            "column labels has encoding 1, but must be encoded as Map"
        );
        assert_eq!(error(&TABLE, vec![one(13), one(13)], vec![]), "column name occurs twice");
        assert!(error(&TABLE, vec![one(27)], vec![one(27)]).contains("column code"));
    }

    #[test]
    fn only_supported_versions_are_read() {
        let batch = Batch { protocol_version: PROTOCOL_VERSION_OLDEST, ..sample_batch() };
        assert_eq!(decode_batch(&batch, &TABLE).unwrap(), columns());
        for version in [0, PROTOCOL_VERSION + 1] {
            let refused = decode_batch(&Batch { protocol_version: version, ..sample_batch() }, &TABLE);
            assert!(refused.unwrap_err().to_string().contains("update nodes before agents"));
        }
    }

    #[test]
    fn each_corruption_has_a_specific_error() {
        let change = |edit: fn(&mut Batch)| {
            let mut batch = sample_batch();
            edit(&mut batch);
            decode_batch(&batch, &TABLE).unwrap_err().to_string()
        };
        assert!(change(|batch| batch.protocol_version = 9).contains("version 9"));
        assert!(change(|batch| batch.rows = u32::MAX).contains("rows"));
        assert!(change(|batch| batch.rows = 1).contains("column name has more values"));
        assert!(change(|batch| batch.elements = u32::MAX).contains("elements exceed the limit"));
        assert!(
            change(|batch| batch.elements = 2).contains("labels, the batch has more than the 2 elements")
        );
        assert!(change(|batch| batch.uncompressed_bytes = u32::MAX).contains("uncompressed"));
        assert!(change(|batch| batch.uncompressed_bytes += 1).contains("zstd"));
        assert!(change(|batch| batch.crc ^= 1).contains("checksum"));
        assert!(change(|batch| batch.payload = vec![0; BATCH_BYTES_MAX + 1].into()).contains("limit"));
    }

    #[test]
    fn excess_strings_are_rejected() {
        let columns = Columns { strings: vec![String::new(); 2_000], ..columns() };
        let refused = decode_batch(&encode_batch(7, 1, &TABLE, 2, &columns), &TABLE).unwrap_err();
        assert_eq!(refused, MalformedBatch::Entries { what: "strings", rows: 2 });
    }
}
