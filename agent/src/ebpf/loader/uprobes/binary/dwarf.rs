//! Reads field offsets from a Go program's debug information.

use gimli::{DebuggingInformationEntry, EndianSlice, LittleEndian, constants};

use super::Error;
use crate::observed::elf::{Elf, TABLE_MAX};

type Slice<'a> = EndianSlice<'a, LittleEndian>;
type Dwarf<'a> = gimli::Dwarf<Slice<'a>>;
type Unit<'a> = gimli::Unit<Slice<'a>>;

/// Name of the compilation unit for Go's runtime.
const RUNTIME: &[u8] = b"runtime";
/// Abbreviations take many times their size once they are parsed. Go has about a kilobyte of them.
const ABBREVIATIONS_MAX: u64 = 256 << 10;

/// Returns the offsets of fields such as (`runtime.g`, `goid`), in order, or `None` if there is no debug
/// information.
pub(super) fn offsets<const N: usize>(
    elf: &Elf,
    fields: [(&str, &str); N],
) -> Result<Option<[u64; N]>, Error> {
    // All sections are in memory at once, so they share one limit.
    let mut bytes_left = TABLE_MAX;
    let mut load = |id: gimli::SectionId| {
        let name = id.name();
        let section =
            elf.section(name).cloned().or_else(|| elf.section(&name.replacen('.', ".z", 1)).cloned());
        let limit = if id == gimli::SectionId::DebugAbbrev { ABBREVIATIONS_MAX } else { TABLE_MAX };
        let bytes =
            section.map_or(Ok(Vec::new()), |section| elf.bytes_up_to(&section, limit.min(bytes_left)))?;
        bytes_left -= bytes.len() as u64;
        Ok::<_, Error>(bytes)
    };
    let sections = gimli::DwarfSections::load(|id| match id {
        gimli::SectionId::DebugInfo
        | gimli::SectionId::DebugAbbrev
        | gimli::SectionId::DebugStr
        | gimli::SectionId::DebugLineStr
        | gimli::SectionId::DebugStrOffsets
        | gimli::SectionId::DebugAddr => load(id),
        _ => Ok(Vec::new()),
    })?;
    let dwarf = sections.borrow(|bytes| EndianSlice::new(bytes, LittleEndian));
    runtime_offsets(elf, &dwarf, fields)
}

impl From<gimli::Error> for Error {
    fn from(_: gimli::Error) -> Self {
        Self::Format("failed to read debug information")
    }
}

fn runtime_offsets<const N: usize>(
    elf: &Elf,
    dwarf: &Dwarf<'_>,
    fields: [(&str, &str); N],
) -> Result<Option<[u64; N]>, Error> {
    let mut units = dwarf.units();
    while let Some(header) = units.next()? {
        elf.step()?;
        let unit = dwarf.unit(header)?;
        if unit.name.is_some_and(|name| name.slice() == RUNTIME) {
            return unit_offsets(elf, dwarf, &unit, fields);
        }
    }
    Ok(None)
}

fn unit_offsets<const N: usize>(
    elf: &Elf,
    dwarf: &Dwarf<'_>,
    unit: &Unit<'_>,
    fields: [(&str, &str); N],
) -> Result<Option<[u64; N]>, Error> {
    let mut found = [None; N];
    let mut structure: &[u8] = &[];
    let mut entries = unit.entries();
    while let Some(entry) = entries.next_dfs()? {
        elf.step()?;
        match entry.tag() {
            constants::DW_TAG_structure_type => structure = name_of(dwarf, unit, entry)?,
            constants::DW_TAG_member => {
                if fields.iter().all(|(of, _)| of.as_bytes() != structure) {
                    continue;
                }
                let field = name_of(dwarf, unit, entry)?;
                for (at, (of, name)) in fields.iter().enumerate() {
                    if of.as_bytes() == structure && name.as_bytes() == field {
                        found[at] = entry
                            .attr(constants::DW_AT_data_member_location)
                            .and_then(|attribute| attribute.udata_value());
                    }
                }
            }
            _ => {}
        }
        if let Some(all) = all(&found) {
            return Ok(Some(all));
        }
    }
    Ok(None)
}

fn all<const N: usize>(found: &[Option<u64>; N]) -> Option<[u64; N]> {
    let mut all = [0; N];
    for (to, from) in all.iter_mut().zip(found) {
        *to = (*from)?;
    }
    Some(all)
}

fn name_of<'a>(
    dwarf: &Dwarf<'a>,
    unit: &Unit<'a>,
    entry: &DebuggingInformationEntry<Slice<'a>>,
) -> gimli::Result<&'a [u8]> {
    let name = entry.attr_value(constants::DW_AT_name);
    name.map_or(Ok(&[][..]), |name| Ok(dwarf.attr_string(unit, name)?.slice()))
}
