//! Reassembles the payload of one direction of a flow.
//!
//! Retransmitted bytes are trimmed. Out-of-order payload is buffered until the preceding bytes arrive, but
//! only briefly and for a few packets. After that, the missing bytes are skipped and the next chunk is
//! flagged as following a gap. The same happens when the peer acknowledges bytes that were never captured.
//! The buffer is bounded per direction and, by [`ReorderBudget`], per table.

use super::sequence::{JUMP_MAX, ahead};

/// Maximum number of buffered chunks per direction. Networks reorder fewer packets than this.
const WAITING_MAX: usize = 16;

/// How long a chunk waits for the preceding bytes. A retransmission takes about 200 ms.
const REORDER_TIMEOUT_US: u64 = 1_000_000;

/// Remaining reassembly buffer budget, in bytes, shared by all streams in a table.
#[derive(Debug)]
pub(super) struct ReorderBudget {
    free: usize,
}

impl ReorderBudget {
    pub(super) fn new(bytes: usize) -> Self {
        Self { free: bytes }
    }
}

/// Payload of one packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PayloadChunk<'a> {
    pub(super) timestamp: u64,
    pub(super) seq: u32,
    /// Captured bytes.
    pub(super) payload: &'a [u8],
    /// Length on the wire.
    pub(super) length: u32,
    /// Whether bytes are missing before this chunk.
    pub(super) gap: bool,
}

#[derive(Debug)]
struct BufferedChunk {
    timestamp: u64,
    seq: u32,
    payload: Vec<u8>,
    length: u32,
}

#[derive(Debug, Default)]
pub(super) struct Stream {
    started: bool,
    /// Sequence number of the next byte to deliver.
    next: u32,
    /// Sorted by sequence number.
    waiting: Vec<BufferedChunk>,
}

impl Stream {
    /// Creates a stream whose initial sequence number is known from the handshake.
    pub(super) fn starting_at(seq: u32) -> Self {
        Self { started: true, next: seq, waiting: Vec::new() }
    }

    /// Whether `seq` is the next byte to deliver.
    pub(super) fn is_next(&self, seq: u32) -> bool {
        self.started && self.next == seq
    }

