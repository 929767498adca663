//! Which of the rows that are derived from spans count. They have no link, so they stand in for agents by
//! service and minute; `docs/design/counting.md` has the rules.

use metaflow_schema::{
    Table,
    enums::{Kind, L7Protocol, ObservationPoint, SpanRole},
};

use super::{REQUEST_HASH, Seconds, is_from_agent, minutes, name, within};
use crate::render::{Sql, text};

pub(super) const CLIENT_SPAN: u8 = ObservationPoint::ClientApp as u8;
pub(super) const SERVER_SPAN: u8 = ObservationPoint::ServerApp as u8;
pub(super) const CALL: u8 = SpanRole::Call as u8;
pub(super) const NAMED: u8 = Kind::AppService as u8;
const SERVICE: &str = "auto_service_type_1, auto_service_id_1";
const MINUTE: &str = "toInt64(intDiv(toUnixTimestamp(time), 60))";

/// What spans a range of a table has. Each case needs more subqueries than the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spans {
    None,
    /// An agent would have their requests under the same service.
    ByService,
    /// The agent on their host may have their requests under another service.
    ByHost,
}

/// The rows of one table that are derived from spans.
pub(super) struct SpanRows<'a> {
    pub(super) table: &'static Table,
    /// The table with the agents' rows that they may stand in for.
    pub(super) observations: &'static Table,
    pub(super) range: &'a Seconds,
    /// A condition that selects whole servers.
    pub(super) servers: &'a str,
    pub(super) spans: Spans,
    /// See [`super::Counting::has_attribute`].
    pub(super) has_attribute: Option<&'a Sql>,
}

impl Spans {
    /// A preflight for [`Self::parse`], about these servers in the minutes of a range.
    pub(crate) fn preflight(table: &Table, range: &Seconds, servers: &str) -> String {
        // ClickHouse would turn `max(1 + x)` into `1 + max(x)`, which is not 0 without rows.
        format!(
            "SELECT count(), toString((count() > 0) + max({} != 0)) FROM {} WHERE {} AND observation_point \
             >= {CLIENT_SPAN} AND {servers}",
            if table.sides.len() == 1 { "host_id".to_owned() } else { comparable_host() },
            name(table),
            within(&minutes(range)),
        )
    }

    /// Without a result, there may be any spans.
    pub fn parse(result: Option<&str>) -> Self {
        match result {
            Some("0") => Self::None,
            Some("1") => Self::ByService,
            _ => Self::ByHost,
        }
    }
}

