//! When nodes were in touch with an agent. That decides which of two agents counts a request that both saw.

/// An agent that comes back within this time was there all the while: what it saw meanwhile is on its way.
const ABSENCE_SECONDS: u32 = 10;

/// When a node was in touch with an agent, in seconds since 1970. The greater one is the later one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Presence {
    /// The largest number: it is there.
    until: u32,
    since: u32,
    /// Since when and until when it was there before its last absence. Other nodes are not told.
    before: (u32, u32),
}

impl Presence {
    /// `until` is 0 for an agent that is there.
    pub fn new(since: u32, until: u32) -> Self {
        Self { since, until: if until == 0 { u32::MAX } else { until }, before: (0, 0) }
    }

    /// Since when, and until when; 0 for an agent that is there.
    pub fn seconds(self) -> (u32, u32) {
        (self.since, if self.is_there() { 0 } else { self.until })
    }

    /// The agent came at this second; `elsewhere` is what other nodes know. A short absence was none, unless
    /// the agent was killed.
    pub fn came(self, elsewhere: Self, second: u32, was_killed: bool) -> Self {
        let last = self.max(elsewhere);
        let was_there = last.since > 0 && second.saturating_sub(last.until) <= ABSENCE_SECONDS;
        let since = if was_there && !was_killed { last.since } else { second };
        let times = [self.before, (self.since, self.until), (elsewhere.since, elsewhere.until)];
        let before = times.into_iter().filter(|(_, end)| *end <= since).max().unwrap_or_default();
        Self { since, until: u32::MAX, before }
    }

    /// Whether nodes took the agent to be there at that second, before its last absence. They notice only
    /// after a minute that it is cut off.
    pub(super) fn had(self, second: u32) -> bool {
        (self.before.0..self.before.1).contains(&second)
    }

    /// The agent went at this second.
    pub fn went(self, second: u32) -> Self {
        Self { until: second.min(self.until), ..self }
    }

    pub fn is_there(self) -> bool {
        self.until == u32::MAX
    }

    /// Whether the agent was there at that second.
    pub(super) fn has(self, second: u32) -> bool {
        (self.since..self.until).contains(&second)
    }

    /// The same with what it saw right before it came: that was on its way.
    pub(super) fn has_nearly(self, second: u32) -> bool {
        self.has(second.saturating_add(ABSENCE_SECONDS)) || self.has(second)
    }
}
