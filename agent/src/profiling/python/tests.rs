//! Tests with code objects in invented memory. `tests/host_events/languages.rs` runs real interpreters.

use proptest::prelude::*;

use super::{Build, Interpreter, code::function_name, layout::Layout};

const CODE: u64 = 256;
const TYPE: u64 = 64;
const HASH: u64 = 77;

/// The memory of a Python 3.12 process.
struct Heap(Vec<u8>);

impl Heap {
    fn with_code(name: &str, qualified_name: &str, path: &str) -> Self {
        let mut heap = Self(vec![0; 512]);
        heap.0[8..13].copy_from_slice(b"code\0");
        heap.set(TYPE + 24, 8);
        heap.set(CODE + 8, TYPE);
        for (offset, text) in [(112, path), (120, name), (128, qualified_name)] {
            let string = heap.string(text);
            heap.set(CODE + offset, string);
        }
        heap
    }

    fn set(&mut self, address: u64, value: u64) {
        self.0[address as usize..][..8].copy_from_slice(&value.to_le_bytes());
    }

    fn string(&mut self, text: &str) -> u64 {
        let address = self.0.len() as u64;
        let (width, header, state) = if text.is_ascii() { (1, 40, 0b110_0100) } else { (4, 56, 0b11_0000) };
        self.0.resize(self.0.len() + header, 0);
        self.0.extend(text.chars().flat_map(|c| u32::from(c).to_le_bytes().into_iter().take(width)));
        self.set(address + 16, text.chars().count() as u64);
        self.set(address + 24, HASH);
        self.set(address + 32, state);
        address
    }

    fn name(&self, sampled_hash: u64) -> Option<String> {
        let memory = |address: u64, buffer: &mut [u8]| {
            buffer.copy_from_slice(self.0.get(address as usize..)?.get(..buffer.len())?);
            Some(())
        };
        function_name(&memory, &Layout::of(12, &[]).unwrap(), CODE, |hash| hash == sampled_hash)
    }
}

#[test]
fn functions_are_named_with_their_class_and_file() {
    let long = format!("/{}/shop.py", "d".repeat(1_000));
    for (name, qualified_name, path, expected) in [
        ("price", "Basket.price", "/srv/releases/17/shop.py", "Basket.price (shop.py)"),
        ("run", "run", "/v/lib/python3.12/site-packages/flask/app.py", "run (flask/app.py)"),
        ("größe", "Korb.größe", "käufe.py", "Korb.größe (käufe.py)"),
        ("walk", "walk", "<frozen os>", "walk (<frozen os>)"),
        ("price", "price", &long, "price (shop.py)"),
        ("<interpreter trampoline>", "<interpreter trampoline>", "<shim>", ""),
        ("__init__", "__init__", "__init__", ""),
    ] {
        assert_eq!(Heap::with_code(name, qualified_name, path).name(HASH).as_deref(), Some(expected));
    }
}

#[test]
fn data_in_the_place_of_a_freed_code_object_is_not_reported() {
    assert_eq!(Heap::with_code("hunter2", "hunter2", "shop.py").name(HASH + 1), None);
    assert_eq!(Heap::with_code("price", "hunter2", "hunter2").name(HASH).as_deref(), Some("price (script)"));
    let mut other_type = Heap::with_code("hunter2", "hunter2", "shop.py");
    other_type.0[8..13].copy_from_slice(b"dict\0");
    assert_eq!(other_type.name(HASH), None);
}

#[test]
fn unreadable_frame_is_read_once_until_the_next_retry() {
    let build = Build { runtime: 0, layout: Layout::of(12, &[]).unwrap() };
    let mut interpreter = Interpreter::new(build, 0, 0..1);
    let reads = |interpreter: &mut Interpreter| {
        let mut reads_left = 10;
        // The first page is never mapped.
        assert_eq!(interpreter.names(std::process::id(), &[CODE], &mut reads_left), None);
        10 - reads_left
    };
    assert_eq!([reads(&mut interpreter), reads(&mut interpreter)], [1, 0]);
    interpreter.retry_failed();
    assert_eq!(reads(&mut interpreter), 1);
}

#[test]
fn unknown_versions_and_invalid_offsets_are_rejected() {
    let runtime = |fill: u8| [&b"xdebugpy"[..], &[fill; 1_016]].concat();
    assert!(Layout::of(14, &runtime(0)).is_some());
    for (minor, runtime) in [(7, runtime(0)), (99, runtime(0)), (14, runtime(255)), (13, vec![0; 1_024])] {
        assert_eq!(Layout::of(minor, &runtime), None, "3.{minor}");
    }
}

proptest! {
    #[test]
    fn hostile_objects_yield_short_names(
        changes in prop::collection::vec((0..80_u64, prop_oneof![0..700_u64, any::<u64>()]), 1..8),
    ) {
        let mut heap = Heap::with_code("price", "Basket.price", "shop.py");
        for (word, value) in changes {
            heap.set(8 * word, value);
        }
        prop_assert!(heap.name(HASH).is_none_or(|name| name.chars().count() < 600));
    }
}
