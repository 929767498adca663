//! Leaves out the copies of resent spans.
//!
//! A sender that gets no response sends its spans again, possibly in other batches and to a node that cannot
//! know the first attempt. Copies share their key and time. Few minutes have any, so those are found first:
//! the rollup job records them, and a preflight adds those whose spans the job has not seen. Metric rows have
//! no keys, so in those minutes they are computed again from single spans.

use metaflow_schema::{
    Column, Table,
    rollup::INPUT_TABLES,
    tables::{
        L7_FLOW_LOG, SPAN_METRICS_1S, SPANS,
        rollup::{DEPARTURES, MANIFEST},
    },
};

use super::{
    Seconds,
    columns::{mentioned, of_log_row, of_span},
    is_from_agent, minutes, name,
    stand_ins::StandIns,
    within,
};
use crate::render::{Sql, Writer};

/// Beyond this many separate ranges, the minutes between them are treated alike.
const RANGES_MAX: usize = 50;

/// The minutes that may have copies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resent(Vec<Seconds>);

impl Resent {
    /// A query for each `minute` with the `copies` among its spans.
    pub(crate) fn find(minutes: &str) -> String {
        format!(
            "SELECT toUInt32(toStartOfMinute(time)) AS minute, count() - uniqExact(span_key) AS copies \
             FROM {} WHERE {minutes} GROUP BY minute",
            name(&SPANS),
        )
    }

    /// A preflight for [`Self::parse`], which reads the spans of `recent` that may count, and the job's
    /// records of `earlier` with the spans of its minutes that have grown since. Copies never disappear, so
    /// any generation will do.
    pub(crate) fn preflight(earlier: Option<Seconds>, recent: &Seconds, stand_ins: &StandIns) -> String {
        let mut sources = vec![Self::find(&format!("{} AND {}", within(recent), stand_ins.has_role()))];
        if let Some(earlier) = &earlier {
            sources.push(Self::find(&has_late_spans(earlier)));
            sources.push(format!(
                "SELECT toUInt32(time), toInt64(max(server)) FROM {} WHERE source = {} AND preferred = 0 \
                 AND {} GROUP BY time",
                name(&DEPARTURES),
                SPANS.number,
                within(earlier),
            ));
        }
        format!(
            "SELECT arrayStringConcat(arraySort(groupArrayIf(concat(toString(minute), ':', \
             toString(copies)), copies > 0)), ',') FROM ({})",
            sources.join(" UNION ALL "),
        )
    }

    /// Each minute with its number of copies.
    pub(crate) fn parse(result: &str) -> Option<Vec<(i64, u64)>> {
        let parse = |entry: &str| {
            let (minute, copies) = entry.split_once(':')?;
            Some((minute.parse().ok()?, copies.parse().ok()?))
        };
        result.split_terminator(',').map(parse).collect()
    }

    /// The minutes must be in order.
    pub fn in_minutes(starts: impl IntoIterator<Item = i64>) -> Self {
        let mut ranges = Vec::<Seconds>::new();
        for start in starts {
            let is_full = ranges.len() >= RANGES_MAX;
            match ranges.last_mut() {
                Some(last) if last.end == start || is_full => last.end = start + 60,
                _ => ranges.push(start..start + 60),
            }
        }
        Self(ranges)
    }

    pub(crate) fn anywhere_in(range: &Seconds) -> Self {
        Self(Vec::from_iter((!range.is_empty()).then(|| minutes(range))))
    }

    /// Extends a condition on a table of single spans, so that it is false for copies.
    pub(super) fn and_is_original(&self, table: &Table) -> String {
        let Some(minutes) = self.condition() else { return String::new() };
        let key = if table.number == SPANS.number { "span_key" } else { "flow_id" };
        let rows = format!("FROM {} WHERE {minutes} AND NOT {}", name(table), is_from_agent());
        format!(
            " AND ({key}, agent_id, batch_seq) NOT IN (SELECT {key}, batch.1, batch.2 FROM (SELECT {key}, \
             arrayJoin(arrayPopFront(arraySort(groupArray((agent_id, batch_seq))))) AS batch {rows} AND \
             {key} IN (SELECT {key} {rows} GROUP BY {key} HAVING count() > 1) GROUP BY {key}))"
        )
    }

