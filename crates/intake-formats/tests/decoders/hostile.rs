//! Input that is meant to exhaust memory, time or the stack.

use std::io::{Read, Write};

use metaflow_intake_formats::{Error, Limits, Reason};

use crate::{JSON, PROTOBUF, Sent, field, pair, varint};

fn small() -> Limits {
    Limits {
        body_bytes_max: 1 << 18,
        decompressed_bytes_max: 1 << 18,
        decoded_bytes_max: 1 << 20,
        ..Limits::default()
    }
}

fn exceeded(sent: &Sent) -> &'static str {
    match sent.decode_within(&small()) {
        Err(Error::TooLarge { what, limit: _ }) => what,
        other => panic!("{}: {:?}", sent.url, other.map(|batch| batch.counts())),
    }
}

/// An OTLP request with one resource and one scope.
fn otlp(path: &str, scope: &[u8]) -> Sent {
    Sent::new(path, PROTOBUF, field(1, field(2, scope)))
}

#[test]
fn decompression_stops_at_the_limit() {
    let plain = vec![b' '; (1 << 18) + 1];
    assert_eq!(exceeded(&Sent::new("/write", "", &plain)), "body");
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&plain).unwrap();
    for (encoding, body) in [
        ("gzip", gzip.finish().unwrap()),
        ("zstd", zstd::encode_all(&plain[..], 1).unwrap()),
        ("snappy", snap::raw::Encoder::new().compress_vec(&plain).unwrap()),
    ] {
        let sent = Sent { encoding: encoding.to_owned(), ..Sent::new("/write", "", body) };
        assert_eq!(exceeded(&sent), "decompressed body");
    }
    let claim = Sent { encoding: String::new(), ..Sent::new("/api/v1/write", PROTOBUF, varint(1 << 24)) };
    assert_eq!(claim.error(), "400 invalid body: snappy: the length in the header is impossible");
}

#[test]
fn small_requests_cannot_make_large_batches() {
    let long = "x".repeat(4000);
    let symbols = ["", "__name__", "m", "a", &long].map(|symbol| field(4, symbol)).concat();
    let v2 = "application/x-protobuf;proto=io.prometheus.write.v2.Request";
    let attribute = field(9, [field(1, "a"), field(2, field(1, &long))].concat());
    let bounds: Vec<_> = (0..1000).flat_map(|bound| f64::from(bound).to_le_bytes()).collect();
    let point = [attribute, field(6, [0; 8008]), field(7, bounds)].concat();
    let named_scope = field(1, field(1, &long));
    for sent in [
        Sent::new("/api/v1/write", v2, [symbols, field(5, field(1, [1, 2, 3, 4])).repeat(1000)].concat()),
        Sent::new(
            "/api/v1/write",
            PROTOBUF,
            field(1, [pair(1, "__name__", "m"), field(2, "").repeat(100_000)].concat()),
        ),
        otlp("/v1/metrics", &field(2, [field(1, "m"), field(9, field(1, point))].concat())),
        otlp("/v1/logs", &field(2, "").repeat(100_000)),
        otlp("/v1/logs", &[named_scope.clone(), field(2, "").repeat(1000)].concat()),
        // These spans are rejected, but only after their scope was charged.
        otlp("/v1/traces", &[named_scope, field(2, "").repeat(1000)].concat()),
        Sent::new("/write", "", format!("m,a={long} v=1{}", ",v=1".repeat(1000))),
        Sent::new(
            "/v3/segment",
            JSON,
            format!(r#"{{"traceId":"{long}","spans":[{}{{}}]}}"#, "{},".repeat(1000)),
        ),
    ] {
        assert_eq!(exceeded(&sent), "decoded request");
    }
}

#[test]
fn items_over_a_limit_are_rejected_alone() {
    let nested =
        |levels| field(2, field(5, (0..levels).fold(Vec::new(), |inner, _| field(5, field(1, inner)))));
    let crowded = field(2, field(6, field(1, "a")).repeat(1025));
    let batch = otlp("/v1/logs", &[nested(16), nested(17), nested(2000), crowded].concat()).decode();
    assert_eq!(batch.groups[0].logs[0].body, format!("{}null{}", "[".repeat(16), "]".repeat(16)));
    assert!(batch.rejected.iter().eq([(Reason::Invalid, 2), (Reason::TooManyAttributes, 1)]));

    let line = |tags| format!("m{} v=1\n", (0..tags).map(|tag| format!(",t{tag}=1")).collect::<String>());
    let batch = Sent::new("/write", "", line(129) + &line(128)).decode();
    assert_eq!(batch.counts().samples, 1);
    assert!(batch.rejected.iter().eq([(Reason::TooManyLabels, 1)]));
}

#[test]
fn deep_json_does_not_overflow_the_stack() {
    let body = format!(r#"{{"unknown":{}{}}}"#, "[".repeat(100_000), "]".repeat(100_000));
    assert!(Sent::new("/v1/logs", JSON, body).decode().groups.is_empty());
}

/// A quick stand-in for the fuzz targets that runs with every change.
#[test]
fn damaged_recordings_do_not_panic() {
    for mut sent in Sent::recorded("") {
        if sent.encoding == "gzip" {
            let mut plain = Vec::new();
            flate2::read::GzDecoder::new(&sent.body[..]).read_to_end(&mut plain).unwrap();
            (sent.body, sent.encoding) = (plain, String::new());
        }
        let bytes = [0, 0xff, 0x7f, b'"', b'\\', 1, b'9'].into_iter().cycle();
        for (position, byte) in (0..sent.body.len()).step_by(1 + sent.body.len() / 200).zip(bytes) {
            let mut damaged = sent.clone();
            damaged.body[position] = byte;
            for length in [sent.body.len(), position] {
                damaged.body.truncate(length);
                if let Err(error) = damaged.decode_within(&small()) {
                    assert!(error.to_string().len() < 1000, "{error}");
                }
            }
        }
    }
}
