//! Gives a process a wall clock of its own. Linux has only one, so this preloads Debian's libfaketime, which
//! reads an offset from a file. The monotonic clock, which timeouts use, is unaffected.

use std::path::Path;

use anyhow::{Result, ensure};

/// The environment variables of a process whose offset is in `file`.
pub fn environment(file: &Path) -> Result<Vec<(String, String)>> {
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    ensure!(Path::new(&library).exists(), "{library} is missing: install the faketime package (./dev setup)");
    Ok([
        ("LD_PRELOAD", library.as_str()),
        ("FAKETIME_TIMESTAMP_FILE", &file.display().to_string()),
        ("FAKETIME_CACHE_DURATION", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("FAKETIME_DONT_RESET", "1"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()))
    .to_vec())
}

/// Offsets the clock from the machine's, within a second.
pub fn set_offset(file: &Path, seconds: i64) -> Result<()> {
    // The process must never read a partial file.
    let new = file.with_extension("new");
    std::fs::write(&new, format!("{seconds:+}\n"))?;
    Ok(std::fs::rename(new, file)?)
}
