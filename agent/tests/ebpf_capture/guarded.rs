//! Programs that verify their own code must not be affected by probes.

use std::path::Path;
use std::process::Command;

use metaflow_agent::ebpf::loader::Settings;

use super::watch::{TestProcess, Watch};

fn compile(dir: &Path, name: &str, flags: &[&str]) {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/ebpf_capture/guarded.c");
    let mut command = Command::new("gcc");
    command.current_dir(dir).args(["-O1", "-o", name]).arg(source).args(flags);
    assert!(command.status().unwrap().success());
}

fn start(dir: &Path, name: &str, arguments: &[&str]) -> TestProcess {
    let mut served = TestProcess::start(Command::new(dir.join(name)).args(arguments));
    assert_eq!(served.line(), "ready");
    served
}

#[test]
fn program_without_network_is_not_probed_as_root() {
    let dir = tempfile::tempdir().unwrap();
    compile(dir.path(), "guarded", &["-rdynamic"]);
    let mut watch = Watch::start(Settings::default());
    let mut before = start(dir.path(), "guarded", &[]);
    // The same binary, but this process uses the network.
    let mut server = start(dir.path(), "guarded", &["port"]);
    watch.wait_for_libraries(&server);
    let mut after = start(dir.path(), "guarded", &[]);
    assert_eq!(server.line(), "changed");
    for guarded in [&mut before, &mut after] {
        guarded.send_line("end");
        assert_eq!(guarded.line(), "same");
    }
}

#[test]
fn excluded_program_and_its_libraries_are_not_probed_as_root() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path();
    compile(path, "libguarded.so", &["-shared", "-fPIC", "-DLIBRARY"]);
    compile(path, "guarded", &["-DLINKED", "-L.", "-Wl,--no-as-needed", "-lguarded", "-Wl,-rpath,$ORIGIN"]);
    std::fs::copy(path.join("guarded"), path.join("other")).unwrap();
    let excluded_processes = vec!["guarded".to_owned()];
    let mut watch = Watch::start(Settings { excluded_processes, ..Settings::default() });
    let mut before = start(path, "guarded", &["port"]);
    let mut other = start(path, "other", &["port"]);
    watch.wait_for_libraries(&other);
    // Restart it while another program has probes in the same library.
    let mut again = start(path, "guarded", &["port"]);
    assert_eq!(other.line(), "changed");
    // Processes are inspected in the order in which they start.
    let last = start(path, "other", &["port"]);
    watch.wait_for_libraries(&last);
    for guarded in [&mut before, &mut again] {
        guarded.send_line("end");
        assert_eq!(guarded.line(), "same");
    }
}
