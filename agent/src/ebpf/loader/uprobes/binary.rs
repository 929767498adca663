//! Finds probe points in an executable or library: TLS libraries (OpenSSL and compatible ones, Go's, rustls)
//! and the Go, tokio and Python runtimes, and the libraries of the agents for Java and Node.js.
//!
//! Only the file is read, never process memory. A misplaced probe would break the program, so anything
//! uncertain is skipped. `mapped_files` finds the files that processes run, and `uprobes` attaches the
//! probes.

mod dwarf;
mod go;
mod python;
mod returns;
mod rust;
#[cfg(test)]
mod tests;
mod tokio;

use super::file_leases::Lease;
pub(super) use crate::observed::elf::Error;
use crate::observed::elf::{Elf, TABLE_MAX};
use crate::observed::{Budget, MappedFile, Root};
use crate::watchdog::catch_panic;

/// Maximum bytes read and decompressed per file. The largest tables are read several times.
const BUDGET_BYTES: u64 = 12 * TABLE_MAX;
/// Maximum probe points per file. Programs that use tokio need the most, up to 1,024.
const POINTS_MAX: usize = 2_048;

/// A probe point and the eBPF program that runs there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProbePoint {
    pub(super) program: &'static str,
    /// Offset in the file.
    pub(super) offset: u64,
}

/// The result of analyzing a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BinaryAnalysis {
    pub(super) points: Vec<ProbePoint>,
    /// Whether these probes capture TLS plaintext.
    pub(super) has_tls: bool,
    /// Offsets in Go's runtime that the eBPF programs need (`bpf_abi::go_offset`).
    pub(super) go: Option<u64>,
    /// Why a Go program cannot be probed.
    pub(super) go_problem: Option<&'static str>,
}

impl BinaryAnalysis {
    fn add(&mut self, points: impl IntoIterator<Item = ProbePoint>) -> Result<(), Error> {
        self.points.extend(points.into_iter().take(POINTS_MAX + 1));
        if self.points.len() > POINTS_MAX {
            self.points = Vec::new();
            return Err(Error::Format("it has too many places to probe"));
        }
        Ok(())
    }

    /// Whether its probes only add detail to what others report.
    pub(super) fn is_auxiliary(&self) -> bool {
        self.points.iter().all(|ProbePoint { program, .. }| {
            *program == CIPHERTEXT.1
                || PYTHON_PROGRAMS.contains(program)
                || LOOKUP.iter().any(|(_, lookup)| lookup == program)
        })
    }

    /// Whether the file contains functions of a C TLS library.
    pub(super) fn has_c_library(&self) -> bool {
        self.points.iter().any(|point| point.program == ENTRY)
    }
}

/// The plaintext read and write functions of C TLS libraries: OpenSSL and compatible libraries, wolfSSL,
/// GnuTLS, Mbed TLS and s2n. All take the session, a buffer and its length, and return the number of bytes
/// read or written.
const LIBRARIES: [[&str; 2]; 5] = [
    ["SSL_read", "SSL_write"],
    ["wolfSSL_read", "wolfSSL_write"],
    ["gnutls_record_recv", "gnutls_record_send"],
    ["mbedtls_ssl_read", "mbedtls_ssl_write"],
    ["s2n_recv", "s2n_send"],
];
/// Variants of OpenSSL's functions that return the length through their last argument, each with its return
/// probe program.
const EXTENDED: [(&str, &str); 2] = [("SSL_read_ex", "tls_read_ex"), ("SSL_write_ex", "tls_write_ex")];
pub(super) const ENTRY: &str = "tls_enter";
/// The return probe programs for the read and the write function.
const AT_RETURN: [&str; 2] = ["tls_read", "tls_write"];

/// OpenSSL's handshake function, and its programs for entry and return.
const HANDSHAKE: (&str, [&str; 2]) = ("SSL_do_handshake", ["tls_handshake", "tls_handshake_end"]);
/// The function through which OpenSSL outputs ciphertext, and its program. It is in `libcrypto`.
const CIPHERTEXT: (&str, &str) = ("BIO_write", "tls_ciphertext");

/// eBPF programs for C libraries.
pub(super) const PROGRAMS: [&str; 8] = [
    ENTRY,
    AT_RETURN[0],
    AT_RETURN[1],
    EXTENDED[0].1,
    EXTENDED[1].1,
    HANDSHAKE.1[0],
    HANDSHAKE.1[1],
    CIPHERTEXT.1,
];
/// The functions of the Java agent's library, and their programs. The second reports plaintext.
const JAVA: [(&str, &str); 2] = [("metaflow_java_call", "java_call"), ("metaflow_java_tls", "java_tls")];
const NODEJS: [(&str, &str); 1] = [("metaflow_nodejs_call", "nodejs_call")];
/// The functions through which libuv passes a name lookup to its thread pool.
const LOOKUP: [(&str, &str); 2] =
    [("uv__getaddrinfo_work", "nodejs_lookup"), ("uv_getaddrinfo", "nodejs_queue")];
