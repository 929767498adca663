//! Finds the CPython functions that create, enter and free `contextvars` contexts (3.7 and later).
//!
//! Some have no symbol in a stripped interpreter, but the exported type object points to them.

use super::{BinaryAnalysis, Error, ProbePoint};
use crate::observed::elf::Elf;

pub(super) const TYPE: &str = "PyContext_Type";
const ENTER: &str = "python_enter";
const EXIT: &str = "python_exit";
const CREATE: &str = "python_create";
const FREE: &str = "python_free";
pub(in crate::ebpf::loader) const PROGRAMS: [&str; 4] = [ENTER, EXIT, CREATE, FREE];

const EXPORTED: [(&str, &str); 3] =
    [("PyContext_Enter", ENTER), ("PyContext_Exit", EXIT), ("PyContext_CopyCurrent", CREATE)];

/// Offsets of `tp_name`, `tp_dealloc`, `tp_methods` and `tp_new` in a type object.
const NAME: u64 = 24;
const DEALLOCATOR: u64 = 48;
const METHODS: u64 = 232;
const CONSTRUCTOR: u64 = 312;
/// Size of a `PyMethodDef`, which starts with pointers to the name and to the function.
const METHOD_BYTES: u64 = 32;
/// The type has six methods.
const METHODS_MAX: u64 = 16;

pub(super) fn find(elf: &Elf, findings: &mut BinaryAnalysis) -> Result<(), Error> {
    match points(elf) {
        Ok(points) => findings.add(points.unwrap_or_default()),
        // The file's other probes do not depend on these.
        Err(Error::Format(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// All probe points, or `None` if one is missing.
fn points(elf: &Elf) -> Result<Option<Vec<ProbePoint>>, Error> {
    let exported = elf.functions(&EXPORTED.map(|(name, _)| name))?;
    if exported.len() < EXPORTED.len() {
        return Ok(None);
    }
    let Some(object) = elf.object(TYPE)? else { return Ok(None) };
    let pointer = |base: u64, offset: u64| elf.pointer(base.saturating_add(offset));
    let is =
        |address: u64, text: &[u8]| elf.at_address(address, text.len() as u64).is_ok_and(|at| at == text);
    // Builds with another object header, such as free-threaded ones, have the name elsewhere.
    if !is(pointer(object, NAME)?, b"_contextvars.Context\0") {
        return Ok(None);
    }
    let mut addresses = vec![(pointer(object, DEALLOCATOR)?, FREE), (pointer(object, CONSTRUCTOR)?, CREATE)];
    let methods = pointer(object, METHODS)?;
    for method in (0..METHODS_MAX).map(|at| methods.saturating_add(at * METHOD_BYTES)) {
        match pointer(method, 0)? {
            0 => break,
            name if is(name, b"run\0") => addresses.push((pointer(method, 8)?, ENTER)),
            name if is(name, b"copy\0") => addresses.push((pointer(method, 8)?, CREATE)),
            _ => {}
        }
    }
    if !addresses.iter().any(|(_, program)| *program == ENTER) {
        return Ok(None);
    }
    let functions = addresses.into_iter().map(|(address, program)| (elf.function(address, 1), program));
    let functions = functions.chain(EXPORTED.map(|(name, program)| (exported.get(name).copied(), program)));
    Ok(functions.map(|(function, program)| Some(ProbePoint { program, offset: function?.offset })).collect())
}
