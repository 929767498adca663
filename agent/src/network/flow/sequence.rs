//! Tracks TCP sequence numbers in one direction to distinguish new, retransmitted and reordered data.

/// Maximum number of holes tracked per direction. A packet that fills an untracked hole counts as a
/// retransmission.
const HOLES_MAX: usize = 4;

/// A jump larger than any TCP window (2^30 at the maximum scale) resets tracking instead of creating a hole.
pub(super) const JUMP_MAX: u32 = 1 << 30;

/// A hole filled later than this indicates a retransmission; earlier, reordering. Used until the round-trip
/// time is known.
pub(super) const REORDER_US: u64 = 3_000;

/// Classification of a packet by its sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Carries bytes (or a SYN or FIN) that were not seen before.
    New,
    /// Adds nothing to the stream: ACKs without data, keep-alives, window probes.
    Empty,
    /// Carries only bytes that were seen before.
    Retransmitted,
    /// Fills a hole that a later packet has just opened.
    OutOfOrder,
}

#[derive(Debug, Clone, Copy, Default)]
struct Hole {
    start: u32,
    end: u32,
    /// Arrival time of the packet after the hole.
    since: u64,
}

/// The observed part of one direction's sequence space.
#[derive(Debug, Default)]
pub(super) struct Sequence {
    started: bool,
    /// Sequence number after the highest byte seen.
    next: u32,
    holes: [Hole; HOLES_MAX],
    hole_count: u8,
}

/// Wrapping distance between sequence numbers: positive if `left` is ahead of `right`.
#[inline]
pub(super) fn ahead(left: u32, right: u32) -> i32 {
    left.wrapping_sub(right) as i32
}

impl Sequence {
    /// Classifies a packet that occupies `length` sequence numbers from `seq`. Each payload byte, SYN and FIN
    /// occupies one. `only_data` is true if the packet has neither SYN nor FIN.
    #[inline]
    pub(super) fn observe(
        &mut self,
        seq: u32,
        length: u32,
        only_data: bool,
        timestamp: u64,
        reorder_us: u64,
    ) -> Verdict {
        let end = seq.wrapping_add(length);
        if !self.started {
            if length > 0 {
                self.started = true;
                self.next = end;
                return Verdict::New;
            }
            return Verdict::Empty;
        }
        if length == 0 {
            return Verdict::Empty;
        }
        if seq == self.next {
            self.next = end;
            return Verdict::New;
        }
        if only_data && length == 1 && end == self.next {
            // Resending just the last byte is a keep-alive or a window probe.
            return Verdict::Empty;
        }
        self.observe_unexpected(seq, end, timestamp, reorder_us)
    }

    fn observe_unexpected(&mut self, seq: u32, end: u32, timestamp: u64, reorder_us: u64) -> Verdict {
        let jump = ahead(seq, self.next);
        if jump.unsigned_abs() > JUMP_MAX {
            self.hole_count = 0;
            self.next = end;
            return Verdict::New;
        }
        if jump > 0 {
            self.add_hole(Hole { start: self.next, end: seq, since: timestamp });
            self.next = end;
            return Verdict::New;
        }
        let filled = self.fill(seq, end);
        if ahead(end, self.next) > 0 {
            self.next = end;
            return Verdict::New;
        }
        match filled {
            Some(since) if timestamp.saturating_sub(since) <= reorder_us => Verdict::OutOfOrder,
            _ => Verdict::Retransmitted,
        }
    }

    fn add_hole(&mut self, hole: Hole) {
        let count = usize::from(self.hole_count);
        if count == HOLES_MAX {
            self.holes.rotate_left(1);
            self.holes[HOLES_MAX - 1] = hole;
        } else {
            self.holes[count] = hole;
            self.hole_count += 1;
        }
    }

    /// Removes the range from the holes. Returns the time at which the overlapping hole appeared, if any.
    fn fill(&mut self, seq: u32, end: u32) -> Option<u64> {
        let count = usize::from(self.hole_count);
        let at = self.holes[..count]
            .iter()
            .position(|hole| ahead(end, hole.start) > 0 && ahead(hole.end, seq) > 0)?;
        let hole = self.holes[at];
        let before = ahead(seq, hole.start) > 0;
        let behind = ahead(hole.end, end) > 0;
        match (before, behind) {
            (true, true) => {
                self.holes[at].end = seq;
                if count < HOLES_MAX {
                    self.add_hole(Hole { start: end, ..hole });
                }
            }
            (true, false) => self.holes[at].end = seq,
            (false, true) => self.holes[at].start = end,
            (false, false) => {
                self.holes[at..count].rotate_left(1);
                self.hole_count -= 1;
            }
        }
        Some(hole.since)
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Empty, New, OutOfOrder, Retransmitted};
    use super::*;

    /// Takes `(sequence number, length, time, expected verdict)` for each packet.
    fn check(packets: &[(u32, u32, u64, Verdict)]) {
        let mut sequence = Sequence::default();
        for (at, &(seq, length, time, expected)) in packets.iter().enumerate() {
            assert_eq!(
                sequence.observe(seq, length, true, time, REORDER_US),
                expected,
                "packet {at} of {packets:?}"
            );
        }
    }

    #[test]
    fn packets_are_classified_by_sequence_number() {
        check(&[(100, 10, 0, New), (110, 10, 1, New), (120, 0, 2, Empty)]);
        check(&[(100, 10, 0, New), (100, 10, 1, Retransmitted), (105, 5, 1, Retransmitted)]);
        check(&[(100, 10, 0, New), (105, 15, 1, New), (110, 10, 2, Retransmitted)]);
        check(&[(100, 10, 0, New), (109, 1, 1, Empty), (110, 5, 1, New)]);
        check(&[(u32::MAX - 4, 10, 0, New), (5, 10, 1, New), (0, 5, 2, Retransmitted)]);
    }

    #[test]
    fn early_hole_fill_is_reordering_and_late_is_retransmission() {
        check(&[(0, 10, 0, New), (20, 10, 1, New), (10, 10, 2, OutOfOrder), (10, 10, 3, Retransmitted)]);
        check(&[(0, 10, 0, New), (20, 10, 1, New), (10, 10, 200_000, Retransmitted)]);
        check(&[
            (0, 10, 0, New),
            (30, 10, 1, New),
            (20, 5, 2, OutOfOrder),
            (10, 10, 3, OutOfOrder),
            (25, 5, 4, OutOfOrder),
        ]);
    }

    #[test]
    fn large_sequence_jump_resets_tracking() {
        check(&[(0, 10, 0, New), (0x7000_0000, 10, 1, New), (0x7000_000a, 10, 2, New)]);
    }
}
