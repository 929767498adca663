//! The backup's file format: a tar archive of numbered entries, each in its own checksummed zstd frame.
//!
//! Entries are never unpacked as files. The last one marks the end, so a truncated archive is detected.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write as _},
};

use anyhow::{Context as _, bail, ensure};
use prost::Message as _;
use serde::{Deserialize, Serialize};

/// A release that changes the meaning of entries increments this, and must still read the previous format.
pub(super) const FORMAT: u32 = 1;
/// Far above the largest entry: a full page and one more value.
const ENTRY_BYTES_MAX: u64 = 64 << 20;
const TAR_BLOCK_BYTES: usize = 512;

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Entry {
    Manifest(Manifest),
    /// The next part of a table in ClickHouse's Native format. Parts do not end at block boundaries.
    Rows {
        table: String,
        data: Vec<u8>,
    },
    State {
        family: String,
        page: Page,
    },
    /// The node could not finish the backup.
    Failure(String),
    End,
}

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
}

/// Keys and values of the local state.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Page {
    #[prost(message, repeated, tag = "1")]
    pub(crate) pairs: Vec<Pair>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Pair {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) value: Vec<u8>,
}

/// The bytes to append to an archive that has `number` entries.
pub(super) fn encode(number: u64, entry: Entry) -> anyhow::Result<Vec<u8>> {
    let trailer = if entry == Entry::End { 2 * TAR_BLOCK_BYTES } else { 0 };
    let (name, mut data) = match entry {
        Entry::Manifest(manifest) => ("manifest-json".to_owned(), serde_json::to_vec(&manifest)?),
        Entry::Rows { table, data } => (format!("rows-{table}"), data),
        Entry::State { family, page } => (format!("state-{family}"), page.encode_to_vec()),
        Entry::Failure(error) => ("failure-text".to_owned(), error.into_bytes()),
        Entry::End => ("end-marker".to_owned(), Vec::new()),
    };
    let mut header = tar::Header::new_gnu();
    header.set_path(format!("{number:08}-{name}"))?;
    header.set_size(data.len() as u64);
    header.set_mode(0o600);
    header.set_cksum();
    data.resize(data.len().next_multiple_of(TAR_BLOCK_BYTES) + trailer, 0);
    let mut frame = zstd::Encoder::new(Vec::new(), zstd::DEFAULT_COMPRESSION_LEVEL)?;
    frame.include_checksum(true)?;
    frame.write_all(header.as_bytes())?;
    frame.write_all(&data)?;
    Ok(frame.finish()?)
}

/// Calls `visit` with each entry of rows or state. Fails unless the archive is complete and undamaged, which
/// may only turn out after some calls.
pub(crate) fn read(
    file: impl Read,
    mut visit: impl FnMut(Entry) -> anyhow::Result<()>,
) -> anyhow::Result<Manifest> {
    const DAMAGED: &str = "the file is damaged, incomplete or not a MetaFlow backup";
    let mut archive = tar::Archive::new(zstd::Decoder::new(file)?);
    let (mut manifest, mut has_end) = (None, false);
    for (number, entry) in (0..).zip(archive.entries()?.raw(true)) {
        match entry.map_err(Into::into).and_then(|entry| decode(number, entry)).context(DAMAGED)? {
            Entry::Manifest(found) if number == 0 => {
                let version = &found.version;
                ensure!(found.format <= FORMAT, "the backup has a newer format: use release {version}");
                manifest = Some(found);
            }
            _ if manifest.is_none() || has_end => bail!(DAMAGED),
            Entry::Manifest(_) => bail!(DAMAGED),
            Entry::Failure(error) => bail!("the node could not finish the backup: {error}"),
            Entry::End => has_end = true,
            entry @ (Entry::Rows { .. } | Entry::State { .. }) => visit(entry)?,
        }
    }
    // The last checksum follows the end of the tar archive.
    io::copy(&mut archive.into_inner(), &mut io::sink()).context(DAMAGED)?;
    manifest.filter(|_| has_end).context(DAMAGED)
}

fn decode(number: u64, mut entry: tar::Entry<'_, impl Read>) -> anyhow::Result<Entry> {
    let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
    let named = path.strip_prefix(&format!("{number:08}-")).and_then(|rest| rest.split_once('-'));
    let (kind, name) = named.with_context(|| format!("entry {number} is missing"))?;
    ensure!(entry.size() <= ENTRY_BYTES_MAX, "entry {number} is too large");
    let mut data = Vec::new();
    entry.read_to_end(&mut data)?;
    Ok(match kind {
        "manifest" => Entry::Manifest(serde_json::from_slice(&data)?),
        "rows" => Entry::Rows { table: name.to_owned(), data },
        "state" => Entry::State { family: name.to_owned(), page: Page::decode(data.as_slice())? },
        "failure" => Entry::Failure(String::from_utf8_lossy(&data).into_owned()),
        "end" => Entry::End,
        _ => bail!("entry {number} has an unknown type"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frames(entries: &[Entry]) -> Vec<Vec<u8>> {
        (0..).zip(entries).map(|(number, entry)| encode(number, entry.clone()).unwrap()).collect()
    }

    fn contents(bytes: &[u8]) -> Result<Vec<Entry>, String> {
        let mut entries = Vec::new();
        let result = read(bytes, |entry| {
            entries.push(entry);
            Ok(())
        });
        result.map(|_| entries).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn no_truncation_or_damage_changes_the_contents_unnoticed() {
        let page = Page { pairs: vec![Pair { key: vec![1], value: vec![2] }] };
        let entries = [
            Entry::Manifest(Manifest::default()),
            Entry::Rows { table: "a.b-c".to_owned(), data: vec![7; 700] },
            Entry::State { family: "meta".to_owned(), page },
            Entry::End,
        ];
        let mut frames = frames(&entries);
        let whole = frames.concat();
        assert_eq!(contents(&whole).unwrap(), entries[1..3]);
        for at in 0..whole.len() {
            assert!(contents(&whole[..at]).is_err(), "cut at {at}");
            let mut damaged = whole.clone();
            damaged[at] ^= 0x55;
            assert!(contents(&damaged).ok().is_none_or(|found| found == entries[1..3]), "byte {at}");
        }
        frames.remove(1);
        assert!(contents(&frames.concat()).unwrap_err().contains("entry 1 is missing"));
    }

    #[test]
    fn failures_and_newer_formats_are_reported() {
        let error = |entries: &[Entry]| contents(&frames(entries).concat()).unwrap_err();
        let failed = [Entry::Manifest(Manifest::default()), Entry::Failure("no memory".to_owned())];
        assert!(error(&failed).ends_with("could not finish the backup: no memory"));
        let newer = Manifest { format: FORMAT + 1, version: "9.0.0".to_owned(), ..Manifest::default() };
        assert!(error(&[Entry::Manifest(newer), Entry::End]).ends_with("use release 9.0.0"));
    }
}
