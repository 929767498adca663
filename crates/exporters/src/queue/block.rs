//! A batch in a segment: a byte for its signal, and its rows in ClickHouse's Native format.
//!
//! That format names each column, so a release that has added some reads the queue of the one before it.

use metaflow_actors::writer::sinks::Signal;
use metaflow_schema::{
    ColumnData, Rows, Table, Type,
    column::Offsets,
    tables::{L7_FLOW_LOG, LOGS, SAMPLES, SPANS},
    texts::StringColumn,
};

/// A signal's index here is stored.
static SIGNALS: [(Signal, &Table); 4] = [
    (Signal::Metrics, &SAMPLES),
    (Signal::Logs, &LOGS),
    (Signal::Spans, &SPANS),
    (Signal::Requests, &L7_FLOW_LOG),
];

/// The bytes that remain to be read.
struct Reader<'a>(&'a [u8]);

pub(super) fn encode(signal: Signal, rows: &Rows) -> Vec<u8> {
    let index = SIGNALS.iter().position(|(known, _)| *known == signal).expect("every signal is listed");
    let mut block = rows.encode_native();
    block.insert(0, index as u8);
    block
}

pub(super) fn decode_all(bytes: &[u8]) -> Option<Vec<(Signal, Rows)>> {
    let (mut reader, mut batches) = (Reader(bytes), Vec::new());
    while let Some(index) = reader.0.split_off_first() {
        let &(signal, table) = SIGNALS.get(usize::from(*index))?;
        batches.push((signal, reader.rows(table)?));
    }
    Some(batches)
}

impl<'a> Reader<'a> {
    fn rows(&mut self, table: &'static Table) -> Option<Rows> {
        let (count, rows) = (self.length()?, self.length()?);
        let mut columns = vec![None; table.columns().len()];
        for _ in 0..count {
            let (name, kind) = (self.text()?, self.text()?);
            let at = table.columns().iter().position(|column| column.name == name)?;
            let cells = Some(table.columns()[at].cells).filter(|it| it.inserted_as().clickhouse() == kind)?;
            columns[at] = Some(self.column(cells, rows)?);
        }
        let columns = columns.into_iter().zip(table.columns());
        let complete =
            columns.map(|(data, column)| data.unwrap_or_else(|| ColumnData::defaults(column.cells, rows)));
        Rows::new(table, complete.collect()).ok()
    }

    fn column(&mut self, cells: Type, rows: usize) -> Option<ColumnData> {
        Some(match cells {
            Type::U8 => ColumnData::U8(self.fixed(rows, u8::from_le_bytes)?),
            Type::U16 => ColumnData::U16(self.fixed(rows, u16::from_le_bytes)?),
            Type::U32 | Type::Seconds => ColumnData::U32(self.fixed(rows, u32::from_le_bytes)?),
            Type::U64 => ColumnData::U64(self.fixed(rows, u64::from_le_bytes)?),
            Type::I32 => ColumnData::I32(self.fixed(rows, i32::from_le_bytes)?),
            Type::I64 | Type::Millis | Type::Micros | Type::Nanos => {
                ColumnData::I64(self.fixed(rows, i64::from_le_bytes)?)
            }
            Type::F64 => ColumnData::F64(self.fixed(rows, f64::from_le_bytes)?),
            Type::Ip => ColumnData::Ip(self.fixed(rows, |octets: [u8; 16]| octets)?),
            Type::Text | Type::LowCardinality => ColumnData::Text(self.texts(rows)?),
            Type::U64Array => self.array(Type::U64, rows)?,
            Type::I64Array => self.array(Type::I64, rows)?,
            Type::F64Array => self.array(Type::F64, rows)?,
            Type::TextArray => self.array(Type::Text, rows)?,
            Type::Map | Type::LowCardinalityMap => {
                let offsets = self.offsets(rows)?;
                let parts = [self.texts(offsets.entries())?, self.texts(offsets.entries())?];
                ColumnData::Map(offsets, Box::new(parts))
            }
        })
    }

    fn array(&mut self, element: Type, rows: usize) -> Option<ColumnData> {
        let offsets = self.offsets(rows)?;
        let elements = self.column(element, offsets.entries())?;
        Some(ColumnData::Array(offsets, Box::new(elements)))
    }

