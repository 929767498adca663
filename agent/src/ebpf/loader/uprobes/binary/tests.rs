//! Tests with crafted ELF files whose small parts add up to a large total.

use object::elf::{SHF_COMPRESSED, SHT_PROGBITS, SHT_STRTAB, SHT_SYMTAB, SectionFlags, SectionType};

use super::*;

const HEADER_BYTES: u64 = 64;
const NO_FLAGS: SectionFlags = SectionFlags(0);

/// A section header for `size` bytes at the beginning of the data. Its link is section 0.
fn section(name: u32, kind: SectionType, flags: SectionFlags, size: usize) -> Vec<u8> {
    let numbers = [u64::from(name) | u64::from(kind.0) << 32, flags.0, 0, HEADER_BYTES, size as u64, 0, 0, 0];
    numbers.map(u64::to_le_bytes).concat()
}

/// Passes `check` a file with `data` and these sections. The data also holds their names.
fn with_elf(data: &[u8], sections: &[Vec<u8>], check: impl FnOnce(&Elf)) {
    let mut header = std::fs::read("/bin/sh").unwrap()[..HEADER_BYTES as usize].to_vec();
    header[40..48].copy_from_slice(&(HEADER_BYTES + data.len() as u64).to_le_bytes());
    header[56..64].copy_from_slice(&[0, 64, sections.len() as u16 + 1, 0].map(u16::to_le_bytes).concat());
    let file = tempfile::NamedTempFile::new().unwrap();
    let names = section(0, SHT_STRTAB, NO_FLAGS, data.len());
    std::fs::write(&file, [&header, data, &names, &sections.concat()].concat()).unwrap();
    let file = Root::of(std::process::id()).unwrap().open(&file).unwrap();
    check(&Elf::open(&file, &Budget::new(BUDGET_BYTES)).unwrap());
}

#[test]
fn sections_do_not_each_get_a_copy_of_a_long_name() {
    let name = "a".repeat(1 << 20);
    let sections = vec![section(0, SHT_PROGBITS, NO_FLAGS, 0); 300];
    with_elf(format!("{name}\0").as_bytes(), &sections, |elf| assert!(elf.section(&name).is_none()));
}

#[test]
fn tables_that_share_their_bytes_use_up_the_budget() {
    let sections = vec![section(0, SHT_SYMTAB, NO_FLAGS, 0); 16_000];
    with_elf(&vec![0; 1 << 20], &sections, |elf| {
        let error = elf.functions(&[]).unwrap_err();
        assert_eq!(error.to_string(), "it takes too much memory or time to parse");
    });
}

#[test]
fn a_compressed_section_is_limited_by_its_decompressed_size() {
    let mut data = [1, 1 << 20, 1].map(u64::to_le_bytes).concat();
    data.extend(miniz_oxide::deflate::compress_to_vec_zlib(&vec![0; 1 << 20], 1));
    let name = data.len();
    data.extend(b".debug_abbrev\0");
    with_elf(&data, &[section(name as u32, SHT_PROGBITS, SHF_COMPRESSED, name)], |elf| {
        assert_eq!(dwarf::offsets(elf, [("a", "b")]).unwrap_err().to_string(), "a section is too large");
    });
}

#[test]
fn a_go_function_table_has_no_more_entries_than_bytes() {
    let head = [0xffff_fffa, u64::MAX, 0, 0, 0, 0, 0, 0].map(u64::to_le_bytes).concat();
    let data = [&head[..], b".gopclntab\0.go.buildinfo\0"].concat();
    let mut build = section(75, SHT_PROGBITS, NO_FLAGS, 64);
    build[24..32].copy_from_slice(&(HEADER_BYTES + data.len() as u64).to_le_bytes());
    let data = [&data[..], b"\xff Go buildinf:\x08\x02", &[0; 16], b"\x06go1.20", &[0; 32]].concat();
    with_elf(&data, &[section(64, SHT_PROGBITS, NO_FLAGS, 64), build], |elf| {
        assert_eq!(find(elf, true).unwrap().go_problem, Some("no symbols for the Go runtime"));
    });
}

#[test]
fn the_places_to_probe_in_a_file_are_limited() {
    let mut findings = BinaryAnalysis::default();
    assert!(findings.add(std::iter::repeat(ProbePoint { program: ENTRY, offset: 0 })).is_err());
    assert!(findings.points.is_empty());
}