    /// Whether buffered payload is waiting for missing bytes.
    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Adds a chunk and delivers all bytes that are now in order.
    #[inline]
    pub(super) fn push(
        &mut self,
        part: PayloadChunk<'_>,
        budget: &mut ReorderBudget,
        each: &mut dyn FnMut(PayloadChunk<'_>),
    ) {
        if !self.started {
            self.started = true;
            self.next = part.seq;
        }
        if part.seq == self.next && self.waiting.is_empty() {
            self.next = part.seq.wrapping_add(part.length);
            each(part);
            return;
        }
        self.push_out_of_order(part, budget, each);
    }

    /// Handles an ACK from the peer: uncaptured bytes before `ack` will not be retransmitted, so stop waiting
    /// for them.
    #[inline]
    pub(super) fn acknowledged(
        &mut self,
        ack: u32,
        budget: &mut ReorderBudget,
        each: &mut dyn FnMut(PayloadChunk<'_>),
    ) {
        while !self.waiting.is_empty() && ahead(ack, self.next) > 0 {
            self.skip_gap(budget, each);
        }
    }

    /// Delivers all buffered payload.
    pub(super) fn finish(&mut self, budget: &mut ReorderBudget, each: &mut dyn FnMut(PayloadChunk<'_>)) {
        while !self.waiting.is_empty() {
            self.skip_gap(budget, each);
        }
    }

    fn push_out_of_order(
        &mut self,
        part: PayloadChunk<'_>,
        budget: &mut ReorderBudget,
        each: &mut dyn FnMut(PayloadChunk<'_>),
    ) {
        if ahead(part.seq, self.next).unsigned_abs() > JUMP_MAX {
            self.finish(budget, each);
            self.next = part.seq.wrapping_add(part.length);
            each(PayloadChunk { gap: true, ..part });
            return;
        }
        while let Some(first) = self.waiting.first()
            && ahead(part.seq, self.next) > 0
            && (part.timestamp.saturating_sub(first.timestamp) > REORDER_TIMEOUT_US
                || self.waiting.len() == WAITING_MAX
                || budget.free < part.payload.len())
        {
            self.skip_gap(budget, each);
        }
        if ahead(part.seq, self.next) <= 0 {
            self.deliver(part, each);
            self.deliver_buffered(budget, each);
        } else if budget.free < part.payload.len() {
            self.next = part.seq;
            self.deliver(PayloadChunk { gap: true, ..part }, each);
        } else {
            budget.free -= part.payload.len();
            let at = self.waiting.partition_point(|waiting| ahead(waiting.seq, part.seq) <= 0);
            let PayloadChunk { timestamp, seq, payload, length, gap: _ } = part;
            self.waiting.insert(at, BufferedChunk { timestamp, seq, payload: payload.to_vec(), length });
        }
    }

    /// Delivers the new bytes of a chunk that starts at or before the expected byte.
    fn deliver(&mut self, part: PayloadChunk<'_>, each: &mut dyn FnMut(PayloadChunk<'_>)) {
        let end = part.seq.wrapping_add(part.length);
        if ahead(end, self.next) <= 0 {
            return;
        }
        let seen = self.next.wrapping_sub(part.seq);
        let payload = part.payload.get(seen as usize..).unwrap_or_default();
        let seq = self.next;
        self.next = end;
        each(PayloadChunk { seq, payload, length: part.length - seen, ..part });
    }

    fn deliver_buffered(&mut self, budget: &mut ReorderBudget, each: &mut dyn FnMut(PayloadChunk<'_>)) {
        while let Some(first) = self.waiting.first()
            && ahead(first.seq, self.next) <= 0
        {
            self.deliver_first(false, budget, each);
        }
    }

    /// Skips the missing bytes before the first buffered chunk.
    fn skip_gap(&mut self, budget: &mut ReorderBudget, each: &mut dyn FnMut(PayloadChunk<'_>)) {
        let Some(first) = self.waiting.first() else { return };
        let gap = ahead(first.seq, self.next) > 0;
        if gap {
            self.next = first.seq;
        }
        self.deliver_first(gap, budget, each);
        self.deliver_buffered(budget, each);
    }

    fn deliver_first(
        &mut self,
        gap: bool,
        budget: &mut ReorderBudget,
        each: &mut dyn FnMut(PayloadChunk<'_>),
    ) {
        let BufferedChunk { timestamp, seq, payload, length } = self.waiting.remove(0);
        budget.free += payload.len();
        self.deliver(PayloadChunk { timestamp, seq, payload: &payload, length, gap }, each);
        if self.waiting.is_empty() {
            self.waiting = Vec::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyz";

    /// Pushes chunks given as `(first byte, length, time)` and returns the output as a string, with `|` for a
    /// gap.
    fn run(parts: &[(u32, u32, u64)], budget: usize, ack: Option<u32>) -> String {
        let (mut stream, mut budget, mut text) =
            (Stream::starting_at(u32::MAX - 4), ReorderBudget::new(budget), String::new());
        let all = budget.free;
        let mut each = |part: PayloadChunk<'_>| {
            text.push_str(if part.gap { "|" } else { "" });
            text.push_str(std::str::from_utf8(part.payload).unwrap());
            assert_eq!(part.payload.len(), part.length as usize);
        };
        for &(at, length, timestamp) in parts {
            let payload = &BYTES[at as usize..(at + length) as usize];
            let seq = at.wrapping_sub(5);
            stream.push(PayloadChunk { timestamp, seq, payload, length, gap: false }, &mut budget, &mut each);
        }
        if let Some(ack) = ack {
            stream.acknowledged(ack.wrapping_sub(5), &mut budget, &mut each);
        } else {
            stream.finish(&mut budget, &mut each);
            assert_eq!(budget.free, all, "all capacity is released");
        }
        text
    }

    #[test]
    fn bytes_come_once_and_in_order() {
        let check = |parts: &[(u32, u32, u64)], expected: &str| {
            assert_eq!(run(parts, 1_000, None), expected, "{parts:?}")
        };
        check(&[(0, 4, 0), (4, 4, 0)], "01234567");
        check(&[(0, 4, 0), (0, 4, 0), (2, 4, 0), (4, 1, 0)], "012345");
        check(&[(0, 2, 0), (4, 2, 0), (6, 2, 0), (2, 2, 0)], "01234567");
        check(&[(0, 2, 0), (6, 2, 0), (4, 3, 0), (2, 3, 0)], "01234567");
        check(&[(0, 2, 0), (4, 2, 0)], "01|45");
        check(&[(2, 2, 0), (6, 2, 0)], "|23|67");
        check(&[(0, 2, 0), (4, 2, 0), (6, 2, 1_500_000)], "01|4567");
    }

    #[test]
    fn reorder_buffer_is_bounded() {
        let early: Vec<_> = (1..18).map(|at| (at * 2, 1, 0)).collect();
        assert!(run(&early, 1_000, None).starts_with("|2|4|6"));
        assert_eq!(run(&[(2, 5, 0)], 4, None), "|23456");
        assert_eq!(run(&[(2, 3, 0), (8, 3, 0), (5, 3, 0)], 4, None), "|23456789a");
    }

    #[test]
    fn acknowledged_gaps_are_skipped() {
        assert_eq!(run(&[(0, 2, 0), (4, 2, 0)], 1_000, Some(2)), "01");
        assert_eq!(run(&[(0, 2, 0), (4, 2, 0)], 1_000, Some(6)), "01|45");
    }

    proptest::proptest! {
        #[test]
        fn any_order_gives_every_byte_at_most_once(
            parts in proptest::collection::vec((0u32..20, 1u32..12, 0u64..3_000_000), 0..40),
            budget in 0usize..50,
        ) {
            let text = run(&parts, budget, None).replace('|', "");
            let mut letters = text.clone().into_bytes();
            letters.sort_unstable();
            letters.dedup();
            proptest::prop_assert_eq!(text.into_bytes(), letters, "the alphabet is in order");
        }
    }
}
