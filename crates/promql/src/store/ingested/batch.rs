//! Distributes the rows of a statement among the series that it was for.

use std::collections::HashMap;

use metaflow_query::language::{Column, Error};

use super::series::Found;

/// What was read for each series of a batch.
pub(super) struct Batch<T> {
    pub(super) series: Vec<T>,
    /// The rows of the largest statement. At the row limit, the series are incomplete.
    pub(super) rows: usize,
    /// Those of them that belong to no series of the batch.
    pub(super) foreign_rows: usize,
}

pub(super) struct BySeries<Row> {
    positions: HashMap<u64, usize>,
    rows: Vec<Vec<Row>>,
    foreign_rows: usize,
}

impl<Row> BySeries<Row> {
    pub(super) fn new(batch: &[Found]) -> Self {
        let (positions, rows) = batch.iter().enumerate().map(|(at, it)| ((it.id, at), vec![])).unzip();
        Self { positions, rows, foreign_rows: 0 }
    }

    /// Adds the rows of a block, which `decode` returns by their index.
    pub(super) fn add(&mut self, ids: &Column, decode: impl Fn(usize) -> Row) -> Result<(), Error> {
        let (ids, mut first) = (ids.integers()?, 0);
        while let Some(&id) = ids.get(first) {
            let end = ids[first..].iter().position(|other| *other != id).map_or(ids.len(), |it| first + it);
            match self.positions.get(&id.cast_unsigned()) {
                Some(at) => self.rows[*at].extend((first..end).map(&decode)),
                None => self.foreign_rows += end - first,
            }
            first = end;
        }
        Ok(())
    }

    pub(super) fn finish<T>(self, convert: impl Fn(Vec<Row>) -> T) -> Batch<T> {
        let Self { rows: by_series, foreign_rows, .. } = self;
        let rows = foreign_rows + by_series.iter().map(Vec::len).sum::<usize>();
        Batch { series: by_series.into_iter().map(convert).collect(), rows, foreign_rows }
    }
}
