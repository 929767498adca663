//! `metaflow-agent capabilities`: prints which features work on this host, and how to fix those that do not.

use std::{
    fs,
    io::{self, Write},
    path::Path,
};

use crate::config::{Config, Enabled};
use crate::ebpf::loader::host::{EventSettings, HostProbes, ProfileSettings};
use crate::ebpf::loader::{Capability, Loopback, OtherAgent, Probes, Settings};
use crate::host::inventory::{Collector, Identity, all_tcp_stats, check_translations, machine_id};
use crate::metrics::usage::free_bytes;
use crate::network::capture::{LiveConfig, LiveSource, LoopbackCapture as _};

/// Tests each feature and prints the result.
pub fn print(out: &mut dyn Write, config: &Config) -> anyhow::Result<()> {
    let Identity { hostname, kernel_release, architecture, os } = Identity::read();
    writeln!(out, "host: {hostname}, {os}, Linux {kernel_release} {architecture}")?;
    writeln!(out, "machine ID: {}", machine_id(&config.machine_id))?;
    writeln!(out, "packet capture: {}", packet_capture())?;
    writeln!(out, "NAT lookups: {}", nat_lookups())?;
    writeln!(out, "connection counters: {}", counters())?;
    print_ebpf(out, config)?;
    let (snapshot, _) = Collector::default().scan();
    writeln!(
        out,
        "processes: {}, listeners: {}, interfaces: {}",
        snapshot.processes.len(),
        snapshot.listeners.len(),
        snapshot.interfaces.len()
    )?;
    writeln!(out, "other users' processes: {}", other_users())?;
    writeln!(out, "spool: {}", spool(&config.data_dir))?;
    Ok(())
}

fn packet_capture() -> String {
    match LiveSource::open::<Loopback>(LiveConfig::default()) {
        Ok(_) => "yes".to_owned(),
        Err(error) => format!("no ({:#}): run as root or grant CAP_NET_RAW", anyhow::Error::from(error)),
    }
}

fn counters() -> String {
    match all_tcp_stats(|_| ()) {
        Ok(()) => "yes".to_owned(),
        Err(error) => format!(
            "no ({error}): for busy local servers, requests are measured but traffic is not; load the kernel \
             modules inet_diag and tcp_diag"
        ),
    }
}

fn nat_lookups() -> String {
    match check_translations() {
        Ok(()) => "yes".to_owned(),
        Err(error) => format!(
            "no ({error}): requests to Kubernetes services and published ports may lack their pod or \
             process; run as root or grant CAP_NET_ADMIN"
        ),
    }
}

/// Prints one line per eBPF feature: whether it works, or why not and what is lost.
fn print_ebpf(out: &mut dyn Write, config: &Config) -> anyhow::Result<()> {
    if config.ebpf.enabled == Enabled::Off {
        writeln!(out, "eBPF: off (ebpf.enabled)")?;
        return Ok(());
    }
    let other_agent = OtherAgent::find();
    // The programs are unloaded again immediately.
    let (probes, report) = Probes::open(&Settings::new(&config.ebpf, config.excluded_ports()));
    print_report(out, report)?;
    match probes {
        Some(probes) => {
            writeln!(out, "eBPF: requests are observed in processes, using {}", probes.hook_mode().name())?
        }
        None => writeln!(out, "eBPF: no; requests are only observed in packets")?,
    }
    let profile = ProfileSettings { on_cpu: true, off_cpu: true, frequency: 99, only_listed: false };
    let events = EventSettings { processes: true, files_from_us: Some(u32::MAX) };
    for (_, report) in [HostProbes::profile(&profile), HostProbes::events(&events)] {
        print_report(out, report)?;
    }
    let loopback = Capability {
        name: "loopback capture with an interface program (tcx)",
        problem: Loopback::open(&[], Loopback::SNAP_LENGTH_MAX, LOOPBACK_RING).err(),
        lost: "a packet socket is used, which costs busy local servers more CPU time",
    };
    print_report(out, vec![loopback])?;
    if let Some(other_agent) = other_agent {
        writeln!(out, "eBPF: {other_agent} now; a second agent only captures packets")?;
    }
    for limit in LIMITS {
        writeln!(out, "not supported on any host: {limit}")?;
    }
    Ok(())
}

/// Large enough for a test load.
const LOOPBACK_RING: u32 = 64 << 10;

/// What the agent cannot observe on any kernel.
const LIMITS: [&str; 6] = [
    "call stacks in programs built without frame pointers: profiles show little more than the innermost \
     function",
    "TLS in NSS and Java, and in stripped programs that embed OpenSSL or rustls (counted as unparsed and \
     named in the log output)",
    "goroutines and TLS in Go programs older than 1.17, newer than 1.27 without debug information, or \
     obfuscated (counted as unparsed and named in the log output)",
    "paths and headers that an HTTP/2 or gRPC connection sent before the agent started and has only \
     referenced since: they are missing from the rows",
    "Unix socket datagrams (counted as unix_datagrams)",
    "payloads of sendfile and splice, and some of io_uring (counted as unparsed if their length is known)",
];

fn print_report(out: &mut dyn Write, report: Vec<Capability>) -> io::Result<()> {
    for Capability { name, problem, lost } in report {
        match problem {
            None => writeln!(out, "eBPF, {name}: yes")?,
            Some(problem) => writeln!(out, "eBPF, {name}: no ({problem}); without it: {lost}")?,
        }
    }
    Ok(())
}

/// Tests access to PID 1's file descriptors, which are as protected as any.
fn other_users() -> &'static str {
    match fs::read_dir("/proc/1/fd") {
        Ok(_) => "yes",
        Err(_) => {
            "no: their sockets cannot be attributed to a process; run as root or grant CAP_SYS_PTRACE and \
             CAP_DAC_READ_SEARCH"
        }
    }
}

fn spool(directory: &Path) -> String {
    // The spool would be created under the nearest existing ancestor.
    let existing = directory.ancestors().find(|path| path.is_dir()).unwrap_or_else(|| Path::new("/"));
    match free_bytes(existing) {
        Some(bytes) => format!("{} ({} MiB free)", directory.display(), bytes >> 20),
        None => format!("{}: not readable", directory.display()),
    }
}
