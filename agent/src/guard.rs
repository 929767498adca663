//! Keeps the agent within its limits of CPU time, memory and disk space, so that it never harms its host.
//!
//! [`Guard`] decides from measurements how much the agent sheds. Above a limit it sheds one step more at a
//! time: first requests of new connections, then most flows, then the whole capture. When usage is well below
//! the limit for a while, it goes back step by step. A disk that is nearly full only keeps the spool from
//! growing. Leaves out: when to measure (`process`).

mod usage;

use std::{
    sync::atomic::{AtomicU8, Ordering},
    time::Duration,
};

pub(crate) use usage::{Memory, memory, parse_cpu_time};
pub use usage::{Usage, UsageMeter, cpu_time, free_bytes};

/// How much is shed. Each level includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Level {
    Normal = 0,
    /// New flows and sockets are not parsed for requests, and new processes are noticed later.
    NoRequests = 1,
    /// Only a sample of flows is followed, and nothing in processes.
    Sample = 2,
    /// Nothing is captured.
    Stop = 3,
}

impl Level {
    const ALL: [Self; 4] = [Self::Normal, Self::NoRequests, Self::Sample, Self::Stop];

    fn up(self) -> Self {
        Self::ALL[(self as usize + 1).min(3)]
    }

    fn down(self) -> Self {
        Self::ALL[(self as usize).saturating_sub(1)]
    }
}

/// The present level, shared between threads.
#[derive(Debug, Default)]
pub struct Shedding(AtomicU8);

impl Shedding {
    pub fn level(&self) -> Level {
        Level::ALL[usize::from(self.0.load(Ordering::Relaxed)).min(3)]
    }

    pub fn set(&self, level: Level) {
        self.0.store(level as u8, Ordering::Relaxed);
    }
}

/// The limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ceilings {
    /// The kill switch: `false` stops the capture at once.
    pub enabled: bool,
    /// Hundredths of one CPU.
    pub cpu_percent: u32,
    pub memory_bytes: u64,
    pub disk_free_bytes: u64,
}

/// After this many looks in a row above a limit, one step more is shed. One busy second is no reason.
const LOOKS_UP: u32 = 3;
/// After this many looks well below the limits, one step less is shed; more, where that was too early before.
const LOOKS_DOWN: u32 = 10;
const LOOKS_DOWN_MAX: u32 = 640;
/// "Well below" is this part of the limit, in percent. The gap keeps the level from switching back and forth.
const RETURN_PERCENT: u64 = 70;
/// The watchdog ends the agent at the memory limit, so shedding starts at this part of it, in percent.
const MEMORY_SHED_PERCENT: u64 = 80;
const MEMORY_EMERGENCY_PERCENT: u64 = 90;
/// How often the guard looks.
pub const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Decides the level with each look. Pure.
#[derive(Debug)]
pub struct Guard {
    level: Level,
    above: u32,
    below: u32,
    /// Looks below the limits that the next step down takes. They double each time that a step down was too
    /// early, so that a steady load does not make the level swing.
    patience: u32,
    /// Looks since the last step down.
    since_down: u32,
}

impl Default for Guard {
    fn default() -> Self {
        Self { level: Level::Normal, above: 0, below: 0, patience: LOOKS_DOWN, since_down: u32::MAX }
    }
}

