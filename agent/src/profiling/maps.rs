//! Parses a process's memory mappings (`/proc/PID/maps`) and the symbol maps written by JIT compilers
//! (`/tmp/perf-PID.map`). Does no I/O.

use std::collections::BTreeMap;

/// Maximum number of JIT-compiled functions. The most recent ones are kept.
const COMPILED_MAX: usize = 200_000;

/// An executable mapping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mapping {
    pub(super) start: u64,
    pub(super) end: u64,
    /// File offset at which the mapping starts.
    pub(super) offset: u64,
    pub(super) device: String,
    /// 0 for mappings without a file.
    pub(super) inode: u64,
    /// Empty for anonymous memory; `[vdso]` and similar for kernel-provided mappings.
    pub(super) path: String,
}

impl Mapping {
    /// JIT code has no backing file, or one without a real path.
    pub(super) fn is_anonymous(&self) -> bool {
        self.inode == 0 || self.path.starts_with("/memfd:") || self.path.starts_with("/dev/zero")
    }

    /// The last component of the path.
    pub(super) fn file_name(&self) -> &str {
        let path = self.path.strip_suffix(" (deleted)").unwrap_or(&self.path);
        path.rsplit('/').next().unwrap_or(path)
    }
}

/// Parses lines like `7f2c-7f3d r-xp 00001000 fd:01 123456   /usr/lib/libc.so.6`, which are sorted by
/// address.
pub(super) fn parse(text: &str) -> Vec<Mapping> {
    text.lines().filter_map(line).collect()
}

fn line(line: &str) -> Option<Mapping> {
    let mut rest = line;
    let mut next = || {
        let trimmed = rest.trim_start();
        let (field, after) = trimmed.split_once(' ').unwrap_or((trimmed, ""));
        rest = after;
        (!field.is_empty()).then_some(field)
    };
    let (range, permissions, offset, device, inode) = (next()?, next()?, next()?, next()?, next()?);
    if permissions.as_bytes().get(2) != Some(&b'x') {
        return None;
    }
    let (start, end) = range.split_once('-')?;
    let number = |text: &str| u64::from_str_radix(text, 16).ok();
    Some(Mapping {
        start: number(start)?,
        end: number(end)?,
        offset: number(offset)?,
        device: device.to_owned(),
        inode: inode.parse().ok()?,
        path: rest.trim_start().to_owned(),
    })
}

/// Finds the mapping that contains an address.
pub(super) fn find(mappings: &[Mapping], address: u64) -> Option<&Mapping> {
    let after = mappings.partition_point(|mapping| mapping.start <= address);
    mappings.get(after.checked_sub(1)?).filter(|mapping| address < mapping.end)
}

/// Parses JIT symbols from `address size name` lines, with hexadecimal numbers. The result is sorted by
/// address. The Node.js agent names code that has moved `=ADDRESS`, with its previous address.
pub(super) fn perf_map(text: &str) -> Vec<(u64, u64, &str)> {
    let number = |text: &str| u64::from_str_radix(text.trim_start_matches("0x"), 16).ok();
    let entries = text.lines().skip(text.lines().count().saturating_sub(COMPILED_MAX)).filter_map(|line| {
        let mut fields = line.splitn(3, ' ');
        Some((number(fields.next()?)?, number(fields.next()?)?, fields.next()?))
    });
    let mut functions = BTreeMap::<u64, (u64, &str)>::new();
    for (start, size, name) in entries {
        let name = match name.strip_prefix('=').and_then(number) {
            Some(previous) => functions.remove(&previous).map(|(_, name)| name),
            None => Some(name),
        };
        // Later code has replaced whatever it overlaps.
        while let Some((&other, &(other_size, _))) = functions.range(..start.saturating_add(size)).next_back()
            && other.saturating_add(other_size) > start
        {
            functions.remove(&other);
        }
        functions.extend(name.filter(|_| size > 0).map(|name| (start, (size, name))));
    }
    functions.into_iter().map(|(start, (size, name))| (start, size, name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
5500-5600 r-xp 00001000 fd:01 11                         /opt/my app/server
5600-5700 r--p 00002000 fd:01 11                         /opt/my app/server
7f00-7f10 r-xp 00000000 00:00 0
7f20-7f30 r-xp 00000000 fd:01 12                         /usr/lib/libold.so (deleted)
7fff-8000 r-xp 00000000 00:00 0                          [vdso]
";

    #[test]
    fn addresses_are_found_in_executable_mappings() {
        let mappings = parse(TEXT);
        let check = |address: u64, expected: Option<&str>| {
            assert_eq!(find(&mappings, address).map(Mapping::file_name), expected, "{address:x}");
        };
        check(0x5500, Some("server"));
        check(0x55ff, Some("server"));
        check(0x5600, None);
        check(0x7f05, Some(""));
        check(0x7f25, Some("libold.so"));
        check(0x7fff, Some("[vdso]"));
        check(0x10, None);
        assert_eq!((mappings[0].offset, mappings[0].inode), (0x1000, 11));
    }

    #[test]
    fn last_entry_for_an_address_wins() {
        let text =
            "7f0010 20 py::f:/app.py\n0x7f0000 10 py::g:/app.py\nnonsense\n7f0010 30 py::f2:/my app.py\n";
        assert_eq!(
            perf_map(text),
            [(0x7f_0000, 0x10, "py::g:/app.py"), (0x7f_0010, 0x30, "py::f2:/my app.py")]
        );
    }

    #[test]
    fn moved_code_keeps_its_name_and_replaces_what_it_overlaps() {
        let text = "100 40 hot\n200 10 old\n210 10 older\n240 10 kept\n1f8 40 =100\n300 10 =999\n";
        assert_eq!(perf_map(text), [(0x1f8, 0x40, "hot"), (0x240, 0x10, "kept")]);
    }
}
