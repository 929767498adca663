//! The `logs` table as a source of entries: lowers a log query to [`Selection`]s and runs its pipeline.
//!
//! Line filters that are pushed down are exact, and are not applied again. Conditions on labels only narrow
//! the candidates.

mod columns;
mod conditions;
mod values;

use std::{cell::OnceCell, collections::BTreeSet, ops::Range};

use metaflow_query::language::{Backend, Error, SearchGuard, text, unexpected_row};
use metaflow_query::{
    ROWS_MAX, Selection,
    selection::{Aggregate, Expr, ExprKind, Operator, Predicate, TimeRange, field},
};
use serde_json::Value;

use crate::{
    pipeline::{Stage, entry::Entry},
    syntax::LogQuery,
};
pub(crate) use columns::Columns;

/// The last time that the table can store.
pub(crate) const TIME_NS_MAX: i64 = (u32::MAX as i64 - 1) * 1_000_000_000;

const HOUR_NS: i64 = 3_600_000_000_000;
/// The first statement of a scan covers this time. Most scans end there, and need not sort the whole range.
const WINDOW_US_FIRST: i64 = 900_000_000;
/// Pages start small and grow to about this size, a quarter of what the querier allows.
const PAGE_BYTES: usize = 16 << 20;
const PAGE_ROWS_FIRST_MAX: usize = 1_000;
const PAGE_ROWS_MAX: usize = 50_000;

/// Reads the entries of one log query in one time range.
pub(crate) struct Reader<'a> {
    backend: &'a dyn Backend,
    query: &'a LogQuery,
    pub(crate) range_ns: Range<i64>,
    /// The conditions that are pushed down.
    filters: Vec<Predicate>,
    /// The stages that are not.
    pub(crate) stages: Vec<&'a Stage>,
    /// The result of [`values::list`]. It is looked up at the first read.
    listed: OnceCell<Vec<Predicate>>,
}

/// The order and expected extent of a scan.
#[derive(Clone, Copy)]
pub(crate) struct Scan {
    pub(crate) is_backward: bool,
    pub(crate) rows_expected: usize,
}

/// The total length of a group's lines.
pub(crate) fn total_bytes() -> Expr {
    Expr::call("length", [field("body")]).sum()
}

impl<'a> Reader<'a> {
    pub(crate) fn new(
        backend: &'a dyn Backend,
        query: &'a LogQuery,
        range_ns: Range<i64>,
    ) -> Result<Self, Error> {
        let range_ns = range_ns.start.clamp(0, TIME_NS_MAX)..range_ns.end.clamp(0, TIME_NS_MAX);
        let filters = conditions::on_streams(query.matchers.iter(), &query.tenants).collect();
        let mut reader = Self { backend, query, range_ns, filters, stages: vec![], listed: OnceCell::new() };
        let (mut is_line_stored, mut are_labels_stored, mut label_filters) = (true, true, vec![]);
        for stage in &query.stages {
            match stage {
                Stage::Line(filter) if is_line_stored && let Some(exact) = conditions::on_line(filter) => {
                    reader.filters.push(exact);
                    continue;
                }
                Stage::Filter(filter) if are_labels_stored => label_filters.push(filter),
                _ => {}
            }
            is_line_stored &= !stage.changes_line();
            are_labels_stored &= stage.is_filter();
            reader.stages.push(stage);
        }
        let names = label_filters.iter().flat_map(|filter| filter.inputs());
        let keys = reader.attribute_keys(&names.collect())?;
        reader.filters.extend(label_filters.into_iter().map(|filter| conditions::on_labels(filter, &keys)));
        Ok(reader)
    }

    /// Widens the range to whole hours if the store has counted the lines of each stream in those, and the
    /// columns need no more than that. Loki's own index is no more precise.
    pub(crate) fn by_whole_hours(self, columns: &Columns) -> Self {
        if columns.has_tags() {
            return self;
        }
        Self { range_ns: self.hours_ns(), listed: vec![].into(), ..self }
    }

    pub(crate) fn filter(mut self, predicate: Predicate) -> Self {
        self.filters.push(predicate);
        self
    }

