//! The cases that only `./dev test all` runs.

use super::*;

/// The binary is stripped, position-independent and linked by the C linker, so the function table has no
/// section of its own and the loader relocates its addresses.
#[test]
fn tls_of_externally_linked_go_program_is_captured_as_root() {
    let flags = ["-buildmode=pie", "-ldflags=-s -w -linkmode=external"];
    let (_dir, program) = build_with(&compiler(INTERMEDIATE_GO), "shop", &flags);
    check_shop(&program, true, Some("1"));
}

/// A leftover probe for the old binary would land in the middle of an instruction of the new one.
#[test]
fn probed_binary_can_be_overwritten_and_rerun_as_root() {
    let [(dir, old), (_dir, new)] =
        [INTERMEDIATE_GO, NEWEST_GO].map(|version| build_with(&compiler(version), "shop", &[]));
    let program = dir.path().join("store");
    std::fs::copy(old, &program).unwrap();
    let mut watch = Watch::start(large_ring_settings());
    let mut store = TestProcess::start(Command::new(&program).arg("store"));
    store.line();
    watch.wait_for_libraries(&store);
    drop(store);
    assert_ne!(watch.probes_below(dir.path()), [0; 2]);
    // `cp` overwrites the file in place.
    watch.run(Command::new("cp").args([&new, &program]));
    assert_eq!(watch.probes_below(dir.path()), [0; 2]);
    let mut store = TestProcess::start(Command::new(&program).arg("store"));
    let port = store.line();
    for _ in 0..10 {
        let response =
            watch.run(Command::new("curl").args(["-sS", &format!("http://127.0.0.1:{port}/stock/1_1")]));
        assert!(!response.is_empty());
    }
    watch.wait_for_libraries(&store);
}
