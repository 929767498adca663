//! Profiles of real Python interpreters and a real JVM. The `profile_*` field tests cover Go and Node.js.

#[path = "languages/slow.rs"]
mod slow;

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use metaflow_agent::profiling::Row;
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};

use super::micros;
use super::watch::StackCollector;

/// Environment variable for the interpreters to test, separated by spaces.
const PYTHONS_ENV: &str = "METAFLOW_TEST_PYTHONS";
const PYTHON: &str = "/usr/bin/python3";

/// A program that prints its PID when it is ready, and runs until its input ends.
struct Running {
    child: Child,
    pid: u32,
}

impl Running {
    fn start(command: &mut Command, file: &str, source: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(file), source).unwrap();
        let command = command.arg(dir.path().join(file)).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        Self { child, pid: line.trim().parse().unwrap() }
    }

    fn shop(command: &mut Command) -> Self {
        Self::start(command, "shop.py", include_str!("shop.py"))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // This closes its input first.
        self.child.wait().unwrap();
    }
}

/// Samples `shop.py` with those capabilities of the systemd unit that give access to other processes.
fn check_shop(command: &mut Command) {
    let shop = Running::shop(command);
    let mut sampled = StackCollector::start(true, false);
    let kept = CapabilitySet::BPF | CapabilitySet::SYS_PTRACE | CapabilitySet::DAC_READ_SEARCH;
    // The calls, without the classes that Python names only since 3.11.
    let stacks = [
        "run (threading.py);handle_order (shop.py);price_basket (shop.py);größe (shop.py)",
        "run (threading.py);compress_report (shop.py)",
        "_run (events.py);serve (shop.py);render_page (shop.py)",
    ];
    let plain = |rows: &[Row]| -> Vec<Row> {
        let plain =
            |row: &Row| row.folded.replace("Basket.", "").replace("Handle.", "").replace("Thread.", "");
        rows.iter().map(|row| Row { folded: plain(row).into(), ..row.clone() }).collect()
    };
    // Capabilities belong to a thread.
    let collect = || {
        let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
        set_capabilities(None, sets).unwrap();
        sampled.until(shop.pid, |rows| micros(rows, "(shop.py)") > 0);
        sampled.until(shop.pid, |rows| stacks.iter().all(|stack| micros(&plain(rows), stack) >= 100_000))
    };
    let rows = plain(&std::thread::scope(|scope| scope.spawn(collect).join().unwrap()));
    let named: u64 = stacks.iter().map(|stack| micros(&rows, stack)).sum();
    assert!(named * 10 >= micros(&rows, "") * 9, "{command:?}: {rows:#?}");
    for row in &rows {
        assert!(!row.folded.contains("[Python") && !row.folded.contains("_PyEval"), "{command:?}: {row:?}");
        // The other threads never call zlib, so this would be the stack of the wrong thread.
        let is_in_zlib = row.folded.contains("libz") || row.folded.contains("deflate");
        assert!(!is_in_zlib || row.folded.contains("compress_report"), "{command:?}: {row:?}");
    }
    let is_innermost = |row: &Row| row.folded.ends_with("größe (shop.py)");
    assert!(rows.iter().any(is_innermost), "{command:?}: {rows:#?}");
}

#[test]
fn python_threads_have_their_own_functions_as_root() {
    for python in std::env::var(PYTHONS_ENV).as_deref().unwrap_or(PYTHON).split_whitespace() {
        check_shop(&mut Command::new(python));
    }
}

#[test]
fn renamed_python_in_a_container_is_found_as_root() {
    let script = format!("mount -t tmpfs none /mnt && cp {PYTHON} /mnt/shop && exec /mnt/shop \"$0\"");
    check_shop(Command::new("unshare").args(["--mount", "--pid", "--fork", "sh", "-c", &script]));
}

#[test]
fn waits_of_python_threads_have_functions_as_root() {
    let source = "import os, select, sys\n\
        def wait_for_input(): return select.select([sys.stdin], [], [], 0.01)[0]\n\
        print(os.getpid(), flush=True)\n\
        while not wait_for_input(): pass\n";
    let idle = Running::start(&mut Command::new(PYTHON), "idle.py", source);
    let mut sampled = StackCollector::start(false, true);
    sampled.until(idle.pid, |rows| micros(rows, "<module> (idle.py);wait_for_input (idle.py);") > 100_000);
}

const JAVA: &str = r#"
class Shop {
    static volatile long total;
    static void priceBasket() { for (long number = 0; number < 100_000; number++) total += number % 7; }
    public static void main(String[] arguments) throws Exception {
        var worker = new Thread(() -> { while (true) priceBasket(); });
        worker.setDaemon(true);
        worker.start();
        System.out.println(ProcessHandle.current().pid());
        System.in.read();
    }
}
"#;
