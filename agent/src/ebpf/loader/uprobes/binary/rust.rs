//! Finds rustls in Rust programs by its function names. Arguments are passed as in C; the eBPF programs
//! handle the different return conventions.
//!
//! A program that lacks these symbols, because it was stripped or link-time optimization inlined the
//! functions, cannot be probed.

use super::{BinaryAnalysis, Error, ProbePoint};
use crate::observed::elf::Elf;

/// The library's name as it appears in its symbols. `*` stands for it below.
pub(super) const LIBRARY: &str = "rustls";

/// Function names, as [`canonical`] spells them, and the eBPF programs that run there. The first is required,
/// as is some way to capture received plaintext.
const FUNCTIONS: [(&str, &[&str]); 5] = [
    ("<*::conn::Writer as Write>::write", &["rustls_enter", "rustls_write"]),
    ("<*::conn::Writer as Write>::write_vectored", &["rustls_enter", "rustls_write_vectored"]),
    ("<*::conn::Reader as Read>::read", &["rustls_enter", "rustls_read"]),
    ("<*::conn::Reader>::into_first_chunk", &["rustls_shown"]),
    ("<*::conn::Reader as BufRead>::consume", &["rustls_taken"]),
];
pub(in crate::ebpf::loader) const PROGRAMS: [&str; 6] =
    ["rustls_enter", "rustls_read", "rustls_write", "rustls_write_vectored", "rustls_shown", "rustls_taken"];

pub(super) fn find(elf: &Elf, findings: &mut BinaryAnalysis) -> Result<(), Error> {
    let mut found = [false; FUNCTIONS.len()];
    let mut points = Vec::new();
    elf.each_function(LIBRARY, |symbol, function| {
        let Some(which) = function_index(symbol).filter(|_| points.len() <= super::POINTS_MAX) else {
            return;
        };
        found[which] = true;
        let programs = FUNCTIONS[which].1.iter();
        points.extend(programs.map(|program| ProbePoint { program, offset: function.offset }));
    })?;
    let [writes, _, reads, shows, takes] = found;
    if writes && (reads || shows && takes) {
        points.sort_unstable_by_key(|point| (point.offset, point.program));
        points.dedup();
        findings.add(points)?;
        findings.has_tls = true;
    }
    Ok(())
}

/// Returns the index of the function that a symbol refers to.
fn function_index(symbol: &str) -> Option<usize> {
    if !symbol.contains(LIBRARY) || !(symbol.contains("Reader") || symbol.contains("Writer")) {
        return None;
    }
    let name = rustc_demangle::try_demangle(symbol).ok()?;
    let name = canonical(&format!("{name:#}"))?;
    FUNCTIONS.iter().position(|(known, _)| *known == name)
}

/// Removes from a method's demangled name what differs between releases of rustls and of Rust: the type's
/// module, the trait's path, which has moved from `std` to `core` and `alloc`, and the mangling scheme's
/// brackets.
fn canonical(name: &str) -> Option<String> {
    let (owner, method) = name.rsplit_once("::")?;
    let owner = owner.trim_matches(['<', '>']).replace("::connection::", "::").replace(LIBRARY, "*");
    Some(match owner.split_once(" as ") {
        Some((owner, path)) => format!("<{owner} as {}>::{method}", path.rsplit_once("::")?.1),
        None => format!("<{owner}>::{method}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_are_recognized_in_every_rustls_version() {
        let check = |symbol: &str, expected: Option<&str>| {
            assert_eq!(function_index(symbol).map(|which| FUNCTIONS[which].0), expected, "{symbol}");
        };
        check(
            "_ZN67_$LT$rustls..conn..connection..Writer$u20$as$u20$std..io..Write$GT$\
             5write17h38958d7eb71f47a0E",
            Some("<*::conn::Writer as Write>::write"),
        );
        check(
            "_ZN54_$LT$rustls..conn..Reader$u20$as$u20$std..io..Read$GT$4read17h38958d7eb71f47a0E",
            Some("<*::conn::Reader as Read>::read"),
        );
        check(
            "_ZN6rustls4conn10connection6Reader16into_first_chunk17h1d0d06dd0957a831E",
            Some("<*::conn::Reader>::into_first_chunk"),
        );
        check("_ZN6rustls4conn10connection6Reader20check_no_bytes_state17h1d0d06dd0957a831E", None);
        check("rustls Reader", None);
        // From Rust 1.100.
        let module = "NtNtCslqCM08HubEA_6rustls4conn10connectionNtB5_";
        let writer = format!("_RNvXs5_{module}6WriterNtNtNtCsiNekjdl96nZ_4core2io5write5Write");
        check(&format!("{writer}5write"), Some("<*::conn::Writer as Write>::write"));
        check(&format!("{writer}5flush"), None);
        check(
            &format!("_RNvMs1_{module}6Reader16into_first_chunk"),
            Some("<*::conn::Reader>::into_first_chunk"),
        );
        check(
            &format!("_RNvXs3_{module}6ReaderNtNtNtCs5SeityxpVkl_5alloc2io8buf_read7BufRead7consume"),
            Some("<*::conn::Reader as BufRead>::consume"),
        );
    }
}
