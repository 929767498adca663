//! Trace and span IDs in hexadecimal, which is all that Tempo's API can carry.
//!
//! A trace without such an ID is named after one of its rows: 16 bits of [`MARKER`], 52 bits of the row's
//! start time in microseconds, and 60 bits of a hash of its row ID. The time finds the row again.

use std::collections::BTreeSet;

use metaflow_query::language::{Backend, Error, text, unexpected_row};
use metaflow_query::{
    Selection,
    selection::{Predicate, TimeRange, field},
};
use serde_json::Value;

use crate::TABLE;

const MARKER: u128 = 0xeb9f;
const TIME_BITS: u32 = 52;
const HASH_BITS: u32 = 60;
/// How long after its start a row is searched for, as in trace assembly.
const ROW_SECONDS_MAX: u64 = 600;

/// Where trace assembly can start.
#[derive(Debug, PartialEq, Eq)]
pub struct Location {
    /// A trace ID as it is stored, or a row ID.
    pub seed: String,
    /// The Unix seconds between which the rows that were found ended.
    pub first: u64,
    pub last: u64,
}

/// Parses a trace ID, which may lack leading zeros.
pub fn parse(text: &str) -> Option<u128> {
    let is_hex = text.len() <= 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    u128::from_str_radix(text, 16).ok().filter(|_| is_hex)
}

/// The ID of the trace that contains a row.
pub fn of_row(row_id: &str) -> u128 {
    let time = u128::from(start_us(row_id).unwrap_or(0)) % (1 << TIME_BITS);
    (MARKER << TIME_BITS | time) << HASH_BITS | u128::from(hash(row_id) >> (64 - HASH_BITS))
}

/// The ID of a span: the one that the application `reported`, if it fits, or else a hash of the row ID.
pub fn span(reported: Option<&str>, row_id: &str) -> u64 {
    let own = reported.and_then(parse).and_then(|id| u64::try_from(id).ok()).filter(|id| *id != 0);
    own.unwrap_or_else(|| hash(row_id).max(1))
}

/// Finds a trace. An open range covers the whole retention.
pub fn locate(backend: &dyn Backend, text: &str, range: TimeRange) -> Result<Option<Location>, Error> {
    let id =
        parse(text).ok_or_else(|| Error::Invalid("a trace ID has 1 to 32 hexadecimal digits".to_owned()))?;
    let mut spellings = BTreeSet::from([format!("{id:032x}"), format!("{id:016x}"), format!("{id:x}")]);
    spellings.insert(text.to_owned());
    let mut range = range;
    if id >> (TIME_BITS + HASH_BITS) == MARKER {
        let start_us = (id >> HASH_BITS) as u64 % (1 << TIME_BITS);
        let second = start_us / 1_000_000;
        let around = TimeRange::between(second, second + ROW_SECONDS_MAX);
        let rows = find(backend, field("start_time").equals(start_us), around)?;
        match rows.into_iter().find(|(row_id, ..)| of_row(row_id) == id) {
            Some((seed, trace_id, time)) if trace_id.is_empty() => {
                return Ok(Some(Location { seed, first: time, last: time + 1 }));
            }
            Some((_, trace_id, _)) => (spellings, range) = ([trace_id].into(), TimeRange::default()),
            // One in 65,536 random IDs also has the marker.
            None => {}
        }
    }
    let rows = find(backend, field("trace_id").is_in(spellings), range)?;
    let times = || rows.iter().map(|(.., time)| *time);
    let found = rows.first().zip(times().min().zip(times().max()));
    Ok(found.map(|((_, seed, _), (first, last))| Location { seed: seed.clone(), first, last: last + 1 }))
}

/// The start time of a row, with which its ID begins.
pub(crate) fn start_us(row_id: &str) -> Option<u64> {
    row_id.split('-').next()?.parse().ok()
}

/// The row ID, trace ID and time of matching rows.
fn find(
    backend: &dyn Backend,
    filter: Predicate,
    range: TimeRange,
) -> Result<Vec<(String, String, u64)>, Error> {
    let selection =
        Selection::new(TABLE).range(range).filter(filter).select(["_id", "trace_id", "time"].map(field));
    let mut rows = vec![];
    backend.rows(selection, &mut |row| {
        let [row_id, trace_id, time] = <[Value; 3]>::try_from(row).map_err(|_| unexpected_row())?;
        rows.push((text(row_id), text(trace_id), time.as_u64().ok_or_else(unexpected_row)?));
        Ok(())
    })?;
    Ok(rows)
}

/// FNV-1a. IDs end up in links, so the function must not change.
fn hash(text: &str) -> u64 {
    text.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}
