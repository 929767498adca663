//! Narrows the spans that a statement reads to those that may stand in for an agent's rows.
//!
//! Where agents observe the services that send spans, hardly any span counts, and finding that out costs more
//! than the rest of a statement. A preflight applies the rules of [`super::spans`] once, and describes what
//! remains. A statement applies them again to only those, so an old result counts nothing twice.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_schema::{
    Table,
    tables::{L7_FLOW_LOG, SPANS},
};

use super::{
    SERVER_COLUMNS, Seconds,
    columns::{SPAN_DURATION, all_of_call, names},
    minutes, name,
    spans::{
        CALL, CLIENT_SPAN, CONSUMER, SpanRows, Spans, TARGET, comparable_host, is_call_of_known_peer,
        is_unmatched_server, needs_caller,
    },
    within,
};
use crate::preflight::RESULT_BYTES_MAX;

/// A longer list stands for all values. A statement has several copies of each.
const VALUES_MAX: usize = 500;
/// The columns by which a span is compared with agents' rows, apart from its minute.
const COMPARED_COLUMNS: [&str; 10] = [
    "observation_point",
    "span_role",
    "auto_service_type_0",
    "auto_service_id_0",
    "auto_service_type_1",
    "auto_service_id_1",
    "host_id_0",
    "host_id_1",
    "server_port",
    "l7_protocol",
];

/// The spans that may count, by their role and their server's kind. By default, all may.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StandIns(Option<BTreeMap<(u8, u8), Group>>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Group {
    services: Values,
    /// The hosts whose agents may have their requests under another server, and their [`TARGET`]s.
    hosts: Values,
    targets: Values,
    has_unmatched_server: bool,
    needs_callers: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Values(BTreeSet<i64>);

/// The rows that a preflight searches. Each table's rows are labeled on their own, so they must be those
/// that the statement reads.
#[derive(Debug, Clone, Copy)]
pub enum SpanSource {
    Table(&'static Table),
    /// What [`super::callers`] reads: the request log, and the calls in the table `spans`.
    Joined,
}

/// A search for [`StandIns`].
pub(crate) struct Search<'a> {
    pub(crate) source: SpanSource,
    /// The table with the agents' rows.
    pub(crate) metrics: &'static Table,
    pub(crate) range: &'a Seconds,
    /// A condition that selects whole servers.
    pub(crate) servers: &'a str,
    /// A further condition on the [`super::REQUEST_COLUMNS`] of single spans.
    pub(crate) filter: &'a str,
    pub(crate) spans: Spans,
}

impl Search<'_> {
    /// A preflight for [`StandIns::parse`].
    pub(crate) fn preflight(&self) -> String {
        let Self { metrics, range, servers, spans, .. } = *self;
        let stand_ins = &StandIns::default();
        let rows = SpanRows {
            table: metrics,
            observations: metrics,
            range,
            servers,
            spans,
            stand_ins,
            has_attribute: None,
        };
        let list = |value: &str, condition: &str| {
            format!("arrayStringConcat(groupUniqArrayIf({})({value}, {condition}), ',')", VALUES_MAX + 1)
        };
        // Metrics show more cheaply how many single spans there may be.
        let is_metrics = matches!(self.source, SpanSource::Table(table) if table.interval.is_some());
        let rows_read = if is_metrics { "count()" } else { "sum(request)" };
        let host = comparable_host();
        let has_host = format!("{host} != 0 AND span_role != {CONSUMER}");
        format!(
            "SELECT assumeNotNull((SELECT {rows_read} FROM {} WHERE {} AND {servers})), \
             substring(arrayStringConcat(groupArray(line), ';'), 1, {RESULT_BYTES_MAX}) FROM (\
             SELECT concatWithSeparator(' ', toString(span_role), toString(auto_service_type_1), {}, {}, {}, \
             toString(max({})), toString(max({}))) AS line {} AND {} \
             GROUP BY span_role, auto_service_type_1)",
            name(metrics),
            within(&minutes(range)),
            list("auto_service_id_1", "1"),
            list(&host, &has_host),
            list(TARGET, &has_host),
            is_unmatched_server("_1"),
            needs_caller(),
            self.rows(),
            rows.may_stand_in(),
        )
    }

    /// The clauses `FROM` and `WHERE` that select the spans.
    fn rows(&self) -> String {
        let Self { servers, filter, .. } = *self;
        let selected = format!("{} AND {filter}", within(&minutes(self.range)));
        let of_table = |table| {
            format!(
                "FROM {} WHERE {selected} AND observation_point >= {CLIENT_SPAN} AND {servers}",
                name(table)
            )
        };
        if let SpanSource::Table(table) = self.source {
            return of_table(table);
        }
        let is_used = |name: &str| {
            COMPARED_COLUMNS.contains(&name) || SERVER_COLUMNS.contains(&name) && servers.contains(name)
        };
        let columns = Vec::from_iter(L7_FLOW_LOG.columns().iter().filter(|it| is_used(&it.name)));
        // `DISTINCT` lets each shard reduce its own rows.
        let select = "SELECT DISTINCT toStartOfMinute(time) AS start";
        format!(
            "FROM (SELECT start AS time, {names} FROM ({select}, {names} {} UNION ALL WITH \
             {SPAN_DURATION} AS response_duration {select}, {} FROM {} WHERE {selected} AND {})) \
             WHERE {servers}",
            of_table(&L7_FLOW_LOG),
            all_of_call(&columns),
            name(&SPANS),
            is_call_of_known_peer(),
            names = names(&columns),
        )
    }
}

