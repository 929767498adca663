//! An exporter's queue: a directory of segments, each a file with the batches that arrived together.
//!
//! A segment is written whole and durably before its batches go on to ClickHouse, and deleted once the back
//! end has responded to all its rows. So whatever leaves the WAL is here or delivered, and a crash repeats at
//! most the segments that were being sent.

mod block;
#[cfg(test)]
mod tests;

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use metaflow_actors::runtime::backoff::Backoff;
use metaflow_actors::writer::sinks::{Queued, Signal, Sink};
use metaflow_schema::Rows;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, sleep_until},
};

use crate::{Loss, Status};

/// The least time between segments that are not full, which bounds the syncs and the number of files.
const SEGMENT_INTERVAL: Duration = Duration::from_millis(100);
/// No further batch joins a segment of this size before compression.
const SEGMENT_BYTES: u64 = 4 << 20;
/// A file takes whole blocks of the disk.
const BLOCK_BYTES: u64 = 4 << 10;
/// Batches that wait for their segment. Each holds a permit of the node's memory budget.
const OFFERS_MAX: usize = 1_024;
/// A queue stops growing when the disk has less free space than this, or than a quarter of its size, so that
/// a dead back end never makes the WAL or ClickHouse run out.
const KEEP_FREE_BYTES: u64 = 2 << 30;
/// A queue may use this much even then, because all rows pass through it.
const MIN_CAPACITY_BYTES: u64 = 64 << 20;
/// With the default backoff, a segment that cannot be read is given up after half a minute.
const READ_ATTEMPTS_MAX: usize = 12;

/// The end of a queue to which the node's writer offers batches.
#[derive(Debug)]
pub(super) struct Inlet(mpsc::Sender<Offer>);

/// Turns the offered batches into segments.
pub(super) struct Appender {
    offers: mpsc::Receiver<Offer>,
    segments: mpsc::Sender<Segment>,
    directory: PathBuf,
    bytes_max: u64,
    next_ordinal: u64,
    status: Arc<Status>,
}

/// The end of a queue from which an exporter sends.
pub(super) struct Outlet {
    /// Oldest first. Closed after the [`Inlet`].
    pub(super) segments: mpsc::Receiver<Segment>,
    directory: PathBuf,
    status: Arc<Status>,
}

#[derive(Debug)]
pub(super) struct Segment {
    ordinal: u64,
    /// Part of the file's name, so that the rows of a damaged file can be counted.
    rows: usize,
    disk_bytes: u64,
    /// When it was written, or found at startup.
    pub(super) since: Instant,
}

#[derive(Debug)]
struct Offer {
    rows: usize,
    block: Vec<u8>,
    done: oneshot::Sender<()>,
}

/// Opens or creates a queue, with the segments that an earlier run has left. Blocks.
pub(super) fn open(
    directory: PathBuf,
    bytes_max: u64,
    status: Arc<Status>,
) -> io::Result<(Inlet, Appender, Outlet)> {
    fs::create_dir_all(&directory)?;
    directory.ancestors().take(2).try_for_each(metaflow_files::sync_directory)?;
    let mut found = Vec::new();
    for entry in fs::read_dir(&directory)? {
        let entry = entry?;
        let (path, bytes) = (entry.path(), entry.metadata()?.len());
        if path.extension().is_some_and(|extension| extension == "new") {
            // It was being written, so its batches are still in the WAL.
            fs::remove_file(path)?;
        } else {
            found.extend(Segment::parse(&path, bytes));
        }
    }
    found.sort_by_key(|segment| segment.ordinal);
    let next_ordinal = found.last().map_or(0, |segment| segment.ordinal + 1);
    // The limit on bytes is reached first.
    let (segments, pending) = mpsc::channel(found.len() + (bytes_max / BLOCK_BYTES) as usize + 1);
    for segment in found {
        status.queued_bytes.fetch_add(segment.disk_bytes, Relaxed);
        segments.try_send(segment).expect("the channel has room for all");
    }
    let (inlet, offers) = mpsc::channel(OFFERS_MAX);
    let outlet = Outlet { segments: pending, directory: directory.clone(), status: Arc::clone(&status) };
    Ok((Inlet(inlet), Appender { offers, segments, directory, bytes_max, next_ordinal, status }, outlet))
}

impl Sink for Inlet {
    fn offer(&self, signal: Signal, rows: &Rows) -> Queued {
        let (sender, (done, is_done)) = (self.0.clone(), oneshot::channel());
        let offer = Offer { rows: rows.len(), block: block::encode(signal, rows), done };
        Box::pin(async move { sender.send(offer).await.is_ok() && is_done.await.is_ok() })
    }
}

