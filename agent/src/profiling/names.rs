//! Turns symbols into the names of frames, and limits their size.

use std::fmt::{self, Write as _};

use crate::watchdog;

/// Maximum number of cached names per address space.
pub(super) const NAMES_MAX: usize = 16_384;
/// Estimated memory of a cached name besides its text.
pub(super) const NAME_OVERHEAD_BYTES: usize = 64;
/// Maximum length of a displayed name.
pub(super) const DISPLAY_NAME_MAX: usize = 256;

/// Demangles a symbol name.
pub(super) fn demangled(name: &str) -> String {
    let mut plain = Demangled(String::new());
    let result = watchdog::catch_panic(|| {
        if let Ok(rust) = rustc_demangle::try_demangle(name) {
            write!(plain, "{rust:#}")
        } else if name.starts_with("_Z") {
            let options = cpp_demangle::DemangleOptions::new().no_params().no_return_type();
            cpp_demangle::Symbol::new(name).map_err(|_| fmt::Error)?.structured_demangle(&mut plain, &options)
        } else {
            // Strip the version suffix of a C library symbol.
            plain.write_str(name.split('@').next().unwrap_or(name))
        }
    });
    sanitize(if result == Some(Ok(())) || plain.is_full() { &plain.0 } else { name })
}

/// A size-limited output buffer for demanglers, whose output can grow exponentially through back references.
struct Demangled(String);

impl Demangled {
    fn is_full(&self) -> bool {
        self.0.len() >= 4 * DISPLAY_NAME_MAX
    }
}

impl fmt::Write for Demangled {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.push_str(text);
        if self.is_full() { Err(fmt::Error) } else { Ok(()) }
    }
}

/// Replaces characters that separate frames or lines.
pub(super) fn sanitize(name: &str) -> String {
    name.chars().map(|c| if c == ';' || c.is_control() { ':' } else { c }).take(DISPLAY_NAME_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_demangled() {
        for (name, expected) in [
            ("_ZN4core3fmt5write17h0123456789abcdefE", "core::fmt::write"),
            ("_RNvC6_123foo3bar", "123foo::bar"),
            ("_ZN5Shape4areaEid", "Shape::area"),
            ("main", "main"),
            ("memcpy@@GLIBC_2.14", "memcpy"),
            ("lambda;1\n", "lambda:1:"),
            ("_Znonsense", "_Znonsense"),
        ] {
            assert_eq!(demangled(name), expected);
        }
    }

    #[test]
    fn a_name_that_doubles_with_each_back_reference_is_cut_off() {
        let levels = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ".chars().skip(1);
        let doubling: String = levels.map(|level| format!("S0_IS{level}_S{level}_E")).collect();
        let name = demangled(&format!("_Z1fI1aIiiE{doubling}Evv"));
        assert!(name.starts_with("f<a<int, int>, a<a<int, int>") && name.len() == DISPLAY_NAME_MAX, "{name}");
    }
}
