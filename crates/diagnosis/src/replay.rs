//! Finds the incidents in rows that arrived after the detector had passed their time.
//!
//! A *run* has rounds at past times, and incidents of its own. It covers consecutive late minutes,
//! and goes on until those incidents have ended or it has reached the present. Only then can they be stored,
//! because the detector takes any open incident for a current one.

use std::collections::{BTreeMap, BTreeSet};

use crate::incident::{self, Record};
use crate::{Context, Round};

/// The rounds for a minute, in seconds from its start. They end a bucket, and the second finds it closed.
const ROUNDS: [u32; 2] = [49, 79];
const ROUND_SECONDS: u32 = 30;
/// While its incidents only wait for evidence, a run takes steps that stay well within a round's history.
const SILENT_SECONDS: u32 = 300;

#[derive(Default)]
pub struct Replay {
    /// The late minutes that are known, with the generations of their rollups.
    generations: BTreeMap<u32, u64>,
    /// The times of the rounds that they still need.
    due: BTreeSet<u32>,
    /// The time of the run's next round, if one is under way.
    next: Option<u32>,
    records: Vec<Record>,
    /// The IDs of those that are stored already, under another ID or the same.
    known: BTreeSet<String>,
}

impl Replay {
    /// Takes the minutes that were recently computed with late rows, each with its latest generation.
    pub fn add(&mut self, late: BTreeMap<u32, u64>) {
        let new = late.iter().filter(|(minute, latest)| self.generations.get(minute) != Some(latest));
        self.due.extend(new.flat_map(|(minute, _)| ROUNDS.map(|seconds| minute + seconds)));
        self.generations = late;
    }

    /// The time of the next round, if any is needed.
    pub fn next_time(&self) -> Option<u32> {
        self.next.or_else(|| self.due.first().copied())
    }

    /// Whether the next round continues a run. Otherwise a detector's caches are outdated.
    pub fn is_running(&self) -> bool {
        self.next.is_some()
    }

    /// The context of the next round, given the stored one of its time.
    pub fn context(&self, stored: &Context) -> Context {
        Context { incidents: self.records.clone(), ..stored.clone() }
    }

    /// Applies the round for `time`, and returns the incidents to store. `stored` is that time's context.
    pub fn apply(&mut self, round: &Round, stored: &Context, time: u32, now: u32) -> Vec<Record> {
        for changed in incident::advance(&self.records, &stored.acceptances, round, true, time).0 {
            self.records.retain(|record| record.incident.id != changed.incident.id);
            self.records.push(changed);
        }
        let known = self.records.iter().filter(|own| stored.incidents.iter().any(|it| it.overlaps(own)));
        self.known.extend(known.map(|record| record.incident.id.clone()));
        self.due.remove(&time);
        self.next = self.following(time).filter(|next| *next <= now);
        let is_over = self.next.is_none();
        let mut finished = Vec::from_iter(self.records.extract_if(.., |it| is_over || !it.is_live(time)));
        finished.retain(|it| !self.known.remove(&it.incident.id) && it.incident.continued_in.is_none());
        finished.iter_mut().for_each(|record| record.absorbed.clear());
        finished
    }

    fn following(&self, time: u32) -> Option<u32> {
        let new = self.records.iter().filter(|it| it.is_live(time) && !self.known.contains(&it.incident.id));
        let is_silent = |record: &Record| record.incident.end.is_none() && record.seen_at < time;
        let step = new.map(|record| if is_silent(record) { SILENT_SECONDS } else { ROUND_SECONDS }).min();
        let due = self.due.range(time + 1..=time + step.unwrap_or(ROUND_SECONDS)).next().copied();
        due.or_else(|| Some(time + step?))
    }
}
