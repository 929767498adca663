//! Renders the reference pages in `docs/`, and checks that the committed ones are current.

pub mod commands;
pub mod http;
pub mod settings;

use std::path::Path;

/// Compares a file in `docs/` with `fresh`, or replaces it if `UPDATE_GOLDEN` is set.
pub fn check(name: &str, fresh: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(name);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, fresh).expect("docs/ is writable");
    }
    let golden = std::fs::read_to_string(&path).unwrap_or_default();
    let line = golden.lines().zip(fresh.lines()).find(|(old, new)| old != new);
    assert!(golden == fresh, "docs/{name} changed at {line:?}; UPDATE_GOLDEN=1 accepts");
}

/// Joins blocks of Markdown, leaving out the empty ones.
fn page(source: &str, blocks: &[String]) -> String {
    let blocks: Vec<_> = blocks.iter().map(|block| block.trim()).filter(|block| !block.is_empty()).collect();
    format!("<!-- Generated from {source}. UPDATE_GOLDEN=1 regenerates it. -->\n\n{}\n", blocks.join("\n\n"))
}

/// A Markdown table, or nothing if there are no rows.
fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let cell = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    let rows: String = rows.into_iter().map(|row| format!("| {} |\n", row.map(cell).join(" | "))).collect();
    if rows.is_empty() { rows } else { format!("| {} |\n|{}\n{rows}", header.join(" | "), "---|".repeat(N)) }
}

/// Escapes plain text for Markdown, except in code spans, and links the pages that it mentions.
fn prose(text: &str) -> String {
    let link = |word: &str| match word.split_once("docs/").and_then(|(_, rest)| rest.split_once(".md")) {
        Some((page, _)) => word.replace(&format!("docs/{page}.md"), &format!("[{page}.md](../{page}.md)")),
        None => word.replace('*', "\\*").replace('<', "\\<").replace("--", "\\--"),
    };
    let parts = text.split('`').enumerate().map(|(at, part)| {
        if at % 2 == 0 { part.split_inclusive([' ', '\n']).map(link).collect() } else { part.to_owned() }
    });
    parts.collect::<Vec<_>>().join("`")
}

/// A link to a heading on the same page.
fn link(heading: &str) -> String {
    let kept = heading.chars().filter(|letter| letter.is_alphanumeric() || " -_".contains(*letter));
    format!("[{heading}](#{})", kept.collect::<String>().to_lowercase().replace(' ', "-"))
}
