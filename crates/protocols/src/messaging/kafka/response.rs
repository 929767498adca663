//! Finds the error code in a Kafka response. If partitions fail separately, the first failure counts.

use super::fields::{self, Fields};
use super::names::*;
use super::{Api, is_compact, topics};
use crate::parser::Outcome;
use crate::parser::operation::{Operation, key};
use crate::parser::reader::Reader;

/// Reads a response after its correlation ID. Returns `None` if its outcome is unknown.
pub(super) fn outcome(api: Api, reader: Reader<'_>, operation: &mut Operation<'_>) -> Option<Outcome> {
    let Api { key, version } = api;
    let mut fields = Fields { reader, is_compact: is_compact(api)? };
    // Clients must be able to read this response before they know the broker's versions.
    if key != API_VERSIONS {
        fields.tags()?;
    }
    let throttle_time_since = match key {
        PRODUCE | SASL_HANDSHAKE | API_VERSIONS | SASL_AUTHENTICATE => u16::MAX,
        METADATA | OFFSET_COMMIT | OFFSET_FETCH => 3,
        LIST_OFFSETS | JOIN_GROUP | CREATE_TOPICS => 2,
        FETCH | FIND_COORDINATOR | HEARTBEAT | LEAVE_GROUP | SYNC_GROUP | LIST_GROUPS => 1,
        _ => 0,
    };
    fields.skip_if(version >= throttle_time_since, 4)?;
    let code = match key {
        FETCH if version >= 7 => match (fields.reader.u16_be()?, fields.reader.skip(4)?) {
            (0, ()) => partitions(api, &mut fields, operation)?,
            (code, ()) => code,
        },
        PRODUCE | FETCH | LIST_OFFSETS | OFFSET_COMMIT => partitions(api, &mut fields, operation)?,
        OFFSET_FETCH => committed_offsets(version, &mut fields)?,
        METADATA => first_topic_of_metadata(version, &mut fields)?,
        CREATE_TOPICS => {
            fields.count()?;
            fields.string()?;
            fields.skip_if(version >= 7, 16)?;
            fields.reader.u16_be()?
        }
        FIND_COORDINATOR if version >= 4 => {
            // Key, node ID, host and port of the first coordinator.
            fields.count()?;
            for _ in 0..2 {
                fields.string()?;
                fields.reader.skip(4)?;
            }
            fields.reader.u16_be()?
        }
        _ => fields.reader.u16_be()?,
    };
    Some(classify(key, code.cast_signed().into()))
}

/// Returns the first error code of the captured partitions, or 0.
fn partitions(api: Api, fields: &mut Fields<'_>, operation: &mut Operation<'_>) -> Option<u16> {
    let mut code = None;
    let is_whole = each_partition(api, fields, operation, &mut code).is_some();
    code.or_else(|| is_whole.then_some(0))
}

fn each_partition(
    Api { key, version }: Api,
    fields: &mut Fields<'_>,
    operation: &mut Operation<'_>,
    code: &mut Option<u16>,
) -> Option<()> {
    let has_ids = matches!((key, version), (PRODUCE | FETCH, 13..) | (OFFSET_COMMIT, 10..));
    let mut has_records = false;
    for _ in 0..fields.count()? {
        let mut topic = Fields { ..*fields };
        let name = if has_ids { fields.reader.skip(16).map(|()| &[][..])? } else { fields.string()? };
        for _ in 0..fields.count()? {
            let partition = fields.reader.u32_be()?;
            code.replace(fields.reader.u16_be()?);
            code.filter(|code| *code == 0)?;
            match key {
                PRODUCE => skip_produce_result(version, fields)?,
                FETCH => {
                    let (records, is_whole) = fetched_records(version, fields)?;
                    // Within a fetch session, only the response names the topics.
                    if !records.is_empty() && !std::mem::replace(&mut has_records, true) {
                        operation.attribute(key::DESTINATION, name);
                        if has_ids {
                            operation.attribute(TOPIC_ID, topic.topic_id()?.as_bytes());
                        }
                        operation.number(key::PARTITION, partition);
                        fields::first_batch(records, operation);
                    }
                    is_whole.then_some(())?;
                }
                LIST_OFFSETS if version == 0 => return None,
                LIST_OFFSETS => fields.reader.skip(if version >= 4 { 20 } else { 16 })?,
                _ => {}
            }
            fields.tags()?;
        }
        fields.tags()?;
    }
    Some(())
}

fn skip_produce_result(version: u16, fields: &mut Fields<'_>) -> Option<()> {
    fields.reader.skip(8)?;
    fields.skip_if(version >= 2, 8)?;
    fields.skip_if(version >= 5, 8)?;
    if version >= 8 {
        // Without an error code, there are no record errors.
        fields.count().filter(|count| *count == 0)?;
        fields.string()?;
    }
    Some(())
}

fn fetched_records<'a>(version: u16, fields: &mut Fields<'a>) -> Option<(&'a [u8], bool)> {
    fields.reader.skip(8)?;
    if version >= 4 {
        fields.reader.skip(if version >= 5 { 16 } else { 8 })?;
        for _aborted_transaction in 0..fields.count()? {
            fields.reader.skip(16)?;
            fields.tags()?;
        }
    }
    fields.skip_if(version >= 11, 4)?;
    fields.records()
}

/// Reads an OffsetFetch response, whose error codes follow the offsets. Only the first group counts.
fn committed_offsets(version: u16, fields: &mut Fields<'_>) -> Option<u16> {
    if version >= 8 {
        fields.count()?;
        fields.string()?;
    }
    for _ in 0..fields.count()? {
        if version >= 10 { fields.reader.skip(16) } else { fields.string().map(drop) }?;
        for _ in 0..fields.count()? {
            fields.reader.skip(if version >= 5 { 16 } else { 12 })?;
            fields.string()?;
            if let code @ 1.. = fields.reader.u16_be()? {
                return Some(code);
            }
            fields.tags()?;
        }
        fields.tags()?;
    }
    if version >= 2 { fields.reader.u16_be() } else { Some(0) }
}

fn first_topic_of_metadata(version: u16, fields: &mut Fields<'_>) -> Option<u16> {
    for _broker in 0..fields.count()? {
        fields.reader.skip(4)?;
        fields.string()?;
        fields.reader.skip(4)?;
        if version >= 1 {
            fields.string()?;
        }
        fields.tags()?;
    }
    if version >= 2 {
        fields.string()?;
    }
    fields.skip_if(version >= 1, 4)?;
    let count = fields.count()?;
    if version >= 10 {
        learn_topics(count, &mut Fields { ..*fields });
    }
    if count == 0 { Some(0) } else { fields.reader.u16_be() }
}

fn learn_topics(count: usize, fields: &mut Fields<'_>) -> Option<()> {
    for _ in 0..count {
        let (code, name, id) = (fields.reader.u16_be()?, fields.string()?, fields.topic_id()?);
        if code == 0 {
            topics::learn(id, name);
        }
        let _is_internal = fields.reader.u8()?;
        for _partition in 0..fields.count()? {
            // Error code, index, leader and its epoch; then all, in-sync and offline replicas.
            fields.reader.skip(14)?;
            for _ in 0..3 {
                let replicas = fields.count()?;
                fields.reader.skip(replicas.checked_mul(4)?)?;
            }
            fields.tags()?;
        }
        let _authorized_operations = fields.reader.u32_be()?;
        fields.tags()?;
    }
    Some(())
}
