//! Reads ELF sections and functions incrementally, so that large executables need little memory.

use std::{collections::HashMap, io};

use object::LittleEndian as LE;
use object::elf::{self, CompressionHeader64, FileHeader32, FileHeader64, Rela64, Sym32, Sym64};
use object::pod::{Pod, from_bytes, slice_from_all_bytes};
use object::read::elf::{FileHeader, NoteIterator, ProgramHeader as _, SectionHeader as _, Sym};

use super::{Budget, ObservedFile};

/// Notes are typically a few dozen bytes.
const NOTES_BYTES_MAX: u64 = 64 << 10;
/// Maximum lengths of section and function names. Longer names are treated as empty.
const SECTION_NAME_MAX: usize = 64;
const NAME_MAX: usize = 16 << 10;
/// Largest function whose code is read.
const CODE_MAX: u64 = 1 << 20;
/// Maximum number of sections. The largest executables have a few hundred.
const HEADERS_MAX: usize = 4_096;
/// Maximum table size. The symbol and line tables of the largest executables take a few tens of megabytes.
pub(crate) const TABLE_MAX: u64 = 64 << 20;
/// Bytes of symbol names to search per read.
const NAMES_READ: u64 = 256 << 10;
/// Maximum size of the tables that [`Elf::exports`] searches. Those of an interpreter take about 50 KiB.
const EXPORTS_BYTES_MAX: u64 = 2 << 20;
/// Symbols per read.
const SYMBOLS_READ: u64 = 16_384;

#[cfg(target_arch = "x86_64")]
const MACHINE: elf::Machine = elf::EM_X86_64;
#[cfg(target_arch = "aarch64")]
const MACHINE: elf::Machine = elf::EM_AARCH64;

/// The relocation type for addresses within the file itself.
#[cfg(target_arch = "x86_64")]
const RELATIVE: elf::RelocationType = elf::R_X86_64_RELATIVE;
#[cfg(target_arch = "aarch64")]
const RELATIVE: elf::RelocationType = elf::R_AARCH64_RELATIVE;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// Another attempt may succeed.
    #[error("failed to read the file")]
    Io(#[source] io::Error),
    #[error("not an executable or library for this architecture")]
    UnsupportedFile,
    #[error("{0}")]
    Format(&'static str),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::QuotaExceeded => Self::Format("it takes too much memory or time to parse"),
            io::ErrorKind::UnexpectedEof => Self::Format("it is truncated"),
            _ => Self::Io(error),
        }
    }
}

pub(crate) struct Elf<'file> {
    file: &'file ObservedFile,
    budget: &'file Budget,
    is_64: bool,
    sections: Vec<Section>,
    segments: Vec<Segment>,
}

#[derive(Debug, Clone)]
pub(crate) struct Section {
    name: String,
    kind: elf::SectionType,
    flags: elf::SectionFlags,
    /// Address in memory.
    pub(crate) address: u64,
    pub(crate) offset: u64,
    pub(crate) size: u64,
    align: u64,
    link: u32,
}

/// A part of the file that is mapped into memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Segment {
    pub(crate) address: u64,
    pub(crate) offset: u64,
    pub(crate) size: u64,
    is_code: bool,
}

/// A function in a symbol table.
pub(crate) struct Symbol {
    pub(crate) address: u64,
    pub(crate) size: u64,
    /// Offset of the name in the string table.
    pub(crate) name: u32,
    /// Whether the file defines the function itself, as opposed to importing or selecting it at load time.
    is_defined: bool,
}

/// The code of a function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Function {
    /// Offset in the file.
    pub(crate) offset: u64,
    pub(crate) size: u64,
}

impl<'file> Elf<'file> {
    /// Opens a file that was built for the agent's architecture.
    pub(crate) fn open(file: &'file ObservedFile, budget: &'file Budget) -> Result<Self, Error> {
        Self::parse::<FileHeader64<LE>>(file, budget, Some(MACHINE))
    }

