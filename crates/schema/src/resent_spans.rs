//! Finds the batches of server spans that repeat an earlier one.
//!
//! A sender that gets no response sends its request again, possibly to another node or to a restarted one,
//! which cannot know that the first attempt was stored. Both attempts yield the same rows, so a batch is
//! identified by its first timestamp and the sum of its rows' checksums.

use crate::enums::ObservationPoint;

/// The condition that a server span's row is in a repeated batch. Only the rows of `from` that meet
/// `condition` are compared. `checksum` is an expression that identifies a row's spans, or is 0.
pub fn is_resent(from: &str, condition: &str, checksum: &str) -> String {
    format!(
        "(agent_id, batch_seq) IN (SELECT batch.1, batch.2 FROM (\
         SELECT arrayJoin(arrayPopFront(arraySort(groupArray((agent_id, batch_seq))))) AS batch FROM (\
         SELECT agent_id, batch_seq, min(time) AS first, sum({checksum}) AS spans FROM {from} \
         WHERE {condition} AND observation_point = {} GROUP BY agent_id, batch_seq HAVING spans != 0) \
         GROUP BY first, spans))",
        ObservationPoint::ServerApp as u8
    )
}
