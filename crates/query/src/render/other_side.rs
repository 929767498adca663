//! Adds the other side's duration and status to listed requests, and the callers of spans.
//!
//! This is not a join of the table with itself: the list is computed first, and only its requests are looked
//! up.

use metaflow_counting::{
    rules::{Side, side},
    sql::table_name,
};
use metaflow_schema::tables::{L7_FLOW_LOG, SERVER_AND_PERIOD};

use super::{Registry, Sql, aliased, aliases, commas};

/// Identifies a request on all sides. Without sequence numbers, as over UDP, its port does.
const REQUEST: &str = "cityHash64(server_key, if(req_tcp_seq = 0, resp_tcp_seq, req_tcp_seq), request_id, \
     if(req_tcp_seq = 0 AND resp_tcp_seq = 0, client_port, 0))";
const IS_IDENTIFIED: &str = "(req_tcp_seq != 0 OR resp_tcp_seq != 0 OR request_id != 0)";
/// How far apart the sides may stamp a request: a server may finish it long after its client gave up.
const EARLIER_SECONDS: u32 = 120;
const LATER_SECONDS: u32 = 600;
/// Has each `listed_row`.
pub(super) const EACH: &str = "FROM (SELECT arrayJoin(listed_rows) AS listed_row)";

/// The indexes of the listing's keys that take part.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OtherSide {
    wanted: usize,
    second: usize,
    server: usize,
    /// In microseconds, or 0.
    pub(crate) duration: usize,
    /// A `ResponseStatus`, or -1.
    pub(crate) status: usize,
}

impl OtherSide {
    /// `key` registers a key of the listing and returns its index.
    pub(crate) fn new(mut key: impl FnMut(Sql) -> usize) -> Self {
        let [client, server] = [Side::Client, Side::Server].map(|side| side as u8);
        let wanted = format!("{IS_IDENTIFIED} * ({REQUEST} + if({} = {client}, {server}, {client}))", side());
        Self {
            wanted: key(Sql::Rendered(wanted)),
            second: key(Sql::Call("toUnixTimestamp", vec![Sql::Column("time")])),
            server: key(Sql::Rendered("server_key".to_owned())),
            duration: key(Sql::Rendered("toUInt64(0)".to_owned())),
            status: key(Sql::Rendered("toInt16(-1)".to_owned())),
        }
    }

    /// Replaces its two keys among `values`, and returns the definition that they need.
    fn fill(self, values: &mut [String]) -> String {
        for (at, array) in [(self.duration, 2), (self.status, 3)] {
            values[at] = format!("transform({}, others.1, others.{array}, {})", cell(self.wanted), cell(at));
        }
        let (second, key) = (cell(self.second), format!("{REQUEST} + {}", side()));
        // ClickHouse analyzes the list again for each subquery that names it, so one has all that is sought.
        // The listed requests may be days apart. With their periods, an index skips the rows between them.
        // Spans have no key, and are in most blocks.
        let sought = format!(
            "SELECT (min(time), max(time), groupUniqArrayIf({SERVER_AND_PERIOD}, server_key != 0), \
             groupUniqArray(request)) FROM (SELECT {} AS server_key, {} AS request, \
             toDateTime(greatest({second} + arrayJoin(range(-{EARLIER_SECONDS}, {LATER_SECONDS} + 1, 60)), \
             0), 'UTC') AS time {EACH})",
            cell(self.server),
            cell(self.wanted),
        );
        format!(
            ", ({sought}) AS sought, (SELECT (groupArray({key}), groupArray(response_duration), \
             groupArray(toInt16(response_status))) FROM {} WHERE time >= sought.1 AND time <= sought.2 \
             AND {SERVER_AND_PERIOD} IN arrayDistinct(sought.3) AND duplicate = 0 \
             AND {key} IN arrayDistinct(sought.4)) AS others",
            table_name(&L7_FLOW_LOG),
        )
    }
}

/// Wraps a query for a listing's keys into one in which those from other rows are set.
pub(super) fn fill(registry: &Registry, rows: String) -> String {
    if registry.other_side.is_none() && registry.callers.is_none() {
        return rows;
    }
    let mut values = Vec::from_iter((0..registry.keys.len()).map(cell));
    let others = registry.other_side.map(|it| it.fill(&mut values)).unwrap_or_default();
    let join = registry.callers.map(|it| it.fill(&registry.keys, &mut values)).unwrap_or_default();
    format!(
        "WITH (SELECT groupArray(tuple({})) FROM ({rows})) AS listed_rows{others} SELECT {} {EACH}{join}",
        commas(aliases('k', registry.keys.len())),
        commas(aliased('k', values.into_iter())),
    )
}

/// A key of a `listed_row`.
pub(super) fn cell(at: usize) -> String {
    format!("listed_row.{}", at + 1)
}
