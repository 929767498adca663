//! Checks that SIGUSR1 would open a process's inspector. A program can handle that signal itself, and many
//! exit when they get it. libuv keeps such handlers in a tree, which is read from the process's memory.

use std::io;

use crate::observed::elf::{Elf, TABLE_MAX};
use crate::observed::{Budget, MappedFile, Root, jvm, proc};

/// Clang, which builds Node.js 26, replaces the structure with its only field.
const TREE: [&str; 2] = ["uv__signal_tree", "uv__signal_tree.0"];
/// Size of the part of `uv_signal_t` that is read, and the offsets of its type, signal and two children.
const HANDLE_BYTES: usize = 128;
const TYPE: usize = 16;
const SIGNAL: usize = 104;
const CHILDREN: [usize; 2] = [112, 120];
const UV_SIGNAL: i32 = 16;
/// Each thread has at most one handle per signal.
const HANDLES_MAX: usize = 1_024;

pub(super) fn check(root: &Root, libuv: &MappedFile) -> io::Result<()> {
    let tree = tree_address(root, libuv)?.ok_or_else(|| {
        io::Error::other("its libuv has no symbol table, so the effect of SIGUSR1 cannot be checked")
    })?;
    match proc::memory(root.pid, move |read| has_handler(tree, read)).flatten() {
        None => Err(io::Error::other("its signal handlers cannot be read")),
        Some(true) => Err(io::Error::other("it handles SIGUSR1 itself")),
        Some(false) if jvm::catches(root.pid, libc::SIGUSR1) => Ok(()),
        Some(false) => Err(io::Error::other("its inspector is disabled")),
    }
}

fn tree_address(root: &Root, libuv: &MappedFile) -> io::Result<Option<u64>> {
    let (file, budget) = (root.open_mapped(libuv)?, Budget::new(2 * TABLE_MAX));
    let elf = Elf::open(&file, &budget).map_err(io::Error::other)?;
    let variable = elf.variable(&TREE).map_err(io::Error::other)?;
    // The lowest mapping of a file is its first segment.
    let maps = proc::text(root.pid, "maps", 4 << 20).unwrap_or_default();
    let mut mappings = maps.lines().filter_map(MappedFile::parse).map(|(_, file)| file);
    let first = mappings.find(|file| (file.device, file.inode) == (libuv.device, libuv.inode));
    let linked_at = elf.segments().first().map(|segment| segment.address.wrapping_sub(segment.offset));
    let bias = first.zip(linked_at).map(|(first, linked_at)| first.addresses.start.wrapping_sub(linked_at));
    Ok(variable.zip(bias).map(|(variable, bias)| variable.wrapping_add(bias)))
}

/// `None` if the memory does not hold such a tree.
fn has_handler(tree: u64, read: &dyn Fn(u64, &mut [u8]) -> Option<()>) -> Option<bool> {
    let (mut top, mut handle) = ([0; 8], [0; HANDLE_BYTES]);
    read(tree, &mut top)?;
    let mut remaining = vec![u64::from_ne_bytes(top)];
    for _ in 0..HANDLES_MAX {
        remaining.retain(|address| *address != 0);
        let Some(address) = remaining.pop() else { return Some(false) };
        read(address, &mut handle)?;
        let number = |at: usize| Some(i32::from_ne_bytes(*handle[at..].first_chunk()?));
        number(TYPE).filter(|kind| *kind == UV_SIGNAL)?;
        if number(SIGNAL)? == libc::SIGUSR1 {
            return Some(true);
        }
        for at in CHILDREN {
            remaining.push(u64::from_ne_bytes(*handle[at..].first_chunk()?));
        }
    }
    None
}
