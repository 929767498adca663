//! Programs in Go: finds their version, their functions, and the place where the runtime keeps a goroutine's
//! id.
//!
//! Functions are looked up in the table of symbols. If that was stripped, the table is used that Go itself
//! needs for stack traces (`function_table`).
//!
//! Leaves out programs made by Go before 1.17, which has another calling convention. Also left out are
//! programs without debug information made by a later Go than is known here: wrong offsets would link
//! unrelated requests.

mod function_table;

use std::collections::HashMap;

use bpf_abi::go_offset;

use self::function_table::FunctionTable;
use super::elf::{Elf, Function};
use super::{Error, Findings, Point, dwarf, returns};

/// The section in which a Go program stores its version.
const BUILD: &str = ".go.buildinfo";
const BUILD_MAGIC: &[u8] = b"\xff Go buildinf:";

/// Where in a function the eBPF program runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Entry,
    Returns,
}

/// Functions of Go's TLS library.
const TLS: [(&str, Place, &str); 4] = [
    ("crypto/tls.(*Conn).Read", Place::Entry, "go_tls_enter"),
    ("crypto/tls.(*Conn).Read", Place::Returns, "go_tls_read"),
    ("crypto/tls.(*Conn).Write", Place::Entry, "go_tls_enter_write"),
    ("crypto/tls.(*Conn).Write", Place::Returns, "go_tls_write"),
];
/// Functions at which one goroutine passes work to another.
///
/// * HTTP client: each connection has a goroutine that writes what another one has asked for.
/// * HTTP/2: one goroutine reads for all streams. A server begins the work on a stream at once or, if it is
///   busy, later; it creates the response object before that.
/// * gRPC: one goroutine writes for all streams.
///
/// The HTTP/2 library exists three times: in the standard library under two names, the second one since 1.27,
/// and as a module of its own.
const WORK: [(&str, Place, &str); 20] = [
    ("runtime.newproc1", Place::Returns, "go_spawn"),
    ("net/http.(*persistConn).roundTrip", Place::Entry, "go_hand_over"),
    ("net/http.persistConnWriter.Write", Place::Entry, "go_take_over"),
    ("net/http.(*http2Framer).readMetaFrame", Place::Entry, "go_stream_begin"),
    ("net/http.(*http2Framer).readMetaFrame", Place::Returns, "go_stream_fields"),
    ("net/http.(*http2serverConn).processHeaders", Place::Entry, "go_stream_take"),
    ("net/http.(*http2serverConn).newWriterAndRequest", Place::Returns, "go_hand_over"),
    ("net/http.(*http2serverConn).runHandler", Place::Entry, "go_handler_begin"),
    ("net/http/internal/http2.(*Framer).readMetaFrame", Place::Entry, "go_stream_begin"),
    ("net/http/internal/http2.(*Framer).readMetaFrame", Place::Returns, "go_stream_fields"),
    ("net/http/internal/http2.(*serverConn).processHeaders", Place::Entry, "go_stream_take"),
    ("net/http/internal/http2.(*serverConn).newWriterAndRequest", Place::Returns, "go_hand_over"),
    ("net/http/internal/http2.(*serverConn).runHandler", Place::Entry, "go_handler_begin"),
    ("golang.org/x/net/http2.(*Framer).readMetaFrame", Place::Entry, "go_stream_begin"),
    ("golang.org/x/net/http2.(*Framer).readMetaFrame", Place::Returns, "go_stream_fields"),
    ("golang.org/x/net/http2.(*serverConn).processHeaders", Place::Entry, "go_stream_take"),
    ("golang.org/x/net/http2.(*serverConn).newWriterAndRequest", Place::Returns, "go_hand_over"),
    ("golang.org/x/net/http2.(*serverConn).runHandler", Place::Entry, "go_handler_begin"),
    (
        "google.golang.org/grpc/internal/transport.(*http2Client).createHeaderFields",
        Place::Returns,
        "go_hand_over",
    ),
    ("google.golang.org/grpc/internal/transport.(*loopyWriter).writeHeader", Place::Entry, "go_stream_write"),
];
pub(in crate::probes) const PROGRAMS: [&str; 12] = [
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

/// The first version with the calling convention that the programs expect, and the last one that was tested.
const VERSION_OLDEST: u32 = 17;
const VERSION_NEWEST: u32 = 27;
/// Offsets of the fields `g.goid`, `g.m` and `m.curg`, with the version from which on they apply.
const OFFSETS: [(u32, [u64; 3]); 3] = [(17, [152, 48, 192]), (23, [160, 48, 192]), (25, [152, 48, 184])];
/// A function that every program has.
const ALWAYS: &str = "runtime.newproc1";
const FIELDS: [(&str, &str); 3] = [("runtime.g", "goid"), ("runtime.g", "m"), ("runtime.m", "curg")];

pub(super) fn is_go(elf: &Elf) -> bool {
    elf.section(BUILD).is_some()
}

pub(super) fn find(elf: &Elf, tls: bool, findings: &mut Findings) -> Result<(), Error> {
    let version = version(elf)?;
    if version < VERSION_OLDEST {
        return Err(Error::Form("it was built by Go before 1.17"));
    }
    let offsets = match dwarf::offsets(elf, FIELDS) {
        Ok(Some(offsets)) => offsets,
        Ok(None) | Err(_) => by_version(version)?,
    };
    let offsets = packed(offsets)?;
    let wanted: Vec<&str> = TLS.iter().chain(&WORK).map(|(name, _, _)| *name).collect();
    let found = functions(elf, &wanted)?;
    if !found.contains_key(ALWAYS) {
        return Err(Error::Form("the functions of Go's runtime have no names"));
    }
    findings.go = Some(offsets);
    let parts = if tls { &TLS[..] } else { &[] };
    for (name, place, program) in parts.iter().chain(&WORK) {
        let Some(function) = found.get(name) else { continue };
        match place {
            Place::Entry => findings.add([Point { program, offset: function.offset }])?,
            Place::Returns => {
                let Some(returns) = returns::of(&elf.code(*function)?) else { continue };
                let points = returns.into_iter().map(|at| Point { program, offset: function.offset + at });
                findings.add(points)?;
            }
        }
    }
    findings.has_tls |= tls && TLS.iter().all(|(name, _, _)| found.contains_key(name));
    Ok(())
}

fn by_version(version: u32) -> Result<[u64; 3], Error> {
    if version > VERSION_NEWEST {
        return Err(Error::Form("it was built by Go after 1.27 and has no debug information"));
    }
    let newest = OFFSETS.iter().rev().find(|(from, _)| *from <= version);
    Ok(newest.map_or(OFFSETS[0].1, |(_, offsets)| *offsets))
}

fn packed([goid, thread, current]: [u64; 3]) -> Result<u64, Error> {
    let parts = [(goid, go_offset::GOID), (thread, go_offset::THREAD), (current, go_offset::CURRENT)];
    if parts.iter().any(|(offset, _)| *offset > u64::from(u16::MAX)) {
        return Err(Error::Form("a field of Go's runtime has an impossible offset"));
    }
    Ok(parts.iter().fold(0, |all, (offset, shift)| all | offset << shift))
}

/// The version's second number, as in `go1.N`.
fn version(elf: &Elf) -> Result<u32, Error> {
    let unknown = Error::Form("the version of Go is not known");
    let Some(section) = elf.section(BUILD) else { return Err(unknown) };
    let bytes = elf.bytes(section)?;
    let (Some(flags), true) = (bytes.get(15), bytes.starts_with(BUILD_MAGIC)) else { return Err(unknown) };
    let name = if flags & 2 != 0 {
        // Since 1.18 the text follows, after its length, which is one byte if below 128.
        let length = usize::from(*bytes.get(32).ok_or(Error::Form("the version of Go is not known"))?);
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
    if found.contains_key(ALWAYS) {
        return Ok(found);
    }
    let bytes = function_table::bytes(elf)?;
    let table = FunctionTable::read(elf, &bytes)?;
    let mut found = HashMap::new();
    for index in 0..table.count() {
        elf.step()?;
        let Some((name, address, end)) = table.function(index) else { continue };
        if let Some(name) = wanted.iter().find(|wanted| **wanted == name)
            && let Some(function) = elf.function(address, end.saturating_sub(address))
        {
            found.insert(*name, function);
        }
    }
    Ok(found)
}

fn number(bytes: &[u8], at: usize) -> Result<u64, Error> {
    let number = bytes.get(at..).and_then(|rest| rest.first_chunk());
    number.map(|number| u64::from_le_bytes(*number)).ok_or(Error::Form("a table is too short"))
}
