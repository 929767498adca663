//! Feeds one direction of a TCP stream to a parser: joins messages that span segments, skips unneeded bytes
//! without copying them, and detects loss.
//!
//! Bytes are buffered only while a message's head is incomplete, and never beyond the parser's limit.
//!
//! After a loss, the start of the next message is unknown, and bytes in the middle of one message may look
//! like another. The stream is therefore ignored until the peer sends something, after which a new message
//! starts. Parsers that can distinguish messages from other bytes call [`Stream::resume`].

use super::{DetectionInput, Envelope};
use crate::{Direction, Segment};

/// A parser's view of the stream, starting at the first unconsumed byte.
#[derive(Debug, Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) bytes: &'a [u8],
    /// Time of the first byte.
    pub(crate) timestamp: u64,
    /// Time of the newest segment.
    pub(crate) now: u64,
    /// TCP sequence number of the first byte.
    pub(crate) tcp_seq: u32,
    /// Number of bytes on the wire before the first byte, since the stream was first seen.
    pub(crate) offset: u64,
    /// How many of those were captured.
    pub(crate) captured: u64,
    /// Whether no more bytes can be added (the limit is reached or they were not captured), so the parser
    /// must decide now.
    pub(crate) last: bool,
}

impl<'a> View<'a> {
    /// Creates a view of a payload for protocol detection.
    pub(crate) fn of(probe: &DetectionInput<'a>) -> Self {
        Self {
            bytes: probe.bytes,
            timestamp: 0,
            now: 0,
            tcp_seq: 0,
            offset: 0,
            captured: 0,
            last: probe.last,
        }
    }

    /// The envelope of a message of `length` bytes that starts here.
    pub(crate) fn envelope(&self, length: u64, captured: u64) -> Envelope {
        Envelope {
            id: 0,
            start_time: self.timestamp,
            end_time: self.now,
            tcp_seq: self.tcp_seq,
            length,
            captured,
        }
    }
}

/// The parser's next action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Consume this many bytes. If fewer are available, the rest is skipped as it arrives, and then the
    /// parser is called again.
    Take(u64),
    /// The message is incomplete: call again with more bytes.
    More,
    /// These bytes are not a message: continue with the next segment.
    Lost,
}

#[derive(Debug, Default)]
pub(crate) struct Stream {
    carry: Vec<u8>,
    carry_timestamp: u64,
    skip: u64,
    /// Whether a skip has completed and the parser has not been called since.
    needs_step: bool,
    offset: u64,
    captured: u64,
    next_seq: Option<u32>,
    /// Whether the parser lost sync and has not parsed anything since.
    lost: bool,
    /// Whether the stream is ignored until the peer sends something.
    is_desynchronized: bool,
}

/// Buffers larger than this are freed when emptied, because there are many flows and they rarely need the
/// buffer again.
const CARRY_RETAINED_CAPACITY: usize = 512;
/// Maximum number of consecutive `Take(0)` steps that a parser may use to change state.
const IDLE_STEPS_MAX: u32 = 8;
/// A larger sequence number jump means a lost or reused connection rather than a gap.
const HOLE_MAX: u32 = 1 << 30;

impl Stream {
    /// Bytes on the wire and captured bytes so far, excluding those still to be skipped.
    pub(crate) fn progress(&self) -> (u64, u64) {
        (self.offset, self.captured)
    }

    /// Number of upcoming bytes that are not needed.
    pub(crate) fn skippable_bytes(&self) -> u64 {
        self.skip
    }

    /// Whether a message is partially received.
    pub(crate) fn is_mid_message(&self) -> bool {
        self.skip > 0 || !self.carry.is_empty()
    }

