//! Analyzes Go programs: finds their version, their functions, and where the runtime stores the goroutine ID.
//!
//! Functions are looked up in the symbol table or, if that was stripped, in the table that Go itself needs
//! for stack traces (`observed::go_functions`).
//!
//! Programs built with Go before 1.17 are skipped because they use a different calling convention. So are
//! programs without debug information built with a newer Go than is known here: wrong offsets would link
//! unrelated requests.

use std::collections::HashMap;

use bpf_abi::go_offset;

use super::{BinaryAnalysis, Error, ProbePoint, dwarf, returns};
use crate::observed::elf::{Elf, Function};
use crate::observed::go_functions::{self, BUILD, FunctionTable, number};

const BUILD_MAGIC: &[u8] = b"\xff Go buildinf:";

/// Where in a function the eBPF program runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeSite {
    Entry,
    Returns,
}

/// Functions of Go's TLS library.
const TLS: [(&str, ProbeSite, &str); 4] = [
    ("crypto/tls.(*Conn).Read", ProbeSite::Entry, "go_tls_enter"),
    ("crypto/tls.(*Conn).Read", ProbeSite::Returns, "go_tls_read"),
    ("crypto/tls.(*Conn).Write", ProbeSite::Entry, "go_tls_enter_write"),
    ("crypto/tls.(*Conn).Write", ProbeSite::Returns, "go_tls_write"),
];
/// Functions in which one goroutine hands work to another.
///
/// * HTTP client: each connection has a goroutine that writes other goroutines' requests.
/// * HTTP/2: one goroutine reads for all streams. A server starts handling a stream immediately or, if it is
///   busy, later; it creates the response object first.
/// * gRPC: one goroutine writes for all streams.
///
/// There are three copies of the HTTP/2 library: two names in the standard library (the second since 1.27)
/// and a separate module.
const HANDOFF_FUNCTIONS: [(&str, ProbeSite, &str); 20] = [
    ("runtime.newproc1", ProbeSite::Returns, "go_spawn"),
    ("net/http.(*persistConn).roundTrip", ProbeSite::Entry, "go_hand_over"),
    ("net/http.persistConnWriter.Write", ProbeSite::Entry, "go_take_over"),
    ("net/http.(*http2Framer).readMetaFrame", ProbeSite::Entry, "go_stream_begin"),
    ("net/http.(*http2Framer).readMetaFrame", ProbeSite::Returns, "go_stream_fields"),
    ("net/http.(*http2serverConn).processHeaders", ProbeSite::Entry, "go_stream_take"),
    ("net/http.(*http2serverConn).newWriterAndRequest", ProbeSite::Returns, "go_hand_over"),
    ("net/http.(*http2serverConn).runHandler", ProbeSite::Entry, "go_handler_begin"),
    ("net/http/internal/http2.(*Framer).readMetaFrame", ProbeSite::Entry, "go_stream_begin"),
    ("net/http/internal/http2.(*Framer).readMetaFrame", ProbeSite::Returns, "go_stream_fields"),
    ("net/http/internal/http2.(*serverConn).processHeaders", ProbeSite::Entry, "go_stream_take"),
    ("net/http/internal/http2.(*serverConn).newWriterAndRequest", ProbeSite::Returns, "go_hand_over"),
    ("net/http/internal/http2.(*serverConn).runHandler", ProbeSite::Entry, "go_handler_begin"),
    ("golang.org/x/net/http2.(*Framer).readMetaFrame", ProbeSite::Entry, "go_stream_begin"),
    ("golang.org/x/net/http2.(*Framer).readMetaFrame", ProbeSite::Returns, "go_stream_fields"),
    ("golang.org/x/net/http2.(*serverConn).processHeaders", ProbeSite::Entry, "go_stream_take"),
    ("golang.org/x/net/http2.(*serverConn).newWriterAndRequest", ProbeSite::Returns, "go_hand_over"),
    ("golang.org/x/net/http2.(*serverConn).runHandler", ProbeSite::Entry, "go_handler_begin"),
    (
        "google.golang.org/grpc/internal/transport.(*http2Client).createHeaderFields",
        ProbeSite::Returns,
        "go_hand_over",
    ),
    (
        "google.golang.org/grpc/internal/transport.(*loopyWriter).writeHeader",
        ProbeSite::Entry,
        "go_stream_write",
    ),
];
pub(in crate::ebpf::loader) const PROGRAMS: [&str; 12] = [
    "go_tls_enter",
    "go_tls_enter_write",
    "go_tls_read",
    "go_tls_write",
    "go_spawn",
    "go_hand_over",
    "go_take_over",
    "go_stream_begin",
    "go_stream_take",
    "go_stream_write",
    "go_handler_begin",
    "go_stream_fields",
];

