//! Records the agent's home region, and the region to which each batch was first sent. Each region has its
//! own ClickHouse and detects duplicates only there, so a batch that may be stored is resent to no other
//! region.
//!
//! Batches are first sent in sequence order, so the record is a list of ranges that changes only when the
//! agent changes regions. The last range is open: after a restart, all of its batches count as sent.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::{Spool, identity};

const FILE: &str = "regions";
/// This many of the latest ranges are kept even when they are empty, because a power failure can bring back
/// batches that were already committed.
const RECENT_RANGES: usize = 256;

/// The region of the node that the agent is connected to. The default is a cluster without regions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Destination {
    pub region: String,
    /// Whether this is not the agent's home region.
    pub is_foreign: bool,
}

impl Destination {
    /// Whether batches that were sent to `region` may be resent here. An unnamed region is the home region
    /// from before, or after, the cluster had names for its regions.
    fn includes(&self, region: &str) -> bool {
        region == self.region || self.region.is_empty() || (region.is_empty() && !self.is_foreign)
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Record {
    home: String,
    /// The first sequence number and the region of each range, in ascending order.
    ranges: Vec<(u64, String)>,
}

#[derive(Debug, Default)]
pub(super) struct Regions {
    path: PathBuf,
    record: Record,
    /// No batch after this one has been sent.
    last_sent: Option<u64>,
}

impl Regions {
    /// `last_seq` is the last batch in the spool.
    pub(super) fn load(data_dir: &Path, last_seq: Option<u64>) -> io::Result<Self> {
        let path = data_dir.join(FILE);
        let record = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Record::default(),
            read => serde_json::from_slice(&read?).unwrap_or_else(|error| {
                let path = path.display();
                tracing::error!(%path, %error, "damaged file: spooled batches stay in this region");
                Record { home: String::new(), ranges: vec![(0, String::new())] }
            }),
        };
        Ok(Self { last_sent: last_seq.filter(|_| !record.ranges.is_empty()), path, record })
    }

    fn store(&mut self, record: Record) -> io::Result<()> {
        identity::write(&self.path, &serde_json::to_vec(&record)?)?;
        self.record = record;
        Ok(())
    }

    /// The region to which a batch may have been sent, and the last batch of its range.
    fn range_of(&self, seq: u64) -> Option<(&str, u64)> {
        let last_sent = self.last_sent.filter(|last| seq <= *last)?;
        let ranges = &self.record.ranges;
        let at = ranges.partition_point(|(first, _)| *first <= seq).saturating_sub(1);
        let last = ranges.get(at + 1).map_or(last_sent, |(next, _)| next.saturating_sub(1).min(last_sent));
        Some((&ranges.get(at)?.1, last.max(seq)))
    }
}

impl Spool {
    /// The region that the agent belongs to. Empty until it has connected to a cluster with regions.
    pub fn home_region(&self) -> &str {
        &self.regions.record.home
    }

    pub fn set_home_region(&mut self, region: &str) -> io::Result<()> {
        if self.home_region() == region {
            return Ok(());
        }
        self.regions.store(Record { home: region.to_owned(), ..self.regions.record.clone() })
    }

    /// Like [`Spool::next_after`], but skips the batches that were sent to other regions. Batches that were
    /// never sent are only returned with `include_unsent`.
    pub fn next_for(
        &self,
        destination: &Destination,
        include_unsent: bool,
        mut after: Option<u64>,
    ) -> Option<(u64, usize)> {
        loop {
            let (seq, bytes) = self.next_after(after)?;
            match self.regions.range_of(seq) {
                None => return include_unsent.then_some((seq, bytes)),
                Some((region, _)) if destination.includes(region) => return Some((seq, bytes)),
                Some((_, last)) => after = Some(last),
            }
        }
    }

    /// Ties a batch to a region, unless it has one. Call this before sending it, in sequence order.
    pub fn pin(&mut self, seq: u64, destination: &Destination) -> io::Result<()> {
        if self.regions.range_of(seq).is_some() {
            return Ok(());
        }
        let Record { home, ranges } = &self.regions.record;
        if ranges.last().is_none_or(|(first, region)| *first > seq || *region != destination.region) {
            let is_needed = |at: usize| {
                let next_batch = self.next_after(ranges[at].0.checked_sub(1));
                at + RECENT_RANGES >= ranges.len()
                    || next_batch.is_some_and(|(seq, _)| seq < ranges[at + 1].0)
            };
            let kept = (0..ranges.len()).filter(|at| ranges[*at].0 < seq && is_needed(*at));
            let ranges =
                kept.map(|at| ranges[at].clone()).chain([(seq, destination.region.clone())]).collect();
            self.regions.store(Record { home: home.clone(), ranges })?;
        }
        self.regions.last_sent = Some(seq);
        Ok(())
    }

