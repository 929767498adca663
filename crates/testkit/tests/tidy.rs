//! Repository-wide rules that the compiler and linters do not check: line and file length, module docs, which
//! files may import which crates, purity, and where `unsafe` is allowed.
//!
//! Clippy checks function length, and `deny.toml` restricts dependencies between crates.

#[path = "tidy/layers.rs"]
mod layers;

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Split longer files: `name.rs` becomes `name.rs` + `name/`.
const FILE_LINES_MAX: usize = 600;

/// Lets two files fit side by side on a typical screen.
const LINE_COLUMNS_MAX: usize = 110;

/// Suffixes of handwritten files.
const HANDWRITTEN: [&str; 11] =
    [".rs", ".md", ".sh", ".toml", ".py", ".c", ".service", ".ts", ".svelte", ".css", "dev"];

/// Files that are generated or must not change.
const GENERATED: [&str; 5] = ["docs/reference.md", "docs/reference/", "openapi.d.ts", "golden/", "fixtures/"];

/// Crates for external systems, the directories that may use them, and whether use is limited to one file.
const IMPORTS: &[(&str, &[&str], bool)] = &[
    ("rocksdb", &["actors/src/"], true),
    ("clickhouse", &["actors/src/store/client.rs", "crates/counting/src/store.rs"], false),
    ("chitchat", &["node/src/"], true),
    ("libloading", &["crates/engine/src/"], true),
    ("consistent_hash", &["crates/placement/src/"], true),
    ("sqlparser", &["crates/query/src/sql"], false),
    ("rmcp", &["node/src/api/http/mcp"], false),
    ("wasmi", &["crates/plugin-host/src/"], true),
    ("rustls", &["crates/tls/"], false),
    (
        "rcgen",
        &[
            "crates/join/src/authority.rs",
            "crates/tls/src/tests.rs",
            "crates/tls/src/validity.rs",
            "agent/src/delivery/sender/connect/tests.rs",
            "agent/tests/ebpf_capture/tls.rs",
        ],
        false,
    ),
    ("aya", &["agent/src/ebpf/loader"], false),
    ("aya_obj", &["agent/src/ebpf/loader"], false),
    ("aya_ebpf", &["bpf/probes/"], false),
    ("kube", &["crates/discovery/src/kubernetes"], false),
    ("k8s_openapi", &["crates/discovery/src/kubernetes"], false),
    ("reqsign_aws_v4", &["crates/aws"], false),
    ("reqsign_core", &["crates/aws"], false),
    ("roxmltree", &["crates/discovery/src/aws"], false),
    (
        "bpf_abi",
        &["bpf/probes/", "crates/protocols/src/lib.rs", "agent/src/ebpf/loader", "agent/src/ebpf/events"],
        false,
    ),
    ("openidconnect", &["node/src/auth/oidc.rs"], false),
    ("axum", &["node/", "cluster-tests/"], false),
    (
        "clap",
        &[
            "crates/testkit/src/reference/",
            "node/tests/node/docs.rs",
            "node/src/",
            "crates/api/src/",
            "crates/cli/src/",
            "crates/engine/src/process.rs",
            "agent/src/main.rs",
            "chaos/src/",
        ],
        false,
    ),
];

/// Code without I/O, which takes time, bytes and names as arguments.
const PURE: &[&str] = &[
    "crates/alerts/src/",
    "crates/counting/src/choice",
    "crates/counting/src/rules",
    "crates/counting/src/sums",
    "crates/counting/src/view",
    "crates/intake/src/",
    "crates/logql/src/",
    "crates/otlp/src/",
    "crates/plugin-sdk/src/",
    "crates/plugin-host/src/",
    "crates/promql/src/",
    "crates/query/src/",
    "crates/redact/src/",
    "crates/schema/src/",
    "crates/template/src/",
    "crates/protocols/src/",
    "crates/intake-formats/src/",
    "crates/traceql/src/",
    "crates/diagnosis/src/",
    "crates/explorer/src/",
    "agent/src/network/flow",
    "agent/src/network/packet",
    "agent/src/ebpf/correlation",
    "agent/src/ebpf/overload",
    "agent/src/ebpf/sockets",
    "agent/src/ebpf/events",
    "actors/src/labeler/",
    "crates/placement/src/",
];

