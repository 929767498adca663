//! Reads the name of a Python function from its code object. Does no I/O of its own.
//!
//! The object may have been freed since it was sampled, and its memory may now hold the program's data. So a
//! name is used only if it has the hash that the kernel saw, and a file only if it looks like source code.

use super::layout::Layout;

/// Maximum characters per string. Of a longer one, the end is kept.
const CHARACTERS_MAX: u64 = 256;

/// Fills a buffer from an address of the process.
pub(crate) type Memory<'a> = &'a dyn Fn(u64, &mut [u8]) -> Option<()>;

/// Returns a name like `Basket.price (shop.py)`, or an empty one for a frame that the interpreter added for
/// its own use. `is_sampled_hash` checks the hash of the unqualified name.
pub(crate) fn function_name(
    memory: Memory<'_>,
    layout: &Layout,
    code: u64,
    is_sampled_hash: impl Fn(u64) -> bool,
) -> Option<String> {
    let reader = Reader { memory, layout };
    let type_name = reader.word(reader.word(code, layout.object_type)?, layout.type_name())?;
    match &reader.bytes(type_name, 0)? {
        b"code\0" => {}
        // `NoneType`, where C code calls Python code.
        b"NoneT" => return Some(String::new()),
        _ => return None,
    }
    let name = reader.word(code, layout.code_name)?;
    if !is_sampled_hash(reader.word(name, layout.string_hash())?) {
        return None;
    }
    let name = reader.string(name)?;
    let field = |offset| reader.string(reader.word(code, offset)?);
    let path = field(layout.code_file).unwrap_or_default();
    // The shims for calls from C code in 3.12, and for constructors since 3.13.
    if matches!(&*path, "<shim>" | "__init__") {
        return Some(String::new());
    }
    let name = field(layout.code_qualified_name).filter(|full| full.ends_with(&name)).unwrap_or(name);
    // Installed scripts have no extension. Without a suffix, their functions would look like native ones.
    Some(format!("{name} ({})", file(&path).unwrap_or("script")))
}

/// Omits the directories that differ between hosts and releases of the same program.
fn file(path: &str) -> Option<&str> {
    if path.starts_with("<frozen ") {
        return Some(path);
    }
    let (_, file) = path.rsplit_once("-packages/").or_else(|| path.rsplit_once('/')).unwrap_or(("", path));
    file.ends_with(".py").then_some(file)
}

struct Reader<'a> {
    memory: Memory<'a>,
    layout: &'a Layout,
}

impl Reader<'_> {
    fn bytes<const LENGTH: usize>(&self, base: u64, offset: u64) -> Option<[u8; LENGTH]> {
        let mut bytes = [0; LENGTH];
        (self.memory)(base.checked_add(offset)?, &mut bytes).map(|()| bytes)
    }

    fn word(&self, base: u64, offset: u64) -> Option<u64> {
        self.bytes(base, offset).map(u64::from_le_bytes)
    }

    /// Reads a compact `str`, the only kind that the compiler creates.
    fn string(&self, object: u64) -> Option<String> {
        let layout = self.layout;
        let state = u32::from_le_bytes(self.bytes(object, layout.string_state())?) >> layout.string_kind_bit;
        let (width, is_compact, is_ascii) = (u64::from(state & 7), state & 8 != 0, state & 16 != 0);
        if !is_compact || !matches!(width, 1 | 2 | 4) {
            return None;
        }
        let length = self.word(object, layout.string_length)?;
        let kept = length.min(CHARACTERS_MAX);
        let data = object.checked_add(layout.string_data + if is_ascii { 0 } else { layout.wide_data })?;
        let mut bytes = vec![0; (kept * width) as usize];
        (self.memory)(data.checked_add((length - kept).checked_mul(width)?)?, &mut bytes)?;
        let number = |unit: &[u8]| unit.iter().rev().fold(0, |sum, byte| sum << 8 | u32::from(*byte));
        bytes.chunks(width as usize).map(|unit| char::from_u32(number(unit))).collect()
    }
}
