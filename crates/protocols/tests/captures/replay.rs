//! Replays capture files through the parsers, and reads the published results.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use metaflow_protocols::{Config, ConnectionParser, Direction, RequestRecord, Segment, Transport};
use metaflow_schema::attributes;
use metaflow_schema::enums::ResponseStatus;

/// Locates one of our own captures, which start with `testdata/`, or a file of the corpus.
pub(crate) fn locate(path: &str) -> PathBuf {
    let package = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    if path.starts_with("testdata/") {
        return package.join(path);
    }
    let root = std::env::var_os("METAFLOW_CORPUS")
        .map_or_else(|| package.join("../../../shared/corpus"), PathBuf::from);
    let path = root.join("packets").join(path);
    assert!(
        path.exists(),
        "{} is missing: set METAFLOW_CORPUS to the directory with the captures",
        path.display()
    );
    path
}

/// The capture files in a corpus directory.
pub(crate) fn captures(dir: &str) -> Vec<String> {
    let entries = std::fs::read_dir(locate(dir)).expect("the directory is readable");
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut found: Vec<_> =
        names.filter(|name| name.ends_with(".pcap")).map(|name| format!("{dir}/{name}")).collect();
    found.sort();
    found
}

/// The last four bytes of the address, and the port.
type Endpoint = (u32, u16);

/// Payload of one packet of a capture.
pub(crate) struct Payload {
    pub(crate) timestamp: u64,
    pub(crate) transport: Transport,
    pub(crate) source: Endpoint,
    pub(crate) destination: Endpoint,
    pub(crate) tcp_seq: u32,
    pub(crate) bytes: Vec<u8>,
}

/// Reads the payloads from a capture of Ethernet frames.
pub(crate) fn payloads(capture: &str) -> Vec<Payload> {
    let file = std::fs::read(locate(capture)).expect("the capture is readable");
    // The second format has 8 extra bytes before each frame.
    let header = match file.get(..4) {
        Some([0xd4, 0xc3, 0xb2, 0xa1]) => 16,
        Some([0x34, 0xcd, 0xb2, 0xa1]) => 24,
        _ => panic!("{capture} is not a little-endian pcap file"),
    };
    let word = |at: usize| u32::from_le_bytes(*file[at..].first_chunk().expect("a whole header"));
    let mut found = Vec::new();
    let mut at = 24;
    while at < file.len() {
        let timestamp = u64::from(word(at)) * 1_000_000 + u64::from(word(at + 4));
        let end = at + header + word(at + 8) as usize;
        found.extend(payload(timestamp, &file[at + header..end]));
        at = end;
    }
    // Loopback has spurious retransmissions, which the agent's flow table would remove.
    if capture.starts_with("testdata/peers/") {
        let mut next_seqs = HashMap::new();
        found.retain(|Payload { source, destination, tcp_seq, bytes, .. }| {
            // The first packet of a connection has no payload, but shows which side is the server.
            if bytes.is_empty() {
                return true;
            }
            let next = next_seqs.entry((*source, *destination)).or_insert(*tcp_seq);
            let is_new = next == tcp_seq;
            *next = next.wrapping_add(if is_new { bytes.len() as u32 } else { 0 });
            is_new
        });
    }
    found
}

fn payload(timestamp: u64, frame: &[u8]) -> Option<Payload> {
    let mut at = 12;
    while frame.get(at..at + 2)? == [0x81, 0] {
        at += 4;
    }
    let ip = frame.get(at + 2..)?;
    let length = |at: usize| Some(usize::from(u16::from_be_bytes(*ip.get(at..)?.first_chunk()?)));
    let (header, total, protocol, [source, destination]) = match frame.get(at..at + 2)? {
        [8, 0] => (usize::from(*ip.first()? & 0xf) * 4, length(2)?, ip.get(9)?, [12, 16]),
        [0x86, 0xdd] => (40, 40 + length(4)?, ip.get(6)?, [20, 36]),
        _ => return None,
    };
    let segment = ip.get(header..total.min(ip.len()))?;
    let address = |at: usize| Some(u32::from_be_bytes(*ip.get(at..)?.first_chunk()?));
    let word = |at: usize| Some(u16::from_be_bytes(*segment.get(at..)?.first_chunk()?));
    let (transport, size) = match protocol {
        6 => (Transport::Tcp, usize::from(*segment.get(12)? >> 4) * 4),
        17 => (Transport::Udp, 8),
        _ => return None,
    };
    let tcp_seq = match transport {
        Transport::Tcp => u32::from_be_bytes(*segment.get(4..)?.first_chunk()?),
        Transport::Udp | Transport::Unix => 0,
    };
    Some(Payload {
        timestamp,
        transport,
        source: (address(source)?, word(0)?),
        destination: (address(destination)?, word(2)?),
        tcp_seq,
        bytes: segment.get(size..)?.to_vec(),
    })
}

