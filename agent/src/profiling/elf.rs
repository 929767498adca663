//! The function symbols of an ELF file. Addresses are kept in memory, and names are read from the file on
//! demand.
//!
//! The file stays open, so symbols can be resolved after its process has exited. Only the required parts are
//! read, because some executables are a gigabyte in size. A malformed file yields no names.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use object::{
    Endianness, ReadCache, ReadCacheOps, ReadRef,
    elf::{
        ELF_NOTE_GNU, FileHeader32, FileHeader64, NT_GNU_BUILD_ID, PT_LOAD, SHT_DYNSYM, SHT_NOTE, SHT_SYMTAB,
        STT_FUNC, STT_GNU_IFUNC,
    },
    read::elf::{FileHeader, ProgramHeader as _, SectionHeader as _, SectionTable, Sym as _},
};

use crate::observed::{Budget, ObservedFile, Root};

/// Most bytes to read of a file and its separate symbols together.
pub(super) const BUDGET_BYTES: u64 = 64 << 20;
/// Most mapped parts of a file. Linkers make a handful.
const SEGMENTS_MAX: usize = 64;
/// Maximum symbol table size; enough for two million functions.
const TABLE_BYTES_MAX: u64 = 48 << 20;
/// Maximum length of a symbol name.
const NAME_MAX: u64 = 1_024;
/// Where distributions install the symbols that they strip from executables.
const DEBUG_DIRECTORY: &str = "usr/lib/debug/.build-id";

/// The functions of one file.
#[derive(Debug)]
pub(super) struct Functions {
    /// The mapped segments: offset, length, address.
    segments: Vec<(u64, u64, u64)>,
    symbols: Vec<Symbol>,
    /// The file containing the string table, and the table's offset.
    names: Option<(ObservedFile, u64)>,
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
    segments: Vec<(u64, u64, u64)>,
    symbols: Vec<Symbol>,
    names_at: u64,
    /// Whether the file has a full symbol table rather than only dynamic symbols.
    is_full: bool,
    build_id: Vec<u8>,
}

impl Functions {
    /// `root` is the root directory of the process that runs the file.
    pub(super) fn open(file: ObservedFile, root: &Root, budget: &Budget) -> Option<Self> {
        let ParsedElf { segments, mut symbols, mut names_at, is_full, build_id } = read(&file, budget)?;
        let mut names = file;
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
            (names, symbols, names_at) = (debug, full.symbols, full.names_at);
        }
        symbols.sort_unstable_by_key(|symbol| (symbol.address, std::cmp::Reverse(symbol.size)));
        // One name per function is enough.
        symbols.dedup_by_key(|symbol| symbol.address);
        symbols.shrink_to_fit();
        let names = (!symbols.is_empty()).then_some((names, names_at));
        Some(Self { segments, symbols, names })
    }

    /// Returns the mangled name of the function at this file offset.
    pub(super) fn name(&self, offset: u64) -> Option<String> {
        let (names, names_at) = self.names.as_ref()?;
        let address = self.segments.iter().find_map(|(start, bytes, address)| {
            offset
                .checked_sub(*start)
                .filter(|within| within < bytes)
                .map(|within| address.wrapping_add(within))
        })?;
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

    /// Memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(self.symbols.as_slice()) + size_of_val(self.segments.as_slice()) + size_of::<Self>()
    }
}

/// The file for [`ReadCache`].
struct Reader<'a> {
    file: &'a ObservedFile,
    budget: &'a Budget,
    position: u64,
}

impl ReadCacheOps for Reader<'_> {
    fn len(&mut self) -> Result<u64, ()> {
        Ok(self.file.size())
    }

    fn seek(&mut self, position: u64) -> Result<u64, ()> {
        self.position = position;
        Ok(position)
    }

    fn read(&mut self, buffer: &mut [u8]) -> Result<usize, ()> {
        self.read_exact(buffer).map(|()| buffer.len())
    }

    fn read_exact(&mut self, buffer: &mut [u8]) -> Result<(), ()> {
        // In chunks, so that a large table is not in memory twice.
        let read = |chunk: &mut [u8]| -> io::Result<()> {
            chunk.copy_from_slice(&self.file.read(self.position, chunk.len() as u64, self.budget)?);
            self.position += chunk.len() as u64;
            Ok(())
        };
        buffer.chunks_mut(1 << 20).try_for_each(read).map_err(drop)
    }
}

/// [`ReadCache`] allocates whatever size the file asks for before it reads, so the budget is checked first.
#[derive(Clone, Copy)]
struct Cache<'a>(&'a ReadCache<Reader<'a>>, &'a Budget);