impl Appender {
    /// Runs until the [`Inlet`] is dropped. Blocks its thread.
    pub(super) async fn run(mut self) {
        // A small queue has small segments, since those are dropped whole.
        let full = SEGMENT_BYTES.min(self.bytes_max / 8) as usize;
        while let Some(first) = self.offers.recv().await {
            let (started, mut bytes, mut offers) = (Instant::now(), first.block.len(), vec![first]);
            while bytes < full
                && let Ok(offer) = self.offers.try_recv()
            {
                bytes += offer.block.len();
                offers.push(offer);
            }
            let mut backoff = Backoff::default();
            // Meanwhile the batches stay in the WAL, which is on the same disk.
            while let Err(error) = self.append(&offers) {
                self.status.retry(&format!("failed to queue rows: {error}"));
                sleep(backoff.next_delay()).await;
            }
            for offer in offers {
                offer.done.send(()).ok();
            }
            if bytes < full {
                sleep_until(started + SEGMENT_INTERVAL).await;
            }
        }
    }

    /// Writes a segment, or counts its rows as dropped.
    fn append(&mut self, offers: &[Offer]) -> io::Result<()> {
        let mut encoder = zstd::Encoder::new(Vec::new(), 1)?;
        encoder.include_checksum(true)?;
        offers.iter().try_for_each(|offer| encoder.write_all(&offer.block))?;
        let content = encoder.finish()?;
        let rows = offers.iter().map(|offer| offer.rows).sum();
        let segment = Segment::new(self.next_ordinal, rows, content.len() as u64);
        // A cleanup job may have deleted it.
        fs::create_dir_all(&self.directory)?;
        if let Some(cause) = self.lack_of_room(segment.disk_bytes)? {
            self.status.lose(Loss::QueueFull, rows, cause);
            return Ok(());
        }
        metaflow_files::replace(&segment.path(&self.directory), content, metaflow_files::PRIVATE)?;
        self.next_ordinal += 1;
        self.status.queued_bytes.fetch_add(segment.disk_bytes, Relaxed);
        // If the exporter has stopped, the next start finds the file.
        self.segments.try_send(segment).ok();
        Ok(())
    }

    /// An empty queue takes any segment, which could otherwise never be exported.
    fn lack_of_room(&self, bytes: u64) -> io::Result<Option<&'static str>> {
        let queued = self.status.queued_bytes.load(Relaxed);
        if queued > 0 && queued + bytes > self.bytes_max {
            return Ok(Some("the queue is full"));
        }
        if queued + bytes <= MIN_CAPACITY_BYTES {
            return Ok(None);
        }
        let disk = rustix::fs::statvfs(&self.directory)?;
        let (free, total) = (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize);
        Ok((free < KEEP_FREE_BYTES.min(total / 4)).then_some("the queue's disk is nearly full"))
    }
}

impl Outlet {
    /// The batches of a segment. If it is damaged, there are none, and its rows are counted as dropped.
    pub(super) async fn read(&self, segment: &Segment) -> Vec<(Signal, Rows)> {
        let (path, mut backoff) = (segment.path(&self.directory), Backoff::default());
        let mut content = fs::read(&path);
        for _ in 1..READ_ATTEMPTS_MAX {
            // A lack of memory or file descriptors passes.
            if !content.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
                break;
            }
            sleep(backoff.next_delay()).await;
            content = fs::read(&path);
        }
        let blocks = content.and_then(|content| zstd::decode_all(content.as_slice()));
        let batches = blocks.and_then(|blocks| {
            let is_whole = |batches: &Vec<(Signal, Rows)>| {
                batches.iter().map(|(_, rows)| rows.len()).sum::<usize>() == segment.rows
            };
            block::decode_all(&blocks).filter(is_whole).ok_or_else(|| io::Error::other("invalid content"))
        });
        batches.unwrap_or_else(|error| {
            let cause = format!("failed to read {}: {error}", path.display());
            self.status.lose(Loss::Damaged, segment.rows, &cause);
            Vec::new()
        })
    }

    /// Deletes a segment whose rows are delivered or counted.
    pub(super) fn remove(&self, segment: &Segment) {
        let path = segment.path(&self.directory);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::error!(path = %path.display(), %error, "failed to delete rows that were exported");
        }
        self.status.queued_bytes.fetch_sub(segment.disk_bytes, Relaxed);
    }
}

impl Segment {
    fn new(ordinal: u64, rows: usize, bytes: u64) -> Self {
        Self { ordinal, rows, disk_bytes: bytes.max(1).next_multiple_of(BLOCK_BYTES), since: Instant::now() }
    }

    fn parse(path: &Path, bytes: u64) -> Option<Self> {
        let (ordinal, rows) = path.file_name()?.to_str()?.strip_suffix(".zst")?.split_once('-')?;
        Some(Self::new(ordinal.parse().ok()?, rows.parse().ok()?, bytes))
    }

    fn path(&self, directory: &Path) -> PathBuf {
        directory.join(format!("{:016}-{}.zst", self.ordinal, self.rows))
    }
}