    /// Also opens 32-bit programs, which can be profiled but not probed.
    pub(crate) fn open_any(file: &'file ObservedFile, budget: &'file Budget) -> Result<Self, Error> {
        match Self::parse::<FileHeader64<LE>>(file, budget, None) {
            Err(Error::UnsupportedFile) => Self::parse::<FileHeader32<LE>>(file, budget, None),
            result => result,
        }
    }

    fn parse<Header: FileHeader<Endian = LE>>(
        file: &'file ObservedFile,
        budget: &'file Budget,
        machine: Option<elf::Machine>,
    ) -> Result<Self, Error> {
        let is_64 = Header::is_type_64_sized();
        let mut elf = Self { file, budget, is_64, sections: Vec::new(), segments: Vec::new() };
        let head = elf.read(0, file.size().min(size_of::<Header>() as u64))?;
        let (head, _) = from_bytes::<Header>(&head).map_err(|()| Error::UnsupportedFile)?;
        let is_supported = head.e_ident().magic == elf::ELFMAG
            && head.e_ident().class == if is_64 { elf::ELFCLASS64 } else { elf::ELFCLASS32 }
            && head.is_little_endian()
            && machine.is_none_or(|machine| head.e_machine(LE) == machine);
        if !is_supported {
            return Err(Error::UnsupportedFile);
        }
        let segments: Vec<Header::ProgramHeader> =
            elf.table(head.e_phoff(LE).into(), head.e_phnum(LE).into())?;
        elf.segments = segments
            .iter()
            .filter(|segment| segment.p_type(LE) == elf::PT_LOAD)
            .map(|segment| Segment {
                address: segment.p_vaddr(LE).into(),
                offset: segment.p_offset(LE).into(),
                size: segment.p_filesz(LE).into(),
                is_code: segment.p_flags(LE).contains(elf::PF_X),
            })
            .collect();
        let (offset, count): (u64, u64) = (head.e_shoff(LE).into(), head.e_shnum(LE).into());
        // A table with a count of zero has more sections than the field can hold.
        if offset != 0 && count == 0 {
            return Err(Error::Format("too many headers"));
        }
        let headers: Vec<Header::SectionHeader> = elf.table(offset, count)?;
        let names = match headers.get(usize::from(head.e_shstrndx(LE).0)) {
            Some(names) => elf.read(names.sh_offset(LE).into(), names.sh_size(LE).into())?,
            None => Vec::new(),
        };
        elf.sections = headers
            .iter()
            .map(|header| Section {
                name: text_up_to(&names, header.sh_name(LE).into(), SECTION_NAME_MAX).to_owned(),
                kind: header.sh_type(LE),
                flags: header.sh_flags(LE),
                address: header.sh_addr(LE).into(),
                offset: header.sh_offset(LE).into(),
                size: header.sh_size(LE).into(),
                align: header.sh_addralign(LE).into(),
                link: header.sh_link(LE),
            })
            .collect();
        Ok(elf)
    }

    pub(crate) fn segments(&self) -> &[Segment] {
        &self.segments
    }

    /// The GNU build ID, which identifies the file's separate debug symbols.
    pub(crate) fn build_id(&self) -> Option<Vec<u8>> {
        let is_note = |section: &&Section| section.kind == elf::SHT_NOTE && section.size < NOTES_BYTES_MAX;
        self.sections.iter().filter(is_note).find_map(|section| {
            let bytes = self.read(section.offset, section.size).ok()?;
            // Notes have the same layout in 32-bit files.
            let notes = NoteIterator::<FileHeader64<LE>>::new(LE, section.align, &bytes).ok()?;
            notes
                .map_while(Result::ok)
                .find(|note| note.name() == elf::ELF_NOTE_GNU && note.n_type(LE) == elf::NT_GNU_BUILD_ID)
                .map(|note| note.desc().to_vec())
        })
    }

    /// The first symbol table of this type (`SHT_SYMTAB` or `SHT_DYNSYM`) and its string table.
    pub(crate) fn symbol_table(&self, kind: elf::SectionType) -> Option<(&Section, &Section)> {
        let table = self.tables().find(|table| table.kind == kind)?;
        Some((table, self.sections.get(table.link as usize)?))
    }

