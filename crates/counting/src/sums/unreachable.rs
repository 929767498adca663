//! Finds the services that failed connections were meant for.
//!
//! An address loses its name when its process ends, so it is matched with the requests that were served there
//! last. Addresses that never served one, such as those that a scanner tries, belong to no service.

use std::ops::Range;

use metaflow_schema::{
    Role, Table,
    enums::Kind,
    rollup::Level,
    service,
    tables::rollup::{APPLICATION_1H, APPLICATION_1M, NETWORK_1M},
};

use super::if_address;
use crate::{
    rules::Side,
    sql::{table_name, within},
};

/// For how long a dead service is remembered, in the rollups of minutes and of hours. The first covers the
/// time until an hour is added up.
pub const MINUTES_SECONDS: u32 = 7_200;
pub const HOURS_SECONDS: u32 = 86_400;
/// A process's last requests may be stored without its name.
const UNNAMED_SECONDS: u32 = 180;
const IS_LOOPBACK: &str = "(ip_1 = toIPv6('::1') OR ip_1 BETWEEN toIPv6('::ffff:127.0.0.0') AND \
                           toIPv6('::ffff:127.255.255.255'))";
/// A Kubernetes service without endpoints has no pod whose address could be matched.
const SERVICE_KEY: &str = "cityHash64(auto_service_type_1, auto_service_id_1)";

/// A statement that returns a row if a generation of the network's rollup has failed connections.
pub(crate) fn any_failed(range: &Range<u32>, generation: u64) -> String {
    format!("SELECT 1 {} LIMIT 1", failed(range, generation))
}

/// A statement that inserts those into `target`, as rows of [`Level::Unreachable`]. Both rollups must have
/// the generation's other rows. `across_shards` makes a subquery read all regions.
pub(crate) fn add_up(
    target: &str,
    range: &Range<u32>,
    generation: u64,
    across_shards: &(dyn Fn(&str) -> String + Sync),
) -> String {
    let level = Level::Unreachable;
    let keys = APPLICATION_1M.columns().iter().filter(|it| level.has_key(it) || level.has_address(it));
    let (names, values): (Vec<_>, Vec<_>) = (keys.filter(|it| it.role != Role::Time))
        .map(|it| match it.role {
            Role::Address => (it.name.as_str(), if_address("auto_service_type_1", &it.name)),
            _ => (it.name.as_str(), it.name.clone()),
        })
        .unzip();
    let address = format!("cityHash64(ip_1, server_port, if({IS_LOOPBACK}, host_id_1, 0))");
    let is_service = format!("auto_service_type_1 = {} AND pod_id_1 = 0", Kind::PodService as u8);
    let (key, failed) = (format!("if({is_service}, {SERVICE_KEY}, {address})"), failed(range, generation));
    let kinds = service::KINDS.map(|kind| (kind as u8).to_string()).join(", ");
    // Any generation shows who has responded. Loopback in a container is not the host's.
    let served = |table: &Table, seconds: u32| {
        format!(
            "SELECT arrayJoin([{address}, {SERVICE_KEY}]) AS key, toInt64(toUInt32(toStartOfMinute(\
             last_time))) - if(auto_service_type_1 IN ({kinds}), 0, {UNNAMED_SECONDS}) AS since, tuple({}) \
             AS tags, pod_group_id_1 AS pods, response FROM {} WHERE level = {} AND {} AND response > 0 AND \
             NOT ({IS_LOOPBACK} AND pod_id_1 != 0)",
            values.join(", "),
            table_name(table),
            Level::Instance as u8,
            within(&(range.start.saturating_sub(seconds)..range.end)),
        )
    };
    let owners = across_shards(&format!(
        "SELECT key, since, argMax(tags, response) AS owner, argMax(pods, response) AS owner_pods FROM ({} \
         UNION ALL {}) WHERE key IN (SELECT {key} {failed}) GROUP BY key, since",
        served(&APPLICATION_1M, MINUTES_SECONDS),
        served(&APPLICATION_1H, HOURS_SECONDS),
    ));
    // The address may have gone to another workload's pod, which is not ready yet.
    format!(
        "INSERT INTO {target} (time, level, generation, side, first_time, last_time, failed_connection, {}) \
         SELECT time, {}, {generation}, {}, min(first_time), max(last_time), sum(failed_connection), {} FROM \
         (SELECT time, toInt64(toUInt32(time)) AS minute, {key} AS key, pod_group_id_1 AS pods, first_time, \
         last_time, failed_connection {failed}) AS failed ASOF JOIN ({owners}) AS owners ON failed.key = \
         owners.key AND failed.minute >= owners.since WHERE pods = 0 OR pods = owner_pods GROUP BY \
         time, owner",
        names.join(", "),
        level as u8,
        Side::Server as u8,
        Vec::from_iter((1..=names.len()).map(|at| format!("owner.{at}"))).join(", "),
    )
}

/// The clauses that select the network's rows with failed connections.
fn failed(range: &Range<u32>, generation: u64) -> String {
    format!(
        "FROM {} WHERE level = {} AND {} AND generation = {generation} AND failed_connection > 0",
        table_name(&NETWORK_1M),
        Level::Instance as u8,
        within(range),
    )
}
