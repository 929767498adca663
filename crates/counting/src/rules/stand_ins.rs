//! Narrows the spans that a statement reads to those that may stand in for an agent's rows.
//!
//! Where agents observe the services that send spans, hardly any span counts, and finding that out costs more
//! than the rest of a statement. The job applies the rules of [`super::spans`] once, and records what
//! remains. A statement applies them again to only those, so a late row counts nothing twice.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use metaflow_schema::{
    Table,
    ddl::DROPPED,
    enums::Kind,
    tables::{APPLICATION_MAP_1M, APPLICATION_MAP_1S, L7_FLOW_LOG, SPANS},
};

use super::{
    columns::{all_of_call, names},
    spans::{
        CALL, CLIENT_SPAN, CONSUMER, SpanRows, Spans, TARGET, comparable_host, is_call_of_known_peer,
        is_unmatched_server, needs_caller,
    },
};
use crate::sql::{Seconds, minutes, table_name, within};

/// The text of more stand-ins is cut off, and then stands for all spans.
pub(super) const LIST_BYTES_MAX: usize = 192 << 10;
/// A longer list stands for all values. A statement has several copies of each.
pub(super) const VALUES_MAX: usize = 500;
/// The columns by which a span is compared with agents' rows, apart from its minute.
const COMPARED_COLUMNS: [&str; 11] = [
    "request_class",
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
pub struct StandIns(Option<BTreeMap<Key, Group>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    role: u8,
    kind: u8,
    /// Only the request log has those.
    is_probe: bool,
}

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

impl StandIns {
    /// A statement for [`Self::parse`]. It compares the spans of all tables with the agents' rows in
    /// `metrics`.
    pub(crate) fn select(metrics: &'static Table, range: &Seconds, spans: Spans) -> String {
        let rows = SpanRows {
            table: metrics,
            observations: metrics,
            range,
            servers: "1",
            spans,
            stand_ins: &Self::default(),
            has_attribute: None,
        };
        let list = |value: &str, condition: &str| {
            format!("arrayStringConcat(groupUniqArrayIf({})({value}, {condition}), ',')", VALUES_MAX + 1)
        };
        let host = comparable_host();
        let has_host = format!("{host} != 0 AND span_role != {CONSUMER}");
        format!(
            "SELECT substring(arrayStringConcat(groupArray(line), ';'), 1, {LIST_BYTES_MAX}) FROM (\
             SELECT concatWithSeparator(' ', toString(span_role), toString(auto_service_type_1), \
             toString(is_probe), {}, {}, {}, \
             toString(max({})), toString(max({}))) AS line FROM ({}) WHERE {} \
             GROUP BY span_role, auto_service_type_1, \
             (request_class != 0 AND span_role != {CALL}) AS is_probe)",
            list("auto_service_id_1", "1"),
            list(&host, &has_host),
            list(TARGET, &has_host),
            is_unmatched_server("_1"),
            needs_caller(),
            distinct_spans(range),
            rows.may_stand_in(),
        )
    }

    /// A statement for the hour before which a table has rows but may lack single spans, or else 0. Any shard
    /// may have dropped them to free disk space. A shorter retention in the past, or an operator, leaves no
    /// such record, and only shows in where `spans` and the request log start.
    pub(crate) fn dropped_until(metrics: &Table) -> String {
        let [spans, log] = [&SPANS, &L7_FLOW_LOG].map(|table| {
            let hour = format!("if(count() = 0, {}, intDiv(toUInt32(min(time)), 3600) * 3600)", u32::MAX);
            format!("assumeNotNull((SELECT toUInt32({hour}) FROM {}))", table_name(table))
        });
        // The log also starts later if the first spans were all calls, for which it has no rows.
        let lacks_log = match metrics.field("span_role") {
            Some(_) => format!(
                "assumeNotNull((SELECT count() FROM (SELECT 1 FROM {} WHERE time >= first_span AND time < \
                 first_request AND observation_point >= {CLIENT_SPAN} AND span_role != {CALL} LIMIT 1))) > 0",
                table_name(metrics)
            ),
            None => "0".to_owned(),
        };
        format!(
            "WITH {spans} AS first_span, {log} AS first_request, greatest(assumeNotNull((SELECT max(version) \
             FROM {DROPPED} WHERE table_number IN ({}, {}))), if({lacks_log}, first_request, first_span)) \
             AS until SELECT \
             toInt64(if(assumeNotNull((SELECT toUInt32(min(time)) FROM {})) < until, until, 0))",
            SPANS.number,
            L7_FLOW_LOG.number,
            table_name(metrics),
        )
    }

    pub fn none() -> Self {
        Self(Some(BTreeMap::new()))
    }

    /// If the result was cut off, all spans may count.
    pub fn parse(result: &str) -> Self {
        let parse = |line: &str| {
            let [role, kind, is_probe, services, hosts, targets, has_unmatched_server, needs_callers] =
                Vec::from_iter(line.split(' ')).try_into().ok()?;
            let group = Group {
                services: Values::parse(services)?,
                hosts: Values::parse(hosts)?,
                targets: Values::parse(targets)?,
                has_unmatched_server: has_unmatched_server != "0",
                needs_callers: needs_callers != "0",
            };
            Some((
                Key { role: role.parse().ok()?, kind: kind.parse().ok()?, is_probe: is_probe != "0" },
                group,
            ))
        };
        let groups: Option<_> = result.split_terminator(';').map(parse).collect();
        Self(groups.filter(|_| result.len() < LIST_BYTES_MAX))
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        let (Some(groups), Some(others)) = (&mut self.0, &other.0) else { return self.0 = None };
        for (key, other) in others {
            let group = groups.entry(*key).or_default();
            group.services.0.extend(&other.services.0);
            group.hosts.0.extend(&other.hosts.0);
            group.targets.0.extend(&other.targets.0);
            group.has_unmatched_server |= other.has_unmatched_server;
            group.needs_callers |= other.needs_callers;
        }
    }

    /// Calls count only for edges.
    pub(crate) fn without_calls(&self) -> Self {
        self.only(|key| key.role != CALL)
    }

    /// Probes do not count in metrics.
    pub fn without_probes(&self) -> Self {
        self.only(|key| !key.is_probe)
    }

    /// Consumers always count, so they are not compared with anything.
    pub(crate) fn compared(&self) -> Self {
        self.only(|key| key.role != CONSUMER)
    }

    pub fn is_known(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.any(|_, _| true)
    }

    /// Whether edges must read them from the request log and the table `spans`.
    pub(crate) fn need_join(&self) -> bool {
        self.has_calls() || self.needs_callers()
    }

    pub(crate) fn has_calls(&self) -> bool {
        self.any(|role, _| role == CALL)
    }

    /// Whether any of their servers is known only by the name that they report.
    pub(super) fn may_have_aliases(&self) -> bool {
        !self.compared().without_calls().only(|key| key.kind == Kind::AppService as u8).is_empty()
    }

    /// Whether the client of any of them is the source of its parent span.
    pub fn needs_callers(&self) -> bool {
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
        self.either(|Key { role, kind: number, .. }, group| {
            format!("span_role = {role} AND {kind} = {number} AND {}", group.services.contains(id))
        })
    }

    /// The condition that an agent's row has the server of one of these.
    pub(crate) fn has_server(&self) -> String {
        self.either(|Key { kind, .. }, group| {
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

    fn either(&self, condition: impl Fn(Key, &Group) -> String) -> String {
        let Some(groups) = &self.0 else { return "1".to_owned() };
        let mut all = Vec::from_iter(groups.iter().map(|(key, group)| condition(*key, group)));
        all.dedup();
        if all.is_empty() { "0".to_owned() } else { format!("({})", all.join(" OR ")) }
    }

    fn any(&self, holds: impl Fn(u8, &Group) -> bool) -> bool {
        self.0.as_ref().is_none_or(|groups| groups.iter().any(|(key, group)| holds(key.role, group)))
    }

    fn only(&self, is_kept: impl Fn(&Key) -> bool) -> Self {
        let mut groups = self.0.clone();
        groups.iter_mut().for_each(|groups| groups.retain(|key, _| is_kept(key)));
        Self(groups)
    }
}

/// What [`StandIns::parse`] reads.
impl fmt::Display for StandIns {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(groups) = &self.0 else { return out.write_str("?") };
        groups.iter().try_for_each(|(&Key { role, kind, is_probe }, group)| {
            let [services, hosts, targets] =
                [&group.services, &group.hosts, &group.targets].map(Values::list);
            let [probe, unmatched, callers] =
                [is_probe, group.has_unmatched_server, group.needs_callers].map(u8::from);
            write!(out, "{role} {kind} {probe} {services} {hosts} {targets} {unmatched} {callers};")
        })
    }
}

impl Values {
    fn parse(list: &str) -> Option<Self> {
        list.split_terminator(',').map(|value| value.parse().ok()).collect::<Option<_>>().map(Self)
    }

    fn list(&self) -> String {
        Vec::from_iter(self.0.iter().map(i64::to_string)).join(",")
    }

    fn contains(&self, subject: &str) -> String {
        match self.0.len() {
            0 => "0".to_owned(),
            1..=VALUES_MAX => {
                format!("{subject} IN ({})", self.list())
            }
            _ => "1".to_owned(),
        }
    }
}

/// A query for the [`COMPARED_COLUMNS`] of the spans in each minute of a range. Each table's rows are labeled
/// on their own, so it reads all that a statement may.
fn distinct_spans(range: &Seconds) -> String {
    let is_compared = |name: &str| COMPARED_COLUMNS.contains(&name);
    let columns = Vec::from_iter(L7_FLOW_LOG.columns().iter().filter(|column| is_compared(&column.name)));
    let (names, selected) = (names(&columns), within(&minutes(range)));
    // `DISTINCT` lets each shard reduce its own rows.
    let select = "SELECT DISTINCT toStartOfMinute(time) AS start";
    let parts = [&L7_FLOW_LOG, &APPLICATION_MAP_1S, &APPLICATION_MAP_1M].map(|table| {
        format!(
            "{select}, {names} FROM {} WHERE {selected} AND observation_point >= {CLIENT_SPAN}",
            table_name(table)
        )
    });
    format!(
        "SELECT start AS time, {names} FROM ({} UNION ALL {select}, {} FROM {} WHERE {selected} AND {})",
        parts.join(" UNION ALL "),
        all_of_call(&columns),
        table_name(&SPANS),
        is_call_of_known_peer(),
    )
}