impl SpanRows<'_> {
    /// The condition that a row is one of these, and not a copy.
    pub(super) fn is_original(&self) -> String {
        format!("observation_point >= {CLIENT_SPAN} AND NOT {}", is_resent(self.table, &self.filter()))
    }

    /// The condition that such a row is used instead of an agent's.
    pub(super) fn stands_in(&self) -> String {
        let mut unobserved = format!(
            "({SERVICE}, {MINUTE}) NOT IN (SELECT {SERVICE}, minute + arrayJoin([-1, 0, 1]) FROM (\
             SELECT DISTINCT {SERVICE}, {MINUTE} AS minute {} AND {} AND ({SERVICE}) IN (\
             SELECT {SERVICE} {} AND auto_service_id_1 != 0)))",
            self.observed(),
            self.servers,
            self.reported(),
        );
        if self.spans == Spans::ByHost {
            unobserved = format!("{unobserved} AND NOT {}", self.is_observed_on_host());
        }
        let replaces = self.is_replaced().map(|it| format!(" OR observation_point = {SERVER_SPAN} AND {it}"));
        // To an agent, a consumer is a client of its broker.
        format!("(span_role = {} OR {unobserved}{})", SpanRole::Consumer as u8, replaces.unwrap_or_default())
    }

    /// The condition that only the spans of a row's service and minute have an attribute of the query.
    pub(super) fn is_replaced(&self) -> Option<String> {
        Some(format!(
            "({SERVICE}, {MINUTE}) IN (SELECT {SERVICE}, {MINUTE} AS minute FROM {} WHERE {} AND {} AND {} \
             AND auto_service_id_1 != 0 GROUP BY {SERVICE}, minute HAVING max(span_role = {}) AND NOT \
             max({}))",
            name(self.table),
            within(&minutes(self.range)),
            self.servers,
            text(self.has_attribute?),
            SpanRole::Server as u8,
            is_from_agent(),
        ))
    }

    /// Compares a server by its port, and a client by the port or else the protocol that it calls.
    fn is_observed_on_host(&self) -> String {
        let key = |side: u8, service: &str, target: &str| {
            format!("cityHash64({side}, host_id_{side}, toUInt32({service}), toInt32({target}))")
        };
        let served = key(1, "0", "server_port");
        let called = key(
            0,
            &format!("if(auto_service_type_0 = {NAMED}, 0, auto_service_id_0)"),
            "if(server_port = 0, -l7_protocol, server_port)",
        );
        let calls = ["0", "auto_service_id_0"]
            .map(|service| ["server_port", "-l7_protocol"].map(|target| key(0, service, target)).join(", "));
        let (host, has) = (comparable_host(), self.has_attribute.map_or_else(|| "0".to_owned(), text));
        format!(
            "({host} != 0 AND (if(observation_point = {SERVER_SPAN}, {served}, {called}), {MINUTE}, {has}) \
             IN (SELECT arrayJoin([{served}, {}]), minute + arrayJoin([-1, 0, 1]), arrayJoin([0, detailed]) \
             FROM (SELECT DISTINCT host_id_0, host_id_1, auto_service_id_0, server_port, l7_protocol, \
             {MINUTE} AS minute, {has} AS detailed {})))",
            calls.join(", "),
            self.observed(),
        )
    }

    /// The clauses that select the agents' rows. TLS handshakes do not show that requests are read.
    fn observed(&self) -> String {
        format!(
            "FROM {} WHERE {} AND {} AND l7_protocol != {}",
            name(self.observations),
            within(&around(self.range)),
            is_from_agent(),
            L7Protocol::Tls as u8,
        )
    }

    fn reported(&self) -> String {
        format!("FROM {} WHERE {}", name(self.table), self.filter())
    }

    fn filter(&self) -> String {
        format!(
            "{} AND {} AND observation_point >= {CLIENT_SPAN}",
            within(&minutes(self.range)),
            self.servers
        )
    }
}

/// The minutes of a range and those next to them.
pub(super) fn around(range: &Seconds) -> Seconds {
    let range = minutes(range);
    range.start - 60..range.end + 60
}

/// A span's host, if an agent there would have its request under another server; otherwise 0.
fn comparable_host() -> String {
    format!(
        "if(observation_point = {CLIENT_SPAN}, host_id_0, if(auto_service_type_1 = {NAMED} AND server_port \
         != 0, host_id_1, 0))"
    )
}

/// The condition that a row is in a batch that repeats an earlier one, among the rows that pass `filter`.
///
/// A sender that gets no response sends its request again, possibly to another node or to a restarted one,
/// which cannot know that the first attempt was stored. Both attempts yield the same rows, so a batch is
/// identified by its first timestamp and the sum of its rows' checksums.
pub(crate) fn is_resent(table: &Table, filter: &str) -> String {
    let checksum = ["request_checksum", "span_key"].into_iter().find(|name| table.field(name).is_some());
    format!(
        "(agent_id, batch_seq) IN (SELECT batch.1, batch.2 FROM (\
         SELECT arrayJoin(arrayPopFront(arraySort(groupArray((agent_id, batch_seq))))) AS batch FROM (\
         SELECT agent_id, batch_seq, min(time) AS first, sum({}) AS spans FROM {} \
         WHERE {filter} GROUP BY agent_id, batch_seq HAVING spans != 0) GROUP BY first, spans))",
        checksum.unwrap_or(REQUEST_HASH),
        name(table),
    )
}
