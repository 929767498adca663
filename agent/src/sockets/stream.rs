//! One direction of a socket: remembers which call carried which bytes.

use std::collections::VecDeque;

use crate::events::Task;

/// Most calls to remember; consecutive calls of one thread count as one.
const MARKS_MAX: usize = 128;
/// The same where a connection carries many requests at a time, because one request stays open while others
/// come and go.
const MARKS_MULTIPLEXED_MAX: usize = 1_024;
/// Most bytes of one mark. Sequence numbers wrap at 2^32, so this stays far below.
const MARK_LENGTH_MAX: u32 = 1 << 30;

/// The call that carried a byte.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) task: Task,
    pub(super) trace: u64,
    /// Whether the request's number is a guess, even if the process is no event loop.
    pub(super) is_guess: bool,
    /// Whether that guess is not good enough to be told.
    pub(super) is_doubted: bool,
    pub(super) tcp_seq: u32,
}

#[derive(Debug)]
struct Mark {
    start: u32,
    length: u32,
    origin: Origin,
    /// Whether sequence numbers grow with the bytes. Inside TLS they do not.
    counts: bool,
}

/// Numbers all bytes by their position in the stream, whatever carries it (TCP, datagrams, TLS). Parsers use
/// this number to say where a message begins, and the marks say which call that was.
#[derive(Debug)]
pub(super) struct Stream {
    next: u32,
    /// TCP sequence number of the next byte, once one was seen.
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
    /// Called when the connection carries many requests at the same time.
    pub(super) fn multiplex(&mut self) {
        self.marks_max = MARKS_MULTIPLEXED_MAX;
    }

    /// Whether bytes before this one were missed. Remembers what comes next.
    pub(super) fn is_gap(&mut self, tcp_seq: u32, length: u32) -> bool {
        let expected = self.expected.replace(tcp_seq.wrapping_add(length));
        expected.is_some_and(|expected| expected != tcp_seq)
    }

    /// Whether the last bytes that were seen end at this sequence number. A FIN takes one number, too.
    pub(super) fn ends_at(&self, tcp_seq: u32) -> bool {
        self.expected.is_some_and(|expected| tcp_seq.wrapping_sub(expected) <= 1)
    }

    /// Accepts any sequence number next, without a gap.
    pub(super) fn pass_over(&mut self) {
        self.expected = None;
    }

    /// Numbers the bytes of a call and returns the number of the first. `counts`: sequence numbers grow with
    /// the bytes. `is_turn`: the other side spoke before.
    pub(super) fn push(&mut self, length: u32, origin: Origin, counts: bool, is_turn: bool) -> u32 {
        let start = self.next;
        self.next = match start.wrapping_add(length) {
            0 => 1,
            next => next,
        };
        if let Some(last) = self.marks.back_mut() {
            // Inside TLS, each message has the sequence number of the record that carried its beginning.
            let follows = if counts {
                last.origin.tcp_seq.wrapping_add(last.length) == origin.tcp_seq
            } else {
                !is_turn
            };
            if last.origin.task == origin.task
                && last.origin.trace == origin.trace
                && last.origin.is_guess == origin.is_guess
                && last.origin.is_doubted == origin.is_doubted
                && last.counts == counts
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
        self.marks.push_back(Mark { start, length, origin, counts });
        start
    }

    /// Bytes from `from` on belong to the next request. Where they still have the number of the request
    /// `before`, they get `fresh`. Returns the number of the last bytes; none if nothing came yet.
    pub(super) fn follow(&mut self, from: u32, before: u64, fresh: u64) -> Option<u64> {
        // Only the last marks can be affected. Positions wrap, so they are compared like sequence numbers.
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
            let skipped = if first.counts { inside } else { 0 };
            let origin = Origin { tcp_seq: first.origin.tcp_seq.wrapping_add(skipped), ..first.origin };
            let rest = Mark { start: from, length: first.length - inside, origin, counts: first.counts };
            first.length = inside;
            at += 1;
            self.marks.insert(at, rest);
        }
        let rest = self.marks.range_mut(at..);
        for mark in rest.filter(|mark| mark.origin.trace == before) {
            mark.origin.trace = fresh;
        }
        self.marks.back().map(|mark| mark.origin.trace)
    }

    /// The call that a byte came with.
    pub(super) fn origin(&self, number: u32) -> Option<Origin> {
        let mark = self.marks.iter().rev().find(|mark| number.wrapping_sub(mark.start) < mark.length)?;
        let offset = if mark.counts { number.wrapping_sub(mark.start) } else { 0 };
        Some(Origin { tcp_seq: mark.origin.tcp_seq.wrapping_add(offset), ..mark.origin })
    }
}
