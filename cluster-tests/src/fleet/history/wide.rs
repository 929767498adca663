//! Multiplies a fleet's latest rollups into those of 20,000 services on 100,000 hosts.
//!
//! It has only what the list of services reads for 15 minutes: the rows by service and by edge, and those by
//! instance for the last five closed minutes. The open minutes remain those of the fleet itself.

use std::time::Duration;

use anyhow::{Result, ensure};
use metaflow_counting::{job::closed_until, sql::table_name};
use metaflow_schema::{enums::Kind, rollup::Level, tables::rollup::APPLICATION_1M};
use tokio::time::{Instant, sleep};

use super::{
    names,
    rollups::{PATTERN_SECONDS, copy, pod_number, published},
};
use crate::fleet::{Fleet, Size, clock, traffic::Traffic};

pub const SERVICES: u32 = 20_000;
pub const HOSTS: u32 = 100_000;
/// As many per host as in the reference fleet.
const PODS: u32 = HOSTS / Size::REFERENCE.hosts * Size::REFERENCE.services * Size::REFERENCE.pods_per_service;
pub const RANGE_SECONDS: u32 = 900;
const INSTANCE_SECONDS: u32 = 300;
/// The first ID that a node allocates.
const NODE_IDS_START: u32 = 1 << 22;
/// Enough to measure a page before the next minute closes, which has no copies.
const REMAINING_SECONDS_MIN: u32 = 35;
const TIMEOUT: Duration = Duration::from_secs(600);

/// Returns when all closed minutes of the range have their copies. The counts then differ from the ledger's.
pub async fn multiply(fleet: &Fleet) -> Result<()> {
    let Traffic { size, first_second } = fleet.traffic;
    let further = size.services + 1..SERVICES + 1;
    fleet.execute_on_shards(|shard| names::services(size, shard, &further, first_second)).await?;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let until = fleet.closed_until().await?;
        let lacking = fleet.client.execute(&lacking_copies(until)).await?;
        let (due_until, remaining_seconds) = closed_until(clock::seconds());
        if lacking.is_empty() && until == due_until && remaining_seconds >= REMAINING_SECONDS_MIN {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "minutes close faster than this machine multiplies them");
        let (services, edges) = (Level::Service as u8, Level::Edge as u8);
        let mut statements = vec![];
        for minute in lacking.lines() {
            let minute: u32 = minute.parse()?;
            if minute + INSTANCE_SECONDS >= until {
                let per_pod = PODS.div_ceil(SERVICES * size.pods_per_service);
                statements.push(copies(fleet.traffic, minute, &[Level::Instance as u8], per_pod));
            }
            statements.push(copies(fleet.traffic, minute, &[services, edges], 1));
        }
        fleet.client.execute_all(statements).await?;
        sleep(Duration::from_secs(1)).await;
    }
}

/// A query for the minutes of the range whose published generation has no copies.
fn lacking_copies(until: u32) -> String {
    format!(
        "SELECT toUInt32(time) AS minute FROM {} WHERE level = {} AND {} GROUP BY minute \
         HAVING minIf(auto_service_id_1, auto_service_type_1 = {}) >= {NODE_IDS_START}",
        table_name(&APPLICATION_1M),
        Level::Service as u8,
        published(&(until - RANGE_SECONDS..until)),
        Kind::PodService as u8
    )
}

/// Gives each further service the rows of one of the fleet's, `repeats` times and each time with other pods.
fn copies(Traffic { size, first_second }: Traffic, minute: u32, levels: &[u8], repeats: u32) -> String {
    let (table, kind) = (table_name(&APPLICATION_1M), Kind::PodService as u8);
    let fleets = (SERVICES / size.services).saturating_sub(1);
    let pod = format!("{} + number * {} + {}", size.pods() * names::DAYS, size.pods(), pod_number());
    let insert = copy(&APPLICATION_1M, |column| match column.rsplit_once('_')? {
        ("auto_service_id" | "pod_group_id" | "pod_service_id", side) => Some(format!(
            "if(auto_service_type_{side} = {kind}, first_service + position_{side}, toUInt64({column}))"
        )),
        ("pod_id" | "auto_instance_id", "1") => Some(format!("if({column} = 0, 0, pod)")),
        ("host_id" | "pod_node_id", "1") => Some(format!("if({column} = 0, 0, 1 + pod % {HOSTS})")),
        _ => None,
    });
    let ids = format!(
        "(SELECT arraySort(groupUniqArray(auto_service_id_1)) FROM {table} WHERE level = {} \
         AND auto_service_type_1 = {kind} AND auto_service_id_1 >= {NODE_IDS_START} AND {})",
        Level::Service as u8,
        published(&(first_second..first_second + PATTERN_SECONDS))
    );
    let source = format!(
        "numbers({}) AS copies CROSS JOIN (WITH {ids} AS ids SELECT *, \
         indexOf(ids, auto_service_id_0) AS position_0, indexOf(ids, auto_service_id_1) AS position_1 \
         FROM {table} WHERE level IN {levels:?} AND auto_service_type_1 = {kind} \
         AND auto_service_id_1 >= {NODE_IDS_START} AND {}) AS pattern",
        fleets * repeats,
        published(&(minute..minute + 60))
    );
    let aliases =
        format!("(1 + intDiv(number, {repeats})) * {} AS first_service, {pod} AS pod", size.services);
    insert.into_sql(&table, &aliases, &source)
}