/// All sessions in a capture, ordered by start time. A flow's server is the destination of its first packet.
pub(crate) fn replay(capture: &str, config: Config) -> Vec<RequestRecord> {
    let config = Arc::new(config);
    let mut flows: HashMap<[Endpoint; 2], (ConnectionParser, Endpoint)> = HashMap::new();
    let mut sessions = Vec::new();
    for payload in payloads(capture) {
        let mut endpoints = [payload.source, payload.destination];
        endpoints.sort_unstable();
        let (parser, server) = flows.entry(endpoints).or_insert_with(|| {
            (ConnectionParser::new(payload.transport, payload.destination.1, &config), payload.destination)
        });
        let direction =
            if payload.destination == *server { Direction::ToServer } else { Direction::ToClient };
        let segment = Segment {
            timestamp: payload.timestamp,
            direction,
            tcp_seq: payload.tcp_seq,
            payload: &payload.bytes,
            payload_length: payload.bytes.len() as u32,
            gap: false,
            is_turn: false,
        };
        parser.segment(&segment, &mut sessions);
    }
    for (parser, _) in flows.values_mut() {
        parser.finish(None, &mut sessions);
        // One of its flows starts with a delivery from the broker.
        assert!(!parser.reversed() || capture == "amqp/amqp2.pcap", "{capture}");
    }
    assert_eq!(metaflow_protocols::take_caught_panics(), 0, "a parser panicked");
    sessions.sort_by_key(|session| session.start_time);
    sessions.into_iter().map(|session| *session).collect()
}

pub(crate) fn expected_lines(name: &str) -> Vec<String> {
    let text = std::fs::read_to_string(locate(&format!("{name}.result"))).expect("the results are text");
    text.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

/// The JSON part of a line.
pub(crate) fn json(line: &str) -> serde_json::Value {
    let end = line.rfind('}').expect("an object") + 1;
    serde_json::from_str(&line[..end]).expect("JSON")
}

/// Extracts a field from Rust `Debug` output: its first quoted string, or the bare word. Empty for `None` and
/// `[]`.
pub(crate) fn debug_field(line: &str, name: &str) -> String {
    let start =
        line.find(&format!(" {name}: ")).unwrap_or_else(|| panic!("no {name} in {line}")) + name.len() + 3;
    let value = &line[start..];
    let plain = value.split([',', ' ', '}']).next().unwrap_or_default();
    let compound = ["Some(", "Prio", "\""].iter().any(|start| value.starts_with(start));
    if !compound {
        return plain.replace("None", "");
    }
    let inner = value.strip_prefix("Some(").unwrap_or(value);
    if inner.starts_with(|first: char| first.is_ascii_digit()) {
        return inner.split(')').next().unwrap_or_default().to_owned();
    }
    let end = value.find("\", ").or_else(|| value.find("\" }")).map_or(value.len(), |end| end + 1);
    let end = value.find("([])").map_or(end, |empty| empty.min(end));
    value[..end.min(value.len())].split('"').nth(1).unwrap_or_default().to_owned()
}

/// Everything about a record that does not depend on timing.
pub(crate) fn line(record: &RequestRecord) -> String {
    let RequestRecord { texts, l7_type, response_code, request_length, response_length, .. } = record;
    let outcome = format!("{l7_type:?} {} {response_code}", status(record.status));
    let sizes = format!("{request_length}/{response_length}");
    let wait = if record.waiting_duration.is_some() { "waits" } else { "" };
    let attributes: Vec<_> =
        attributes::pairs(texts.attributes()).map(|(key, value)| format!("{key}={value}")).collect();
    let fields = [
        texts.endpoint(),
        texts.request_domain(),
        texts.request_resource(),
        &outcome,
        texts.response_exception(),
        texts.response_result(),
        wait,
        &sizes,
        texts.trace_id(),
        &attributes.join(" "),
    ];
    fields.into_iter().filter(|field| !field.is_empty()).collect::<Vec<_>>().join(" | ")
}

/// Compares text with a file, or replaces the file if `UPDATE_GOLDEN` is set.
pub(crate) fn check_golden(path: &Path, fresh: &str) {
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path, fresh).expect("the golden file is writable");
    }
    let golden = std::fs::read_to_string(path).expect("the golden file is readable");
    let line = golden.lines().zip(fresh.lines()).find(|(old, new)| old != new);
    assert!(golden == fresh, "{} changed at {line:?}; UPDATE_GOLDEN=1 accepts", path.display());
}

pub(crate) fn status(status: ResponseStatus) -> &'static str {
    match status {
        ResponseStatus::Normal => "ok",
        ResponseStatus::ClientError => "client_error",
        ResponseStatus::ServerError => "server_error",
        ResponseStatus::Timeout => "timeout",
        ResponseStatus::Unknown => "unknown",
    }
}
