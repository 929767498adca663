//! Explains why an engine with damaged files does not start, and what a repair would lose.

use std::{
    cmp::Reverse,
    fs,
    path::{Path, PathBuf},
};

/// Explains the output of an embedded engine that could not load a table or database definition below `data`.
/// None if it failed for another reason.
pub(super) fn explain_definition(data: &Path, output: &str) -> Option<String> {
    // ClickHouse also names the definition when a file in the table's directory is at fault.
    if output.contains("format_version.txt") {
        return Some("the format_version.txt named below is damaged: write 1 into it".to_owned());
    }
    let mut words = output.split_whitespace().map(|word| word.trim_end_matches(['.', ',', ':', ')']));
    let file = data.join(words.find(|word| word.ends_with(".sql") && !word.ends_with("/start.sql"))?);
    let name = file.file_stem()?;
    let tables = entries(&data.join("data")).flat_map(|database| entries(&database));
    let affected =
        tables.filter(|table| table.ends_with(name) || table.parent().is_some_and(|it| it.ends_with(name)));
    let rows: u64 = affected.map(|table| rows_on_disk(&table)).sum();
    Some(format!(
        "the definition {} is damaged: restore it from a backup, or move it away to start with empty tables \
         in its place, which loses up to {rows} rows",
        file.display()
    ))
}

/// Counts the rows in the parts of a table. Parts are named `partition_first_last_level`, after their block
/// numbers; one that a merge or mutation has replaced stays on disk for some minutes and is not counted.
fn rows_on_disk(table: &Path) -> u64 {
    let read = |part: PathBuf| {
        let mut name = part.file_name()?.to_str()?.split('_');
        let partition = name.next()?.to_owned();
        let (first, last): (u64, u64) = (name.next()?.parse().ok()?, name.next()?.parse().ok()?);
        let rows: u64 = fs::read_to_string(part.join("count.txt")).ok()?.trim().parse().ok()?;
        Some((partition, first, Reverse(last), rows))
    };
    let mut parts: Vec<_> = entries(table).filter_map(read).collect();
    parts.sort();
    parts.dedup_by(|(partition, first, ..), (kept, _, Reverse(last), _)| partition == kept && first <= last);
    parts.iter().map(|(.., rows)| rows).sum()
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}