    /// The other regions that batches are waiting for.
    pub fn awaited_regions(&self, destination: &Destination) -> BTreeSet<String> {
        let (mut regions, mut after) = (BTreeSet::new(), None);
        while let Some((region, last)) =
            self.next_after(after).and_then(|(seq, _)| self.regions.range_of(seq))
        {
            if !destination.includes(region) {
                regions.insert(region.to_owned());
            }
            after = Some(last);
        }
        regions
    }
}

#[cfg(test)]
mod tests {
    use metaflow_schema::tables::L7_FLOW_LOG;
    use tempfile::TempDir;

    use super::{super::Config, *};

    fn open(directory: &TempDir) -> Spool {
        Spool::open(Config::new(directory.path().to_owned(), 1 << 30), 1).unwrap().0
    }

    fn append(spool: &mut Spool) -> u64 {
        let batch = metaflow_wire::encode_batch(0, 0, &L7_FLOW_LOG, 1, &metaflow_wire::Columns::default());
        let seq = spool.append(batch, 1).unwrap();
        spool.flush().unwrap();
        seq
    }

    /// Sends all that a region may get, for an agent in `eu`.
    fn send(spool: &mut Spool, region: &str) -> Vec<u64> {
        let destination = Destination { region: region.to_owned(), is_foreign: region == "us" };
        let mut sent = Vec::new();
        while let Some((seq, _)) = spool.next_for(&destination, true, sent.last().copied()) {
            spool.pin(seq, &destination).unwrap();
            sent.push(seq);
        }
        sent
    }

    #[test]
    fn batches_keep_their_region_across_restarts() {
        let directory = TempDir::new().unwrap();
        let mut spool = open(&directory);
        let first = append(&mut spool);
        assert_eq!(send(&mut spool, "eu"), [first]);
        let second = append(&mut spool);
        assert_eq!(send(&mut spool, "us"), [second]);
        let third = append(&mut spool);
        assert_eq!(send(&mut spool, "eu"), [first, third]);
        drop(spool);
        let mut spool = open(&directory);
        let fourth = append(&mut spool);
        assert_eq!(send(&mut spool, "us"), [second, fourth]);
        assert_eq!(send(&mut spool, "eu"), [first, third]);
        let home = Destination { region: "eu".to_owned(), is_foreign: false };
        assert_eq!(spool.awaited_regions(&home), ["us".to_owned()].into());
    }

    #[test]
    fn the_record_is_written_only_when_the_region_changes_and_is_bounded() {
        let directory = TempDir::new().unwrap();
        let mut spool = open(&directory);
        let waiting = append(&mut spool);
        send(&mut spool, "asia");
        fs::remove_file(directory.path().join(FILE)).unwrap();
        let next = append(&mut spool);
        assert_eq!(send(&mut spool, "asia"), [waiting, next]);
        assert!(!directory.path().join(FILE).exists());
        for region in ["eu", "us"].into_iter().cycle().take(RECENT_RANGES + 10) {
            let seq = append(&mut spool);
            assert_eq!(send(&mut spool, region), [seq]);
            spool.commit(seq, seq);
        }
        assert_eq!(spool.regions.record.ranges.len(), RECENT_RANGES + 2);
        assert_eq!(send(&mut spool, "asia"), [waiting, next]);
    }

    #[test]
    fn batches_of_an_unnamed_or_unknown_region_go_to_the_home_region() {
        for is_damaged in [false, true] {
            let directory = TempDir::new().unwrap();
            let mut spool = open(&directory);
            let seq = append(&mut spool);
            send(&mut spool, if is_damaged { "eu" } else { "" });
            drop(spool);
            if is_damaged {
                fs::write(directory.path().join(FILE), "{").unwrap();
            }
            let mut spool = open(&directory);
            assert!(send(&mut spool, "us").is_empty());
            assert_eq!(send(&mut spool, "eu"), [seq]);
        }
    }
}