const IMPURE: &[&str] = &[
    "tokio::",
    "std::fs",
    "std::thread",
    "std::env",
    "TcpStream",
    "TcpListener",
    "UdpSocket",
    "SystemTime::now",
    "Instant::now",
];

/// Forbidden in `actors`, because listening sockets and the command line belong to `node`.
const NOT_IN_ACTORS: &[&str] =
    &["TcpListener", "UdpSocket", "UnixListener", "std::env::args", "tonic::transport::Server"];

const UNSAFE: &[&str] = &[
    "bpf/",
    "agent/src/ebpf/loader",
    "agent/src/ebpf/events",
    "agent/src/network/capture/ring.rs",
    "agent/src/runtime/heap.rs",
    "agent/src/runtime/scheduling.rs",
    "crates/plugin-sdk/src/export.rs",
    "crates/engine/src/process/failed_writes.rs",
    "crates/engine/src/process/front.rs",
    "crates/engine/src/process/library.rs",
    "crates/engine/src/process/network.rs",
    "node/src/cluster/membership/loopback.rs",
];

/// The part of the agent that opens the files of observed processes.
const OBSERVED: &[&str] = &["agent/src/observed/"];

/// Code that handles paths which observed processes choose. It may open only paths that are constants.
const SEES_PROCESSES: &[&str] = &[
    "agent/src/host/inventory",
    "agent/src/ebpf/loader",
    "agent/src/profiling",
    "agent/src/runtime/",
    "agent/src/intake/logs/",
    "agent/src/ebpf/host_events",
];

/// Files of that code that open the agent's or the host's own files by a path in a variable.
const OPENS_OWN_FILES: &[&str] = &[
    "agent/src/host/inventory/identity.rs",
    "agent/src/host/inventory/netlink/ipvs.rs",
    "agent/src/ebpf/loader/uprobes/uprobe_multi.rs",
    "agent/src/intake/logs/saved.rs",
    "agent/src/runtime/capabilities.rs",
    "agent/src/runtime/saved_clock.rs",
    "agent/src/runtime/status.rs",
];

/// Workspace manifests. The eBPF programs, the fuzz targets and the bundled plugins have their own.
const ROOTS: &[&str] = &["Cargo.toml", "bpf/probes/Cargo.toml", "fuzz/Cargo.toml", "plugins/Cargo.toml"];

struct Source {
    /// Path relative to the workspace root, with forward slashes.
    path: String,
    text: String,
}

impl Source {
    fn is_test(&self) -> bool {
        self.path.ends_with("/tests.rs")
            || self.path.ends_with("_tests.rs")
            || self.path.contains("/tests/")
            || self.path.contains("/benches/")
    }

