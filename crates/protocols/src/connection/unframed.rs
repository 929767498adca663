//! Follows a long response whose framing is lost, because only parts of it are copied.
//!
//! Its last bytes still show whether it is over. If the server closes the connection after bytes that cannot
//! end a response, it has broken off.

use std::sync::Arc;

use metaflow_schema::enums::ResponseStatus;

use super::ActiveParser;
use crate::parser::{Message, ResponseMore};
use crate::{BoxedRequestRecord, Config, Segment};

/// After bytes that were not copied, a response is taken to be over unless more follows within this time. A
/// later close could be that of an idle connection.
const UNSEEN_END_PAUSE_US: u64 = 1_000_000;

/// What is known of the server's latest bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unframed {
    /// They were not copied, and were sent at this time.
    Unseen(u64),
    /// They cannot end the response.
    Unfinished,
}

impl ActiveParser {
    /// Takes in a segment of the server that the parser has had.
    pub(super) fn follow_unframed(
        &mut self,
        config: &Arc<Config>,
        segment: &Segment<'_>,
        out: &mut Vec<BoxedRequestRecord>,
    ) {
        let Some(record) = self.unframed.take().and_then(|_| self.pending.sole_response()) else { return };
        let length = segment.tcp_seq.wrapping_add(segment.payload_length).wrapping_sub(record.resp_tcp_seq);
        record.response_length = record.response_length.max(length.into());
        if segment.is_truncated() {
            self.unframed = Some(Unframed::Unseen(segment.timestamp));
        } else if let Some(outcome) = self.parser.outcome_if_end(config, segment.payload) {
            let failure = (outcome.status != ResponseStatus::Normal).then_some(outcome);
            let end = ResponseMore { complete: true, failure, ..ResponseMore::default() };
            self.messages.push(Message::ResponseMore(end));
            self.pair(config, out);
        } else {
            self.unframed = Some(Unframed::Unfinished);
        }
    }

    /// Reports the response, because the client has moved on or nothing more has come.
    pub(super) fn end_unframed(&mut self, out: &mut Vec<BoxedRequestRecord>) {
        if self.unframed.take().is_some() {
            self.pending.flush(out);
        }
    }

    pub(super) fn expire_unframed(&mut self, now_us: u64, out: &mut Vec<BoxedRequestRecord>) {
        if let Some(Unframed::Unseen(time)) = self.unframed
            && now_us.saturating_sub(time) >= UNSEEN_END_PAUSE_US
        {
            self.end_unframed(out);
        }
    }

    /// Whether a response that is pending when the server closes the connection has broken off.
    pub(super) fn sees_end_of_response(&self) -> bool {
        self.unframed == Some(Unframed::Unfinished) || self.parser.sees_end_of_response()
    }
}
