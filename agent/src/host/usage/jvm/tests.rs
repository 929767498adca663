//! Compares the metrics with what a real JVM reports about itself, and parses damaged files.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use proptest::prelude::*;

use super::super::groups::AGE_SCANS_MIN;
use super::super::tests::{sample, values};
use super::super::{Snapshot, Usage};
use super::perf_data;

/// From Java 17 with `-Xmx64m -XX:+UseSerialGC`, after one `System.gc()`.
const RECORDED: &[u8] = include_bytes!("../../../../testdata/hsperfdata");

/// For each line of input, it keeps 8 MiB more and collects garbage three times.
const PROGRAM: &str = r#"
public class Heap {
    public static void main(String[] arguments) throws Exception {
        var kept = new java.util.ArrayList<byte[]>();
        do {
            kept.add(new byte[8 << 20]);
            for (int count = 0; count < 3; count++) System.gc();
            System.out.println("done");
        } while (System.in.read() >= 0);
    }
}
"#;

#[test]
fn jvms_of_another_user_in_a_container_are_measured_as_root() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("Heap.java"), PROGRAM).unwrap();
    let mut javac = Command::new("javac");
    assert!(javac.arg("Heap.java").current_dir(dir.path()).status().unwrap().success());
    for collector in ["Serial", "Parallel", "G1"] {
        let script = format!(
            "class=$(base64 Heap.class); mount -t tmpfs tmpfs /tmp; cd /tmp; echo \"$class\" | base64 -d \
             >Heap.class; exec setpriv --reuid=65534 --regid=65534 --clear-groups java -Xmx96m \
             -XX:+Use{collector}GC Heap"
        );
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", &script]).current_dir(dir.path());
        let mut java = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(java.stdout.take().unwrap()).lines();
        lines.next().unwrap().unwrap();
        let (mut scan, mut usage) = (Snapshot::default(), Usage::default());
        scan.processes.insert(java.id(), crate::host::inventory::process(java.id()).unwrap());
        (0..=AGE_SCANS_MIN).for_each(|_| usage.observe(&scan, &[]));
        assert_eq!(values(&sample(&mut usage, 0), "jvm_gc_collections_total"), [0.0; 3], "{collector}");
        java.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        lines.next().unwrap().unwrap();
        let batch = sample(&mut usage, 30);
        java.kill().unwrap();
        java.wait().unwrap();
        let of = |name| values(&batch, name);
        let heap_mib = |name| (of(name).iter().take(2).sum::<f64>() / f64::from(1 << 20)).round();
        assert!((16.0..24.0).contains(&heap_mib("jvm_memory_used_bytes")), "{collector} {batch:?}");
        assert_eq!(heap_mib("jvm_memory_limit_bytes"), 96.0, "{collector}");
        assert_eq!(of("jvm_gc_collections_total")[1], 3.0, "{collector}");
        let [gc, stopped] = [of("jvm_gc_time_seconds_total")[1], of("jvm_safepoint_time_seconds_total")[0]];
        assert!(gc > 0.0 && stopped > gc / 2.0 && stopped < 30.0, "{collector} {gc} {stopped}");
        usage.observe(&Snapshot::default(), &[]);
        let after = sample(&mut usage, 60);
        assert!(values(&after, "jvm_memory_used_bytes").is_empty());
        assert_eq!(values(&after, "jvm_gc_collections_total"), of("jvm_gc_collections_total"));
    }
}

#[test]
fn a_recorded_file_is_read() {
    let (gauges, pauses) = perf_data::parse(RECORDED).unwrap();
    assert_eq!((gauges.used, gauges.heap_limit), ([1_073_536.0, 459_560.0, 130_512.0], f64::from(64 << 20)));
    assert_eq!(pauses, [[0.0; 2], [1.0, 0.003_498_911], [0.0; 2], [1.0, 0.003_694_197]]);
}

proptest! {
    #[test]
    fn a_damaged_file_gives_finite_numbers_or_none(
        changes in proptest::collection::vec((0..RECORDED.len(), any::<u8>()), 0..200),
        length in 0..2 * RECORDED.len(),
    ) {
        let mut file = RECORDED.to_vec();
        changes.into_iter().for_each(|(at, byte)| file[at] = byte);
        file.truncate(length);
        if let Some((gauges, pauses)) = perf_data::parse(&file) {
            let mut numbers = pauses.as_flattened().iter().chain(&gauges.used);
            prop_assert!(numbers.all(|number| number.is_finite() && *number >= 0.0));
        }
    }
}
