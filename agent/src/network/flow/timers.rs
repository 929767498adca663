//! Flow timers: a timer wheel with one-second slots, each a linked list of flows.
//!
//! Each flow is in one slot, at or before its earliest possible timeout. Packets do not touch the wheel: if a
//! flow is still active when its slot fires, it moves to a later slot. A flow costs two links of memory
//! regardless of its traffic.

/// Number of slots. Flows with longer timeouts are checked once per turn of the wheel.
const SLOTS: usize = 512;
const NONE: u32 = u32::MAX;

#[derive(Debug, Clone, Copy)]
struct Link {
    previous: u32,
    next: u32,
    /// The flow's slot, or `NONE` if it is not scheduled.
    slot: u32,
    /// Second at which the flow is due.
    due: u64,
}

#[derive(Debug)]
pub(super) struct Timers {
    heads: Box<[u32; SLOTS]>,
    links: Vec<Link>,
    /// Second up to which all slots have been visited.
    visited: u64,
}

impl Timers {
    pub(super) fn new() -> Self {
        Self { heads: Box::new([NONE; SLOTS]), links: Vec::new(), visited: 0 }
    }

    /// Sets the wheel's clock, at startup or after a backward clock step.
    pub(super) fn rebase(&mut self, second: u64) {
        self.visited = second;
    }

    /// Moves a flow to an earlier slot if it is due sooner than scheduled.
    #[inline]
    pub(super) fn due_by(&mut self, flow: u32, second: u64) {
        match self.links.get(flow as usize) {
            Some(link) if link.slot != NONE && link.due <= second => {}
            _ => self.schedule(flow, second),
        }
    }

    /// Second at which a scheduled flow is due.
    pub(super) fn due(&self, flow: u32) -> u64 {
        self.links.get(flow as usize).map_or(0, |link| link.due)
    }

    /// Schedules a flow for `second`.
    pub(super) fn schedule(&mut self, flow: u32, second: u64) {
        self.remove(flow);
        while self.links.len() <= flow as usize {
            self.links.push(Link { previous: NONE, next: NONE, slot: NONE, due: 0 });
        }
        let due = second.clamp(self.visited + 1, self.visited + SLOTS as u64 - 1);
        let slot = due as usize % SLOTS;
        let head = self.heads[slot];
        self.links[flow as usize] = Link { previous: NONE, next: head, slot: slot as u32, due };
        if head != NONE {
            self.links[head as usize].previous = flow;
        }
        self.heads[slot] = flow;
    }

    pub(super) fn remove(&mut self, flow: u32) {
        let Some(link) = self.links.get_mut(flow as usize) else { return };
        let Link { previous, next, slot, .. } = *link;
        if slot == NONE {
            return;
        }
        link.slot = NONE;
        if previous == NONE {
            self.heads[slot as usize] = next;
        } else {
            self.links[previous as usize].next = next;
        }
        if next != NONE {
            self.links[next as usize].previous = previous;
        }
    }

    /// Removes and returns one flow that is due by `second`, if any.
    pub(super) fn pop_due(&mut self, second: u64) -> Option<u32> {
        // After a long idle period, one full turn is enough to visit every slot.
        self.visited = self.visited.max(second.saturating_sub(SLOTS as u64));
        while self.visited < second {
            let head = self.heads[(self.visited + 1) as usize % SLOTS];
            if head != NONE {
                self.remove(head);
                return Some(head);
            }
            self.visited += 1;
        }
        None
    }

    /// Returns the flow that is due first, without removing it.
    pub(super) fn earliest(&self) -> Option<u32> {
        (1..=SLOTS as u64)
            .map(|ahead| self.heads[(self.visited + ahead) as usize % SLOTS])
            .find(|head| *head != NONE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due(timers: &mut Timers, second: u64) -> Vec<u32> {
        let mut flows: Vec<u32> = std::iter::from_fn(|| timers.pop_due(second)).collect();
        flows.sort_unstable();
        flows
    }

    #[test]
    fn flows_are_popped_when_due() {
        let mut timers = Timers::new();
        timers.rebase(1_000);
        timers.schedule(0, 1_005);
        timers.schedule(1, 1_005);
        timers.schedule(2, 1_007);
        timers.due_by(2, 1_009);
        assert_eq!(timers.earliest().map(|flow| flow < 2), Some(true));
        assert!(due(&mut timers, 1_004).is_empty());
        timers.remove(0);
        assert_eq!(due(&mut timers, 1_006), [1]);
        assert_eq!(due(&mut timers, 1_007), [2]);
        assert_eq!(timers.earliest(), None);
    }

    #[test]
    fn earlier_deadline_reschedules_and_clock_jump_pops_all() {
        let mut timers = Timers::new();
        timers.rebase(10);
        for flow in 0..100 {
            timers.schedule(flow, 10 + u64::from(flow) * 3);
        }
        timers.due_by(99, 12);
        assert_eq!(due(&mut timers, 12), [0, 99]);
        assert_eq!(due(&mut timers, 1_000_000).len(), 98);
    }
}