    /// Calls `each` for every function in a symbol table.
    pub(crate) fn symbols(&self, table: &Section, each: impl FnMut(Symbol)) -> Result<(), Error> {
        if self.is_64 {
            self.symbols_as::<Sym64<LE>>(table, each)
        } else {
            self.symbols_as::<Sym32<LE>>(table, each)
        }
    }

    fn symbols_as<Entry: Sym<Endian = LE>>(
        &self,
        table: &Section,
        mut each: impl FnMut(Symbol),
    ) -> Result<(), Error> {
        let stride = size_of::<Entry>() as u64;
        let count = table.size / stride;
        for first in (0..count).step_by(SYMBOLS_READ as usize) {
            let part: Vec<Entry> =
                self.table(table.offset + first * stride, SYMBOLS_READ.min(count - first))?;
            for entry in
                part.iter().filter(|entry| matches!(entry.st_type(), elf::STT_FUNC | elf::STT_GNU_IFUNC))
            {
                self.step()?;
                each(Symbol {
                    address: entry.st_value(LE).into(),
                    size: entry.st_size(LE).into(),
                    name: entry.st_name(LE),
                    is_defined: entry.st_type() == elf::STT_FUNC && !entry.is_undefined(LE),
                });
            }
        }
        Ok(())
    }

    /// Fails when the file has taken too much CPU time.
    pub(crate) fn step(&self) -> Result<(), Error> {
        Ok(self.budget.step()?)
    }

    pub(crate) fn section(&self, name: &str) -> Option<&Section> {
        self.sections.iter().find(|section| section.name == name)
    }

    /// Returns a section's contents, decompressed if necessary.
    pub(crate) fn bytes(&self, section: &Section) -> Result<Vec<u8>, Error> {
        self.bytes_up_to(section, TABLE_MAX)
    }

    pub(crate) fn bytes_up_to(&self, section: &Section, bytes_max: u64) -> Result<Vec<u8>, Error> {
        if section.size > bytes_max {
            return Err(Error::Format("a section is too large"));
        }
        let bytes = self.read(section.offset, section.size)?;
        let (compressed, size) = if section.flags.contains(elf::SHF_COMPRESSED) {
            let (head, rest) = from_bytes::<CompressionHeader64<LE>>(&bytes)
                .map_err(|()| Error::Format("a section is too short"))?;
            if head.ch_type.get(LE) != elf::ELFCOMPRESS_ZLIB {
                return Err(Error::Format("a section uses a compression format other than zlib"));
            }
            (rest, head.ch_size.get(LE))
        } else if let Some((size, rest)) = zdebug(section, &bytes) {
            (rest, size)
        } else {
            return Ok(bytes);
        };
        if size > bytes_max {
            return Err(Error::Format("a section is too large"));
        }
        self.budget.spend(size)?;
        miniz_oxide::inflate::decompress_to_vec_zlib_with_limit(compressed, size as usize)
            .map_err(|_| Error::Format("failed to decompress a section"))
    }

    /// Reads a function's code.
    pub(crate) fn code(&self, function: Function) -> Result<Vec<u8>, Error> {
        if function.size > CODE_MAX {
            return Err(Error::Format("a function is too large"));
        }
        self.read(function.offset, function.size)
    }

    /// Reads the bytes at an address, as they are at process start.
    pub(crate) fn at_address(&self, address: u64, size: u64) -> Result<Vec<u8>, Error> {
        let offset = self
            .segments
            .iter()
            .find(|segment| (segment.address..segment.address + segment.size).contains(&address))
            .map(|segment| address - segment.address + segment.offset)
            .ok_or(Error::Format("an address is outside the file"))?;
        self.read(offset, size)
    }

    /// Reads a pointer. In a position-independent executable the loader fills it in, so its value may be only
    /// in the relocation table.
    pub(crate) fn pointer(&self, address: u64) -> Result<u64, Error> {
        let bytes = self.at_address(address, 8)?;
        let there = bytes.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        if there != 0 {
            return Ok(there);
        }
        for table in self.sections.iter().filter(|table| table.kind == elf::SHT_RELA) {
            let stride = size_of::<Rela64<LE>>() as u64;
            let count = table.size / stride;
            for first in (0..count).step_by(SYMBOLS_READ as usize) {
                let part: Vec<Rela64<LE>> =
                    self.table(table.offset + first * stride, SYMBOLS_READ.min(count - first))?;
                let is_it = |entry: &&Rela64<LE>| {
                    entry.r_offset.get(LE) == address && entry.r_type(LE, false) == RELATIVE
                };
                if let Some(entry) = part.iter().find(is_it) {
                    return Ok(entry.r_addend.get(LE).cast_unsigned());
                }
            }
        }
        Ok(0)
    }

