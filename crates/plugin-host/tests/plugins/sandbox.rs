//! Invalid and hostile modules, written by hand against the ABI.

use metaflow_plugin_host::{MODULE_BYTES_MAX, Sandbox};
use metaflow_plugin_sdk::abi::{Writer, tag};
use metaflow_protocols::{Config, Transport, plugin};
use metaflow_schema::enums::L7Protocol;

use crate::connection::{Connection, Installed, load};

const ENRICHER: &[u8] = b"\x02\x04\0\0\0test";
/// Named `acme`, over TCP, matched by ID, with a head of 64 bytes.
const PROTOCOL: &[u8] = b"\x01\x04\0\x06\0acme\x01\0\x40\0\0\0";
/// Every frame has four bytes.
const SIZE: &[u8] = b"\x03\x04\0\0\0\x04\0\0\0";

/// A module that returns `output` from every call that parses or enriches, after running `code`.
fn source(manifest: &[u8], output: &[u8], code: &str) -> String {
    let data = |bytes: &[u8]| bytes.iter().map(|byte| format!("\\{byte:02x}")).collect::<String>();
    let reply = |name: &str, bytes: &[u8]| {
        let length = format!("(i32.const {})", bytes.len());
        format!("(memory.init ${name} (i32.const 32768) (i32.const 0) {length}) (return {length})")
    };
    let replies = [reply("manifest", manifest), reply("size", SIZE), reply("output", output)];
    format!(
        r#"(module (memory (export "memory") 1)
            (data $manifest "{}") (data $size "{}") (data $output "{}")
            (func (export "metaflow_abi_version") (result i32) (i32.const 1))
            (func (export "metaflow_buffer") (result i32) (i32.const 0))
            (func $call (export "metaflow_call") (param $call i32) (param $n i32) (result i32)
                (if (i32.eqz (local.get $call)) (then {}))
                (if (i32.eq (local.get $call) (i32.const 1)) (then {}))
                {code} {}))"#,
        data(manifest),
        data(SIZE),
        data(output),
        replies[0],
        replies[1],
        replies[2],
    )
}

fn module(source: &str) -> Vec<u8> {
    wat::parse_str(source).expect("the source is valid")
}

fn records(records: &[(u8, &[u8], &[u8])]) -> Vec<u8> {
    let mut buffer = vec![0; 16 << 10];
    let mut writer = Writer::new(&mut buffer);
    records.iter().for_each(|(tag, a, b)| writer.record(*tag, a, b));
    let length = writer.length();
    buffer[..length].to_vec()
}

fn http(connection: &mut Connection) -> Vec<String> {
    connection.client("GET /a HTTP/1.1\r\n\r\n").server("HTTP/1.1 204 No Content\r\n\r\n").rows()
}

