//! Finds a row in a SQLite database, in which Podman stores its containers.
//!
//! Scans the file page by page. Container IDs are unique, so no index or table name is needed. Deleted rows
//! may be found too, which is harmless when looking up a running container.

/// The first byte of a table leaf page.
const IS_LEAF: u8 = 13;
/// Size of the file header that precedes the first page's content.
const FILE_HEADER: usize = 100;
const PAGE_BYTES_MIN: usize = 512;
/// Larger rows are skipped. A container's row has about 20,000 bytes and a few columns.
const ROW_BYTES_MAX: usize = 1 << 20;
const COLUMNS_MAX: usize = 64;
/// Minimum size of a row in a page.
const CELL_BYTES_MIN: usize = 4;

/// Returns the first `Some` result of `wanted`, which receives each row's columns as strings, with `None` for
/// other types.
pub(super) fn find<T>(file: &[u8], wanted: impl Fn(&[Option<&str>]) -> Option<T>) -> Option<T> {
    // 1 means 65,536.
    let page_bytes = match u16_at(file, 16)? {
        1 => 1 << 16,
        bytes => bytes,
    };
    let usable = page_bytes.checked_sub(usize::from(*file.get(20)?))?;
    let pages = file.chunks_exact(Some(page_bytes).filter(|bytes| *bytes >= PAGE_BYTES_MIN)?);
    // Rows that share their bytes could add up to many times the size of the file.
    let mut bytes_left = 2 * file.len();
    pages.enumerate().find_map(|(number, page)| {
        let header = if number == 0 { FILE_HEADER } else { 0 };
        let cells = if page[header] == IS_LEAF { u16_at(page, header + 3)? } else { 0 };
        (0..cells.min(page_bytes / CELL_BYTES_MIN)).find_map(|cell| {
            let at = u16_at(page, header + 8 + 2 * cell)?;
            let length = self::number(&mut page.get(at..)?).filter(|length| *length <= ROW_BYTES_MAX)?;
            bytes_left = bytes_left.checked_sub(length)?;
            let row = row(file, page, at, page_bytes, usable)?;
            wanted(&texts(&row)?)
        })
    })
}

/// Reads a row's payload. Whatever does not fit in its page is in a chain of overflow pages.
fn row(file: &[u8], page: &[u8], at: usize, page_bytes: usize, usable: usize) -> Option<Vec<u8>> {
    let mut cell = page.get(at..usable)?;
    let length = number(&mut cell).filter(|length| *length <= file.len())?;
    number(&mut cell)?;
    // The format defines how much is stored inline: everything, or an amount that leaves full overflow pages.
    let (most, least) = (usable - 35, (usable - 12) * 32 / 255 - 23);
    let here = if length <= most {
        length
    } else {
        Some(least + (length - least) % (usable - 4)).filter(|here| *here <= most).unwrap_or(least)
    };
    let mut row = cell.get(..here)?.to_vec();
    let mut next = cell.get(here..).unwrap_or_default();
    while row.len() < length {
        let page = usize::try_from(u32::from_be_bytes(*next.first_chunk()?)).ok()?;
        let from = page.checked_sub(1)?.checked_mul(page_bytes)?;
        next = file.get(from..from + usable)?;
        row.extend_from_slice(&next[4..usable.min(4 + length - row.len())]);
    }
    Some(row)
}

/// A row's columns, with `None` for those that are not strings.
fn texts(row: &[u8]) -> Option<Vec<Option<&str>>> {
    let mut rest = row;
    let header = number(&mut rest)?;
    let mut kinds = row.get(row.len() - rest.len()..header)?;
    let mut values = &row[header..];
    let mut texts = Vec::new();
    while !kinds.is_empty() && texts.len() < COLUMNS_MAX {
        let kind = number(&mut kinds)?;
        let length = match kind {
            0 | 8 | 9 => 0,
            1..=4 => kind,
            5 => 6,
            6 | 7 => 8,
            _ => kind.saturating_sub(12) / 2,
        };
        let (value, after) = values.split_at_checked(length)?;
        // Podman stores strings as TEXT in some columns and as BLOB in others.
        texts.push(if kind >= 12 { str::from_utf8(value).ok() } else { None });
        values = after;
    }
    Some(texts)
}

/// Reads a varint: seven bits per byte, most significant first.
fn number(bytes: &mut &[u8]) -> Option<usize> {
    let mut number = 0;
    for _ in 0..5 {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number = number << 7 | usize::from(byte & 0x7f);
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

fn u16_at(bytes: &[u8], at: usize) -> Option<usize> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_be_bytes).map(usize::from)
}