impl StandIns {
    /// A preflight for the Unix second of the first stored request or span. It reads only metadata.
    pub(crate) fn first_second() -> String {
        let firsts = [&L7_FLOW_LOG, &SPANS]
            .map(|it| format!("SELECT toUInt32(min(time)) AS first FROM {} HAVING count() > 0", name(it)));
        format!("SELECT count(), toString(min(first)) FROM ({})", firsts.join(" UNION ALL "))
    }

    /// Unites the results of some preflights. If one was cut off, all spans may count.
    pub fn parse(results: &[&str]) -> Self {
        let mut groups = BTreeMap::<(u8, u8), Group>::new();
        let add = |line: &str| {
            let [role, kind, services, hosts, targets, has_unmatched_server, needs_callers] =
                Vec::from_iter(line.split(' ')).try_into().ok()?;
            let group = groups.entry((role.parse().ok()?, kind.parse().ok()?)).or_default();
            group.has_unmatched_server |= has_unmatched_server != "0";
            group.needs_callers |= needs_callers != "0";
            group.services.add(services)?;
            group.hosts.add(hosts)?;
            group.targets.add(targets)
        };
        let is_valid = results.iter().flat_map(|it| it.split_terminator(';')).try_for_each(add).is_some();
        Self((is_valid && results.iter().all(|it| it.len() < RESULT_BYTES_MAX)).then_some(groups))
    }

    /// Calls count only for edges.
    pub(crate) fn without_calls(&self) -> Self {
        self.only(|role| role != CALL)
    }

    /// Consumers always count, so they are not compared with anything.
    pub(super) fn compared(&self) -> Self {
        self.only(|role| role != CONSUMER)
    }

    pub(super) fn is_known(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.any(|_, _| true)
    }

    /// Whether edges must read them from [`SpanSource::Joined`].
    pub fn need_join(&self) -> bool {
        self.has_calls() || self.needs_callers()
    }

    pub(super) fn has_calls(&self) -> bool {
        self.any(|role, _| role == CALL)
    }

    /// Whether the client of any of them is the source of its parent span.
    pub(crate) fn needs_callers(&self) -> bool {
        self.any(|_, group| group.needs_callers)
    }

    /// What remains of the spans that a table has.
    pub(crate) fn narrow(&self, spans: Spans) -> Spans {
        if !self.is_known() || spans == Spans::None {
            spans
        } else if self.any(|_, group| group.has_unmatched_server) {
            Spans::ByRequest
        } else if self.any(|_, group| !group.hosts.0.is_empty()) {
            Spans::ByHost
        } else if self.is_empty() {
            Spans::None
        } else {
            Spans::ByService
        }
    }

    /// The condition that a span has the role and the server of one of these, given the server's columns.
    pub(super) fn condition(&self, [kind, id]: [&str; 2]) -> String {
        self.either(|(role, number), group| {
            format!("span_role = {role} AND {kind} = {number} AND {}", group.services.contains(id))
        })
    }

    /// The condition that a span has the role of one of these.
    pub(super) fn has_role(&self) -> String {
        self.either(|(role, _), _| format!("span_role = {role}"))
    }

    /// The condition that an agent's row has the server of one of these.
    pub(super) fn has_server(&self) -> String {
        self.either(|(_, kind), group| {
            format!("auto_service_type_1 = {kind} AND {}", group.services.contains("auto_service_id_1"))
        })
    }

    /// The condition that one of these has any of `hosts` and any of `targets`.
    pub(super) fn has_host(&self, hosts: &[&str], targets: &[&str]) -> String {
        let any = |values: &Values, subjects: &[&str]| {
            Vec::from_iter(subjects.iter().map(|it| values.contains(it))).join(" OR ")
        };
        self.either(|_, group| {
            format!("({}) AND ({})", any(&group.hosts, hosts), any(&group.targets, targets))
        })
    }

    fn either(&self, condition: impl Fn((u8, u8), &Group) -> String) -> String {
        let Some(groups) = &self.0 else { return "1".to_owned() };
        let mut all = Vec::from_iter(groups.iter().map(|(key, group)| condition(*key, group)));
        all.dedup();
        if all.is_empty() { "0".to_owned() } else { format!("({})", all.join(" OR ")) }
    }

    fn any(&self, holds: impl Fn(u8, &Group) -> bool) -> bool {
        self.0.as_ref().is_none_or(|groups| groups.iter().any(|((role, _), group)| holds(*role, group)))
    }

    fn only(&self, has_role: impl Fn(u8) -> bool) -> Self {
        let mut groups = self.0.clone();
        groups.iter_mut().for_each(|groups| groups.retain(|(role, _), _| has_role(*role)));
        Self(groups)
    }
}

impl Values {
    fn add(&mut self, list: &str) -> Option<()> {
        for value in list.split_terminator(',') {
            self.0.insert(value.parse().ok()?);
        }
        Some(())
    }

    fn contains(&self, subject: &str) -> String {
        match self.0.len() {
            0 => "0".to_owned(),
            1..=VALUES_MAX => {
                format!("{subject} IN ({})", Vec::from_iter(self.0.iter().map(i64::to_string)).join(","))
            }
            _ => "1".to_owned(),
        }
    }
}
