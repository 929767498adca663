//! Results in ClickHouse's `Native` format, which it writes by copying its columns.
//!
//! A result is a sequence of blocks. Each has its numbers of columns and rows, and then each column's name,
//! type and values. Those of a nullable column follow a byte per row that marks the nulls.

use metaflow_query::{
    Statement,
    language::{Block, Column, Read},
};

use super::{Error, Querier, QueryBackend, planning, rows::Body};

/// A result that is being received.
#[derive(Debug, Default)]
pub struct Blocks {
    /// `None` after the last chunk.
    body: Option<Body>,
    buffer: Vec<u8>,
    /// How much of `buffer` has been decoded.
    start: usize,
}

/// Like [`Querier::select`], for results that have only numbers and strings.
pub async fn read(
    querier: &Querier<impl QueryBackend>,
    read: Read,
    now_seconds: u32,
) -> Result<Blocks, Error> {
    match read {
        Read::Statement(statement) => open(querier, *statement).await,
        Read::Selection(selection) => {
            planning::run_selection(querier, *selection, now_seconds, |statement| open(querier, statement))
                .await
        }
    }
}

/// Returns once the statement has run.
async fn open(querier: &Querier<impl QueryBackend>, statement: Statement) -> Result<Blocks, Error> {
    let mut blocks = Blocks::new(querier.start_statement(&statement, "Native").await?);
    blocks.fill(1).await?;
    Ok(blocks)
}

impl Blocks {
    fn new(body: Body) -> Self {
        Self { body: Some(body), ..Self::default() }
    }

    /// The next rows, or `None` after the last one.
    pub async fn next(&mut self) -> Result<Option<Block>, Error> {
        if !self.fill(1).await? {
            return Ok(None);
        }
        let (mut block, columns, rows) = (vec![], self.length().await?, self.length().await?);
        for _ in 0..columns {
            let (_name, value_type) = (self.text().await?, self.text().await?);
            block.push(self.column(&value_type, rows).await?);
        }
        Ok(Some(block))
    }

    async fn column(&mut self, value_type: &str, rows: usize) -> Result<Column, Error> {
        let inner = value_type.strip_prefix("Nullable(").and_then(|rest| rest.strip_suffix(')'));
        let nulls = self.take(if inner.is_some() { rows } else { 0 }).await?.to_vec();
        let mut column = match inner.unwrap_or(value_type) {
            "UInt8" => Column::Integers(self.numbers(rows, |[byte]| byte.into()).await?),
            "UInt32" => Column::Integers(self.numbers(rows, |it| u32::from_le_bytes(it).into()).await?),
            "UInt64" | "Int64" => Column::Integers(self.numbers(rows, i64::from_le_bytes).await?),
            "Float64" => Column::Floats(self.numbers(rows, f64::from_le_bytes).await?),
            "String" => {
                let mut texts = vec![];
                for _ in 0..rows {
                    texts.push(self.text().await?);
                }
                Column::Texts(texts)
            }
            _ => return Err(unparsable(&format!("it has a column of type {value_type}"))),
        };
        for (row, _) in nulls.iter().enumerate().filter(|(_, is_null)| **is_null != 0) {
            match &mut column {
                Column::Integers(values) => values[row] = 0,
                Column::Floats(values) => values[row] = 0.0,
                Column::Texts(values) => values[row].clear(),
            }
        }
        Ok(column)
    }

    async fn numbers<const BYTES: usize, T>(
        &mut self,
        rows: usize,
        decode: impl Fn([u8; BYTES]) -> T,
    ) -> Result<Vec<T>, Error> {
        Ok(self.take(rows * BYTES).await?.as_chunks().0.iter().map(|bytes| decode(*bytes)).collect())
    }

    async fn text(&mut self) -> Result<String, Error> {
        let bytes = self.length().await?;
        Ok(String::from_utf8_lossy(self.take(bytes).await?).into_owned())
    }

    /// A LEB128 number. Four bytes are enough for anything within the limit on results.
    async fn length(&mut self) -> Result<usize, Error> {
        let mut value = 0;
        for at in 0..4 {
            let byte = self.take(1).await?[0];
            value |= usize::from(byte & 0x7f) << (7 * at);
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(unparsable("a length is too large"))
    }

    async fn take(&mut self, bytes: usize) -> Result<&[u8], Error> {
        if self.buffer.len() - self.start < bytes && !self.fill(bytes).await? {
            return Err(unparsable("the last block is incomplete"));
        }
        self.start += bytes;
        Ok(&self.buffer[self.start - bytes..self.start])
    }

    /// Waits for this many undecoded bytes. False if the result ends before.
    async fn fill(&mut self, bytes: usize) -> Result<bool, Error> {
        while self.buffer.len() - self.start < bytes {
            self.buffer.drain(..std::mem::take(&mut self.start));
            let Some(body) = &mut self.body else { return Ok(false) };
            match body.next().await? {
                Some(chunk) => self.buffer.extend_from_slice(&chunk),
                None => self.body = None,
            }
        }
        Ok(true)
    }
}

fn unparsable(reason: &str) -> Error {
    Error::Store(format!("failed to parse the result: {reason}"))
}

#[cfg(test)]
mod tests {
    use tokio::time::{Duration, Instant};

    use super::*;

    async fn decode(bytes: &[u8]) -> Result<Option<Block>, Error> {
        let ((sender, chunks), timeout) = (tokio::sync::mpsc::channel(1_000), Duration::from_secs(60));
        for chunk in bytes.chunks(3).map(|it| Some(it.to_vec().into())).chain([None]) {
            sender.try_send(Ok(chunk)).unwrap();
        }
        Blocks::new(Body { chunks, deadline: Instant::now() + timeout, timeout, killed: Default::default() })
            .next()
            .await
    }

    #[tokio::test]
    async fn only_whole_blocks_of_known_types_are_decoded() {
        let long = "x".repeat(130);
        let valid = [
            b"\x03\x02\x01a\x06String\x00\x82\x01",
            long.as_bytes(),
            b"\x01b\x05Int64",
            [-1, 7].map(i64::to_le_bytes).as_flattened(),
            b"\x01c\x11Nullable(Float64)\x01\x00",
            [f64::NAN, 0.5].map(f64::to_le_bytes).as_flattened(),
        ]
        .concat();
        let texts = Column::Texts(vec![String::new(), long]);
        let expected = vec![texts, Column::Integers(vec![-1, 7]), Column::Floats(vec![0.0, 0.5])];
        assert_eq!(decode(&valid).await.unwrap(), Some(expected));
        assert_eq!(decode(b"").await.unwrap(), None);
        let truncated = (1..valid.len()).map(|end| &valid[..end]);
        for invalid in truncated.chain([&b"\x01\x00\x01a\x04UUID"[..], &[0xff; 9]]) {
            assert!(decode(invalid).await.is_err(), "{invalid:?}");
        }
    }
}
