//! Finds the error code in a Kafka response. If partitions fail separately, the first failure counts.

use super::fields::{self, Fields};
use super::names::*;
use super::partitions::{Item, Partitions, Remainder};
use super::{Api, is_compact, topics};
use crate::parser::Outcome;
use crate::parser::operation::{Operation, key};
use crate::parser::reader::Reader;

/// The part of a response that is read at once.
pub(super) struct Head {
    /// The TCP sequence number after it.
    pub(super) end_seq: u32,
    /// Set if more partitions follow.
    pub(super) remainder: Option<Remainder>,
}

/// Reads a response after its correlation ID. Returns `None` if its outcome is unknown.
pub(super) fn outcome(
    api: Api,
    reader: Reader<'_>,
    operation: &mut Operation<'_>,
    head: &mut Head,
) -> Option<Outcome> {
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
            (0, ()) => partitions(api, &mut fields, operation, head)?,
            (code, ()) => code,
        },
        PRODUCE | FETCH | LIST_OFFSETS | OFFSET_COMMIT => partitions(api, &mut fields, operation, head)?,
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

/// Returns the first error code of the partitions in the head, or 0.
fn partitions(
    api: Api,
    fields: &mut Fields<'_>,
    operation: &mut Operation<'_>,
    head: &mut Head,
) -> Option<u16> {
    let mut partitions = Partitions::begin(api, fields)?;
    let (mut topic, mut code, mut has_records, mut skipped) = (&[][..], None, false, 0);
    while fields.reader.skip(skipped).is_some() {
        skipped = 0;
        match partitions.read(fields) {
            Some(Item::Topic(next)) => topic = next,
            Some(Item::Partition { index, record_bytes }) => {
                (code, skipped) = (Some(0), record_bytes);
                // Within a fetch session, only the response names the topics.
                if record_bytes > 0 && !std::mem::replace(&mut has_records, true) {
                    if partitions.has_topic_ids() {
                        let id = Fields { reader: Reader::new(topic), ..*fields }.topic_id()?;
                        operation.attribute(TOPIC_ID, id.as_bytes());
                    } else {
                        operation.attribute(key::DESTINATION, topic);
                    }
                    operation.number(key::PARTITION, index);
                    fields::first_batch({ fields.reader }.up_to(record_bytes), operation);
                }
            }
            Some(Item::End(code)) => return Some(code),
            None => break,
        }
    }
    head.remainder = Some(Remainder::new(partitions, fields, skipped, head.end_seq));
    code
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
