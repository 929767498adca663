//! The function symbols of an ELF file. Addresses are kept in memory, and names are read from the file on
//! demand.
//!
//! The file stays open, so symbols can be resolved after its process has exited. Only the required parts are
//! read, because some executables are a gigabyte in size. A malformed file yields no names.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use object::elf::{SHT_DYNSYM, SHT_SYMTAB, SectionType};

use super::{python, unwind::table::UnwindTable};
use crate::observed::{
    Budget, ObservedFile, Root,
    elf::{Elf, Segment},
    go_functions::{self, FunctionTable},
};

/// Maximum bytes read from a file and its separate debug symbols combined.
pub(super) const BUDGET_BYTES: u64 = 64 << 20;
/// Maximum loadable segments per file. Linkers emit only a few.
const SEGMENTS_MAX: usize = 64;
/// Maximum symbol table size; enough for two million functions.
const TABLE_BYTES_MAX: u64 = 48 << 20;
const GO_FUNCTIONS_MAX: u64 = 2 << 20;
/// Maximum length of a symbol name.
const NAME_MAX: u64 = 1_024;
/// Where distributions install the symbols that they strip from executables.
const DEBUG_DIRECTORY: &str = "usr/lib/debug/.build-id";

/// The functions of one file.
#[derive(Debug)]
pub(super) struct Functions {
    segments: Vec<Segment>,
    symbols: Vec<Symbol>,
    /// The file containing the string table, and the table's offset.
    names: Option<(Arc<ObservedFile>, u64)>,
    pub(super) unwind_table: Option<UnwindTable>,
    pub(super) python: Option<python::Build>,
}

#[derive(Debug, Clone, Copy)]
struct Symbol {
    address: u64,
    size: u32,
    /// Offset of the name in the string table.
    name: u32,
}

/// The data parsed from one ELF file.
struct ParsedElf {
    segments: Vec<Segment>,
    symbols: Vec<Symbol>,
    names_at: u64,
    /// Whether the file has a full symbol table rather than only dynamic symbols.
    is_full: bool,
    build_id: Vec<u8>,
    python: Option<python::Build>,
}

impl Functions {
    /// `root` is the root directory of the process that runs the file.
    pub(super) fn open(file: ObservedFile, root: &Root, budget: &Budget) -> Option<Self> {
        let ParsedElf { segments, mut symbols, mut names_at, is_full, build_id, python } =
            read(&file, budget)?;
        let mut names = Arc::new(file);
        let unwind_table = UnwindTable::open(&names, budget);
        if !is_full
            && let Some(path) = debug_file(&build_id)
            && let Some((debug, full)) =
                [Ok(root.clone()), root.on_host()].iter().flatten().find_map(|root| {
                    let file = root.open(&path).ok()?;
                    let read =
                        read(&file, budget).filter(|read| read.is_full && read.build_id == build_id)?;
                    Some((file, read))
                })
        {
            (names, symbols, names_at) = (Arc::new(debug), full.symbols, full.names_at);
        }
        symbols.sort_unstable_by_key(|symbol| (symbol.address, std::cmp::Reverse(symbol.size)));
        // One name per function is enough.
        symbols.dedup_by_key(|symbol| symbol.address);
        symbols.shrink_to_fit();
        let names = (!symbols.is_empty()).then_some((names, names_at));
        Some(Self { segments, symbols, names, unwind_table, python })
    }

    /// Returns the mangled name of the function at this file offset.
    pub(super) fn name(&self, offset: u64) -> Option<String> {
        let (names, names_at) = self.names.as_ref()?;
        let address = self.address(offset)?;
        let after = self.symbols.partition_point(|symbol| symbol.address <= address);
        let symbol = self.symbols.get(after.checked_sub(1)?)?;
        // Assembly functions may have no size, in which case they extend to the next symbol.
        if symbol.size > 0 && address - symbol.address >= u64::from(symbol.size) {
            return None;
        }
        let at = names_at.checked_add(u64::from(symbol.name))?;
        let length = names.size().checked_sub(at)?.min(NAME_MAX);
        let mut name = names.read(at, length, &Budget::new(NAME_MAX)).ok()?;
        name.truncate(memchr::memchr(0, &name).unwrap_or(name.len()));
        String::from_utf8(name).ok().filter(|name| !name.is_empty())
    }

    /// Converts a file offset to the address that the linker gave it.
    pub(super) fn address(&self, offset: u64) -> Option<u64> {
        self.segments.iter().find_map(|segment| {
            let within = offset.checked_sub(segment.offset).filter(|within| *within < segment.size)?;
            Some(segment.address.wrapping_add(within))
        })
    }

    /// Memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        let tables = size_of_val(self.symbols.as_slice()) + size_of_val(self.segments.as_slice());
        tables + self.unwind_table.as_ref().map_or(0, UnwindTable::bytes) + size_of::<Self>()
    }
}

fn read(file: &ObservedFile, budget: &Budget) -> Option<ParsedElf> {
    let elf = Elf::open_any(file, budget).ok()?;
    let segments = elf.segments().iter().take(SEGMENTS_MAX).copied().collect();
    let full = symbols(&elf, budget, SHT_SYMTAB).filter(|(symbols, _)| !symbols.is_empty());
    let full = full.or_else(|| go_symbols(&elf));
    let is_full = full.is_some();
    let (symbols, names_at) = full.or_else(|| symbols(&elf, budget, SHT_DYNSYM)).unwrap_or_default();
    let (build_id, python) = (elf.build_id().unwrap_or_default(), python::Build::find(&elf));
    Some(ParsedElf { segments, symbols, names_at, is_full, build_id, python })
}

