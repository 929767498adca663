//! What the rollup job finds out about the spans and peers of some minutes.
//!
//! That takes the rows of the whole fleet, however few a query selects. So the job records it, and statements
//! get only the subqueries that their range needs.

use std::{fmt, ops::Range};

use metaflow_schema::{
    Table,
    tables::rollup::{MANIFEST, OPEN_MINUTES},
};
use serde::Deserialize;

use super::{
    Generations,
    callers::Joined,
    spans::Spans,
    stand_ins::{LIST_BYTES_MAX, StandIns, VALUES_MAX},
};
use crate::{
    sql::{Seconds, table_name, within},
    store::Row,
};

/// Stands for the kinds of spans of a minute without a record.
const UNKNOWN: &str = "?";
/// The two [`Findings::nameable_links`] of a row. Earlier releases did not record them.
const NAMEABLE_LINKS: &str = "if(empty(nameable_links), [4294967295, 4294967295], nameable_links)";

/// The findings of some minutes. By default, there is nothing to consider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Findings {
    /// The spans in any table.
    pub spans: Spans,
    /// Whether callers without an agent may be the clients in agents' rows.
    pub names_clients: bool,
    pub stand_ins: StandIns,
    /// The most links in a minute whose client, and whose server, may get a name from its own rows.
    pub nameable_links: [u32; 2],
}

/// The findings of a period as they are stored.
#[derive(Debug, Row, Deserialize)]
pub(crate) struct Record {
    /// The start of the period, or 0 for the open minutes.
    pub(crate) start: u32,
    /// The distinct `span_kinds` of its minutes, separated by commas.
    all_kinds: String,
    all_stand_ins: String,
    clients: u32,
    servers: u32,
}

/// An hour or a day with published minutes.
#[derive(Debug, PartialEq, Eq, Row, Deserialize)]
pub(crate) struct Period {
    pub(crate) start: u32,
    length: u32,
    /// Changes with each publication.
    version: u64,
    pub(crate) last_minute: u32,
}

/// What a statement needs of single spans.
#[derive(Debug, Clone, Copy)]
pub enum Join {
    None,
    /// The clients of listed server spans.
    Callers,
    /// Those, the calls that no server reports, and the names of the agents' clients. See [`Joined`].
    Edges {
        from: i64,
        settled_until: i64,
    },
}

/// See the fields of [`super::Counting`].
#[derive(Debug, Default)]
pub struct SpanPlan {
    pub spans: Spans,
    pub joined: Option<Joined>,
    pub stand_ins: StandIns,
}

impl Default for Findings {
    fn default() -> Self {
        Self { spans: Spans::None, names_clients: false, stand_ins: StandIns::none(), nameable_links: [0; 2] }
    }
}

impl Findings {
    /// Any span may count, and any peer may get a name.
    pub(crate) fn unknown() -> Self {
        Self {
            spans: Spans::ByRequest,
            names_clients: false,
            stand_ins: StandIns::default(),
            nameable_links: [u32::MAX; 2],
        }
    }

    pub fn merge(&mut self, other: &Self) {
        self.spans = self.spans.max(other.spans);
        self.names_clients |= other.names_clients;
        self.stand_ins.merge(&other.stand_ins);
        self.nameable_links = [0, 1].map(|side| self.nameable_links[side].max(other.nameable_links[side]));
    }

    /// Whether edges must be computed from single spans.
    pub fn need_join(&self) -> bool {
        self.names_clients || self.stand_ins.need_join()
    }

    /// How the job and queries read the spans in a range of a table.
    pub fn plan(&self, table: &Table, range: &Seconds, join: Join) -> SpanPlan {
        let (from, settled_until, names_clients) = match join {
            Join::None => (range.end, 0, false),
            Join::Callers => (0, 0, false),
            Join::Edges { from, settled_until } => (from, settled_until, self.names_clients),
        };
        let mut stand_ins = self.stand_ins.clone();
        if table.interval.is_some() {
            stand_ins = stand_ins.without_probes();
        }
        if range.start >= settled_until {
            stand_ins = stand_ins.without_calls();
        }
        let joined = Joined { spans: self.spans, from, settled_until, names_clients };
        let joined = joined.narrowed(&stand_ins).filter(|_| from < range.end);
        let is_all_joined = joined.is_some() && from <= range.start;
        let spans = if is_all_joined { Spans::None } else { stand_ins.without_calls().narrow(self.spans) };
        SpanPlan { spans, joined, stand_ins }
    }