#[test]
fn invalid_modules_are_rejected_with_the_reason() {
    let valid = source(ENRICHER, b"", "");
    let changed = |old: &str, new: &str| module(&valid.replacen(old, new, 1));
    for (module, reason) in [
        (b"#!/bin/sh".to_vec(), "not a valid WebAssembly module"),
        (module(&valid)[..60].to_vec(), "not a valid WebAssembly module"),
        (vec![0; MODULE_BYTES_MAX + 1], "larger than 180 KiB"),
        (changed("(memory", r#"(import "wasi" "fd_write" (func)) (memory"#), "imports wasi.fd_write"),
        (changed(r#""memory") 1"#, r#""memory") 33"#), "cannot start within 2 MiB"),
        (changed("(memory", "(table 1000000 funcref) (memory"), "cannot start"),
        (changed("(memory", "(func $spin (loop (br 0))) (start $spin) (memory"), "fuel"),
        (changed("metaflow_call", "call"), "does not export metaflow_call"),
        (changed("(i32.const 1))", "(i32.const 2))"), "ABI version 2"),
        (changed("(i32.const 0))\n", "(i32.const -1))\n"), "out of bounds"),
        (module(&source(b"\x02\x03\0\0\0a b", b"", "")), "the name must have"),
        (module(&source(b"\x01\x01\0\x06\0a\x01\0\xff\xff\0\0", b"", "")), "HEAD_BYTES"),
    ] {
        let error = Sandbox::load(&module).err().expect(reason).to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn a_failing_enricher_is_disabled_and_harms_nothing_else() {
    let slow = "(local.set $n (i32.const 100000))
        (loop (br_if 0 (local.tee $n (i32.sub (local.get $n) (i32.const 1)))))";
    let grow = "(if (i32.lt_s (memory.grow (i32.const 32)) (i32.const 0)) (then unreachable))";
    let attribute = records(&[(tag::ATTRIBUTE, b"a", b"b")]);
    for (output, code, reason) in [
        (&[][..], "unreachable", "trapped"),
        (&[], "(drop (i32.load (i32.const 65536)))", "trapped"),
        (&[], "(drop (call $call (i32.const 3) (i32.const 0)))", "trapped"),
        (&[], grow, "ran out of memory"),
        (&[], "(loop (br 0))", "out of fuel"),
        (&[], slow, "out of fuel"),
        (&[], "(return (i32.const 16385))", "out of bounds"),
        (&attribute[..6], "", "returned a truncated record"),
        (&records(&[(tag::ENDPOINT, b"x", b""), (99, b"", b"")]), "", "returned an unknown field"),
        (&records(&[(tag::STATUS, &[7], &[0; 4])]), "", "returned an unknown status"),
    ] {
        let plugins = [source(ENRICHER, output, code), source(ENRICHER, &attribute, "")];
        let installed = Installed::new(plugins.map(|source| load(&module(&source))).into());
        let mut connection = Connection::tcp();
        for _ in 0..30 {
            assert_eq!(http(&mut connection), ["/a | /a | Session ok 204 | 19/27 | a=b"], "{code}");
        }
        let failures: Vec<_> = installed.plugins.iter().map(|plugin| plugin.failure()).collect();
        assert!(matches!(failures[..], [Some(failure), None] if failure.contains(reason)), "{failures:?}");
    }
}

#[test]
fn output_is_redacted_and_truncated() {
    let output = records(&[
        (tag::ENDPOINT, b"/users/joe@example.com/12345678", b""),
        (tag::ATTRIBUTE, b"user.password", b"hunter2"),
        (tag::ATTRIBUTE, b"note", b"acct-77 joe@example.com"),
        (tag::ATTRIBUTE, b"not a key", b"x"),
        (tag::ATTRIBUTE, b"long", &b"word ".repeat(900)),
        (tag::TRACE_ID, b"joe@example.com", b""),
        (tag::STATUS, &[1], &7_i32.to_le_bytes()),
        (tag::EXCEPTION, b"Denied", b"no such user 'joe'"),
    ]);
    let _installed = Installed::new(vec![load(&module(&source(ENRICHER, &output, "")))]);
    let redact_patterns = vec![r"acct-\d+".to_owned()].try_into().unwrap();
    let config = Config { redact_patterns, ..Config::default() };
    let row = http(&mut Connection::new(Transport::Tcp, 80, config)).remove(0);
    let (row, long) = row.split_once(" long=").unwrap();
    assert!(long.len() <= 256, "{long}");
    let expected = "/users/*/* | /a | Session client_error 7 | Denied: no such user ? | 19/27 | \
        user.password=? note=* ?";
    assert_eq!(row, expected);
}

fn protocol(operation: &str, code: &str) -> Vec<u8> {
    let output = records(&[(tag::ONE_WAY, b"", b""), (tag::OPERATION, operation.as_bytes(), b"")]);
    module(&source(PROTOCOL, &output, code))
}

#[test]
fn protocols_are_named_and_can_be_replaced_on_open_connections() {
    let _installed = Installed::new(vec![load(&protocol("old", ""))]);
    let mut connection = Connection::tcp();
    assert_eq!(connection.client([0xfe; 4]).rows(), ["old | acme | Request ok 0 | 4/0"]);
    assert_eq!(connection.parser.protocol(), L7Protocol::Custom);
    assert_eq!(
        http(&mut Connection::tcp()),
        ["/a | /a | Session ok 204 | 19/27"],
        "built-in parsers come first"
    );
    plugin::install(&[load(&protocol("new", ""))]);
    assert_eq!(connection.client([0xfe; 4]).rows(), ["new | acme | Request ok 0 | 4/0"]);
    plugin::install(&[]);
    assert!(connection.client([0xfe; 4]).rows().is_empty());
    assert_eq!(connection.parser.protocol(), L7Protocol::Unknown);
}

#[test]
fn tiny_frames_cannot_multiply_the_fuel_of_a_plugin() {
    let installed = Installed::new(vec![load(&protocol("a", ""))]);
    let mut connection = Connection::tcp();
    assert_eq!(connection.client([0xfe; 4 * 64]).rows().len(), 64);
    assert_eq!(connection.client([0xfe; 1600]).rows().len(), 64 + 100, "of 400 frames");
    assert_eq!(connection.client([0xfe; 4]).rows().len(), 1, "the next segment is parsed");
    installed.check_running();
}

#[test]
fn a_failing_protocol_leaves_its_connections_to_the_others() {
    let too_many = module(&source(PROTOCOL, &records(&[(tag::ONE_WAY, &[][..], &[][..]); 17]), ""));
    for (module, reason) in [(protocol("a", "(loop (br 0))"), "out of fuel"), (too_many, "too many messages")]
    {
        let installed = Installed::new(vec![load(&module), load(&protocol("b", ""))]);
        let rows = Connection::tcp().client([0xfe; 8]).client([0xfe; 4]).rows();
        assert_eq!(rows, ["b | acme | Request ok 0 | 4/0"]);
        assert!(installed.plugins[0].failure().unwrap().contains(reason));
    }
}