    /// The buffered incomplete message.
    pub(crate) fn carry(&self) -> Option<View<'_>> {
        let seq = self.next_seq.unwrap_or(0).wrapping_sub(self.carry.len() as u32);
        let timestamp = self.carry_timestamp;
        (!self.carry.is_empty()).then(|| self.view(&self.carry, (timestamp, timestamp), seq, true))
    }

    /// Returns whether bytes are missing before the segment, other than those that would be skipped anyway.
    /// Must be called before [`Self::feed`].
    pub(crate) fn gap(&mut self, segment: &Segment<'_>) -> bool {
        if segment.is_turn {
            if self.lost {
                // Bytes buffered since the loss are the tail of some other message.
                self.advance(self.carry.len() as u64, true);
                self.drop_carry();
            }
            self.is_desynchronized = false;
        }
        let lost = segment.gap && self.next_seq.is_some() && !self.skip_hole(segment.tcp_seq);
        if lost {
            self.lose_sync();
        }
        lost
    }

    /// Like [`Self::gap`], but also counts bytes that are missing before the first segment.
    pub(crate) fn any_gap(&mut self, segment: &Segment<'_>) -> bool {
        let is_first = self.next_seq.is_none();
        self.gap(segment) || (segment.gap && is_first)
    }

    /// Resumes parsing after a loss without waiting for the peer. Call before each [`feed`](Self::feed).
    pub(crate) fn resume(&mut self) {
        self.is_desynchronized = false;
    }

    /// Whether the stream is being ignored because bytes were lost.
    pub(crate) fn is_desynchronized(&self) -> bool {
        self.is_desynchronized
    }

    /// Whether nothing has been parsed since bytes were lost.
    pub(crate) fn is_lost(&self) -> bool {
        self.lost
    }

    /// Runs `step` over the segment. Returns whether pending requests can no longer be matched reliably. If
    /// the stream is [desynchronized](Self::is_desynchronized) afterward, the parser must discard the message
    /// that it was parsing.
    pub(crate) fn feed(
        &mut self,
        segment: &Segment<'_>,
        limit: usize,
        mut step: impl FnMut(View<'_>) -> Step,
    ) -> bool {
        let mut lost = false;
        self.next_seq = Some(segment.tcp_seq.wrapping_add(segment.payload_length));
        let uncaptured = u64::from(segment.payload_length).saturating_sub(segment.payload.len() as u64);
        if self.is_desynchronized {
            self.advance(segment.payload.len() as u64, true);
            self.advance(uncaptured, false);
            return false;
        }
        let mut rest = self.skip_over(segment.payload);
        if !self.run(segment, &mut rest, limit, uncaptured > 0, &mut step) {
            self.lose_sync();
            lost = true;
            self.advance(rest.len() as u64, true);
        }
        if uncaptured > 0 {
            if self.skip >= uncaptured {
                self.skip -= uncaptured;
                self.needs_step = self.skip == 0;
            } else {
                // Missed requests do not affect earlier ones. Missed responses do: later responses would be
                // matched to the wrong requests.
                let known =
                    self.skip == 0 && self.carry.is_empty() && segment.direction == Direction::ToServer;
                self.lose_sync();
                lost |= !known;
            }
            self.advance(uncaptured, false);
        }
        if self.needs_step && self.skip == 0 {
            let end = segment.payload.len();
            if !self.run(segment, &mut &segment.payload[end..], limit, false, &mut step) {
                self.lose_sync();
                lost = true;
            }
        }
        lost
    }

    /// Calls `step` until the bytes are consumed. Returns false if the parser lost sync, in which case `rest`
    /// holds the unread bytes.
    fn run(
        &mut self,
        segment: &Segment<'_>,
        rest: &mut &[u8],
        limit: usize,
        truncated: bool,
        step: &mut impl FnMut(View<'_>) -> Step,
    ) -> bool {
        let mut idle = 0;
        while self.skip == 0 && (self.needs_step || !rest.is_empty()) {
            self.needs_step = false;
            let joined = self.carry.len();
            let added = rest.len().min(limit.saturating_sub(joined));
            let last = joined + added >= limit || (truncated && added == rest.len());
            let before = segment.payload.len() - rest.len();
            let seq = segment.tcp_seq.wrapping_add(before as u32).wrapping_sub(joined as u32);
            let response = if joined == 0 {
                step(self.view(&rest[..added], (segment.timestamp, segment.timestamp), seq, last))
            } else {
                self.carry.extend_from_slice(&rest[..added]);
                step(self.view(&self.carry, (self.carry_timestamp, segment.timestamp), seq, last))
            };
            match response {
                Step::Take(count) => {
                    self.lost = false;
                    idle = if count == 0 { idle + 1 } else { 0 };
                    if idle > IDLE_STEPS_MAX {
                        return false;
                    }
                    // The parser has not seen the end of what is longer than its view.
                    self.needs_step = count == 0 || count > (joined + added) as u64;
                    self.take(count, joined, rest);
                }
                Step::More if !last => {
                    if joined == 0 && added > 0 {
                        self.carry.extend_from_slice(rest);
                        self.carry_timestamp = segment.timestamp;
                    }
                    *rest = &rest[rest.len()..];
                }
                Step::More | Step::Lost => {
                    self.carry.truncate(joined);
                    return false;
                }
            }
        }
        true
    }

    /// Consumes `count` bytes: first from the buffer (of which `joined` bytes precede `rest`), then from
    /// `rest`, then from future segments.
    fn take(&mut self, count: u64, joined: usize, rest: &mut &[u8]) {
        if count < joined as u64 {
            self.carry.truncate(joined);
            self.carry.drain(..count as usize);
            self.advance(count, true);
            self.needs_step = true;
            return;
        }
        self.drop_carry();
        let from_rest = (count - joined as u64).min(rest.len() as u64);
        *rest = &rest[from_rest as usize..];
        self.advance(joined as u64 + from_rest, true);
        self.skip = count - joined as u64 - from_rest;
    }

    fn skip_over<'a>(&mut self, payload: &'a [u8]) -> &'a [u8] {
        if self.skip == 0 {
            return payload;
        }
        let count = self.skip.min(payload.len() as u64);
        self.skip -= count;
        self.advance(count, true);
        self.needs_step = self.skip == 0;
        &payload[count as usize..]
    }

    /// Whether the missing bytes before `tcp_seq` would have been skipped anyway.
    fn skip_hole(&mut self, tcp_seq: u32) -> bool {
        let Some(expected) = self.next_seq else { return false };
        let hole = tcp_seq.wrapping_sub(expected);
        if hole == 0 || hole > HOLE_MAX || u64::from(hole) > self.skip {
            return false;
        }
        self.skip -= u64::from(hole);
        self.advance(u64::from(hole), false);
        self.needs_step = self.skip == 0;
        true
    }

    /// Applies a [`Step::Take`] for the [buffered message](Self::carry).
    pub(crate) fn take_carry(&mut self, count: u64) {
        self.lost = false;
        self.take(count, self.carry.len(), &mut &[][..]);
    }

    /// Drops the incomplete message.
    pub(crate) fn abandon(&mut self) {
        self.lose_sync();
    }

    /// Handles loss of sync by discarding the state of the current message.
    fn lose_sync(&mut self) {
        let carried = self.carry.len() as u64;
        self.advance(carried, true);
        self.drop_carry();
        self.skip = 0;
        self.needs_step = false;
        (self.is_desynchronized, self.lost) = (true, true);
    }

    fn drop_carry(&mut self) {
        if self.carry.capacity() > CARRY_RETAINED_CAPACITY {
            self.carry = Vec::new();
        } else {
            self.carry.clear();
        }
    }

    fn advance(&mut self, count: u64, captured: bool) {
        self.offset = self.offset.wrapping_add(count);
        if captured {
            self.captured = self.captured.wrapping_add(count);
        }
    }

    fn view<'a>(&self, bytes: &'a [u8], (timestamp, now): (u64, u64), tcp_seq: u32, last: bool) -> View<'a> {
        View { bytes, timestamp, now, tcp_seq, offset: self.offset, captured: self.captured, last }
    }
}
