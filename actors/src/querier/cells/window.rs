//! A window: the sums of a level in a range of time, by its tags and the side that observed them.

use std::{fmt, ops::Range, time::Duration};

use metaflow_query::{
    ROWS_MAX, Selection,
    selection::{Aggregate, Expr, ExprKind, Literal, Step, TimeRange, field},
};
use serde::{
    Deserialize, Deserializer,
    de::{self, SeqAccess, value::SeqAccessDeserializer},
};

use super::{cache::Loaded, level::Level};

/// No UTF-8 text has this byte.
const SEPARATOR: u8 = 0xff;
/// What the allocator adds to the two allocations of a row.
const OVERHEAD_BYTES: usize = 32;

pub(in crate::querier) type Window = Loaded<Vec<Row>>;

#[derive(Debug, Clone)]
pub(in crate::querier) struct Row {
    /// The values of the level's tags. One allocation keeps it small, and quick to look up.
    pub(in crate::querier) key: Box<[u8]>,
    pub(in crate::querier) sums: Sums,
    /// Latencies in microseconds, each with its count. A count beyond 32 bits takes several entries.
    pub(in crate::querier) histogram: Box<[(u32, u32)]>,
}

/// The first columns of a [`selection`].
#[derive(Debug, Clone, Copy, Deserialize)]
pub(in crate::querier) struct Sums {
    pub(in crate::querier) requests: u64,
    pub(in crate::querier) client_errors: u64,
    pub(in crate::querier) server_errors: u64,
    pub(in crate::querier) timeouts: u64,
    pub(in crate::querier) pending: u64,
    /// These three are 0 unless [`Level::has_attempts`].
    pub(in crate::querier) responses: u64,
    pub(in crate::querier) failed_connections: u64,
    /// The sum of the latencies.
    pub(in crate::querier) micros: f64,
    pub(in crate::querier) first: u32,
    pub(in crate::querier) last: u32,
    /// The highest latency.
    pub(in crate::querier) micros_max: Option<u64>,
    pub(in crate::querier) side: u8,
}

/// Selects the [`Row`]s of a range, or of each of its windows of a `width`, which their first times tell.
pub(super) fn selection(level: &Level, range: &Range<u32>, width: Option<u32>) -> Selection {
    let counters = ["request", "client_error", "server_error", "timeout", "pending"];
    let attempts = ["response", "failed_connection", "rrt"].map(|metric| match level.has_attempts {
        true => Expr::from(Aggregate::Sum(metric.into())),
        false => Expr::from(Literal::Integer(0)),
    });
    let mut selection = Selection::new(level.table)
        .range(TimeRange::between(range.start.into(), u64::from(range.end) - 1))
        .select(counters.map(|counter| Aggregate::Sum(counter.into())))
        .select(attempts)
        .select([Aggregate::Min("time".into()), Aggregate::Max("time".into()), Aggregate::Max("rrt".into())])
        .group_by([ExprKind::Side.into()])
        .select([Aggregate::Distribution("rrt".into())])
        .group_by(level.tags.iter().map(|tag| field(*tag)))
        .limit(ROWS_MAX);
    selection.step = width.map(|width| Step { width: Duration::from_secs(width.into()), fill: None });
    selection.group_by.extend(width.map(|_| Expr::from(ExprKind::Bucket)));
    selection
}

impl Row {
    pub(in crate::querier) fn values(&self) -> impl Iterator<Item = &str> {
        self.key.split(|byte| *byte == SEPARATOR).map(|value| str::from_utf8(value).unwrap_or_default())
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + OVERHEAD_BYTES + self.key.len() + size_of_val(&*self.histogram)
    }
}

/// Parses an [`Aggregate::Distribution`].
fn histogram(text: &str) -> Option<Box<[(u32, u32)]>> {
    let numbers: Vec<u64> =
        text.split_whitespace().map(|number| number.parse().ok()).collect::<Option<_>>()?;
    let (latencies, counts) = numbers.split_at(numbers.len() / 2);
    let mut entries = Vec::with_capacity(latencies.len());
    for (micros, count) in latencies.iter().zip(counts) {
        let mut rest = *count;
        while rest > 0 {
            let part = u32::try_from(rest).unwrap_or(u32::MAX);
            entries.push((u32::try_from(*micros).unwrap_or(u32::MAX), part));
            rest -= u64::from(part);
        }
    }
    Some(entries.into())
}

impl<'de> Deserialize<'de> for Row {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(RowVisitor)
    }
}

struct RowVisitor;

impl<'de> de::Visitor<'de> for RowVisitor {
    type Value = Row;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("sums, a histogram and tags")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut columns: A) -> Result<Row, A::Error> {
        let sums = Sums::deserialize(SeqAccessDeserializer::new(&mut columns))?;
        let text: Option<String> = columns.next_element()?;
        let histogram =
            text.as_deref().and_then(histogram).ok_or_else(|| de::Error::custom("no histogram"))?;
        let mut key = vec![];
        while let Some(value) = columns.next_element::<String>()? {
            key.extend(value.bytes().chain([SEPARATOR]));
        }
        key.pop();
        Ok(Row { key: key.into(), sums, histogram })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_keeps_any_names_and_large_counts() {
        let line = r#"[9,0,0,0,0,0,0,0,60,119,null,2, "10 20 1 4294967297", "HTTP", "", "a\u0000ÿ"]"#;
        let row: Row = serde_json::from_str(line).unwrap();
        assert_eq!(Vec::from_iter(row.values()), ["HTTP", "", "a\0ÿ"]);
        assert_eq!(*row.histogram, [(10, 1), (20, u32::MAX), (20, 2)]);
    }
}
