//! Reads the table of functions that Go uses for stack traces (`.gopclntab`).
//!
//! It exists even in stripped programs. But programs that are linked by the C linker have it inside a section
//! with other data, where it has to be searched for.

use super::super::Error;
use super::super::elf::{Elf, text};
use super::number;

/// The second name was used for position-independent programs until 1.25.
const SECTIONS: [&str; 2] = [".gopclntab", ".data.rel.ro.gopclntab"];
/// The section into which the C linker puts the table.
const MIXED: &str = ".data.rel.ro";
/// Since 1.26, the address at which the code begins is in this section; before, it was in the table itself.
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

/// The table's bytes, and its address in memory.
pub(super) struct Table {
    bytes: Vec<u8>,
    address: u64,
}

pub(super) fn bytes(elf: &Elf) -> Result<Table, Error> {
    if let Some(section) = SECTIONS.iter().find_map(|name| elf.section(name)) {
        return Ok(Table { bytes: elf.bytes(section)?, address: section.address });
    }
    let none = Error::Form("there is no table of functions");
    let Some(section) = elf.section(MIXED) else { return Err(none) };
    let mut bytes = elf.bytes(section)?;
    let at =
        [MAGIC_20, MAGIC_18, MAGIC_16].into_iter().find_map(|magic| search(&bytes, magic)).ok_or(none)?;
    bytes.drain(..at);
    Ok(Table { bytes, address: section.address + at as u64 })
}

/// Searches for the table: these bytes at a multiple of 8, followed by offsets of parts in ascending order.
fn search(bytes: &[u8], magic: u32) -> Option<usize> {
    let head = [magic.to_le_bytes(), HEAD].concat();
    memchr::memmem::find_iter(bytes, &head).find(|at| {
        let first = if magic == MAGIC_16 { 24 } else { 32 };
        let parts = [0, 8, 16, 24, 32].map(|part| number(bytes, at + first + part).unwrap_or(0));
        at % 8 == 0 && parts[0] != 0 && parts.is_sorted() && parts[4] < (bytes.len() - at) as u64
    })
}

/// The address to which the table's offsets are relative.
fn code_start(elf: &Elf, table: &Table) -> Result<u64, Error> {
    let place =
        elf.section(MODULE).map_or(table.address + TABLE_TEXT, |section| section.address + MODULE_TEXT);
    match elf.pointer(place)? {
        0 => Err(Error::Form("it is not known where the code begins")),
        start => Ok(start),
    }
}

/// The table in the format of Go 1.16, 1.18 or 1.20. The latter two do not differ in what is read here.
pub(super) struct FunctionTable<'a> {
    names: &'a [u8],
    /// For each function its address, and an offset in this same part at which its name is found.
    functions: &'a [u8],
    count: u64,
    form: Form,
}

#[derive(Debug, Clone, Copy)]
enum Form {
    /// Absolute addresses.
    Addresses,
    /// Offsets from the beginning of the code.
    Distances { start: u64 },
}

impl<'a> FunctionTable<'a> {
    pub(super) fn read(elf: &Elf, table: &'a Table) -> Result<Self, Error> {
        let bytes = &table.bytes[..];
        let magic = bytes.first_chunk().map(|magic| u32::from_le_bytes(*magic));
        let (form, first) = match magic {
            Some(MAGIC_16) => (Form::Addresses, 24),
            Some(MAGIC_18 | MAGIC_20) => (Form::Distances { start: code_start(elf, table)? }, 32),
            _ => return Err(Error::Form("the table of functions has a form that is not known")),
        };
        let part = |at: usize| {
            let offset = usize::try_from(number(bytes, at)?).ok();
            offset
                .and_then(|offset| bytes.get(offset..))
                .ok_or(Error::Form("the table of functions is too short"))
        };
        Ok(Self { names: part(first)?, functions: part(first + 32)?, count: number(bytes, 8)?, form })
    }

    pub(super) fn count(&self) -> u64 {
        // An entry has at least 8 bytes, whatever the header claims.
        self.count.min(self.functions.len() as u64 / 8)
    }

    /// Name, start address and end address of a function.
    pub(super) fn function(&self, index: u64) -> Option<(&'a str, u64, u64)> {
        let index = usize::try_from(index).ok()?;
        let address = |index: usize| match self.form {
            Form::Addresses => number(self.functions, index * 16).ok(),
            Form::Distances { start } => Some(start + u64::from(word(self.functions, index * 8)?)),
        };
        let (place, name) = match self.form {
            Form::Addresses => (number(self.functions, index * 16 + 8).ok()?, 8),
            Form::Distances { .. } => (u64::from(word(self.functions, index * 8 + 4)?), 4),
        };
        let name = word(self.functions, usize::try_from(place).ok()?.checked_add(name)?)?;
        Some((text(self.names, u64::from(name)), address(index)?, address(index + 1)?))
    }
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().map(|word| u32::from_le_bytes(*word))
}
