//! What a page asks for: request figures by some tags and by time. Its SQL defines the answer.

use std::{cmp::Reverse, ops::Range};

use metaflow_api::services::RequestFigures;
use metaflow_query::{
    Coverage,
    filter::{Comparison, Filter, Operator, Scope, Term},
    language::text,
    selection::step_for,
};
use serde::Deserialize;
use serde_json::Value;

use super::{Error, unexpected};

pub(in crate::querier) const CLIENT: &str = "auto_service_0";
pub(in crate::querier) const SERVER: &str = "auto_service_1";
pub(in crate::querier) const PROTOCOL: &str = "l7_protocol_str";
pub(in crate::querier) const UNFILTERED: Filter = Filter { scope: Scope::Services, terms: vec![] };
pub(super) const PROTOCOLS_MAX: usize = 3;

/// Always true. It names a client's tag, so that a query reports the clients' figures.
const ANY_CLIENT: &str = "auto_service_type_0 >= 0";
/// From this length on, a range that ends now starts with a whole minute.
const WHOLE_MINUTES_FROM: u32 = 900;
/// Peaks need every minute's rows, which longer ranges have too many of.
const PEAK_SECONDS_MAX: u32 = 6 * 3_600;

/// A page's time range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::querier) struct Period {
    pub(in crate::querier) seconds: Range<u32>,
    /// Its length before rounding, which stays the same while it moves.
    pub(in crate::querier) length: u32,
}

#[derive(Debug, Clone)]
pub(in crate::querier) struct Breakdown {
    pub(in crate::querier) period: Period,
    pub(in crate::querier) filter: Filter,
    /// The service that it is about: [`CLIENT`] or [`SERVER`], and the name.
    pub(in crate::querier) focus: Option<(&'static str, String)>,
    /// Reports the clients' observations, although it names no client.
    pub(in crate::querier) as_clients: bool,
    /// Tags, or other SQL that describes a group.
    pub(in crate::querier) keys: Vec<String>,
    /// The tags whose distinct values are counted. The counts follow the keys.
    pub(in crate::querier) distinct: Vec<String>,
    pub(in crate::querier) step: Option<u32>,
    pub(in crate::querier) measure: Measure,
    pub(in crate::querier) limit: usize,
}

/// Which [`Figures`] are needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::querier) enum Measure {
    All,
    /// Those up to `last`.
    Requests,
    /// Only groups with pending requests, whose `pending` is their peak.
    Pending,
}

/// One group of a breakdown.
#[derive(Debug)]
pub(in crate::querier) struct Cell {
    /// The start of its step, or 0.
    pub(in crate::querier) time: u32,
    pub(in crate::querier) keys: Vec<String>,
    pub(in crate::querier) figures: Figures,
}

/// In the order of a breakdown's columns.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(in crate::querier) struct Figures {
    pub(in crate::querier) requests: u64,
    /// The sum of the minutes' samples.
    pub(in crate::querier) pending: u64,
    /// Unix seconds, exact to the minute.
    pub(in crate::querier) first: u32,
    pub(in crate::querier) last: u32,
    pub(in crate::querier) client_errors: u64,
    pub(in crate::querier) server_errors: u64,
    pub(in crate::querier) timeouts: u64,
    pub(in crate::querier) p50: Option<f64>,
    pub(in crate::querier) p95: Option<f64>,
    pub(in crate::querier) p99: Option<f64>,
    /// The most used, separated by commas.
    pub(in crate::querier) protocols: String,
}

impl Period {
    pub(in crate::querier) fn new(seconds: Range<u32>) -> Self {
        Self { length: seconds.end.saturating_sub(seconds.start), seconds }
    }

    /// Like [`step_for`], for many services. Whole minutes come from the rollups, but a shorter range would
    /// split one.
    pub(in crate::querier) fn fleet_step(&self, points: u32) -> u32 {
        let step = step_for(self.length, points);
        if self.length < WHOLE_MINUTES_FROM { step.clamp(10, 30) } else { step.max(60) }
    }

    /// Its last seconds before a time, from a whole minute on.
    pub(in crate::querier) fn latest(&self, length: u32, until: u32) -> Self {
        let end = self.seconds.end.min(until).max(self.seconds.start);
        let start = self.seconds.start.max(end.saturating_sub(length) / 60 * 60);
        Self { seconds: start..end, length: self.length.min(length) }
    }
}

impl Breakdown {
    pub(in crate::querier) fn new(period: &Period, filter: &Filter, limit: usize) -> Self {
        Self {
            period: period.clone(),
            filter: filter.clone(),
            focus: None,
            as_clients: false,
            keys: vec![],
            distinct: vec![],
            step: None,
            measure: Measure::All,
            limit,
        }
    }

    pub(in crate::querier) fn by(self, keys: &[&str], measure: Measure) -> Self {
        Self { keys: keys.iter().map(|key| (*key).to_owned()).collect(), measure, ..self }
    }

    /// Only the requests with one of these values of a tag.
    pub(in crate::querier) fn among(mut self, tag: &str, values: Vec<String>) -> Self {
        let any = vec![Comparison { tag: tag.to_owned(), operator: Operator::Equal, values }];
        self.filter.terms.push(Term { text: String::new(), is_free_text: false, is_negated: false, any });
        self
    }