    /// All stored labels, and the tags among `names` and the stages' inputs.
    pub(crate) fn all_columns<'n>(&'n self, names: impl Iterator<Item = &'n str>) -> Result<Columns, Error> {
        Columns::all(self.query, &self.with_inputs(names))
    }

    /// Only the labels that are in `names` or that the selector and the stages read.
    pub(crate) fn named_columns<'n>(
        &'n self,
        names: impl Iterator<Item = &'n str>,
    ) -> Result<Columns, Error> {
        let names = self.with_inputs(names);
        if !names.iter().all(|name| columns::is_addressable(name)) {
            return Columns::all(self.query, &names);
        }
        Columns::named(self.query, &names, &self.attribute_keys(&names)?)
    }

    /// Passes on the entries in time order, until `each` returns false.
    pub(crate) fn scan(
        &self,
        columns: &Columns,
        Scan { is_backward, rows_expected }: Scan,
        mut each: impl FnMut(Entry) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let (mut first_us, mut last_us) = self.bounds_us();
        let (mut window_us, mut limit) = (WINDOW_US_FIRST, rows_expected.clamp(1, PAGE_ROWS_FIRST_MAX));
        // The microsecond at which the last page ended, and how many of its rows have been read.
        let (mut edge_us, mut edge_rows, mut wants_more) = (-1, 0, true);
        while wants_more && first_us <= last_us {
            let (from_us, to_us) = match is_backward {
                true => (first_us.max(last_us - window_us), last_us),
                false => (first_us, last_us.min(first_us + window_us)),
            };
            let page = self.indexed(self.page(columns, (from_us, to_us), is_backward))?.limit(limit as u64);
            let (mut rows, mut bytes) = (0, 0);
            self.backend.rows(Selection { offset: edge_rows, ..page }, &mut |row| {
                bytes += row.iter().map(|cell| cell.as_str().map_or(8, str::len)).sum::<usize>();
                let mut cells = row.into_iter();
                let (time_ns, line) = decode_line(&mut cells).ok_or_else(unexpected_row)?;
                edge_rows = if time_ns / 1_000 == edge_us { edge_rows + 1 } else { 1 };
                (edge_us, rows) = (time_ns / 1_000, rows + 1);
                if wants_more
                    && self.range_ns.contains(&time_ns)
                    && let Some(mut entry) = columns.decode(self.query, self.backend, &mut cells)?
                {
                    (entry.time_ns, entry.line) = (time_ns, line);
                    wants_more = !self.passes(&mut entry)? || each(entry)?;
                }
                self.backend.check_canceled()
            })?;
            if rows == limit {
                *if is_backward { &mut last_us } else { &mut first_us } = edge_us;
                // Enough for the next page, which may be eight times as large.
                window_us = 16 * (edge_us - if is_backward { to_us } else { from_us }).abs().max(1_000_000);
            } else {
                (first_us, last_us) =
                    if is_backward { (first_us, from_us - 1) } else { (to_us + 1, last_us) };
                (edge_rows, window_us) = (0, 8 * window_us.min(TIME_NS_MAX / 1_000));
            }
            if let Some(row_bytes) = bytes.checked_div(rows) {
                limit = (8 * limit).min(PAGE_BYTES / row_bytes.max(1)).clamp(1, PAGE_ROWS_MAX);
            }
        }
        Ok(())
    }

    /// Passes on each combination of the columns and `keys`, as an entry without a line, and its values of
    /// `keys` and `aggregates`. The stages must not need lines.
    pub(crate) fn groups(
        &self,
        columns: &Columns,
        keys: Vec<Expr>,
        aggregates: Vec<Expr>,
        mut each: impl FnMut(Entry, Vec<Value>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let selection =
            self.indexed(self.selection(self.bounds_us()))?.group_by(columns.values().chain(keys));
        let mut rows = 0;
        self.backend.rows(selection.select(aggregates).limit(ROWS_MAX), &mut |row| {
            rows += 1;
            if rows == ROWS_MAX {
                return Err(Error::TooLarge(format!("a selector has {rows} groups of lines or more")));
            }
            let mut cells = row.into_iter();
            if let Some(mut entry) = columns.decode(self.query, self.backend, &mut cells)?
                && self.passes(&mut entry)?
            {
                each(entry, cells.collect())?;
            }
            self.backend.check_canceled()
        })
    }

    fn passes(&self, entry: &mut Entry) -> Result<bool, Error> {
        for stage in &self.stages {
            self.backend.check_canceled()?;
            if !SearchGuard::run(|| self.backend.check_canceled(), |guard| stage.apply(entry, guard))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn with_inputs<'n>(&'n self, names: impl Iterator<Item = &'n str>) -> BTreeSet<&'n str> {
        names.chain(self.stages.iter().flat_map(|stage| stage.inputs())).collect()
    }

    /// The attribute keys that may become these labels. An underscore in a label stands for any punctuation,
    /// so such keys are looked up.
    fn attribute_keys(&self, names: &BTreeSet<&str>) -> Result<BTreeSet<String>, Error> {
        let mut keys: BTreeSet<String> = names.iter().map(|name| (*name).to_owned()).collect();
        keys.extend(names.iter().map(|name| name.replace('_', ".")).filter(|key| key.ends_with(".id")));
        if names.iter().any(|name| columns::may_be_escaped(name)) {
            let selection = self.selection(self.bounds_us()).select([Aggregate::Keys("attribute".into())]);
            self.backend.rows(selection, &mut |row| {
                let (all,): (Vec<String>,) =
                    serde_json::from_value(row.into()).map_err(|_| unexpected_row())?;
                keys.extend(all.into_iter().filter(|key| names.contains(&*columns::label_of(key))));
                Ok(())
            })?;
        }
        Ok(keys)
    }

    /// Adds the conditions with which ClickHouse skips the lines of other streams.
    fn indexed(&self, selection: Selection) -> Result<Selection, Error> {
        if self.listed.get().is_none() {
            let Range { start, end } = self.hours_ns();
            let [start, end] = [start, end].map(|ns| ns.unsigned_abs() / 1_000_000_000);
            let listed = values::list(self.backend, self.query, start..end)?;
            self.listed.get_or_init(|| listed);
        }
        Ok(self.listed.get().into_iter().flatten().cloned().fold(selection, Selection::filter))
    }

    /// The whole hours around the range.
    fn hours_ns(&self) -> Range<i64> {
        let [start, end] = [self.range_ns.start, self.range_ns.end + HOUR_NS - 1].map(|ns| ns - ns % HOUR_NS);
        start..end.min(TIME_NS_MAX)
    }

    fn bounds_us(&self) -> (i64, i64) {
        (self.range_ns.start / 1_000, (self.range_ns.end - 1).div_euclid(1_000))
    }

    fn selection(&self, (first_us, last_us): (i64, i64)) -> Selection {
        let [first_us, last_us] = [first_us, last_us].map(|time| time.max(0).unsigned_abs());
        let selection =
            Selection::new("logs").range(TimeRange::between(first_us / 1_000_000, last_us / 1_000_000));
        // A range of whole seconds needs no further conditions, which would rule out stored counts.
        let bounds = [(Operator::GreaterEqual, first_us), (Operator::Less, last_us + 1)];
        let bounds = bounds.into_iter().filter(|(_, time_us)| !time_us.is_multiple_of(1_000_000));
        let bounds = bounds.map(|(operator, time_us)| field("end_time").compare(operator, time_us));
        bounds.chain(self.filters.iter().cloned()).fold(selection, Selection::filter)
    }

    /// Lines with the same time keep the order in which they were sent.
    fn page(&self, columns: &Columns, bounds_us: (i64, i64), is_backward: bool) -> Selection {
        let selection = (self.selection(bounds_us).select([ExprKind::Nanos]))
            .select([field("body")])
            .select(columns.values());
        let order = ["observed_time", "agent_id", "batch_seq", "position"].map(field);
        [ExprKind::Nanos.into()].into_iter().chain(order).fold(selection, |selection, key: Expr| {
            if is_backward { selection.order_by_descending(key) } else { selection.order_by(key) }
        })
    }
}

fn decode_line(cells: &mut impl Iterator<Item = Value>) -> Option<(i64, String)> {
    Some((cells.next()?.as_i64()?, text(cells.next()?)))
}
