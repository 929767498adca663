//! Encodes columns as a compressed, checksummed batch, and decodes untrusted batches.
//!
//! Decoding checks every size before allocating. Column lengths and list indexes are validated later, when
//! the labeler turns the columns into rows.

use std::cell::RefCell;

use zstd::bulk::{Compressor, Decompressor};

use crate::{
    BATCH_BYTES_MAX, BATCH_ROWS_MAX, Batch, COLUMNS_BYTES_MAX, PROTOCOL_VERSION, PROTOCOL_VERSION_OLDEST,
    columns::{Columns, Field},
    is_supported_version,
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
    #[error("field {field} has more values than the batch's {rows} rows")]
    Cells { field: Field, rows: u32 },
    #[error("the batch's table has no message {0}")]
    Message(u32),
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
pub fn encode_batch(agent_id: u32, seq: u64, table: u32, rows: u32, columns: &Columns) -> Batch {
    let plain = columns.encode();
    let payload = compress(&plain);
    Batch {
        protocol_version: PROTOCOL_VERSION,
        agent_id,
        seq,
        table,
        rows,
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

/// Decodes an untrusted batch. `message` and `fields` come from its table.
pub fn decode_batch(batch: &Batch, message: Field, fields: &[Field]) -> Result<Columns, MalformedBatch> {
    if !is_supported_version(batch.protocol_version) {
        return Err(MalformedBatch::Version(batch.protocol_version));
    }
    if batch.payload.len() > BATCH_BYTES_MAX {
        return Err(MalformedBatch::PayloadSize(batch.payload.len()));
    }
    if batch.rows > BATCH_ROWS_MAX {
        return Err(MalformedBatch::Rows(batch.rows));
    }
    if batch.uncompressed_bytes as usize > COLUMNS_BYTES_MAX {
        return Err(MalformedBatch::UncompressedSize(batch.uncompressed_bytes));
    }
    let actual = crc32fast::hash(&batch.payload);
    if actual != batch.crc {
        return Err(MalformedBatch::Checksum { expected: batch.crc, actual });
    }
    let plain = decompress(&batch.payload, batch.uncompressed_bytes as usize)
        .filter(|plain| plain.len() == batch.uncompressed_bytes as usize)
        .ok_or(MalformedBatch::Compression(batch.uncompressed_bytes))?;
    Columns::decode(&plain, batch.rows, message, fields)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{from_zigzag, zigzag};

    /// A table's message and fields: a plain column, one in a nested message, and a signed one.
    const MESSAGE: Field = 4;
    const FIELDS: &[Field] = &[13, 1 << 8 | 3, 27];

    fn columns() -> Columns {
        Columns {
            strings: vec![String::new(), "GET".into()],
            addresses: vec![vec![10, 0, 0, 1]],
            message: MESSAGE,
            cells: vec![
                (13, vec![1, 0]),
                (27, vec![zigzag(-1), zigzag(i32::MIN)]),
                (1 << 8 | 3, vec![80, u64::MAX]),
            ],
        }
    }

    fn sample_batch() -> Batch {
        encode_batch(7, seq(3, 9), 2, 2, &columns())
    }

    #[test]
    fn batch_round_trips() {
        let batch = sample_batch();
        assert_eq!(decode_batch(&batch, MESSAGE, FIELDS).unwrap(), columns());
        assert_eq!(batch.seq, (3 << 32) + 9);
        let signed = [zigzag(-1), zigzag(i32::MIN), zigzag(i32::MAX), u64::MAX].map(from_zigzag);
        assert_eq!(signed, [Some(-1), Some(i32::MIN), Some(i32::MAX), None]);
    }

    #[test]
    fn unknown_columns_are_skipped() {
        let opened = decode_batch(&sample_batch(), MESSAGE, &[13]).unwrap();
        assert_eq!(opened.cells, [(13, vec![1, 0])]);
    }

    #[test]
    fn only_supported_versions_are_read() {
        let batch = Batch { protocol_version: PROTOCOL_VERSION_OLDEST, ..sample_batch() };
        assert_eq!(decode_batch(&batch, MESSAGE, FIELDS).unwrap(), columns());
        for version in [0, PROTOCOL_VERSION + 1] {
            let refused =
                decode_batch(&Batch { protocol_version: version, ..sample_batch() }, MESSAGE, FIELDS);
            assert!(refused.unwrap_err().to_string().contains("update nodes before agents"));
        }
    }

    #[test]
    fn each_corruption_has_a_specific_error() {
        let change = |edit: fn(&mut Batch)| {
            let mut batch = sample_batch();
            edit(&mut batch);
            decode_batch(&batch, MESSAGE, FIELDS).unwrap_err().to_string()
        };
        assert!(change(|batch| batch.protocol_version = 9).contains("version 9"));
        assert!(change(|batch| batch.rows = u32::MAX).contains("rows"));
        assert!(change(|batch| batch.rows = 1).contains("field 13 has more values"));
        assert!(change(|batch| batch.uncompressed_bytes = u32::MAX).contains("uncompressed"));
        assert!(change(|batch| batch.uncompressed_bytes += 1).contains("zstd"));
        assert!(change(|batch| batch.crc ^= 1).contains("checksum"));
        assert!(change(|batch| batch.payload = vec![0; BATCH_BYTES_MAX + 1].into()).contains("limit"));
        assert!(decode_batch(&sample_batch(), 5, FIELDS).unwrap_err().to_string().contains("no message 4"));
    }

    #[test]
    fn excess_strings_are_rejected() {
        let columns = Columns { strings: vec![String::new(); 2_000], ..columns() };
        let refused = decode_batch(&encode_batch(7, 1, 2, 2, &columns), MESSAGE, FIELDS).unwrap_err();
        assert_eq!(refused, MalformedBatch::Entries { what: "strings", rows: 2 });
    }
}