    /// Locates the code at an address.
    pub(crate) fn function(&self, address: u64, size: u64) -> Option<Function> {
        let segment = self.segments.iter().find(|segment| {
            segment.is_code
                && (segment.address..segment.address.saturating_add(segment.size)).contains(&address)
        })?;
        (size <= segment.address + segment.size - address)
            .then_some(Function { offset: address - segment.address + segment.offset, size })
    }

    /// Returns which of these substrings occur in symbol names. Reads all names once, in chunks: most files
    /// contain none of the substrings, and a large executable has tens of megabytes of names.
    pub(crate) fn symbol_names_contain<const PARTS: usize>(
        &self,
        parts: [&str; PARTS],
    ) -> Result<[bool; PARTS], Error> {
        let finders = parts.map(memchr::memmem::Finder::new);
        let longest = parts.map(str::len).into_iter().max().unwrap_or(0) as u64;
        let mut found = [false; PARTS];
        for names in self.tables().filter_map(|table| self.names_of(table)) {
            let mut at = 0;
            while at < names.size {
                // Chunks overlap because a name may span two of them.
                let chunk = self.read(names.offset + at, (NAMES_READ + longest).min(names.size - at))?;
                for (found, finder) in found.iter_mut().zip(&finders) {
                    *found = *found || finder.find(&chunk).is_some();
                }
                at += NAMES_READ;
            }
        }
        Ok(found)
    }

    fn tables(&self) -> impl Iterator<Item = &Section> {
        self.sections.iter().filter(|table| matches!(table.kind, elf::SHT_SYMTAB | elf::SHT_DYNSYM))
    }

    fn names_of(&self, table: &Section) -> Option<&Section> {
        self.sections.get(table.link as usize).filter(|names| names.size <= TABLE_MAX)
    }