/// Like [`symbols`], from the table that even a stripped Go program has.
fn go_symbols(elf: &Elf) -> Option<(Vec<Symbol>, u64)> {
    elf.section(go_functions::BUILD)?;
    let bytes = go_functions::bytes(elf).ok()?;
    let table = FunctionTable::read(elf, &bytes).ok()?;
    let mut symbols = Vec::new();
    for index in 0..table.count().min(GO_FUNCTIONS_MAX) {
        elf.step().ok()?;
        if let Some((name, address, end)) = table.function(index) {
            let size = u32::try_from(end.saturating_sub(address)).unwrap_or(u32::MAX);
            symbols.push(Symbol { address, size, name });
        }
    }
    Some((symbols, table.names_offset))
}

/// Returns a symbol table's functions and the file offset of its string table.
fn symbols(elf: &Elf, budget: &Budget, kind: SectionType) -> Option<(Vec<Symbol>, u64)> {
    let (table, names) = elf.symbol_table(kind).filter(|(table, _)| table.size <= TABLE_BYTES_MAX)?;
    // The table is read in chunks, but its functions are all kept.
    budget.check(table.size).ok()?;
    let mut symbols = Vec::new();
    elf.symbols(table, |symbol| {
        if symbol.address != 0 {
            let size = u32::try_from(symbol.size).unwrap_or(u32::MAX);
            symbols.push(Symbol { address: symbol.address, size, name: symbol.name });
        }
    })
    .ok()?;
    Some((symbols, names.offset))
}

/// Path of the separate debug symbol file for this build ID, relative to the root directory.
fn debug_file(build_id: &[u8]) -> Option<PathBuf> {
    let (first, rest) = build_id.split_first().filter(|(_, rest)| !rest.is_empty())?;
    let rest: String = rest.iter().map(|byte| format!("{byte:02x}")).collect();
    Some(Path::new(DEBUG_DIRECTORY).join(format!("{first:02x}")).join(format!("{rest}.debug")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(path: impl AsRef<Path>) -> Option<Functions> {
        let root = Root::of(std::process::id()).unwrap();
        Functions::open(root.open(path).unwrap(), &root, &Budget::new(BUDGET_BYTES))
    }

    #[test]
    fn a_sparse_file_cannot_allocate_unlimited_memory() {
        // An extended section count, which makes the section table 64 GiB long.
        let mut bytes = [&b"\x7fELF\x02\x01\x01"[..], &[0; 121]].concat();
        (bytes[40], bytes[58], bytes[62]) = (64, 64, 1);
        bytes[96..104].copy_from_slice(&(1_u64 << 30).to_le_bytes());
        let mut file = tempfile::NamedTempFile::new().unwrap();
        std::io::Write::write_all(&mut file, &bytes).unwrap();
        file.as_file().set_len(65 << 30).unwrap();
        let root = Root::of(std::process::id()).unwrap();
        let (file, budget) = (root.open(&file).unwrap(), Budget::new(BUDGET_BYTES));
        assert!(read(&file, &budget).is_none() && budget.spent() < 1 << 20);
    }

    /// The compiler cannot inline this function, so it has a symbol in every build profile.
    #[inline(never)]
    fn known_by_its_name(number: u64) -> u64 {
        std::hint::black_box(number).rotate_left(7) ^ 0x6d65_7461_666c_6f77
    }

    #[test]
    fn resolves_own_functions() {
        assert_ne!(known_by_its_name(1), 1);
        let functions = open(std::env::current_exe().unwrap()).unwrap();
        assert!(functions.symbols.len() > 1_000);
        let known = functions.symbols.iter().find_map(|symbol| {
            let segment = functions.segments.iter().find(|segment| {
                (segment.address..segment.address + segment.size).contains(&symbol.address)
            })?;
            let offset = symbol.address - segment.address + segment.offset;
            functions.name(offset).filter(|name| name.contains("known_by_its_name"))
        });
        assert!(known.is_some());
        assert_eq!(functions.name(u64::MAX), None);
    }

    #[test]
    fn invalid_elf_has_no_functions() {
        for bytes in [&b""[..], b"\x7fELF", b"\x7fELF\x02\x01\x01", b"#!/bin/sh\n"] {
            let mut file = tempfile::NamedTempFile::new().unwrap();
            std::io::Write::write_all(&mut file, bytes).unwrap();
            assert!(open(&file).is_none(), "{bytes:?}");
        }
        let mut cut = tempfile::NamedTempFile::new().unwrap();
        let whole = std::fs::read("/proc/self/exe").unwrap();
        std::io::Write::write_all(&mut cut, &whole[..whole.len() / 2]).unwrap();
        // The section table is at the end.
        assert!(open(&cut).is_none());
    }

    #[test]
    fn stripped_symbols_are_located_by_build_id() {
        assert_eq!(
            debug_file(&[0xab, 0xcd, 0x01]).unwrap(),
            Path::new("usr/lib/debug/.build-id/ab/cd01.debug")
        );
        assert_eq!(debug_file(&[0xab]), None);
    }
}
