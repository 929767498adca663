//! Computes each span's self time and the idle gap before it.

use super::assemble::Span;

/// A span's timing, in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Timing {
    /// Self time: the part of the span in which none of its children ran.
    pub self_time: u64,
    /// Time from the parent's start, or the end of its earlier children, to this span's start.
    pub gap: u64,
}

/// Computes the timing of each span.
pub fn timings(spans: &[Span]) -> Vec<Timing> {
    let mut timings: Vec<Timing> =
        spans.iter().map(|span| Timing { self_time: span.end - span.start, gap: 0 }).collect();
    // How far each span's time is accounted for. Each parent's children are in start order.
    let mut until: Vec<u64> = spans.iter().map(|span| span.start).collect();
    for (at, span) in spans.iter().enumerate() {
        let Some((above, _)) = span.parent else { continue };
        let parent = &spans[above];
        let begin = span.start.clamp(parent.start, parent.end).max(until[above]);
        let end = span.end.clamp(parent.start, parent.end);
        timings[at].gap = span.start.saturating_sub(until[above]);
        timings[above].self_time = timings[above].self_time.saturating_sub(end.saturating_sub(begin));
        until[above] = until[above].max(end);
    }
    timings
}

#[cfg(test)]
mod tests {
    use super::super::{LinkReason, Row};
    use super::*;

    #[test]
    fn time_is_counted_once() {
        let span = |parent: Option<usize>, start, end| Span {
            row: Row::default(),
            parent: parent.map(|above| (above, LinkReason::SystemCall)),
            depth: 0,
            start,
            end,
        };
        let spans = [
            span(None, 100, 200),
            span(Some(0), 110, 130),
            span(Some(1), 110, 130),
            // One that overlaps its sibling, and one that outlasts its parent.
            span(Some(0), 120, 140),
            span(Some(0), 190, 250),
        ];
        let found: Vec<_> = timings(&spans).iter().map(|timing| (timing.self_time, timing.gap)).collect();
        assert_eq!(found, [(60, 0), (0, 10), (20, 0), (20, 0), (60, 50)]);
    }
}
