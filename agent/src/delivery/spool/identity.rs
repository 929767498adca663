//! Small files beside the spool, each replaced as a whole: the generation, the agent's id, and the node's
//! proof for this id.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

/// Generations count seconds from this Unix time (2024-01-01).
const GENERATION_EPOCH: u64 = 1_704_067_200;

/// The generation of a spool created at `now`, in microseconds since the Unix epoch.
pub fn generation_at(now: u64) -> u32 {
    u32::try_from((now / 1_000_000).saturating_sub(GENERATION_EPOCH)).unwrap_or(u32::MAX).max(1)
}

/// Reads a number from a file, or `None` if the file is missing or corrupt.
pub(super) fn read_number(path: &Path) -> io::Result<Option<u32>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(parse_number(&text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the numbers in a file, skipping corrupt ones.
pub(super) fn read_numbers(path: &Path) -> io::Result<Vec<u32>> {
    match fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).lines().filter_map(parse_number).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

fn parse_number(text: &str) -> Option<u32> {
    let (number, crc) = text.trim_end().split_once(' ')?;
    (u32::from_str_radix(crc, 16).ok()? == crc32fast::hash(number.as_bytes())).then(|| number.parse().ok())?
}

/// Atomically replaces the number in a file.
pub(super) fn write_number(path: &Path, number: u32) -> io::Result<()> {
    write_numbers(path, &[number])
}

/// Atomically replaces a file with several numbers, one per line.
pub(super) fn write_numbers(path: &Path, numbers: &[u32]) -> io::Result<()> {
    write(path, numbers.iter().copied().map(format_number).collect::<String>().as_bytes())
}

/// Stores the generation. A full disk has no room for a replacement file, but the agent must still start in
/// order to send what it has spooled, so the file is then overwritten in place. A torn write fails the
/// checksum, and the segments also record the generation.
pub(super) fn write_generation(path: &Path, generation: u32) -> io::Result<()> {
    match write_number(path, generation) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            let line = format_number(generation);
            let mut file = File::options().write(true).open(path).or(Err(error))?;
            file.write_all(line.as_bytes())?;
            file.set_len(line.len() as u64)?;
            file.sync_all()
        }
        result => result,
    }
}

fn format_number(number: u32) -> String {
    let number = number.to_string();
    format!("{number} {:08x}\n", crc32fast::hash(number.as_bytes()))
}

/// Reads the node's proof for the agent ID, or nothing if the file is missing. Nodes detect a corrupt proof.
pub(super) fn read_proof(path: &Path) -> io::Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

pub(super) fn write_proof(path: &Path, proof: &[u8]) -> io::Result<()> {
    write(path, proof)
}

pub(super) fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    metaflow_files::replace(path, content, metaflow_files::PRIVATE)
}
