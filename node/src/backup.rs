//! Creates a backup while the node runs: its local state and the tables of its store, as a stream.
//!
//! There is no snapshot of all parts, so their order keeps them consistent. IDs are created locally, then
//! stored in ClickHouse's dictionary, and then used in rows. Whatever is read later therefore knows the IDs
//! in what was read earlier: first the rows, then the local state, then ClickHouse's dictionary, which has
//! every entry that the local state marks as stored.
//!
//! The WAL is left out, because agents keep their batches until they are committed. Restoring is in
//! `server::restore`.

pub(crate) mod archive;

use std::{pin::pin, sync::Arc};

use anyhow::Context as _;
use futures::TryStreamExt as _;
use metaflow_actors::local_state::{ColumnFamily, Disk};
use metaflow_actors::store::{BackupTable, Store};
use metaflow_schema::retention::Signal;
use tokio::{
    sync::{Semaphore, mpsc},
    task::spawn_blocking,
};
use tokio_stream::wrappers::ReceiverStream;

use crate::{clock, config::Config};
use archive::{Entry, Manifest, Page, Pair};

/// An entry of the archive ends after this many bytes.
const ENTRY_BYTES: usize = 1 << 20;

/// The local state, in the order in which it is read: what refers to IDs, the IDs, and then their marks.
pub(crate) const FAMILIES: [ColumnFamily; 5] = [
    ColumnFamily::Inventory,
    ColumnFamily::Records,
    ColumnFamily::NameToId,
    ColumnFamily::IdToName,
    ColumnFamily::Meta,
];

/// What a backup is read from. Clones share the limit of one backup at a time.
#[derive(Clone)]
pub(crate) struct Source {
    disk: Disk,
    store: Store,
    manifest: Manifest,
    running: Arc<Semaphore>,
}

impl Source {
    pub(crate) fn new(config: &Config, disk: Disk, store: Store) -> Self {
        let days = Signal::ALL.map(|signal| (signal.name().to_owned(), config.retention.days.days(signal)));
        let manifest = Manifest {
            format: archive::FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node_id: config.node_id,
            created: 0,
            has_rows: true,
            retention_days: days.into(),
        };
        Self { disk, store, manifest, running: Arc::new(Semaphore::new(1)) }
    }

    /// Starts a backup, unless one is running. Dropping the stream stops it.
    pub(crate) fn start(&self, has_rows: bool) -> Option<ReceiverStream<Vec<u8>>> {
        let permit = Arc::clone(&self.running).try_acquire_owned().ok()?;
        let (sender, chunks) = mpsc::channel(2);
        let (source, mut writer) = (self.clone(), Writer { sender: sender.clone(), entries: 0 });
        tokio::spawn(async move {
            let result = tokio::select! {
                biased;
                () = sender.closed() => return,
                result = source.write(&mut writer, has_rows) => result,
            };
            // The client may start the next backup as soon as it has the last entry.
            drop(permit);
            let last = result.map_or_else(
                |error| {
                    let error = format!("{error:#}");
                    tracing::error!(error, "the backup failed");
                    Entry::Failure(error)
                },
                |()| Entry::End,
            );
            // If this fails too, the client finds that the archive has no end.
            writer.send(last).await.ok();
        });
        Some(ReceiverStream::new(chunks))
    }

    async fn write(&self, writer: &mut Writer, has_rows: bool) -> anyhow::Result<()> {
        let manifest = Manifest { created: clock::seconds(), has_rows, ..self.manifest.clone() };
        writer.send(Entry::Manifest(manifest)).await?;
        for table in BackupTable::rows().filter(|_| has_rows) {
            self.write_table(writer, table).await?;
        }
        for family in FAMILIES {
            let mut start = Some(Vec::new());
            while let Some(key) = start {
                let disk = self.disk.clone();
                let (page, next) = spawn_blocking(move || read_page(&disk, family, &key)).await??;
                writer.send(Entry::State { family: family.name().to_owned(), page }).await?;
                start = next;
            }
        }
        for table in BackupTable::metadata() {
            self.write_table(writer, table).await?;
        }
        Ok(())
    }

    async fn write_table(&self, writer: &mut Writer, table: BackupTable) -> anyhow::Result<()> {
        let server = self.store.complete_server()?;
        let (mut chunks, mut data, table) = (pin!(server.export(table)), Vec::new(), table.name());
        while let Some(chunk) = chunks.try_next().await.with_context(|| format!("failed to read {table}"))? {
            for part in chunk.chunks(ENTRY_BYTES) {
                data.extend_from_slice(part);
                if data.len() >= ENTRY_BYTES {
                    writer
                        .send(Entry::Rows { table: table.clone(), data: std::mem::take(&mut data) })
                        .await?;
                }
            }
        }
        if data.is_empty() { Ok(()) } else { writer.send(Entry::Rows { table, data }).await }
    }
}

struct Writer {
    sender: mpsc::Sender<Vec<u8>>,
    entries: u64,
}

impl Writer {
    async fn send(&mut self, entry: Entry) -> anyhow::Result<()> {
        let number = self.entries;
        let bytes = spawn_blocking(move || archive::encode(number, entry)).await??;
        self.entries += 1;
        self.sender.send(bytes).await.context("the client disconnected")
    }
}

/// Reads from `start` until a page is full. Also returns the next key, if there is one.
fn read_page(disk: &Disk, family: ColumnFamily, start: &[u8]) -> anyhow::Result<(Page, Option<Vec<u8>>)> {
    let (mut page, mut bytes, mut next) = (Page::default(), 0, None);
    disk.scan(family, start, |key, value| {
        if bytes >= ENTRY_BYTES {
            next = Some(key.to_vec());
            return false;
        }
        bytes += key.len() + value.len();
        page.pairs.push(Pair { key: key.to_vec(), value: value.to_vec() });
        true
    })?;
    Ok((page, next))
}

#[cfg(test)]
mod tests {
    use metaflow_actors::local_state::{Changes, Durability, Memory};

    use super::*;

    #[test]
    fn pages_cover_every_key_once() {
        let (disk, mut changes) = (Disk::in_memory(&Memory::default()), Changes::default());
        (0..5).for_each(|key| changes.put(ColumnFamily::Meta, [key], vec![0; ENTRY_BYTES / 2]));
        disk.write(changes, Durability::Written).unwrap();
        let (mut start, mut pages) = (Some(Vec::new()), Vec::new());
        while let Some(key) = start {
            let (page, next) = read_page(&disk, ColumnFamily::Meta, &key).unwrap();
            pages.push(page.pairs.iter().map(|pair| pair.key[0]).collect::<Vec<_>>());
            start = next;
        }
        assert_eq!(pages, [&[0, 1][..], &[2, 3], &[4]]);
    }
}
