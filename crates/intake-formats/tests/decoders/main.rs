//! Tests of the public interface: requests recorded from real senders, cases that break other receivers, and
//! hostile input. This file has the helpers.

mod cases;
mod hostile;
mod recorded;

use std::fs;
use std::path::Path;

use metaflow_intake_formats::{
    Batch, Call, Error, Labels, Limits, Protocol, Request, STALE_NAN_BITS, Series,
};

const NOW_NS: i64 = 1_700_000_000_000_000_000;
const JSON: &str = "application/json";
const PROTOBUF: &str = "application/x-protobuf";

/// A request in the format of `testdata/record.py`.
#[derive(Clone, Debug)]
struct Sent {
    url: String,
    content_type: String,
    encoding: String,
    body: Vec<u8>,
}

impl Sent {
    fn new(url: &str, content_type: &str, body: impl AsRef<[u8]>) -> Self {
        let (url, content_type) = (url.to_owned(), content_type.to_owned());
        Self { url, content_type, encoding: "identity".to_owned(), body: body.as_ref().to_vec() }
    }

    /// The recordings whose file names start with `prefix`.
    fn recorded(prefix: &str) -> Vec<Self> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/requests");
        let entries = fs::read_dir(directory).expect("the recordings exist").flatten();
        let mut entries: Vec<_> =
            entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix)).collect();
        entries.sort_by_key(fs::DirEntry::file_name);
        assert!(!entries.is_empty(), "no recording starts with {prefix}");
        let read = |entry: &fs::DirEntry| {
            let content = fs::read(entry.path()).expect("a recording can be read");
            let parts: Vec<_> = content.splitn(4, |byte| *byte == b'\n').collect();
            let [url, content_type, encoding] =
                [0, 1, 2].map(|i| String::from_utf8_lossy(parts[i]).into_owned());
            Self { url, content_type, encoding, body: parts[3].to_vec() }
        };
        entries.iter().map(read).collect()
    }

    fn decode_within(&self, limits: &Limits) -> Result<Batch, Error> {
        if let Some(mut call) = Call::for_path(&self.url) {
            return call.decode(&self.body, &self.encoding, NOW_NS, limits);
        }
        let (path, query) = self.url.split_once('?').unwrap_or((&self.url, ""));
        let request = Request {
            body: &self.body,
            content_type: &self.content_type,
            content_encoding: &self.encoding,
            path,
            query,
            now_ns: NOW_NS,
        };
        Protocol::for_path(path).unwrap_or_else(|| panic!("{path} is not served")).decode(&request, limits)
    }

    fn decode(&self) -> Batch {
        self.decode_within(&Limits::default()).unwrap_or_else(|error| panic!("{}: {error}", self.url))
    }

    fn error(&self) -> String {
        let error = self.decode_within(&Limits::default()).expect_err("the request is refused");
        format!("{} {error}", error.http_status())
    }
}

fn labels(labels: &Labels) -> String {
    labels.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(",")
}

fn all_series(batch: &Batch) -> impl Iterator<Item = &Series> {
    batch.groups.iter().flat_map(|group| &group.series)
}

/// One line per sample, without times, and without the labels in `shared`, which every series must have.
fn samples(batch: &Batch, shared: &[(&str, &str)]) -> Vec<String> {
    let mut lines = Vec::new();
    for series in all_series(batch).filter(|series| series.name != "target_info") {
        assert!(shared.iter().all(|(name, value)| series.labels.get(name) == Some(value)), "{series:?}");
        let own = labels(&series.labels.iter().filter(|pair| !shared.contains(pair)).collect());
        for sample in &series.samples {
            let value = match sample.value {
                value if value.to_bits() == STALE_NAN_BITS => "stale".to_owned(),
                value if series.is_delta => format!("+{value}"),
                value => value.to_string(),
            };
            lines.push(format!("{}{{{own}}} {value}", series.name));
        }
    }
    lines
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

/// A protobuf field with a length.
fn field(number: u64, content: impl AsRef<[u8]>) -> Vec<u8> {
    [&varint(number << 3 | 2), &varint(content.as_ref().len() as u64), content.as_ref()].concat()
}

fn int(number: u64, value: u64) -> Vec<u8> {
    [varint(number << 3), varint(value)].concat()
}

fn pair(number: u64, name: &str, value: &str) -> Vec<u8> {
    field(number, [field(1, name), field(2, value)].concat())
}
