//! Names the clients that a server's agent knows only by their address, after their own spans.
//!
//! The agent's requests count, and the caller's spans do not, so a wrong or missing name never changes a
//! total. An address is tied to a caller, for one server and minute, by the first of:
//!
//! 1. the trace headers of the requests that the agent has logged;
//! 2. the parents of the server's spans, which have the client's address;
//! 3. the address of the caller itself, or the one that its spans came from.
//!
//! If all requests from the address have a trace context, and only one caller is found, they are all its own,
//! even if it samples its spans. Otherwise, as behind a proxy, each logged request gets its own caller.

use metaflow_schema::{
    Column, Table, service,
    tables::{L7_FLOW_LOG, SPANS},
};

use super::{
    Links, Side,
    columns::{names, of_log_row},
    is_from_agent, side,
    spans::{MINUTE, OWN_KEY, SERVER_SPAN, around, is_unobserved_call, parent_key},
};
use crate::sql::{Seconds, minutes, table_name, within};

/// A row's client address, server and minute.
const LINK: &str = "cityHash64(ip_0, auto_service_type_1, auto_service_id_1, \
                    toInt64(intDiv(toUnixTimestamp(time), 60)))";

/// The agents' rows of one table whose clients may get a name.
pub(crate) struct Clients<'a> {
    pub(crate) table: &'static Table,
    pub(crate) range: &'a Seconds,
    /// A condition that selects whole servers.
    pub(crate) servers: &'a str,
}

impl Clients<'_> {
    /// A statement whose result is whether there are such rows.
    pub(crate) fn select_any(&self) -> String {
        format!(
            "SELECT count() > 0 FROM {} WHERE {} AND {} AND {}",
            table_name(self.table),
            within(&minutes(self.range)),
            self.servers,
            is_unnamed(),
        )
    }

    /// The condition that a row is one of these.
    pub(super) fn condition(&self) -> String {
        format!("({} AND {})", within(self.range), is_unnamed())
    }

    /// A query for these columns of the rows that satisfy `counts`.
    pub(super) fn rows(
        &self,
        columns: &[&Column],
        counts: &str,
        across_shards: &dyn Fn(&str) -> String,
    ) -> String {
        let mut tags = vec!["auto_service_type", "auto_service_id"];
        let (mut outer, mut of_log) = (vec![], vec![]);
        for (at, column) in columns.iter().enumerate() {
            let name = column.name.as_str();
            of_log.push(format!("{} AS own{at}", of_log_row(self.table, column)));
            outer.push(match name.strip_suffix("_0").filter(|tag| column.side == "_0" && *tag != "ip") {
                Some(tag) => {
                    tags.push(tag);
                    format!("if(is_named, caller.{}, own{at}) AS {name}", tags.len())
                }
                None => format!("own{at} AS {name}"),
            });
        }
        let own = columns.iter().enumerate().map(|(at, it)| format!("{} AS own{at}", it.name));
        let callers = across_shards(&format!(
            "SELECT {OWN_KEY} AS call, any(tuple({})) AS caller, any([ip, sender_ip]) AS addresses, 1 AS \
             is_named FROM {} GROUP BY call",
            tags.join(", "),
            self.calls(),
        ));
        let links = across_shards(&self.links(&callers, &tags.join(", ")));
        let is_counted = if self.table.interval.is_some() { "request_class = 0" } else { counts };
        let is_split = across_shards(&format!("{LINK} IN (SELECT link FROM ({links}) WHERE is_split)"));
        format!(
            "SELECT {} FROM (SELECT {outer} FROM (SELECT {}, {LINK} AS link FROM {} WHERE {} AND {counts}) \
             AS observed LEFT ANY JOIN ({links}) AS links USING (link) WHERE NOT is_split UNION ALL SELECT \
             {outer} FROM (SELECT {}, {OWN_KEY} AS call FROM {} WHERE {} AND {} AND {is_counted} AND \
             {is_split}) AS logged LEFT ANY JOIN ({callers}) AS callers USING (call))",
            names(columns),
            Vec::from_iter(own).join(", "),
            table_name(self.table),
            self.condition(),
            of_log.join(", "),
            table_name(&L7_FLOW_LOG),
            within(self.range),
            across_shards(&self.is_logged()),
            outer = outer.join(", "),
        )
    }

    /// A query for each `link` with a `caller`, and whether that applies to all of it (`is_named`) or its
    /// requests each have their own (`is_split`).
    fn links(&self, callers: &str, tags: &str) -> String {
        let (log, nearby, servers) = (table_name(&L7_FLOW_LOG), within(&around(self.range)), self.servers);
        let requests = format!(
            "SELECT arrayJoin(if(clue = 2, arrayPushBack(addresses, ip_0), [ip_0])) AS address, \
             auto_service_type_1 AS kind, auto_service_id_1 AS server, minute, clue, is_named AS is_found, \
             call = 0 AS is_foreign, caller AS found FROM (SELECT ip_0, auto_service_type_1, \
             auto_service_id_1, {MINUTE} AS minute, if({}, 1, 2) AS clue, multiIf(clue = 2, {}, span_id = \
             '', 0, {OWN_KEY}) AS call FROM {log} WHERE {nearby} AND {servers} AND request_class = 0 AND ({} \
             OR observation_point = {SERVER_SPAN} AND host_id_0 = 0 AND host_id_1 != 0)) AS requests LEFT \
             ANY JOIN ({callers}) AS callers USING (call)",
            is_from_agent(),
            parent_key(),
            self.is_logged(),
        );
        format!(
            "SELECT cityHash64(address, kind, server, minute + arrayJoin([-1, 0, 1])) AS link, anyIf(found, \
             is_found) AS caller, minIf(clue, is_found) AS best, uniqUpToIf(1)(found, is_found) = 1 AND NOT \
             has(groupUniqArrayIf(clue, is_foreign), best) AS is_named, best = 1 AND NOT is_named AS \
             is_split FROM (SELECT DISTINCT * FROM ({requests} UNION ALL SELECT arrayJoin([ip, sender_ip]), \
             peer_service_type, peer_service_id, {MINUTE}, 3, 1, 0, tuple({tags}) FROM {} AND peer_host_id \
             != 0)) GROUP BY link HAVING best > 0",
            self.calls(),
        )
    }

    /// The condition on the log for one row per request. In another region, the client may have an agent.
    fn is_logged(&self) -> String {
        format!(
            "{} AND duplicate = 0 AND {} = {} AND {} AND (server_key, client_key) NOT IN (SELECT server_key, \
             client_key FROM {} WHERE {} AND {} AND {} = {})",
            is_unnamed(),
            side(),
            Side::Server as u8,
            Links(&L7_FLOW_LOG).is_eligible(Side::Client),
            table_name(self.table),
            within(&around(self.range)),
            is_from_agent(),
            side(),
            Side::Client as u8,
        )
    }

    /// What follows `FROM` in a query for the client spans from hosts without an agent.
    fn calls(&self) -> String {
        format!("{} WHERE {} AND {}", table_name(&SPANS), within(&around(self.range)), is_unobserved_call())
    }
}

/// The condition that an agent observed a request to a known host from a client that is no known service.
pub(super) fn is_unnamed() -> String {
    format!(
        "{} AND host_id_0 = 0 AND host_id_1 != 0 AND auto_service_type_0 NOT IN ({})",
        is_from_agent(),
        service::KINDS.map(|kind| (kind as u8).to_string()).join(", "),
    )
}
