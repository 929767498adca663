//! Formats tables with space-aligned columns.

/// Longer cells are truncated so that they do not push the others off the screen.
const CELL_CHARS_MAX: usize = 200;

/// Formats a header and rows. Control characters become `?`, because cells contain untrusted data that must
/// not control the terminal.
pub fn aligned(header: &[impl AsRef<str>], rows: &[Vec<String>]) -> String {
    let header: Vec<String> = header.iter().map(|cell| sanitize(cell.as_ref())).collect();
    let rows: Vec<Vec<String>> =
        rows.iter().map(|row| row.iter().map(|cell| sanitize(cell)).collect()).collect();
    let widths: Vec<usize> = (0..header.len())
        .map(|column| {
            let cells = std::iter::once(&header).chain(&rows).filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        })
        .collect();
    std::iter::once(&header).chain(&rows).map(|row| line(row, &widths)).collect()
}

fn line(row: &[String], widths: &[usize]) -> String {
    let mut line = String::new();
    for (cell, width) in row.iter().zip(widths) {
        line.push_str(cell);
        line.extend(std::iter::repeat_n(' ', width + 2 - cell.chars().count()));
    }
    line.truncate(line.trim_end().len());
    line.push('\n');
    line
}

/// Replaces control characters and truncates long strings.
pub(crate) fn sanitize(cell: &str) -> String {
    let mut clean: String = cell
        .chars()
        .take(CELL_CHARS_MAX)
        .map(|c| if metaflow_terminal::is_control(c) { '?' } else { c })
        .collect();
    if cell.chars().nth(CELL_CHARS_MAX).is_some() {
        clean.push_str("...");
    }
    clean
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_control_characters_replaced() {
        let rows = [vec!["é".to_owned(), "1".to_owned()], vec!["a\x1b[2J".to_owned(), String::new()]];
        assert_eq!(aligned(&["N", "COUNT"], &rows), "N      COUNT\né      1\na?[2J\n");
    }

    #[test]
    fn long_cells_are_truncated() {
        let table = aligned(&["A"], &[vec!["x".repeat(1000)]]);
        assert!(table.len() < 220 && table.ends_with("...\n"));
    }
}
