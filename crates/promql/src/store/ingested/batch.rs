//! Distributes the rows of a statement among the series that it was for.

use std::collections::HashMap;

use metaflow_query::language::{Column, Error, unexpected_row};

use super::series::Found;

/// What was read for each series of a batch.
pub(super) struct Batch<T> {
    pub(super) series: Vec<T>,
    /// The rows of the largest statement. At the row limit, the series are incomplete.
    pub(super) rows: usize,
}

pub(super) struct BySeries<Row> {
    positions: HashMap<u64, usize>,
    rows: Vec<Vec<Row>>,
}

impl<Row> BySeries<Row> {
    pub(super) fn new(batch: &[Found]) -> Self {
        let (positions, rows) = batch.iter().enumerate().map(|(at, it)| ((it.id, at), vec![])).unzip();
        Self { positions, rows }
    }

    /// Adds the rows of a block, which `decode` returns by their index.
    pub(super) fn add(&mut self, ids: &Column, decode: impl Fn(usize) -> Row) -> Result<(), Error> {
        let (ids, mut first) = (ids.integers()?, 0);
        while let Some(&id) = ids.get(first) {
            let end = ids[first..].iter().position(|other| *other != id).map_or(ids.len(), |it| first + it);
            let at = *self.positions.get(&id.cast_unsigned()).ok_or_else(unexpected_row)?;
            self.rows[at].extend((first..end).map(&decode));
            first = end;
        }
        Ok(())
    }

    pub(super) fn finish<T>(self, convert: impl Fn(Vec<Row>) -> T) -> Batch<T> {
        let rows = self.rows.iter().map(Vec::len).sum();
        Batch { series: self.rows.into_iter().map(convert).collect(), rows }
    }
}