/// The first Go version with the calling convention that the eBPF programs expect, and the newest tested
/// version.
const VERSION_OLDEST: u32 = 17;
const VERSION_NEWEST: u32 = 27;
/// Offsets of the fields `g.goid`, `g.m` and `m.curg`, with the first version they apply to.
const OFFSETS: [(u32, [u64; 3]); 3] = [(17, [152, 48, 192]), (23, [160, 48, 192]), (25, [152, 48, 184])];
/// A function present in every Go program.
const REQUIRED_FUNCTION: &str = "runtime.newproc1";
const FIELDS: [(&str, &str); 3] = [("runtime.g", "goid"), ("runtime.g", "m"), ("runtime.m", "curg")];

pub(super) fn is_go(elf: &Elf) -> bool {
    elf.section(BUILD).is_some()
}

pub(super) fn find(elf: &Elf, tls: bool, findings: &mut BinaryAnalysis) -> Result<(), Error> {
    let version = version(elf)?;
    if version < VERSION_OLDEST {
        return Err(Error::Format("built with Go older than 1.17"));
    }
    let offsets = match dwarf::offsets(elf, FIELDS) {
        Ok(Some(offsets)) => offsets,
        Ok(None) | Err(_) => offsets_for_version(version)?,
    };
    let offsets = packed(offsets)?;
    let wanted: Vec<&str> = TLS.iter().chain(&HANDOFF_FUNCTIONS).map(|(name, _, _)| *name).collect();
    let found = functions(elf, &wanted)?;
    if !found.contains_key(REQUIRED_FUNCTION) {
        return Err(Error::Format("no symbols for the Go runtime"));
    }
    findings.go = Some(offsets);
    let parts = if tls { &TLS[..] } else { &[] };
    for (name, site, program) in parts.iter().chain(&HANDOFF_FUNCTIONS) {
        let Some(function) = found.get(name) else { continue };
        match site {
            ProbeSite::Entry => findings.add([ProbePoint { program, offset: function.offset }])?,
            ProbeSite::Returns => {
                let Some(returns) = returns::of(&elf.code(*function)?) else { continue };
                let points =
                    returns.into_iter().map(|at| ProbePoint { program, offset: function.offset + at });
                findings.add(points)?;
            }
        }
    }
    findings.has_tls |= tls && TLS.iter().all(|(name, _, _)| found.contains_key(name));
    Ok(())
}

fn offsets_for_version(version: u32) -> Result<[u64; 3], Error> {
    if version > VERSION_NEWEST {
        return Err(Error::Format("built with Go newer than 1.27 and without debug information"));
    }
    let newest = OFFSETS.iter().rev().find(|(from, _)| *from <= version);
    Ok(newest.map_or(OFFSETS[0].1, |(_, offsets)| *offsets))
}

fn packed([goid, thread, current]: [u64; 3]) -> Result<u64, Error> {
    let parts = [(goid, go_offset::GOID), (thread, go_offset::THREAD), (current, go_offset::CURRENT)];
    if parts.iter().any(|(offset, _)| *offset > u64::from(u16::MAX)) {
        return Err(Error::Format("a Go runtime field has an invalid offset"));
    }
    Ok(parts.iter().fold(0, |all, (offset, shift)| all | offset << shift))
}

/// Returns the minor version, the `N` in `go1.N`.
fn version(elf: &Elf) -> Result<u32, Error> {
    let unknown = Error::Format("unknown Go version");
    let Some(section) = elf.section(BUILD) else { return Err(unknown) };
    let bytes = elf.bytes(section)?;
    let (Some(flags), true) = (bytes.get(15), bytes.starts_with(BUILD_MAGIC)) else { return Err(unknown) };
    let name = if flags & 2 != 0 {
        // Since 1.18 the string is inline, prefixed by its length (one byte if below 128).
        let length = usize::from(*bytes.get(32).ok_or(Error::Format("unknown Go version"))?);
        bytes.get(33..33 + length).map(<[u8]>::to_vec)
    } else {
        // Before 1.18 there was a pointer to a string, which consists of an address and a length.
        let string = elf.at_address(number(&bytes, 16)?, 16)?;
        let length = number(&string, 8)?.min(64);
        Some(elf.at_address(number(&string, 0)?, length)?)
    };
    let name = name.as_deref().and_then(|name| std::str::from_utf8(name).ok());
    let digits = name
        .and_then(|name| name.split("go1.").nth(1))
        .map(|rest| rest.split(|character: char| !character.is_ascii_digit()).next().unwrap_or_default());
    digits.and_then(|digits| digits.parse().ok()).ok_or(unknown)
}

fn functions<'a>(elf: &Elf, wanted: &[&'a str]) -> Result<HashMap<&'a str, Function>, Error> {
    let found = elf.functions(wanted)?;
    if found.contains_key(REQUIRED_FUNCTION) {
        return Ok(found);
    }
    let bytes = go_functions::bytes(elf)?;
    let table = FunctionTable::read(elf, &bytes)?;
    let mut found = HashMap::new();
    for index in 0..table.count() {
        elf.step()?;
        let Some((name, address, end)) = table.function(index) else { continue };
        let name = table.name(name);
        if let Some(name) = wanted.iter().find(|wanted| **wanted == name)
            && let Some(function) = elf.function(address, end.saturating_sub(address))
        {
            found.insert(*name, function);
        }
    }
    Ok(found)
}