    /// The filter with the focus.
    pub(super) fn whole_filter(&self) -> Filter {
        match &self.focus {
            Some((tag, name)) => self.clone().among(tag, vec![name.clone()]).filter,
            None => self.filter.clone(),
        }
    }

    pub(super) fn names_clients(&self) -> bool {
        let is_of_client = |key: &String| key.trim_end_matches('`').ends_with("_0");
        self.as_clients || self.keys.iter().any(is_of_client) || self.whole_filter().has_client_tag()
    }

    pub(in crate::querier) fn table(&self) -> &'static str {
        if self.filter.needs_request_log() {
            "requests"
        } else if self.names_clients() {
            "application_map"
        } else {
            "application"
        }
    }

    /// What follows `FROM` and the table.
    pub(in crate::querier) fn conditions(&self, range: &str) -> String {
        let mut conditions = [vec![range.to_owned()], self.whole_filter().conditions()].concat();
        conditions.extend(self.as_clients.then(|| ANY_CLIENT.to_owned()));
        format!("WHERE {}", conditions.join(" AND "))
    }

    /// Whether the agents' per-minute rows have its figures. They are fewer, and end up to 10 seconds sooner.
    pub(super) fn may_read_minutes(&self, coverage: &Coverage) -> bool {
        let Range { start, end } = self.period.seconds;
        !self.filter.needs_request_log()
            && self.period.length >= 300
            && [start, self.step.unwrap_or(0)].iter().all(|second| second.is_multiple_of(60))
            && (end.is_multiple_of(60) || end > coverage.seconds.end)
    }

    /// `range` is a condition on the time.
    pub(super) fn sql(&self, range: &str, by_minute: bool) -> String {
        let mut columns = Vec::from_iter(self.step.map(|step| format!("time(time, {step}) AS t")));
        columns.extend(self.keys.iter().cloned());
        columns.extend(self.distinct.iter().map(|tag| format!("Uniq({tag})")));
        let table = if by_minute { format!("`{}.1m`", self.table()) } else { self.table().to_owned() };
        let having = if self.measure == Measure::Pending { "" } else { "requests > 0 OR " };
        let order = if self.step.is_some() { "t" } else { "requests DESC" };
        format!(
            "SELECT {}\n  {},\n  Avg(request) AS rate\nFROM {table} {}\n\
             GROUP BY ALL HAVING {having}waiting > 0 ORDER BY {order} LIMIT {}",
            String::from_iter(columns.iter().map(|column| format!("{column}, "))).trim_end(),
            self.figures(),
            self.conditions(range),
            self.limit,
        )
    }

    fn figures(&self) -> String {
        let pending = match self.measure {
            // The request log has only requests that have ended.
            _ if self.filter.needs_request_log() => "0 * Sum(request)".to_owned(),
            Measure::All | Measure::Requests => "Sum(pending)".to_owned(),
            Measure::Pending if self.period.length <= PEAK_SECONDS_MAX => "Max(pending)".to_owned(),
            Measure::Pending => {
                format!("ceil(Sum(pending) / {})", self.step.unwrap_or(self.period.length).div_ceil(60))
            }
        };
        let requests =
            format!("Sum(request) AS requests, {pending} AS waiting, min(time) AS first, max(time) AS last");
        if self.measure != Measure::All {
            return requests;
        }
        format!(
            "{requests},\n  Sum(client_error) AS client_errors, Sum(server_error) AS server_errors, \
             Sum(timeout) AS timeouts,\n  Percentile(rrt, 0.5) AS p50, Percentile(rrt, 0.95) AS p95, \
             Percentile(rrt, 0.99) AS p99,\n  TopK({PROTOCOL}, {PROTOCOLS_MAX}) AS protocols"
        )
    }

    /// Converts a row of its [`Self::sql`].
    pub(super) fn cell(&self, mut row: Vec<Value>) -> Result<Cell, Error> {
        // Rates follow from the coverage.
        row.pop();
        let mut values = row.into_iter();
        let time = self.step.and_then(|_| values.next()).map(serde_json::from_value).transpose();
        Ok(Cell {
            time: time.map_err(unexpected)?.unwrap_or(0),
            keys: values.by_ref().take(self.keys.len() + self.distinct.len()).map(text).collect(),
            figures: serde_json::from_value(values.collect()).map_err(unexpected)?,
        })
    }
}

impl Cell {
    pub(super) fn rank(&self) -> impl Ord {
        (self.time, Reverse(self.figures.requests), &self.keys)
    }
}

impl Figures {
    /// With the rate over this many seconds. Windows have latencies in whole microseconds.
    pub(in crate::querier) fn over(&self, seconds: u32) -> RequestFigures {
        let Self { requests, client_errors, server_errors, timeouts, .. } = *self;
        let [p50_us, p95_us, p99_us] = [self.p50, self.p95, self.p99].map(|micros| micros.map(f64::round));
        let rate = requests as f64 / f64::from(seconds);
        RequestFigures { requests, rate, client_errors, server_errors, timeouts, p50_us, p95_us, p99_us }
    }

    pub(in crate::querier) fn protocols(&self) -> impl Iterator<Item = String> {
        self.protocols.split_terminator(',').map(str::to_owned)
    }
}
