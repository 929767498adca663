//! Time buckets: their width, and filling empty ones.

use metaflow_schema::Table;

use super::{Planner, metric::row_seconds};
use crate::{
    ColumnKind, Error,
    render::{Sql, select::Fill},
    selection::{self, Step},
};

/// Maximum number of filled buckets. A screen can only show a few thousand.
const FILLED_MAX: i128 = 100_000;

/// The requested bucket width in microseconds.
pub(super) fn width_micros(step: Step) -> Result<u64, Error> {
    let micros = u64::try_from(step.width.as_micros()).ok();
    micros.filter(|micros| *micros > 0 && step.width <= Step::WIDTH_MAX).ok_or_else(|| {
        Error::new(format!("invalid step {:?}", step.width)).hint("use a step from 1 microsecond to 366 days")
    })
}

/// Rounds a width up to a multiple of `table`'s row interval, with a note for the client if that changes it.
/// A bucket boundary inside a row would over- or undercount.
pub(super) fn align_to_rows(micros: u64, table: &Table) -> (u64, Option<String>) {
    let Some(seconds) = row_seconds(table) else { return (micros, None) };
    let aligned = micros.next_multiple_of(u64::from(seconds) * 1_000_000);
    let [actual, requested] = [aligned, micros].map(|micros| micros as f64 / 1e6);
    let note = (aligned != micros).then(|| {
        format!(
            "time buckets are {actual} s wide instead of {requested} s, because each row of {} aggregates \
         {seconds} s",
            table.name
        )
    });
    (aligned, note)
}

impl Planner<'_> {
    /// Plans how empty buckets are filled.
    pub(super) fn fill(&self) -> Result<Option<Fill>, Error> {
        let fill = self.selection.step.and_then(|step| step.fill);
        let (Some(empty), Some(micros)) = (fill, self.bucket_micros) else { return Ok(None) };
        let bucket = self.outputs.iter().position(|output| output.kind == ColumnKind::Time);
        let Some(output) = bucket.filter(|_| self.grouped) else { return Ok(None) };
        let step = match micros % 1_000_000 {
            0 => Sql::Integer(i128::from(micros / 1_000_000)),
            _ => Sql::Float(micros as f64 / 1e6),
        };
        let range = match (self.range.lower, micros % 1_000_000) {
            (Some(lower), 0) => {
                let (width, interval) =
                    ((micros / 1_000_000) as i64, i64::from(self.table.interval.unwrap_or(1)));
                // A row's timestamp is the start of its interval, so a row that starts before the bound is
                // excluded.
                let first = (lower + interval - 1).div_euclid(interval) * interval;
                let end = self.range.upper.unwrap_or_else(|| i64::from(self.clock.now_seconds)) + 1;
                Some((first.div_euclid(width) * width, end))
            }
            _ => None,
        };
        if let Some((from, to)) = range
            && i128::from(to - from) * 1_000_000 / i128::from(micros) > FILLED_MAX
        {
            let at = self.selection.columns[output].value.position;
            return Err(Error::at(at, format!("more than {FILLED_MAX} buckets"))
                .hint("use wider buckets or a shorter time range"));
        }
        Ok(Some(Fill { output, step, range, null: empty == selection::Fill::Null }))
    }
}