    /// A statement for the [`Period`]s. They are days before `hours_from`, and then hours.
    pub(crate) fn select_periods(hours_from: u32) -> String {
        format!(
            "WITH {} SELECT start, length, sum(generation) AS version, toUInt32(max(time)) AS last_minute \
             FROM {} WHERE width = 60 GROUP BY start, length",
            period(hours_from),
            table_name(&MANIFEST),
        )
    }

    /// A statement for the [`Record`]s of these periods, which are in order.
    pub(crate) fn select_closed(periods: &[Range<u32>], hours_from: u32, is_distributed: bool) -> String {
        let starts = Vec::from_iter(periods.iter().map(|period| period.start.to_string())).join(", ");
        let start = periods.first().map_or(0, |period| period.start.into());
        let range = start..periods.last().map_or(0, |period| period.end.into());
        // The inputs are the request metrics and the spans.
        let records = format!(
            "WITH {} SELECT start, multiIf(span_kinds != '', span_kinds, inputs[1] + inputs[2] + inputs[6] > \
             0, '{UNKNOWN}', '0') AS kind, stand_ins, maxForEach({NAMEABLE_LINKS}) AS links FROM {} WHERE \
             width = 60 AND {} AND start IN ({starts}) AND {} GROUP BY start, kind, stand_ins",
            period(hours_from),
            table_name(&MANIFEST),
            within(&range),
            Generations::Published { is_distributed }.condition(60, &range),
        );
        let [services, hosts, targets] = [4, 5, 6].map(|at| {
            let values = format!("splitByChar(',', fields[{at}]), fields[{at}] != ''");
            format!("arrayStringConcat(groupUniqArrayArrayIf({})({values}), ',')", VALUES_MAX + 1)
        });
        let groups = format!(
            "SELECT start, fields[1] AS role, groupUniqArray(kind) AS kinds, maxForEach(links) AS most, \
             concatWithSeparator(' ', role, fields[2], fields[3], {services}, {hosts}, {targets}, \
             max(fields[7]), max(fields[8])) AS line FROM ({records}) \
             ARRAY JOIN arrayMap(x -> splitByChar(' ', x), splitByChar(';', stand_ins)) AS fields \
             GROUP BY start, role, fields[2], fields[3]"
        );
        format!(
            "SELECT start, arrayStringConcat(groupUniqArrayArray(kinds), ',') AS all_kinds, \
             substring(arrayStringConcat(groupArrayIf(line, role != ''), ';'), 1, {LIST_BYTES_MAX}) AS \
             all_stand_ins, toUInt32(max(most[1])) AS clients, toUInt32(max(most[2])) AS servers \
             FROM ({groups}) GROUP BY start"
        )
    }

    /// A statement for the [`Record`] of the open minutes. It has no row before their first.
    pub(crate) fn select_open() -> String {
        format!(
            "SELECT toUInt32(0) AS start, span_kinds AS all_kinds, stand_ins AS all_stand_ins, \
             toUInt32(nameable_links[1]) AS clients, toUInt32(nameable_links[2]) AS servers FROM {} \
             WHERE source = 0 ORDER BY version DESC LIMIT 1",
            table_name(&OPEN_MINUTES)
        )
    }
}

impl Period {
    pub(crate) fn seconds(&self) -> Range<u32> {
        self.start..self.start + self.length
    }
}

impl From<&Record> for Findings {
    fn from(record: &Record) -> Self {
        let kinds = || record.all_kinds.split(',');
        let spans = |kind: &str| Spans::from_number(kind.trim_end_matches('+').parse().unwrap_or(u8::MAX));
        let is_known = kinds().all(|kind| kind != UNKNOWN);
        Self {
            spans: kinds().map(spans).max().unwrap_or_default(),
            names_clients: kinds().any(|kind| kind.ends_with('+')),
            stand_ins: if is_known { StandIns::parse(&record.all_stand_ins) } else { StandIns::default() },
            nameable_links: [record.clients, record.servers],
        }
    }
}

/// The columns `span_kinds`, `stand_ins` and `nameable_links`, separated by tabs.
impl fmt::Display for Findings {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { spans, names_clients, stand_ins, nameable_links } = self;
        let mark = if *names_clients { "+" } else { "" };
        write!(out, "{}{mark}\t{stand_ins}\t{nameable_links:?}", *spans as u8)
    }
}

impl SpanPlan {
    pub fn is_empty(&self) -> bool {
        self.spans == Spans::None && self.joined.is_none()
    }
}

/// Defines the `length` and the `start` of a minute's period.
fn period(hours_from: u32) -> String {
    format!(
        "toUInt32(if(toUInt32(time) >= {hours_from}, 3600, 86400)) AS length, \
         toUInt32(intDiv(toUInt32(time), length) * length) AS start"
    )
}