    fn offsets(&mut self, rows: usize) -> Option<Offsets> {
        let ends = Some(self.fixed(rows, u64::from_le_bytes)?).filter(|ends| ends.is_sorted())?;
        Some(Offsets::from_lengths(
            ends.iter().zip([&0].into_iter().chain(&ends)).map(|(end, start)| end - start),
        ))
    }

    fn fixed<const BYTES: usize, T>(
        &mut self,
        rows: usize,
        read: impl Fn([u8; BYTES]) -> T,
    ) -> Option<Vec<T>> {
        let bytes = self.0.split_off(..rows.checked_mul(BYTES)?)?;
        Some(bytes.as_chunks::<BYTES>().0.iter().copied().map(read).collect())
    }

    fn texts(&mut self, rows: usize) -> Option<StringColumn> {
        let mut texts = StringColumn::default();
        for _ in 0..rows {
            texts.push_str(self.text()?);
        }
        Some(texts)
    }

    fn text(&mut self) -> Option<&'a str> {
        let length = self.length()?;
        str::from_utf8(self.0.split_off(..length)?).ok()
    }

    fn length(&mut self) -> Option<usize> {
        prost::encoding::decode_varint(&mut self.0).ok()?.try_into().ok()
    }
}

#[cfg(test)]
mod tests {
    use metaflow_schema::texts::write_text;

    use super::*;

    /// Two rows with different values.
    fn filled(cells: Type) -> ColumnData {
        let texts = || {
            let mut texts = StringColumn::default();
            ["é", &"x".repeat(300)].into_iter().for_each(|text| texts.push_str(text));
            texts
        };
        let array = |element| ColumnData::Array(Offsets::from_lengths([0, 2]), Box::new(filled(element)));
        match cells {
            Type::U8 => ColumnData::U8(vec![1, 2]),
            Type::U16 => ColumnData::U16(vec![1, 300]),
            Type::U32 | Type::Seconds => ColumnData::U32(vec![1, 70_000]),
            Type::U64 => ColumnData::U64(vec![1, u64::MAX - 1]),
            Type::I32 => ColumnData::I32(vec![1, -2]),
            Type::I64 | Type::Millis | Type::Micros | Type::Nanos => ColumnData::I64(vec![1, -2]),
            Type::F64 => ColumnData::F64(vec![0.5, -2.0]),
            Type::Ip => ColumnData::Ip(vec![[1; 16], [2; 16]]),
            Type::Text | Type::LowCardinality => ColumnData::Text(texts()),
            Type::U64Array => array(Type::U64),
            Type::I64Array => array(Type::I64),
            Type::F64Array => array(Type::F64),
            Type::TextArray => array(Type::Text),
            Type::Map | Type::LowCardinalityMap => {
                ColumnData::Map(Offsets::from_lengths([1, 1]), Box::new([texts(), texts()]))
            }
        }
    }

    #[test]
    fn every_column_of_every_signal_is_read_back() {
        let mut blocks = Vec::new();
        for &(signal, table) in &SIGNALS {
            let columns = table.columns().iter().map(|column| filled(column.cells)).collect();
            blocks.extend(encode(signal, &Rows::new(table, columns).unwrap()));
        }
        let batches = decode_all(&blocks).unwrap();
        assert_eq!(Vec::from_iter(batches.iter().flat_map(|(signal, rows)| encode(*signal, rows))), blocks);
        assert!(decode_all(&blocks[..blocks.len() - 1]).is_none());
    }

    #[test]
    fn a_column_that_was_added_since_gets_its_default() {
        let mut block = vec![1, 1, 1];
        ["body", "String", "oom"].into_iter().for_each(|text| write_text(text, &mut block));
        let (signal, rows) = decode_all(&block).unwrap().remove(0);
        assert_eq!((signal, rows.column("severity")), (Signal::Logs, Some(&ColumnData::U8(vec![0]))));
        assert!(matches!(rows.column("body"), Some(ColumnData::Text(texts)) if texts.text(0) == "oom"));
    }
}