impl<'a> ReadRef<'a> for Cache<'a> {
    fn len(self) -> Result<u64, ()> {
        self.0.len()
    }

    fn read_bytes_at(self, offset: u64, size: u64) -> Result<&'a [u8], ()> {
        self.1.check(size).map_err(drop)?;
        self.0.read_bytes_at(offset, size)
    }

    fn read_bytes_at_until(self, range: Range<u64>, delimiter: u8) -> Result<&'a [u8], ()> {
        self.0.read_bytes_at_until(range, delimiter)
    }
}

fn read(file: &ObservedFile, budget: &Budget) -> Option<ParsedElf> {
    let cache = ReadCache::new(Reader { file, budget, position: 0 });
    let cache = Cache(&cache, budget);
    match *cache.read_bytes_at(0, 5).ok()? {
        [0x7f, b'E', b'L', b'F', 1] => read_as::<FileHeader32<Endianness>>(cache),
        [0x7f, b'E', b'L', b'F', 2] => read_as::<FileHeader64<Endianness>>(cache),
        _ => None,
    }
}

fn read_as<Elf: FileHeader<Endian = Endianness>>(cache: Cache<'_>) -> Option<ParsedElf> {
    let header = Elf::parse(cache).ok()?;
    let endian = header.endian().ok()?;
    let segments = header.program_headers(endian, cache).ok()?.iter();
    let segments = segments
        .filter(|segment| segment.p_type(endian) == PT_LOAD)
        .take(SEGMENTS_MAX)
        .map(|segment| {
            let place = (segment.p_offset(endian), segment.p_filesz(endian), segment.p_vaddr(endian));
            (place.0.into(), place.1.into(), place.2.into())
        })
        .collect();
    let sections = header.sections(endian, cache).ok()?;
    let full = symbols(&sections, endian, cache, SHT_SYMTAB);
    let is_full = full.as_ref().is_some_and(|(symbols, _)| !symbols.is_empty());
    let found = if is_full { full } else { symbols(&sections, endian, cache, SHT_DYNSYM) };
    let (symbols, names_at) = found.unwrap_or_default();
    let build_id = build_id::<Elf>(&sections, endian, cache).unwrap_or_default();
    Some(ParsedElf { segments, symbols, names_at, is_full, build_id })
}

/// Returns a symbol table's functions and the file offset of its string table.
fn symbols<'a, Elf: FileHeader<Endian = Endianness>>(
    sections: &SectionTable<'a, Elf, Cache<'a>>,
    endian: Endianness,
    cache: Cache<'a>,
    kind: u32,
) -> Option<(Vec<Symbol>, u64)> {
    let section = sections.iter().find(|section| section.sh_type(endian) == kind)?;
    let bytes: u64 = section.sh_size(endian).into();
    if bytes > TABLE_BYTES_MAX {
        return None;
    }
    let table = sections.symbols(endian, cache, kind).ok()?;
    let names = sections.section(table.string_section()).ok()?;
    let functions = table.iter().filter_map(|symbol| {
        let is_function = matches!(symbol.st_type(), STT_FUNC | STT_GNU_IFUNC);
        let address: u64 = symbol.st_value(endian).into();
        if !is_function || address == 0 {
            return None;
        }
        let size: u64 = symbol.st_size(endian).into();
        Some(Symbol { address, size: u32::try_from(size).unwrap_or(u32::MAX), name: symbol.st_name(endian) })
    });
    Some((functions.collect(), names.sh_offset(endian).into()))
}

fn build_id<'a, Elf: FileHeader<Endian = Endianness>>(
    sections: &SectionTable<'a, Elf, Cache<'a>>,
    endian: Endianness,
    cache: Cache<'a>,
) -> Option<Vec<u8>> {
    /// Notes are typically a few dozen bytes.
    const NOTES_BYTES_MAX: u64 = 64 << 10;
    sections
        .iter()
        .filter(|section| {
            section.sh_type(endian) == SHT_NOTE && section.sh_size(endian).into() < NOTES_BYTES_MAX
        })
        .find_map(|section| {
            let mut notes = section.notes(endian, cache).ok()??;
            while let Ok(Some(note)) = notes.next() {
                if note.name() == ELF_NOTE_GNU && note.n_type(endian) == NT_GNU_BUILD_ID {
                    return Some(note.desc().to_vec());
                }
            }
            None
        })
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
    fn a_sparse_file_cannot_ask_for_unlimited_memory() {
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
            let segment = functions
                .segments
                .iter()
                .find(|(_, bytes, address)| symbol.address >= *address && symbol.address < address + bytes)?;
            let offset = symbol.address - segment.2 + segment.0;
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
