//! Reads the function table that Go uses for stack traces (`.gopclntab`).
//!
//! It exists even in stripped executables. The C linker, however, merges it into a section with other data,
//! where it must be searched for.

use super::elf::{Elf, Error, string_at};

/// The section in which a Go program stores its version.
pub(crate) const BUILD: &str = ".go.buildinfo";
/// The second name was used for position-independent executables until 1.25.
const SECTIONS: [&str; 2] = [".gopclntab", ".data.rel.ro.gopclntab"];
/// The section into which the C linker puts the table.
const MIXED: &str = ".data.rel.ro";
/// Since 1.26, this section holds the start address of the code; before that, the table itself did.
const MODULE: &str = ".go.module";
const MODULE_TEXT: u64 = 176;
const TABLE_TEXT: u64 = 24;

const MAGIC_16: u32 = 0xffff_fffa;
const MAGIC_18: u32 = 0xffff_fff0;
const MAGIC_20: u32 = 0xffff_fff1;
/// Follows the magic number: two zeros, the size of the smallest instruction, the size of an address.
#[cfg(target_arch = "x86_64")]
const HEAD: [u8; 4] = [0, 0, 1, 8];
#[cfg(target_arch = "aarch64")]
const HEAD: [u8; 4] = [0, 0, 4, 8];

/// The table's bytes, its address in memory, and its offset in the file.
pub(crate) struct Table {
    bytes: Vec<u8>,
    address: u64,
    offset: u64,
}

pub(crate) fn bytes(elf: &Elf) -> Result<Table, Error> {
    if let Some(section) = SECTIONS.iter().find_map(|name| elf.section(name)) {
        return Ok(Table { bytes: elf.bytes(section)?, address: section.address, offset: section.offset });
    }
    let none = Error::Format("no function table found");
    let Some(section) = elf.section(MIXED) else { return Err(none) };
    let mut bytes = elf.bytes(section)?;
    let at =
        [MAGIC_20, MAGIC_18, MAGIC_16].into_iter().find_map(|magic| search(&bytes, magic)).ok_or(none)?;
    bytes.drain(..at);
    Ok(Table { bytes, address: section.address.wrapping_add(at as u64), offset: section.offset + at as u64 })
}

/// Searches for the table: its header at a multiple of 8, followed by ascending subtable offsets.
fn search(bytes: &[u8], magic: u32) -> Option<usize> {
    let head = [magic.to_le_bytes(), HEAD].concat();
    memchr::memmem::find_iter(bytes, &head).find(|at| {
        let first = if magic == MAGIC_16 { 24 } else { 32 };
        let parts = [0, 8, 16, 24, 32].map(|part| number(bytes, at + first + part).unwrap_or(0));
        at % 8 == 0 && parts[0] != 0 && parts.is_sorted() && parts[4] < (bytes.len() - at) as u64
    })
}

/// The base address for the table's offsets.
fn code_start(elf: &Elf, table: &Table) -> Result<u64, Error> {
    let (start, offset) =
        elf.section(MODULE).map_or((table.address, TABLE_TEXT), |section| (section.address, MODULE_TEXT));
    match elf.pointer(start.wrapping_add(offset))? {
        0 => Err(Error::Format("unknown code start address")),
        start => Ok(start),
    }
}

/// A function table in the Go 1.16, 1.18 or 1.20 format. The last two are identical in the fields read here.
pub(crate) struct FunctionTable<'a> {
    names: &'a [u8],
    /// The offset of the names in the file.
    pub(crate) names_offset: u64,
    /// For each function, its address and the offset within this subtable at which to find its name.
    functions: &'a [u8],
    count: u64,
    form: AddressFormat,
}

#[derive(Debug, Clone, Copy)]
enum AddressFormat {
    /// Absolute addresses.
    Absolute,
    /// Offsets from the start of the code.
    Relative { start: u64 },
}

impl<'a> FunctionTable<'a> {
    pub(crate) fn read(elf: &Elf, table: &'a Table) -> Result<Self, Error> {
        let bytes = &table.bytes[..];
        let magic = bytes.first_chunk().map(|magic| u32::from_le_bytes(*magic));
        let (form, first) = match magic {
            Some(MAGIC_16) => (AddressFormat::Absolute, 24),
            Some(MAGIC_18 | MAGIC_20) => (AddressFormat::Relative { start: code_start(elf, table)? }, 32),
            _ => return Err(Error::Format("unknown function table format")),
        };
        let part = |at: usize| {
            let offset = usize::try_from(number(bytes, at)?).ok();
            offset
                .and_then(|offset| bytes.get(offset..))
                .ok_or(Error::Format("the function table is truncated"))
        };
        let names = part(first)?;
        let names_offset = table.offset + (bytes.len() - names.len()) as u64;
        Ok(Self { names, names_offset, functions: part(first + 32)?, count: number(bytes, 8)?, form })
    }

    pub(crate) fn count(&self) -> u64 {
        // An entry has at least 8 bytes, whatever the header claims.
        self.count.min(self.functions.len() as u64 / 8)
    }

    pub(crate) fn name(&self, offset: u32) -> &'a str {
        string_at(self.names, offset.into())
    }

    /// The offset of a function's name, its start address and its end address.
    pub(crate) fn function(&self, index: u64) -> Option<(u32, u64, u64)> {
        let index = usize::try_from(index).ok()?;
        let address = |index: usize| match self.form {
            AddressFormat::Absolute => number(self.functions, index * 16).ok(),
            AddressFormat::Relative { start } => start.checked_add(word(self.functions, index * 8)?.into()),
        };
        let (offset, name) = match self.form {
            AddressFormat::Absolute => (number(self.functions, index * 16 + 8).ok()?, 8),
            AddressFormat::Relative { .. } => (u64::from(word(self.functions, index * 8 + 4)?), 4),
        };
        let name = word(self.functions, usize::try_from(offset).ok()?.checked_add(name)?)?;
        Some((name, address(index)?, address(index + 1)?))
    }
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().map(|word| u32::from_le_bytes(*word))
}

pub(crate) fn number(bytes: &[u8], at: usize) -> Result<u64, Error> {
    let number = bytes.get(at..).and_then(|rest| rest.first_chunk());
    number.map(|number| u64::from_le_bytes(*number)).ok_or(Error::Format("a table is too short"))
}
