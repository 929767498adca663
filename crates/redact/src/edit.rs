//! A string in which parts are being replaced. The modules that find secrets add their methods to it.

use std::ops::Range;

/// What a string is, which decides on the doubtful cases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// A part of an observed request. Opaque IDs are masked, too.
    Traffic,
    /// A log line or an attribute. People search them by IDs, so those are kept.
    Text,
    /// Identifies a series or a source. Email addresses and harmless parameters are kept as well.
    Label,
}

/// Replaces parts of a string from left to right, and allocates only if there are any.
pub(crate) struct Edit<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) mode: Mode,
    /// End of the last replaced part.
    pub(crate) done: usize,
    allowlist: &'a [String],
    out: Vec<u8>,
}

impl<'a> Edit<'a> {
    pub(crate) fn new(bytes: &'a [u8], mode: Mode, allowlist: &'a [String]) -> Self {
        Self { bytes, mode, done: 0, allowlist, out: Vec::new() }
    }

    /// A range that overlaps the previous one extends it.
    pub(crate) fn replace(&mut self, range: Range<usize>, mark: &str) {
        if range.is_empty() {
            return;
        }
        if range.start >= self.done {
            self.out.reserve(self.bytes.len() - self.done);
            self.out.extend_from_slice(&self.bytes[self.done..range.start]);
            self.out.extend_from_slice(mark.as_bytes());
        }
        self.done = self.done.max(range.end);
    }

    /// The result, if it differs.
    pub(crate) fn finish(mut self) -> Option<Vec<u8>> {
        if self.done == 0 {
            return None;
        }
        self.out.extend_from_slice(&self.bytes[self.done..]);
        (self.out != self.bytes).then_some(self.out)
    }

    pub(crate) fn finish_text(self) -> Option<String> {
        self.finish().map(String::from_utf8_lossy_owned)
    }

    /// Position of the first byte in the range that `is_end` accepts, or the end of the range.
    pub(crate) fn find(&self, range: Range<usize>, is_end: impl Fn(u8) -> bool) -> usize {
        self.bytes[range.clone()]
            .iter()
            .position(|byte| is_end(*byte))
            .map_or(range.end, |at| range.start + at)
    }

    /// Whether the value of a query parameter is kept.
    pub(crate) fn is_allowed_parameter(&self, name: &[u8]) -> bool {
        self.allowlist.iter().any(|allowed| allowed.as_bytes().eq_ignore_ascii_case(name))
    }
}
