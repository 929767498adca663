//! A node's local state in a backup: a manifest, and pages of keys and values, as the rows of a table.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use metaflow_actors::{
    local_state::{Changes, ColumnFamily, Disk, Durability},
    metadata::records::Reach,
    store::StateTable,
};
use metaflow_schema::retention::Signal;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

/// A release that changes the meaning of pages increments this, and must still read the previous format.
pub(super) const FORMAT: u32 = 2;
/// A page ends after this many bytes.
const PAGE_BYTES: usize = 1 << 20;

/// The local state, in the order in which it is read: what refers to IDs, the IDs, and then their marks.
const FAMILIES: [ColumnFamily; 5] = [
    ColumnFamily::Inventory,
    ColumnFamily::Records,
    ColumnFamily::NameToId,
    ColumnFamily::IdToName,
    ColumnFamily::Meta,
];

/// Row 0 of the table, as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Manifest {
    pub(crate) format: u32,
    /// The node's release.
    pub(crate) version: String,
    pub(crate) node_id: u16,
    /// Unix seconds.
    pub(crate) created: u32,
    pub(crate) has_rows: bool,
    /// By signal.
    pub(crate) retention_days: BTreeMap<String, u32>,
    /// The numbers of all shards in the backup.
    pub(crate) shards: Vec<u32>,
    /// The rows that follow. Only the node's own shard has any.
    pub(crate) pages: u32,
}

impl Manifest {
    /// For how long the store kept a signal, or 0 if that is unknown.
    pub(crate) fn days(&self, signal: Signal) -> u32 {
        let mut signals = [signal].into_iter().chain(signal.predecessor());
        signals.find_map(|signal| self.retention_days.get(signal.name()).copied()).unwrap_or(0)
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct Page {
    #[prost(string, tag = "1")]
    family: String,
    #[prost(message, repeated, tag = "2")]
    pairs: Vec<Pair>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Pair {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// Writes the manifest, and the pages of `disk` if there is one.
pub(super) async fn write(
    table: &StateTable,
    mut manifest: Manifest,
    disk: Option<&Disk>,
) -> anyhow::Result<()> {
    for (disk, family) in
        disk.into_iter().flat_map(|disk| FAMILIES.map(|family| (disk, family))).collect::<Vec<_>>()
    {
        let mut start = Some(Vec::new());
        while let Some(key) = start {
            let disk = disk.clone();
            let (page, next) = spawn_blocking(move || read_page(&disk, family, &key)).await??;
            (manifest.pages, start) = (manifest.pages + 1, next);
            table.write(manifest.pages, page.encode_to_vec()).await?;
        }
    }
    Ok(table.write(0, serde_json::to_vec(&manifest)?).await?)
}

pub(crate) async fn read_manifest(table: &StateTable) -> anyhow::Result<Manifest> {
    let manifest: Manifest = serde_json::from_slice(&table.read(0).await?).context("invalid manifest")?;
    ensure!(manifest.format <= FORMAT, "the backup has a newer format: use release {}", manifest.version);
    Ok(manifest)
}

/// Writes the pages to a disk. With `is_settings_only`, only what all nodes share.
pub(crate) async fn load(
    table: &StateTable,
    manifest: &Manifest,
    disk: &Disk,
    is_settings_only: bool,
) -> anyhow::Result<()> {
    for number in 1..=manifest.pages {
        let Page { family: name, pairs } = Page::decode(table.read(number).await?.as_slice())?;
        let family = FAMILIES.into_iter().find(|family| family.name() == name);
        let family =
            family.with_context(|| format!("page {number} has the unknown column family {name:?}"))?;
        let mut changes = Changes::default();
        for Pair { key, value } in pairs {
            if !is_settings_only
                || family == ColumnFamily::Records && key.starts_with(&[Reach::Cluster as u8])
            {
                changes.put(family, key, value);
            }
        }
        let disk = disk.clone();
        spawn_blocking(move || disk.write(changes, Durability::Synced)).await??;
    }
    Ok(())
}

/// Reads from `start` until a page is full. Also returns the next key, if there is one.
fn read_page(disk: &Disk, family: ColumnFamily, start: &[u8]) -> anyhow::Result<(Page, Option<Vec<u8>>)> {
    let (mut page, mut bytes, mut next) =
        (Page { family: family.name().to_owned(), pairs: Vec::new() }, 0, None);
    disk.scan(family, start, |key, value| {
        if bytes >= PAGE_BYTES {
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
    use metaflow_actors::local_state::Memory;

    use super::*;

    #[test]
    fn pages_cover_every_key_once() {
        let (disk, mut changes) = (Disk::in_memory(&Memory::default()), Changes::default());
        (0..5).for_each(|key| changes.put(ColumnFamily::Meta, [key], vec![0; PAGE_BYTES / 2]));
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
