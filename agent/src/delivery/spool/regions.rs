//! Records the agent's home region, and the region and store shard to which each batch was first sent. Each
//! shard detects only its own duplicates, so a batch that may be stored is resent to no other.
//!
//! Batches are first sent in sequence order, so the record is a list of ranges that changes only when the
//! agent changes shards. The last range is open: after a restart, all of its batches count as sent.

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

/// Where the connected node stores its rows. The default is a cluster without regions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Destination {
    pub region: String,
    /// The number of the store shard in that region.
    pub shard: u32,
    /// Whether this is not the agent's home region.
    pub is_foreign: bool,
}

impl Destination {
    /// Whether the batches of a range may be resent here. An unnamed region is the home region from before,
    /// or after, the cluster had names for its regions.
    fn includes(&self, SentRange(_, region, shard): &SentRange) -> bool {
        *shard == self.shard
            && (*region == self.region || self.region.is_empty() || (region.is_empty() && !self.is_foreign))
    }
}

/// The first sequence number of a range, its region and its shard.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct SentRange(u64, String, #[serde(default)] u32);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Record {
    home: String,
    /// In ascending order.
    ranges: Vec<SentRange>,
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
                tracing::error!(%path, %error, "damaged file: spooled batches go to the first shard");
                Record { home: String::new(), ranges: vec![SentRange::default()] }
            }),
        };
        Ok(Self { last_sent: last_seq.filter(|_| !record.ranges.is_empty()), path, record })
    }

    fn store(&mut self, record: Record) -> io::Result<()> {
        identity::write(&self.path, &serde_json::to_vec(&record)?)?;
        self.record = record;
        Ok(())
    }

    /// The range of a batch that may have been sent, and the last batch of that range.
    fn range_of(&self, seq: u64) -> Option<(&SentRange, u64)> {
        let last_sent = self.last_sent.filter(|last| seq <= *last)?;
        let ranges = &self.record.ranges;
        let at = ranges.partition_point(|SentRange(first, ..)| *first <= seq).saturating_sub(1);
        let last =
            ranges.get(at + 1).map_or(last_sent, |SentRange(next, ..)| next.saturating_sub(1).min(last_sent));
        Some((ranges.get(at)?, last.max(seq)))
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

    /// Like [`Spool::next_after`], but skips the batches that were sent to other shards. Batches that were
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
                Some((range, _)) if destination.includes(range) => return Some((seq, bytes)),
                Some((_, last)) => after = Some(last),
            }
        }
    }

    /// Ties a batch to a shard, unless it has one. Call this before sending it, in sequence order.
    pub fn pin(&mut self, seq: u64, destination: &Destination) -> io::Result<()> {
        if self.regions.range_of(seq).is_some() {
            return Ok(());
        }
        let Record { home, ranges } = &self.regions.record;
        let is_continued = |SentRange(first, region, shard): &SentRange| {
            *first <= seq && *region == destination.region && *shard == destination.shard
        };
        if !ranges.last().is_some_and(is_continued) {
            let new = SentRange(seq, destination.region.clone(), destination.shard);
            let is_needed = |at: usize| {
                let next_batch = self.next_after(ranges[at].0.checked_sub(1));
                at + RECENT_RANGES >= ranges.len()
                    || next_batch.is_some_and(|(seq, _)| seq < ranges[at + 1].0)
            };
            let kept = (0..ranges.len()).filter(|at| ranges[*at].0 < seq && is_needed(*at));
            let ranges = kept.map(|at| ranges[at].clone()).chain([new]).collect();
            self.regions.store(Record { home: home.clone(), ranges })?;
        }
        self.regions.last_sent = Some(seq);
        Ok(())
    }

    /// The other shards that batches are waiting for, by region and number.
    pub fn awaited_shards(&self, destination: &Destination) -> BTreeSet<(String, u32)> {
        let (mut shards, mut after) = (BTreeSet::new(), None);
        while let Some((range @ SentRange(_, region, shard), last)) =
            self.next_after(after).and_then(|(seq, _)| self.regions.range_of(seq))
        {
            if !destination.includes(range) {
                let region = if region.is_empty() { self.home_region() } else { region };
                shards.insert((region.to_owned(), *shard));
            }
            after = Some(last);
        }
        shards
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
        let destination = Destination { region: region.to_owned(), shard: 0, is_foreign: region == "us" };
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
        let home = Destination { region: "eu".to_owned(), shard: 0, is_foreign: false };
        assert_eq!(spool.awaited_shards(&home), [("us".to_owned(), 0)].into());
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