pub(super) const RUNTIME_AGENT_PROGRAMS: [&str; 5] =
    [JAVA[0].1, JAVA[1].1, NODEJS[0].1, LOOKUP[0].1, LOOKUP[1].1];
pub(super) use go::PROGRAMS as GO_PROGRAMS;
pub(super) use python::PROGRAMS as PYTHON_PROGRAMS;
pub(super) use rust::PROGRAMS as RUST_PROGRAMS;
pub(super) use tokio::PROGRAMS as TOKIO_PROGRAMS;

/// Examines a file that process `pid` has mapped. The lease keeps the file from changing.
pub(super) fn analyze(pid: u32, mapped: &MappedFile, tls: bool) -> Result<(BinaryAnalysis, Lease), Error> {
    let lease = Lease::take(Root::of(pid)?.open_mapped(mapped)?)?;
    let findings = catch_panic(|| find(&Elf::open(lease.file(), &Budget::new(BUDGET_BYTES))?, tls));
    Ok((findings.unwrap_or(Err(Error::Format("the parser panicked")))?, lease))
}

fn find(elf: &Elf, tls: bool) -> Result<BinaryAnalysis, Error> {
    let mut findings = BinaryAnalysis::default();
    if go::is_go(elf) {
        match go::find(elf, tls, &mut findings) {
            Ok(()) => {}
            Err(Error::Format(problem)) => findings.go_problem = Some(problem),
            Err(error) => return Err(error),
        }
    }
    let [[first, _], [second, _], [third, _], [fourth, _], [fifth, _]] = LIBRARIES;
    let [java, nodejs, uv, bio] = [JAVA[0].0, NODEJS[0].0, LOOKUP[0].0, CIPHERTEXT.0];
    let parts = [
        java,
        nodejs,
        uv,
        rust::LIBRARY,
        tokio::POLL,
        python::TYPE,
        bio,
        first,
        second,
        third,
        fourth,
        fifth,
    ];
    let [has_java, has_nodejs, has_libuv, has_rustls, has_tokio, has_python, in_c @ ..] =
        elf.symbol_names_contain(parts)?;
    if tls && in_c.contains(&true) {
        c_libraries(elf, &mut findings)?;
    }
    if tls && has_rustls {
        rust::find(elf, &mut findings)?;
    }
    if has_tokio {
        tokio::find(elf, &mut findings)?;
    }
    if has_python {
        python::find(elf, &mut findings)?;
    }
    if has_java {
        findings.has_tls |= all_or_none(elf, &JAVA[..=usize::from(tls)], &mut findings)? && tls;
    }
    if has_nodejs {
        all_or_none(elf, &NODEJS, &mut findings)?;
    }
    if has_libuv {
        all_or_none(elf, &LOOKUP, &mut findings)?;
    }
    Ok(findings)
}

/// Probes functions, each with its program, if the file has all of them. Returns whether it has.
fn all_or_none(
    elf: &Elf,
    probes: &[(&str, &'static str)],
    findings: &mut BinaryAnalysis,
) -> Result<bool, Error> {
    let found = elf.functions(&probes.iter().map(|(name, _)| *name).collect::<Vec<_>>())?;
    let point = |&(name, program): &(&str, _)| Some(ProbePoint { program, offset: found.get(name)?.offset });
    let Some(points) = probes.iter().map(point).collect::<Option<Vec<_>>>() else { return Ok(false) };
    findings.add(points).map(|()| true)
}

fn c_libraries(elf: &Elf, findings: &mut BinaryAnalysis) -> Result<(), Error> {
    let of_openssl = [EXTENDED[0].0, EXTENDED[1].0, HANDSHAKE.0, CIPHERTEXT.0];
    let names: Vec<&str> = LIBRARIES.into_iter().flatten().chain(of_openssl).collect();
    let found = elf.functions(&names)?;
    for names in LIBRARIES.iter().filter(|names| names.iter().all(|name| found.contains_key(name))) {
        let extended = EXTENDED.into_iter().filter(|_| *names == LIBRARIES[0]);
        for (name, at_return) in names.iter().copied().zip(AT_RETURN).chain(extended) {
            if let Some(function) = found.get(name) {
                let points =
                    [ENTRY, at_return].map(|program| ProbePoint { program, offset: function.offset });
                findings.add(points)?;
            }
        }
        findings.has_tls = true;
    }
    if let Some(function) = found.get(HANDSHAKE.0) {
        findings.add(HANDSHAKE.1.map(|program| ProbePoint { program, offset: function.offset }))?;
    }
    if let Some(function) = found.get(CIPHERTEXT.0) {
        findings.add([ProbePoint { program: CIPHERTEXT.1, offset: function.offset }])?;
    }
    Ok(())
}
