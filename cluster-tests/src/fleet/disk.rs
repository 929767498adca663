//! Measures the disk that a fleet's requests take in each table.
//!
//! The rows of the first minutes are copied into a table of the same layout. So they are sorted as after
//! their merges, and spans, superseded generations and generated history are left out.

use anyhow::Result;
use metaflow_counting::{
    sql::{table_name, within},
    sums::add_up_period,
};
use metaflow_schema::{
    Table,
    enums::ObservationPoint,
    rollup::{COUNTED_TABLES, Period, ROLLUPS},
    tables::{L4_FLOW_LOG, rollup::DEPARTURES},
};

use super::{Fleet, history::rollups::published};

/// A store lets the node's user create tables only in the node's databases.
const COPY: &str = "flow_tag.fleet_sample";
/// They end before an agent's gap. The request log is sorted within as many.
const SAMPLE_SECONDS: u32 = 300;

/// What a table has for some time.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    pub table: &'static Table,
    pub seconds: u32,
    pub rows: u64,
    pub bytes: u64,
}

impl Sample {
    /// The bytes of its table once that is as old as its default retention.
    pub fn retained_bytes(&self) -> f64 {
        let retention_seconds = self.table.ttl_days.unwrap_or(0) * 86_400;
        self.bytes as f64 * f64::from(retention_seconds) / f64::from(self.seconds)
    }
}

/// A sample of each table that agents or the job fill.
pub async fn samples(fleet: &Fleet) -> Result<Vec<Sample>> {
    let start = fleet.first_second();
    let range = start..fleet.closed_until().await?.min(start + SAMPLE_SECONDS);
    let parts = format!(
        "SELECT sum(rows), sum(bytes_on_disk) FROM system.parts \
         WHERE active AND concat(database, '.', table) = '{COPY}'"
    );
    let measure = async |table: &'static Table, seconds: u32, insert: String| -> Result<Sample> {
        let mut sample = Sample { table, seconds, rows: 0, bytes: 0 };
        for client in fleet.clients() {
            client.execute(&format!("CREATE TABLE {COPY} AS {}", table_name(table))).await?;
            client.execute(&insert).await?;
            let [rows, bytes] = client.numbers(&parts).await?;
            sample.rows += rows;
            sample.bytes += bytes;
            client.execute(&format!("DROP TABLE {COPY} SYNC")).await?;
        }
        Ok(sample)
    };
    let copy = async |table: &'static Table, condition: &str| -> Result<Sample> {
        let insert = format!("INSERT INTO {COPY} SELECT * FROM {} WHERE {condition}", table_name(table));
        measure(table, range.end - range.start, insert).await
    };
    let mut samples = vec![];
    let of_agents =
        format!("{} AND observation_point < {}", within(&range), ObservationPoint::ClientApp as u8);
    for table in COUNTED_TABLES.into_iter().chain([&L4_FLOW_LOG]) {
        samples.push(copy(table, &of_agents).await?);
    }
    samples.push(copy(&DEPARTURES, &published(&range)).await?);
    for rollup in &ROLLUPS {
        samples.push(copy(rollup.minutes, &published(&range)).await?);
        // An hour or a day has about the keys of all minutes so far.
        let sums = add_up_period(rollup, Period::Hour, start, COPY, 1);
        let hour = measure(rollup.hours, Period::Hour.seconds(), sums).await?;
        samples.extend([hour, Sample { table: rollup.days, seconds: Period::Day.seconds(), ..hour }]);
    }
    Ok(samples)
}
