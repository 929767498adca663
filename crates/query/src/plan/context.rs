//! What is settled about a selection before its expressions are compiled.

use metaflow_counting::rules::{Generations, Side};
use metaflow_schema::{Table, catalog::LogicalTable};

use super::{
    attribute, bucket,
    budget::Budget,
    filter,
    range::Range,
    tag::{self, Sides},
};
use crate::{
    clock::Clock,
    error::{Error, clip},
    render::Sql,
    selection::{Name, Selection},
};

pub(super) const MINUTE: i64 = 60;

/// A selection, and the table that gives it its meaning.
pub(super) struct Context<'a> {
    pub(super) selection: &'a Selection,
    pub(super) family: &'static LogicalTable,
    pub(super) table: &'static Table,
    /// Whether the query names the table with its interval.
    pub(super) is_interval_named: bool,
    pub(super) range: Range,
    pub(super) bucket_micros: Option<u64>,
    pub(super) clock: &'a Clock,
    pub(super) budget: &'a Budget,
    /// Whether the selection aggregates rows rather than listing them.
    pub(super) grouped: bool,
    /// Whether the selection or an outer query aggregates the rows.
    pub(super) is_aggregated: bool,
    /// The side whose rows count, or `None` if all do.
    pub(super) preferred: Option<Side>,
    /// See [`super::counting::names_servers`]. Only set together with `preferred`.
    pub(super) names_servers: bool,
    pub(super) sources: Sources,
    pub(super) is_distributed: bool,
}

/// How the tables of a plan limit the time that it covers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Sources {
    /// See [`super::parts::reads_older_hours`].
    pub(super) has_older_hours: bool,
    pub(super) has_only_raw_minutes: bool,
    /// Whether its last rows are the agents' per-minute ones.
    pub(super) ends_with_minutes: bool,
}

impl<'a> Context<'a> {
    /// The interval of the planned table.
    pub(super) fn unit(&self) -> i64 {
        self.table.interval.unwrap_or(1).into()
    }

    /// The interval to which the end of the range is rounded. A range that ends with the closed minutes must
    /// not get the open ones back. Its last hour is incomplete anyway, unlike that of an earlier range.
    pub(super) fn end_unit(&self) -> i64 {
        let recent = i64::from(self.clock.now_seconds) - 2 * MINUTE;
        let ends_now = !self.is_interval_named && self.range.upper.is_some_and(|it| it >= recent);
        if ends_now { self.unit().min(MINUTE) } else { self.unit() }
    }

    /// The start of a row's bucket.
    pub(super) fn bucket_key(&self) -> Option<Sql> {
        if let Some(days) = bucket::local_days(self.bucket_micros?, self.clock) {
            return Some(bucket::start_of_days(Sql::Column("time"), days, self.clock));
        }
        let micros = i128::from(self.bucket_micros?);
        let start = |moment: Sql, width: i128| {
            Sql::Infix("*", vec![Sql::Call("intDiv", vec![moment, Sql::Integer(width)]), Sql::Integer(width)])
        };
        if micros % 1_000_000 == 0 {
            return Some(start(Sql::Call("toUnixTimestamp", vec![Sql::Column("time")]), micros / 1_000_000));
        }
        let precise = Sql::Call("toDateTime64", vec![Sql::Column("time"), Sql::Integer(6), Sql::text("UTC")]);
        let bucket = start(Sql::Call("toUnixTimestamp64Micro", vec![precise]), micros);
        Some(Sql::Infix("/", vec![bucket, Sql::Integer(1_000_000)]))
    }

    /// The name resolution context for row filters.
    pub(super) fn scope(&self) -> filter::Scope<'a> {
        filter::Scope {
            family: self.family,
            columns: &self.selection.columns,
            clock: self.clock,
            budget: self.budget,
            used_since: self.range.used_since(self.clock),
        }
    }

    /// Resolves an argument as a tag.
    pub(super) fn tag_argument(&self, Name { text, position }: &Name) -> Result<Sides, Error> {
        match tag::find(self.family, text, *position)? {
            Some(sides) => Ok(sides),
            None if self.family.metric(text).is_some() => {
                Err(Error::at(*position, format!("{} is a metric, not a tag", clip(text))))
            }
            None if attribute::find(self.family, text, *position)?.is_some() => {
                let message = format!("{} is an attribute and cannot be used here", clip(text));
                Err(Error::at(*position, message).hint("attributes can be selected, grouped by or compared"))
            }
            None => Err(tag::unknown(self.family, text, *position)),
        }
    }

    pub(super) fn generations(&self) -> Generations {
        Generations::Published { is_distributed: self.is_distributed }
    }
}
