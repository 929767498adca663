//! Reads bbolt databases, in which containerd and older Podman releases store their containers.
//!
//! A database is a file of pages. A bucket is either a tree of pages or inlined in its parent bucket. The
//! writer never modifies a page that is in use, so the file can be read at any time. If a page is reused
//! mid-read, the lookup finds nothing.

use crate::observed::{Budget, ObservedFile};

/// The magic number at the start of a meta page.
const MAGIC: u32 = 0xed0c_daed;
const IS_BRANCH: u16 = 1;
const IS_LEAF: u16 = 2;
/// Sizes of a page header, of each element after it, and of a bucket header.
const HEADER: usize = 16;
const ELEMENT: usize = 16;
const BUCKET: usize = 16;
/// Maximum pages read per bucket, and maximum page size.
const PAGES_MAX: usize = 4_096;
const PAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum bytes read and copied across all lookups in a database. Pages and entries can overlap or repeat.
const BUDGET_BYTES: u64 = 64 << 20;

#[derive(Debug)]
pub(super) struct Database {
    file: ObservedFile,
    budget: Budget,
    page_bytes: usize,
    root: Vec<u8>,
}

impl Database {
    pub(super) fn open(file: ObservedFile) -> Option<Self> {
        let mut database = Self { file, budget: Budget::new(BUDGET_BYTES), page_bytes: 0, root: Vec::new() };
        let first = database.read(0, 4_096)?;
        database.page_bytes = usize::try_from(u32_at(&first, HEADER + 8)?).ok()?;
        let second = database.read(u64::try_from(database.page_bytes).ok()?, 4_096)?;
        // The two meta pages are written alternately.
        let metas = [first, second].into_iter().filter(|page| u32_at(page, HEADER) == Some(MAGIC));
        let newest = metas.max_by_key(|page| u64_at(page, HEADER + 48))?;
        database.root = newest.get(HEADER + 16..HEADER + 16 + BUCKET)?.to_vec();
        Some(database)
    }

    /// The value or bucket at this path.
    pub(super) fn get(&self, path: &[&str]) -> Option<Vec<u8>> {
        path.iter().try_fold(self.root.clone(), |bucket, key| {
            self.entries(&bucket)
                .into_iter()
                .find(|(known, _)| known == key.as_bytes())
                .map(|(_, value)| value)
        })
    }

    /// All entries in a bucket: keys with their values or nested buckets.
    pub(super) fn entries(&self, bucket: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut entries = Vec::new();
        let mut pages: Vec<Vec<u8>> = match u64_at(bucket, 0) {
            Some(0) => bucket.get(BUCKET..).map(<[u8]>::to_vec).into_iter().collect(),
            Some(page) => self.page(page).into_iter().collect(),
            None => Vec::new(),
        };
        for _ in 0..PAGES_MAX {
            let Some(page) = pages.pop() else { break };
            let (Some(kind), Some(count)) = (u16_at(&page, 8), u16_at(&page, 10)) else { continue };
            for at in (0..usize::from(count)).map(|number| HEADER + number * ELEMENT) {
                if at >= page.len() || self.budget.step().is_err() {
                    break;
                }
                match kind {
                    IS_BRANCH => pages.extend(u64_at(&page, at + 8).and_then(|page| self.page(page))),
                    IS_LEAF => entries.extend(entry(&page, at, &self.budget)),
                    _ => {}
                }
            }
        }
        entries
    }

    /// Reads a page and its overflow pages.
    fn page(&self, number: u64) -> Option<Vec<u8>> {
        let from = number.checked_mul(u64::try_from(self.page_bytes).ok()?)?;
        let more = u32_at(&self.read(from, HEADER)?, 12)?;
        self.read(from, self.page_bytes.checked_mul(usize::try_from(more).ok()? + 1)?)
    }

    fn read(&self, from: u64, length: usize) -> Option<Vec<u8>> {
        let length = Some(length).filter(|length| *length <= PAGE_BYTES_MAX)?;
        self.file.read(from, length as u64, &self.budget).ok()
    }
}

fn entry(page: &[u8], at: usize, budget: &Budget) -> Option<(Vec<u8>, Vec<u8>)> {
    let number = |offset| u32_at(page, at + offset).and_then(|number| usize::try_from(number).ok());
    let key_at = at + number(4)?;
    let value_at = key_at + number(8)?;
    let (key, value) = (page.get(key_at..value_at)?, page.get(value_at..value_at + number(12)?)?);
    budget.spend((key.len() + value.len()) as u64).ok()?;
    Some((key.to_vec(), value.to_vec()))
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_le_bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk().copied().map(u64::from_le_bytes)
}
