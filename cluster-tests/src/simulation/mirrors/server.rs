//! A model of one mirror: its rows, records and gaps, on a disk that can be copied and put back.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_actors::store::regions::{Debt, State, StateRow};

/// What a gap is about. A row is the Unix second at which it was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Extent {
    Notice,
    Everything,
    Row(u64),
}

pub(super) type Gap = (Debt, Extent);

#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    id: u64,
    pub(super) rows: BTreeSet<u64>,
    /// The rows whose deletion it has recorded.
    pub(super) deletions: BTreeSet<u64>,
    /// The open gaps, each with the second from which rows may be missing.
    pub(super) gaps: BTreeMap<Gap, u64>,
    /// The value and version of each kind and key.
    records: BTreeMap<(&'static str, String), (String, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct Server {
    pub(super) disk: Disk,
    pub(super) snapshot: Option<Disk>,
    /// The Unix second of its start, while it runs.
    pub(super) started: Option<u64>,
    /// It takes a write only if the writer waits for it.
    pub(super) is_slow: bool,
}

impl Disk {
    pub(super) fn empty(id: u64) -> Self {
        Self { id, ..Self::default() }
    }

    /// The highest version of a key counts.
    pub(super) fn record(
        &mut self,
        kind: &'static str,
        key: &str,
        value: &impl serde::Serialize,
        version: u64,
    ) {
        let known = self.records.entry((kind, key.to_owned())).or_default();
        if version >= known.1 {
            *known = (serde_json::to_string(value).expect("records have only strings as keys"), version);
        }
    }

    pub(super) fn gaps_of(&self, url: &str) -> Vec<Gap> {
        self.gaps.keys().filter(|(debt, _)| debt.server == url).cloned().collect()
    }

    pub(super) fn delete(&mut self, row: u64) {
        self.rows.remove(&row);
        self.deletions.insert(row);
    }
}

impl Server {
    /// What a probe returns, parsed by the node's own code. `None` while it is down.
    pub(super) fn state(&self, url: &str, now: u64) -> Option<State> {
        let Disk { id, rows, gaps, records, .. } = &self.disk;
        let row = |kind: &str, key: &str, value: &str, version: u64| StateRow {
            kind: kind.to_owned(),
            key: key.to_owned(),
            value: value.to_owned(),
            version,
        };
        let mut all = vec![
            row("id", &id.to_string(), &(now - self.started?).to_string(), now),
            row("ranges", "", "", rows.len() as u64),
        ];
        all.extend(records.iter().map(|((kind, key), (value, version))| row(kind, key, value, *version)));
        let mut oldest = BTreeMap::new();
        for ((Debt { server, source, source_id, .. }, _), since) in gaps {
            let known = oldest.entry(format!("{server} {source} {source_id}")).or_insert(*since);
            *known = (*since).min(*known);
        }
        all.extend(oldest.iter().map(|(key, since)| row("gaps", key, "", *since)));
        Some(State::parse(url, all).expect("the model writes valid records"))
    }
}
