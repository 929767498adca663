//! Adds the other side's duration and status to listed requests.
//!
//! This is not a join of the table with itself: the list is computed first, and only its requests are looked
//! up.

use metaflow_schema::tables::L7_FLOW_LOG;

use super::{
    Layer, Sql, Writer,
    counting::{Side, name, side},
};

/// Identifies a request on all sides. Without sequence numbers, as over UDP, its port does.
const REQUEST: &str = "cityHash64(server_key, if(req_tcp_seq = 0, resp_tcp_seq, req_tcp_seq), request_id, \
     if(req_tcp_seq = 0 AND resp_tcp_seq = 0, client_port, 0))";
const IS_IDENTIFIED: &str = "(req_tcp_seq != 0 OR resp_tcp_seq != 0 OR request_id != 0)";
/// How far apart the sides may stamp a request: a server may finish it long after its client gave up.
const EARLIER_SECONDS: u32 = 120;
const LATER_SECONDS: u32 = 600;

/// The indexes of the listing's keys that take part.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OtherSide {
    wanted: usize,
    second: usize,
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
            duration: key(Sql::Rendered("toUInt64(0)".to_owned())),
            status: key(Sql::Rendered("toInt16(-1)".to_owned())),
        }
    }

    /// Wraps a query for the listing's keys into one in which [`Self::duration`] and [`Self::status`] are
    /// set.
    pub(super) fn fill<'a>(self, rows: &Writer<'a>) -> Writer<'a> {
        let aliases: Vec<_> = (0..rows.registry.keys.len()).map(|at| format!("k{at}")).collect();
        let cell = |at: usize| format!("listed_row.{}", at + 1);
        let value = |(at, alias): (usize, &String)| {
            let found =
                |array| format!("transform({}, others.1, others.{array}, {})", cell(self.wanted), cell(at));
            let value = match at {
                _ if at == self.duration => found(2),
                _ if at == self.status => found(3),
                _ => cell(at),
            };
            format!("{value} AS {alias}")
        };
        let each = "FROM (SELECT arrayJoin(listed_rows) AS listed_row)";
        let (second, key) = (cell(self.second), format!("{REQUEST} + {}", side()));
        let mut out = Writer::new(rows.registry, Layer::Rows);
        out.out = format!(
            "WITH (SELECT groupArray(tuple({})) FROM ({})) AS listed_rows, (SELECT (groupArray({key}), \
             groupArray(response_duration), groupArray(toInt16(response_status))) FROM {} \
             WHERE time >= (SELECT toDateTime(greatest(min({second}), {EARLIER_SECONDS}) - \
             {EARLIER_SECONDS}) {each}) AND time <= (SELECT toDateTime(max({second}) + {LATER_SECONDS}) \
             {each}) AND duplicate = 0 AND {key} IN (SELECT {} {each})) AS others SELECT {} {each}",
            aliases.join(", "),
            rows.out,
            name(&L7_FLOW_LOG),
            cell(self.wanted),
            aliases.iter().enumerate().map(value).collect::<Vec<_>>().join(", "),
        );
        out
    }
}