    /// The numbered lines with comments stripped.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        self.text.lines().enumerate().map(|(index, line)| (index + 1, line.split("//").next().unwrap_or("")))
    }

    /// The numbered lines without comments and without `#[cfg(test)]` items. As formatted by rustfmt, an item
    /// ends on a line with the indentation of its attribute.
    fn code_without_tests(&self) -> impl Iterator<Item = (usize, &str)> {
        let mut test_item = None;
        self.code().filter(move |(_, line)| {
            let indentation = line.len() - line.trim_start().len();
            if let Some(expected) = test_item {
                if indentation == expected && line.trim_end().ends_with([';', '}', ',']) {
                    test_item = None;
                }
                return false;
            }
            test_item = (line.trim() == "#[cfg(test)]").then_some(indentation);
            test_item.is_none()
        })
    }

    /// The live tap is the one part of the labeler that streams to other tasks.
    fn is_pure(&self) -> bool {
        self.starts_with_any(PURE) && !self.is_test() && self.path != "actors/src/labeler/tap.rs"
    }

    fn starts_with_any(&self, prefixes: &[&str]) -> bool {
        prefixes.iter().any(|prefix| self.path.starts_with(prefix))
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// All files whose names end with `suffix`, except hidden files and build output.
fn files(suffix: &str) -> Vec<Source> {
    let root = root();
    let mut found = Vec::new();
    let mut dirs = vec![root.clone()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("a directory of the workspace can be read") {
            let path = entry.expect("a directory entry can be read").path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or("");
            if name.starts_with('.') || name == "target" || name == "node_modules" {
                continue;
            }
            if path.is_dir() {
                dirs.push(path);
            } else if name.ends_with(suffix) {
                let text = fs::read_to_string(&path).expect("a source file is UTF-8 text");
                let path =
                    path.strip_prefix(&root).expect("found below the root").to_string_lossy().into_owned();
                found.push(Source { path, text });
            }
        }
    }
    assert!(!found.is_empty(), "no file ends with {suffix} below {}: the walk is broken", root.display());
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

fn check(what_to_do: &str, violations: &[String]) {
    assert!(violations.is_empty(), "{what_to_do}\n  {}", violations.join("\n  "));
}

/// Whether a line uses the crate: `use name` or `name::`, but not `other_name::`.
fn uses_crate(line: &str, name: &str) -> bool {
    let path = format!("{name}::");
    line.match_indices(&path)
        .any(|(at, _)| !line[..at].ends_with(|c: char| c.is_alphanumeric() || "_:.\"".contains(c)))
        || line.trim_start().starts_with(&format!("use {name};"))
}

/// Whether a line is too long and can be wrapped, which is impossible if a single word exceeds the limit.
fn is_too_long(line: &str) -> bool {
    let columns = |text: &str| text.chars().count();
    let indentation = columns(line) - columns(line.trim_start());
    let longest_word = line.split_whitespace().map(columns).max().unwrap_or(0);
    columns(line) > LINE_COLUMNS_MAX && indentation + longest_word <= LINE_COLUMNS_MAX
}

#[test]
fn lines_end_at_110_columns() {
    let mut violations = Vec::new();
    for source in HANDWRITTEN.iter().flat_map(|suffix| files(suffix)) {
        if GENERATED.iter().any(|part| source.path.contains(part)) {
            continue;
        }
        let is_markdown = source.path.ends_with(".md");
        for (index, line) in source.text.lines().enumerate() {
            let is_table = is_markdown && line.trim_start().starts_with('|');
            if is_too_long(line) && !is_table {
                violations.push(format!("{}:{}", source.path, index + 1));
            }
        }
    }
    check("break these lines; rustfmt leaves comments, macros and long texts alone", &violations);
}

#[test]
fn files_are_short_enough_to_read() {
    let violations: Vec<_> = files(".rs")
        .iter()
        .filter(|source| source.text.lines().count() > FILE_LINES_MAX)
        .map(|source| format!("{}: {} lines", source.path, source.text.lines().count()))
        .collect();
    check(
        "split these files of more than 600 lines: move a part to name/part.rs, long tests to name/tests.rs",
        &violations,
    );
}

#[test]
fn files_start_with_module_docs() {
    let violations: Vec<_> = files(".rs")
        .into_iter()
        .filter(|source| !source.text.starts_with("//!"))
        .map(|source| source.path)
        .collect();
    check("begin these files with `//!`: what it is, why it exists, what it leaves out", &violations);
}

#[test]
fn modules_are_named_after_their_file() {
    let violations: Vec<_> =
        files(".rs").into_iter().map(|source| source.path).filter(|path| path.ends_with("/mod.rs")).collect();
    check("rename name/mod.rs to name.rs beside the directory", &violations);
}

#[test]
fn no_todo_dbg_or_ignored_tests() {
    let unfinished = [
        concat!("#[", "ignore"),
        concat!("todo", "!("),
        concat!("unimplemented", "!("),
        concat!("dbg", "!("),
    ];
    let mut violations = Vec::new();
    for source in files(".rs") {
        for (number, line) in source.code() {
            for word in unfinished.iter().filter(|word| line.contains(**word)) {
                violations.push(format!("{}:{number}: {word}", source.path));
            }
        }
    }
    check(
        "finish it, or leave it out; a test that needs something of the machine looks for it and says so",
        &violations,
    );
}

#[test]
fn external_crates_are_confined_to_their_wrappers() {
    let sources = files(".rs");
    let mut violations = Vec::new();
    for &(name, dirs, one_file) in IMPORTS {
        let users: Vec<_> =
            sources.iter().filter(|source| source.code().any(|(_, line)| uses_crate(line, name))).collect();
        for user in users.iter().filter(|user| !user.starts_with_any(dirs)) {
            violations.push(format!("{}: {name} may only be used in {}", user.path, dirs.join(", ")));
        }
        if one_file && users.len() > 1 {
            let paths: Vec<_> = users.iter().map(|user| user.path.as_str()).collect();
            violations.push(format!("{name} is used in several files: {}", paths.join(", ")));
        }
    }
    check("go through the one file that wraps the crate; add to its interface what is missing", &violations);
}

#[test]
fn pure_code_does_no_io() {
    let mut violations = Vec::new();
    for source in files(".rs").iter().filter(|source| source.is_pure()) {
        for (number, line) in source.code_without_tests() {
            for word in IMPURE.iter().filter(|word| line.contains(**word)) {
                violations.push(format!("{}:{number}: {word}", source.path));
            }
        }
    }
    check("take time, bytes and names as arguments; let the actor or the caller do the IO", &violations);
}

/// Whether a line accesses the file system by a path that is not a literal or a constant.
fn opens_variable_path(line: &str) -> bool {
    let calls = ["fs::", "File::", "OpenOptions::", "libc::open", "libc::stat"];
    let methods = [".exists()", ".is_file()", ".is_dir()", ".canonicalize()", ".read_link()", ".read_dir()"];
    let has_variable = |rest: &str| {
        rest.split_once('(')
            .is_some_and(|(_, path)| !path.starts_with(|c: char| c == '"' || c.is_uppercase()))
    };
    let line = line.replace("MappedFile::", "");
    calls.iter().any(|call| line.split(call).skip(1).any(has_variable))
        || methods.iter().any(|method| line.contains(method))
}

#[test]
fn files_of_observed_processes_are_opened_in_one_place() {
    let mut violations = Vec::new();
    for source in files(".rs").iter().filter(|source| source.path.starts_with("agent/src/")) {
        if source.is_test() || source.starts_with_any(OBSERVED) {
            continue;
        }
        let is_restricted =
            source.starts_with_any(SEES_PROCESSES) && !source.starts_with_any(OPENS_OWN_FILES);
        for (number, line) in source.code_without_tests() {
            let is_of_process = line.contains("/proc/{") || line.contains("\"/proc\"");
            if is_of_process || (is_restricted && opens_variable_path(line)) {
                violations.push(format!("{}:{number}", source.path));
            }
        }
    }
    check("use observed::Root for the files of a process, and observed::proc for /proc/PID", &violations);
    assert!(opens_variable_path("File::open(root.join(path))") && !opens_variable_path("fs::read(PATH)"));
}

#[test]
fn handlers_return_typed_responses() {
    let mut violations = Vec::new();
    for source in files(".rs").iter().filter(|source| source.path.starts_with("node/src/api")) {
        for (number, line) in source.code_without_tests() {
            if !source.is_test() && line.contains("json!") {
                violations.push(format!("{}:{number}", source.path));
            }
        }
    }
    check("declare a struct in crates/api instead of using `json!`", &violations);
}

#[test]
fn actors_use_no_listeners_or_command_line() {
    let mut violations = Vec::new();
    for source in
        files(".rs").iter().filter(|source| source.path.starts_with("actors/src/") && !source.is_test())
    {
        for (number, line) in source.code_without_tests() {
            for word in NOT_IN_ACTORS.iter().filter(|word| line.contains(**word)) {
                violations.push(format!("{}:{number}: {word}", source.path));
            }
        }
    }
    check("move it to node and hand the result to the actor", &violations);
}

#[test]
fn programs_print_through_the_terminal_crate() {
    let programs = [
        "agent/src/",
        "actors/src/",
        "node/src/",
        "crates/cli/src/",
        "crates/engine/src/",
        "crates/exporters/src/",
    ];
    let streams = ["io::stdout", "io::stderr", "stdout()", "stderr()", "print!(", "println!("];
    let mut violations = Vec::new();
    for source in files(".rs").iter().filter(|source| source.starts_with_any(&programs) && !source.is_test())
    {
        for (number, line) in source.code_without_tests() {
            // clap's `use_stderr` only tells which stream its own message is for.
            let line = line.replace("use_stderr()", "");
            if streams.iter().any(|stream| line.contains(stream)) {
                violations.push(format!("{}:{number}", source.path));
            }
        }
    }
    check("write through metaflow_terminal, which escapes control characters in untrusted text", &violations);
}

#[test]
fn unsafe_code_is_confined_and_documented() {
    let forms = ["unsafe {", "unsafe fn", "unsafe impl", "unsafe extern", "allow(unsafe_code"];
    let mut violations = Vec::new();
    for source in files(".rs").iter().filter(|source| source.path != "crates/testkit/tests/tidy.rs") {
        let lines: Vec<_> = source.text.lines().collect();
        for (number, line) in source.code() {
            if !forms.iter().any(|form| line.contains(form)) {
                continue;
            }
            if !source.starts_with_any(UNSAFE) {
                violations.push(format!("{}:{number}: no unsafe code in this file", source.path));
            }
            let above = &lines[number.saturating_sub(6)..number];
            if line.contains("unsafe {") && !above.iter().any(|line| line.contains("SAFETY:")) {
                violations.push(format!("{}:{number}: no SAFETY comment above", source.path));
            }
        }
    }
    check(
        "use a safe crate (rustix, socket2, bytemuck), or move it to a file that tidy.rs allows and say why \
         it holds",
        &violations,
    );
}

#[test]
fn versions_are_only_in_the_root_manifest() {
    let mut violations = Vec::new();
    for source in files("Cargo.toml").iter().filter(|source| !ROOTS.contains(&source.path.as_str())) {
        let mut in_dependencies = false;
        for (index, line) in source.text.lines().enumerate() {
            if line.starts_with('[') {
                in_dependencies = line.contains("dependencies");
            } else if in_dependencies && line.contains('=') && !line.contains("workspace = true") {
                violations.push(format!("{}:{}: {line}", source.path, index + 1));
            }
        }
    }
    check(
        "put the version into [workspace.dependencies] and write `name.workspace = true` here",
        &violations,
    );
}

#[test]
fn only_wrappable_lines_are_too_long() {
    let (word, long_word) = ("ä".repeat(55), "x".repeat(111));
    let cases = [
        (format!("{word}{word}"), false),
        (format!("{word} {word}"), true),
        (long_word.clone(), false),
        (format!("/// {long_word}"), false),
    ];
    for (line, expected) in cases {
        assert_eq!(is_too_long(&line), expected, "{line}");
    }
}

#[test]
fn crate_use_is_matched_by_path_not_substring() {
    let cases = [
        ("use sample::Door;", true),
        ("    sample::Options::default()", true),
        ("let x = Box::<sample::Door>::new(y);", true),
        ("use crate::sample::Store;", false),
        ("use my_sample::Store;", false),
        ("let sample = 1;", false),
    ];
    for (line, expected) in cases {
        assert_eq!(uses_crate(line, "sample"), expected, "{line}");
    }
}

#[test]
fn only_test_items_are_exempt_from_purity_checks() {
    let text = [
        "#[cfg(test)]",
        "mod tests;",
        "use a;",
        "impl A {",
        " #[cfg(test)]",
        " fn b() {",
        "  c();",
        " }",
        "}",
    ];
    let source = Source { path: String::new(), text: text.join("\n") };
    assert_eq!(source.code_without_tests().map(|(number, _)| number).collect::<Vec<_>>(), [3, 4, 9]);
}
