//! Finds the unwinding rules in an ELF file. Only the index (`.eh_frame_hdr`) is kept in memory, with 8 bytes
//! per function. A function's entry is read when an address in it is first sampled.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::cfi::{self, Rule};
use crate::observed::{Budget, ObservedFile, elf::Elf};
use crate::watchdog;

/// The version and the encodings that linkers use: signed 32-bit offsets from the start of the index.
const INDEX_FORMAT: [u8; 4] = [1, 0x1b, 0x03, 0x3b];
const INDEX_HEADER_BYTES: usize = 12;
/// Enough for a million functions.
const INDEX_BYTES_MAX: u64 = 8 << 20;
/// Most entries have less than a hundred bytes.
const ENTRY_BYTES_MAX: u64 = 16 << 10;
/// The cache is cleared at this size, which is the capacity of a table with 16,384 buckets.
const RULES_MAX: usize = 14_336;

#[derive(Debug)]
pub(crate) struct UnwindTable {
    file: Arc<ObservedFile>,
    /// Pairs of a function's and its entry's address, sorted, and relative to `index_address`.
    index: Vec<u8>,
    index_address: u64,
    /// The address of `.eh_frame` minus its offset in the file.
    bias: u64,
    rules: FxHashMap<u64, Option<Rule>>,
}

impl UnwindTable {
    /// Returns `None` if the file has no index, or is for another architecture.
    pub(crate) fn open(file: &Arc<ObservedFile>, budget: &Budget) -> Option<Self> {
        let elf = Elf::open(file, budget).ok().filter(|_| cfg!(target_arch = "x86_64"))?;
        let (header, entries) = (elf.section(".eh_frame_hdr")?, elf.section(".eh_frame")?);
        let mut index = elf.bytes_up_to(header, INDEX_BYTES_MAX).ok()?;
        if !index.get(..INDEX_HEADER_BYTES)?.starts_with(&INDEX_FORMAT) {
            return None;
        }
        index.drain(..INDEX_HEADER_BYTES);
        let (index_address, bias) = (header.address, entries.address.wrapping_sub(entries.offset));
        Some(Self { file: Arc::clone(file), index, index_address, bias, rules: FxHashMap::default() })
    }

    /// The rule at an address that the linker assigned. `None` also if it is not cached and `budget` is
    /// spent.
    pub(crate) fn rule(&mut self, address: u64, budget: &mut u64) -> Option<Rule> {
        if let Some(rule) = self.rules.get(&address) {
            return *rule;
        }
        if *budget == 0 {
            return None;
        }
        let reads = Budget::new(u64::MAX);
        let rule = watchdog::catch_panic(|| self.read_rule(address, &reads)).flatten();
        *budget = budget.saturating_sub(reads.spent());
        if self.rules.len() >= RULES_MAX {
            self.rules.clear();
        }
        self.rules.insert(address, rule);
        rule
    }

    /// Memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.index.len() + self.rules.capacity() * size_of::<(u64, Option<Rule>)>()
    }

    fn read_rule(&self, address: u64, budget: &Budget) -> Option<Rule> {
        let absolute =
            |offset: [u8; 4]| self.index_address.wrapping_add_signed(i32::from_le_bytes(offset).into());
        let pairs = self.index.as_chunks::<4>().0.as_chunks::<2>().0;
        let after = pairs.partition_point(|[function, _]| absolute(*function) <= address);
        let entry_address = absolute(pairs.get(after.checked_sub(1)?)?[1]);
        let entry = self.read_entry(entry_address, budget)?;
        // The second word is the distance from itself back to the common entry.
        let distance = u32::from_le_bytes(*entry.get(4..)?.first_chunk()?);
        let common = self.read_entry(entry_address.wrapping_add(4).wrapping_sub(distance.into()), budget)?;
        cfi::rule(&common, &entry, entry_address, address)
    }

    /// Reads an entry, which starts with the length of its rest.
    fn read_entry(&self, address: u64, budget: &Budget) -> Option<Vec<u8>> {
        let offset = address.wrapping_sub(self.bias);
        let length = u32::from_le_bytes(*self.file.read(offset, 4, budget).ok()?.first_chunk()?);
        let length = Some(4 + u64::from(length)).filter(|length| *length <= ENTRY_BYTES_MAX)?;
        self.file.read(offset, length, budget).ok()
    }
}