    /// What to read instead of a table. It has the columns that `uses` mentions. `across_shards` makes a
    /// subquery read all regions.
    pub(crate) fn originals(
        &self,
        table: &Table,
        uses: &str,
        across_shards: &dyn Fn(&str) -> String,
    ) -> String {
        let Some(minutes) = self.condition() else { return name(table) };
        let columns = mentioned(table, uses);
        let list =
            |value: &dyn Fn(&Column) -> String| Vec::from_iter(columns.iter().map(|it| value(it))).join(", ");
        let own = format!("SELECT {} FROM {}", list(&|column| column.name.clone()), name(table));
        let single = |source: &Table, value: fn(&Table, &Column) -> String| {
            let (values, is_original) =
                (list(&|it| value(table, it)), across_shards(&self.and_is_original(source)));
            format!("SELECT {values} FROM {} WHERE {minutes}{is_original}", name(source))
        };
        if table.interval.is_none() {
            format!("({own} WHERE 1{})", across_shards(&self.and_is_original(table)))
        } else if table.family == SPAN_METRICS_1S.family {
            format!("({own} WHERE NOT {minutes} UNION ALL {})", single(&SPANS, of_span))
        } else {
            format!(
                "({own} WHERE {0} OR NOT {minutes} UNION ALL {1} AND NOT {0} AND request_class = 0)",
                is_from_agent(),
                single(&L7_FLOW_LOG, of_log_row),
            )
        }
    }

    fn condition(&self) -> Option<String> {
        (!self.0.is_empty()).then(|| format!("({})", Vec::from_iter(self.0.iter().map(within)).join(" OR ")))
    }
}

/// The condition that a minute of a range has more spans than the job has seen. The range starts on the
/// hour. The totals of whole hours come from metadata, so only the hours that have grown are read.
fn has_late_spans(range: &Seconds) -> String {
    let (spans, all) = (name(&SPANS), within(range));
    let input = INPUT_TABLES.iter().position(|it| it.number == SPANS.number).map_or(0, |at| at + 1);
    let grown = |start: &str, stored: String| {
        format!(
            "{start}(time) IN (SELECT time FROM ({stored} UNION ALL SELECT {start}(time), \
             -toInt64(argMax(inputs[{input}], generation)) FROM {} WHERE width = 60 AND {all} GROUP BY time) \
             WHERE {all} GROUP BY time HAVING sum(spans) > 0)",
            name(&MANIFEST),
        )
    };
    let counts = |start: &str, sign: i8, condition: &str| {
        format!(
            "SELECT start AS time, spans FROM (SELECT {start}(time) AS start, {sign} * toInt64(count()) AS \
             spans FROM {spans}{condition} GROUP BY start)"
        )
    };
    let hours = [(1, String::new()), (-1, format!(" WHERE {}", within(&(range.end..i64::MAX))))]
        .map(|(sign, condition)| counts("toStartOfHour", sign, &condition));
    let in_hours = format!(" WHERE {all} AND {}", grown("toStartOfHour", hours.join(" UNION ALL ")));
    format!("{all} AND {}", grown("toStartOfMinute", counts("toStartOfMinute", 1, &in_hours)))
}

impl Writer<'_> {
    /// Writes `FROM` and `WHERE` if spans get their callers, or may have copies.
    pub(in crate::render) fn rows_with_spans(&mut self, table: &'static Table, filter: Option<&Sql>) -> bool {
        let terms = filter.map(Sql::terms).unwrap_or_default();
        let (counts, others): (Vec<_>, Vec<_>) =
            terms.into_iter().partition(|it| matches!(it, Sql::Counts(_)));
        let counting = if let [Sql::Counts(counting)] = counts[..] { Some(counting) } else { None };
        let resent = counting.map_or(&self.registry.resent, |it| &it.resent);
        if resent.0.is_empty() && counting.is_none_or(|it| it.joined.is_none()) {
            return false;
        }
        let arguments = self.registry.aggregates.iter().flat_map(|aggregate| &aggregate.arguments);
        let uses = Sql::Tuple(self.registry.keys.iter().chain(arguments).cloned().collect());
        let uses = format!("{} {}", self.out, self.rendered(&uses));
        let [counts, others] =
            [counts, others].map(|it| self.rendered(&Sql::all(it.into_iter().cloned().collect())));
        let rows = match counting {
            Some(counting) => counting.rows(table, (&uses, [&counts, &others]), &str::to_owned),
            None => format!(
                "{} WHERE {others}",
                resent.originals(table, &format!("{uses} {others}"), &str::to_owned)
            ),
        };
        self.out.push_str(&format!(" FROM {rows}"));
        true
    }
}