    /// Looks up functions by name in the symbol tables. Finds only functions that the file itself defines.
    pub(crate) fn functions<'a>(&self, wanted: &[&'a str]) -> Result<HashMap<&'a str, Function>, Error> {
        let mut found = HashMap::new();
        // Fast path: a string table search rules out most files.
        let is_there =
            |names: &[u8]| wanted.iter().any(|name| memchr::memmem::find(names, name.as_bytes()).is_some());
        self.each_symbol(is_there, |name, function| {
            if let Some(name) = wanted.iter().find(|wanted| **wanted == name) {
                found.entry(*name).or_insert(function);
            }
        })?;
        Ok(found)
    }

    /// The address of a variable that the file defines and exports.
    pub(crate) fn object(&self, name: &str) -> Result<Option<u64>, Error> {
        self.exports([name]).map(|[address]| address)
    }

    /// The address of a variable with one of these names in the full symbol table of a 64-bit file, which
    /// need not export it.
    pub(crate) fn variable(&self, wanted: &[&str]) -> Result<Option<u64>, Error> {
        let Some((table, names)) = self.symbol_table(elf::SHT_SYMTAB).filter(|_| self.is_64) else {
            return Ok(None);
        };
        let (names, table) = (self.read(names.offset, names.size)?, self.read(table.offset, table.size)?);
        let symbols = slice_from_all_bytes::<Sym64<LE>>(&table)
            .map_err(|()| Error::Format("a table has an invalid size"))?;
        for symbol in symbols.iter().filter(|it| it.st_type() == elf::STT_OBJECT && !it.is_undefined(LE)) {
            self.step()?;
            if wanted.contains(&string_at(&names, symbol.st_name(LE).into())) {
                return Ok(Some(symbol.st_value(LE)));
            }
        }
        Ok(None)
    }

    /// Looks up the addresses of functions and variables that a 64-bit file exports. Finds none unless the
    /// first name occurs in the file.
    pub(crate) fn exports<const NAMES: usize>(
        &self,
        wanted: [&str; NAMES],
    ) -> Result<[Option<u64>; NAMES], Error> {
        let mut found = [None; NAMES];
        let Some((table, names)) = self.symbol_table(elf::SHT_DYNSYM).filter(|_| self.is_64) else {
            return Ok(found);
        };
        let names = self.bytes_up_to(names, EXPORTS_BYTES_MAX)?;
        if wanted.first().is_none_or(|first| memchr::memmem::find(&names, first.as_bytes()).is_none()) {
            return Ok(found);
        }
        let table = self.bytes_up_to(table, EXPORTS_BYTES_MAX)?;
        let symbols = slice_from_all_bytes::<Sym64<LE>>(&table)
            .map_err(|()| Error::Format("a table has an invalid size"))?;
        for symbol in symbols.iter().filter(|symbol| !symbol.is_undefined(LE)) {
            self.step()?;
            let name = string_at(&names, symbol.st_name(LE).into());
            if let Some(at) = wanted.iter().position(|wanted| *wanted == name) {
                found[at] = Some(symbol.st_value(LE));
            }
        }
        Ok(found)
    }

    /// Calls `each` with every function and its mangled name, if any name contains `part`.
    pub(crate) fn each_function(&self, part: &str, each: impl FnMut(&str, Function)) -> Result<(), Error> {
        let finder = memchr::memmem::Finder::new(part);
        self.each_symbol(|names| finder.find(names).is_some(), each)
    }

    /// Calls `each` for every function in the symbol tables whose string table satisfies `is_of_interest`.
    fn each_symbol(
        &self,
        is_of_interest: impl Fn(&[u8]) -> bool,
        mut each: impl FnMut(&str, Function),
    ) -> Result<(), Error> {
        for table in self.tables() {
            let Some(names) = self.names_of(table) else { continue };
            let names = self.read(names.offset, names.size)?;
            if !is_of_interest(&names) {
                continue;
            }
            self.symbols(table, |symbol| {
                if symbol.is_defined
                    && let Some(function) = self.function(symbol.address, symbol.size)
                {
                    each(string_at(&names, symbol.name.into()), function);
                }
            })?;
        }
        Ok(())
    }

    fn table<T: Pod + Copy>(&self, offset: u64, count: u64) -> Result<Vec<T>, Error> {
        if count > SYMBOLS_READ.max(HEADERS_MAX as u64) {
            return Err(Error::Format("too many headers"));
        }
        let bytes = self.read(offset, count * size_of::<T>() as u64)?;
        slice_from_all_bytes(&bytes)
            .map(<[T]>::to_vec)
            .map_err(|()| Error::Format("a table has an invalid size"))
    }

    fn read(&self, offset: u64, size: u64) -> Result<Vec<u8>, Error> {
        if size > TABLE_MAX {
            return Err(Error::Format("a section is too large"));
        }
        Ok(self.file.read(offset, size, self.budget)?)
    }
}

/// Parses the Go linker's older compressed section format: a magic word, the size and the data.
fn zdebug<'a>(section: &Section, bytes: &'a [u8]) -> Option<(u64, &'a [u8])> {
    let rest = bytes.strip_prefix(b"ZLIB").filter(|_| section.name.starts_with(".zdebug_"))?;
    let (size, rest) = rest.split_first_chunk()?;
    Some((u64::from_be_bytes(*size), rest))
}

/// Returns the NUL-terminated string at this offset.
pub(crate) fn string_at(bytes: &[u8], at: u64) -> &str {
    text_up_to(bytes, at, NAME_MAX)
}

/// Returns an empty string if the string is longer than `length_max`.
fn text_up_to(bytes: &[u8], at: u64, length_max: usize) -> &str {
    let rest = usize::try_from(at).ok().and_then(|at| bytes.get(at..)).unwrap_or_default();
    let end = memchr::memchr(0, &rest[..rest.len().min(length_max + 1)]).unwrap_or(0);
    std::str::from_utf8(&rest[..end]).unwrap_or_default()
}
