//! Results of 64-bit integers in ClickHouse's `Native` format, which it writes by copying its columns.
//!
//! A result is a sequence of blocks. Each has its numbers of columns and rows, and then each column's name,
//! type and values.

use metaflow_query::{Request, Selection};

use super::{Error, Querier, QueryBackend, request_at, rows::Body};

/// A result with `N` columns that is being received. Signed values are in two's complement.
#[derive(Debug)]
pub struct Numbers<const N: usize> {
    body: Body,
    /// The part of the body that has not been decoded.
    buffer: Vec<u8>,
}

/// Why the start of a buffer is not a block.
#[derive(Debug, PartialEq, Eq)]
enum Problem {
    Incomplete,
    Invalid,
}

impl<S: QueryBackend> Querier<S> {
    /// Like [`Self::select`], for a selection whose columns are all `UInt64` or `Int64`.
    pub async fn select_numbers<const N: usize>(
        &self,
        selection: Selection,
        now_seconds: u32,
    ) -> Result<Numbers<N>, Error> {
        let request = Request { is_multi_region: self.source.is_multi_region(), ..request_at(now_seconds) };
        let statement = self.plan(move |store| selection.compile_with(&request, store)).await?;
        self.record_freshness(statement.freshness);
        Ok(Numbers { body: self.submit_as(&statement.sql, &statement.limits, "Native")?, buffer: vec![] })
    }
}

impl<const N: usize> Numbers<N> {
    /// The next rows, or `None` after the last one. It must not be called again after that.
    pub async fn next(&mut self) -> Result<Option<Vec<[u64; N]>>, Error> {
        let unparsable = |reason| Error::Store(format!("failed to parse the result: {reason}"));
        loop {
            let mut rest = self.buffer.as_slice();
            match block(&mut rest) {
                Ok(rows) => {
                    self.buffer.drain(..self.buffer.len() - rest.len());
                    return Ok(Some(rows));
                }
                Err(Problem::Invalid) => return Err(unparsable("it has unexpected columns")),
                Err(Problem::Incomplete) => match self.body.next().await? {
                    Some(chunk) => self.buffer.extend_from_slice(&chunk),
                    None if self.buffer.is_empty() => return Ok(None),
                    None => return Err(unparsable("the last block is incomplete")),
                },
            }
        }
    }
}

fn block<const N: usize>(input: &mut &[u8]) -> Result<Vec<[u64; N]>, Problem> {
    let (column_count, row_count) = (length(input)?, length(input)?);
    if column_count != N {
        return Err(Problem::Invalid);
    }
    let mut columns: [&[[u8; 8]]; N] = [&[]; N];
    for column in &mut columns {
        let (_name, value_type) = (string(input)?, string(input)?);
        if !matches!(value_type, b"UInt64" | b"Int64") {
            return Err(Problem::Invalid);
        }
        *column = take(input, row_count.checked_mul(8).ok_or(Problem::Invalid)?)?.as_chunks().0;
    }
    Ok((0..row_count).map(|row| columns.map(|column| u64::from_le_bytes(column[row]))).collect())
}

fn string<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], Problem> {
    length(input).and_then(|bytes| take(input, bytes))
}

/// A LEB128 number. Four bytes are enough for anything within the limit on results.
fn length(input: &mut &[u8]) -> Result<usize, Problem> {
    let mut value = 0;
    for shift in [0, 7, 14, 21] {
        let byte = take(input, 1)?[0];
        value |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(Problem::Invalid)
}

fn take<'a>(input: &mut &'a [u8], bytes: usize) -> Result<&'a [u8], Problem> {
    input.split_off(..bytes).ok_or(Problem::Incomplete)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_blocks_of_the_expected_columns_are_decoded() {
        let values = |values: std::ops::Range<i64>| Vec::from_iter(values.flat_map(i64::to_le_bytes));
        let bytes = |last_type: &[u8]| {
            [b"\x02\x82\x01\x02c0\x06UInt64", &*values(0..130), b"\x02c1\x05", last_type, &values(-1..129)]
                .concat()
        };
        let valid = bytes(b"Int64");
        let rows = block::<2>(&mut &*valid).unwrap();
        assert_eq!((rows.len(), rows[0], rows[129]), (130, [0, u64::MAX], [129, 128]));
        assert!((0..valid.len()).all(|end| block::<2>(&mut &valid[..end]) == Err(Problem::Incomplete)));
        assert_eq!(block::<3>(&mut &*valid), Err(Problem::Invalid));
        assert_eq!(block::<2>(&mut &*bytes(b"Int32")), Err(Problem::Invalid));
        assert_eq!(block::<2>(&mut &[0xff; 9][..]), Err(Problem::Invalid));
    }
}