impl Guard {
    pub fn look(&mut self, usage: &Usage, ceilings: &Ceilings) -> Level {
        let Usage { cpu_percent, memory_bytes, disk_free_bytes: _ } = *usage;
        let pairs = [
            (u64::from(cpu_percent), u64::from(ceilings.cpu_percent)),
            (memory_bytes, ceilings.memory_bytes / 100 * MEMORY_SHED_PERCENT),
        ];
        let is_above = pairs.iter().any(|(used, ceiling)| used > ceiling);
        let is_below = pairs.iter().all(|(used, ceiling)| used * 100 <= ceiling * RETURN_PERCENT);
        self.above = if is_above { self.above + 1 } else { 0 };
        self.below = if is_below { self.below + 1 } else { 0 };
        self.since_down = self.since_down.saturating_add(1);
        // This close to the memory limit, the next look may come too late.
        let is_emergency = memory_bytes > ceilings.memory_bytes / 100 * MEMORY_EMERGENCY_PERCENT;
        if self.above >= LOOKS_UP || is_emergency {
            self.above = 0;
            self.patience = match self.since_down {
                since if since <= self.patience => (self.patience * 2).min(LOOKS_DOWN_MAX),
                _ => LOOKS_DOWN,
            };
            self.level = self.level.up();
        } else if self.below >= self.patience && self.level > Level::Normal {
            (self.below, self.since_down) = (0, 0);
            self.level = self.level.down();
        }
        if ceilings.enabled { self.level } else { Level::Stop }
    }
}

/// Whether the spool may take more of the disk.
pub fn has_disk(usage: &Usage, ceilings: &Ceilings) -> bool {
    usage.disk_free_bytes.is_none_or(|free| free >= ceilings.disk_free_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CEILINGS: Ceilings =
        Ceilings { enabled: true, cpu_percent: 50, memory_bytes: 1_000, disk_free_bytes: 100 };

    fn usage(cpu_percent: u32, memory_bytes: u64) -> Usage {
        Usage { cpu_percent, memory_bytes, disk_free_bytes: Some(1_000) }
    }

    fn looks(guard: &mut Guard, usage: Usage, count: usize) -> Vec<u8> {
        (0..count).map(|_| guard.look(&usage, &CEILINGS) as u8).collect()
    }

    #[test]
    fn steps_up_only_when_it_lasts_and_down_only_when_well_below() {
        let mut guard = Guard::default();
        assert_eq!(looks(&mut guard, usage(80, 0), 2), [0, 0]);
        assert_eq!(looks(&mut guard, usage(40, 0), 1), [0], "a busy moment is over");
        assert_eq!(looks(&mut guard, usage(80, 0), 9), [0, 0, 1, 1, 1, 2, 2, 2, 3]);
        assert_eq!(looks(&mut guard, usage(45, 0), 30), [3; 30], "below, but not well below");
        assert_eq!(looks(&mut guard, usage(30, 0), 10)[8..], [3, 2]);
    }

    #[test]
    fn shedding_starts_before_the_memory_limit_is_reached() {
        assert_eq!(looks(&mut Guard::default(), usage(0, 801), 3), [0, 0, 1]);
        assert_eq!(looks(&mut Guard::default(), usage(0, 901), 3), [1, 2, 3]);
    }

    #[test]
    fn a_steady_load_does_not_make_the_level_swing() {
        let mut guard = Guard::default();
        // The load is too much unless one step is shed.
        let levels: Vec<u8> = (0..3_600)
            .scan(Level::Normal, |level, _| {
                let used = if *level == Level::Normal { 80 } else { 20 };
                *level = guard.look(&usage(used, 0), &CEILINGS);
                Some(*level as u8)
            })
            .collect();
        let changes = levels.windows(2).filter(|pair| pair[0] != pair[1]).count();
        assert!(changes <= 24, "{changes} changes in an hour");
        assert!(levels.iter().filter(|level| **level == 0).count() < 60, "it is mostly within its limits");
    }

    #[test]
    fn the_switch_stops_and_releases_at_once_and_a_full_disk_stops_the_spool_alone() {
        let mut guard = Guard::default();
        let off = Ceilings { enabled: false, ..CEILINGS };
        assert_eq!(guard.look(&usage(0, 0), &off), Level::Stop);
        assert_eq!(guard.look(&usage(0, 0), &CEILINGS), Level::Normal);
        let full = Usage { disk_free_bytes: Some(99), ..usage(0, 0) };
        assert_eq!((guard.look(&full, &CEILINGS), has_disk(&full, &CEILINGS)), (Level::Normal, false));
        assert!(has_disk(&Usage { disk_free_bytes: None, ..usage(0, 0) }, &CEILINGS));
    }
}
