//! One direction of a socket: tracks which system call carried which bytes.

use std::collections::VecDeque;

use crate::ebpf::correlation::Link;
use crate::ebpf::events::Task;

/// Maximum number of tracked system calls. Consecutive calls from one thread count as one.
const MARKS_MAX: usize = 128;
/// The limit for multiplexed connections, where one request may stay pending while many others complete.
const MARKS_MULTIPLEXED_MAX: usize = 1_024;
/// Maximum number of bytes per mark; far below 2^32, where sequence numbers wrap.
const MARK_LENGTH_MAX: u32 = 1 << 30;

/// The system call that carried a byte.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) task: Task,
    pub(super) link: Link,
    pub(super) tcp_seq: u32,
}

#[derive(Debug)]
struct Mark {
    start: u32,
    length: u32,
    origin: Origin,
    /// Whether sequence numbers advance with the bytes. Inside TLS they do not.
    seq_advances: bool,
}

/// Numbers all bytes by stream position, regardless of the transport (TCP, datagrams, TLS). Parsers report
/// where a message starts by this position, and the marks map it back to a system call.
#[derive(Debug)]
pub(super) struct Stream {
    next: u32,
    /// TCP sequence number of the next byte, once any byte has been seen.
    expected: Option<u32>,
    marks: VecDeque<Mark>,
    marks_max: usize,
}

impl Default for Stream {
    fn default() -> Self {
        // Parsers use 0 for "no byte".
        Self { next: 1, expected: None, marks: VecDeque::new(), marks_max: MARKS_MAX }
    }
}

impl Stream {
    /// Marks the connection as multiplexed.
    pub(super) fn multiplex(&mut self) {
        self.marks_max = MARKS_MULTIPLEXED_MAX;
    }

    /// Returns whether bytes before this transfer were missed, and records the next expected sequence number.
    pub(super) fn is_gap(&mut self, tcp_seq: u32, length: u32) -> bool {
        let expected = self.expected.replace(tcp_seq.wrapping_add(length));
        expected.is_some_and(|expected| expected != tcp_seq)
    }

    /// Whether the last observed bytes end at this sequence number. A FIN also consumes one.
    pub(super) fn ends_at(&self, tcp_seq: u32) -> bool {
        self.expected.is_some_and(|expected| tcp_seq.wrapping_sub(expected) <= 1)
    }

    /// Accepts any sequence number next without reporting a gap.
    pub(super) fn reset_expected(&mut self) {
        self.expected = None;
    }

    /// Assigns positions to a system call's bytes and returns the first. `seq_advances` is whether sequence
    /// numbers advance with the bytes, and `is_turn` whether the previous data came from the peer.
    pub(super) fn push(&mut self, length: u32, origin: Origin, seq_advances: bool, is_turn: bool) -> u32 {
        let start = self.next;
        self.next = match start.wrapping_add(length) {
            0 => 1,
            next => next,
        };
        if let Some(last) = self.marks.back_mut() {
            // Inside TLS, each message has the sequence number of the record that carried its start.
            let follows = if seq_advances {
                last.origin.tcp_seq.wrapping_add(last.length) == origin.tcp_seq
            } else {
                !is_turn
            };
            if last.origin.task == origin.task
                && last.origin.link == origin.link
                && last.seq_advances == seq_advances
                && follows
                && last.start.wrapping_add(last.length) == start
                && last.length < MARK_LENGTH_MAX
            {
                last.length += length;
                return start;
            }
        }
        if self.marks.len() >= self.marks_max {
            self.marks.pop_front();
        }
        self.marks.push_back(Mark { start, length, origin, seq_advances });
        start
    }

    /// Assigns the bytes starting at `from` to the next request: those that still have correlation ID
    /// `before` get `fresh`. Returns the ID of the last bytes, or `None` if none have arrived.
    pub(super) fn follow(&mut self, from: u32, before: u64, fresh: u64) -> Option<u64> {
        // Only the last marks can be affected. Positions wrap, so compare them like sequence numbers.
        let is_after = |mark: &&Mark| (mark.start.wrapping_add(mark.length).wrapping_sub(from) as i32) > 0;
        let after = self.marks.iter().rev().take_while(is_after).count();
        if after == 0 {
            return None;
        }
        let at = self.marks.len() - after;
        let inside = from.wrapping_sub(self.marks[at].start);
        let mut at = at;
        if (1..self.marks[at].length).contains(&inside) {
            let first = &mut self.marks[at];
            let skipped = if first.seq_advances { inside } else { 0 };
            let origin = Origin { tcp_seq: first.origin.tcp_seq.wrapping_add(skipped), ..first.origin };
            let rest =
                Mark { start: from, length: first.length - inside, origin, seq_advances: first.seq_advances };
            first.length = inside;
            at += 1;
            self.marks.insert(at, rest);
        }
        let rest = self.marks.range_mut(at..);
        for mark in rest.filter(|mark| mark.origin.link.correlation_id == before) {
            mark.origin.link.correlation_id = fresh;
        }
        self.marks.back().map(|mark| mark.origin.link.correlation_id)
    }

    /// Returns the system call that carried a byte.
    pub(super) fn origin(&self, number: u32) -> Option<Origin> {
        let mark = self.marks.iter().rev().find(|mark| number.wrapping_sub(mark.start) < mark.length)?;
        let offset = if mark.seq_advances { number.wrapping_sub(mark.start) } else { 0 };
        Some(Origin { tcp_seq: mark.origin.tcp_seq.wrapping_add(offset), ..mark.origin })
    }
}
