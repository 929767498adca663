//! Judges the bundled protocols by third-party captures and their published results.

use metaflow_protocols::{Config, RequestRecord};
use metaflow_schema::enums::{L7Protocol, L7Type};

use crate::bundled::split_and_damage;
use crate::connection::{Connection, Installed};
use crate::replay::{captures, expected_lines, json, line, locate, payloads, replay};

const PROTOCOLS: [(&str, L7Protocol); 5] = [
    ("brpc", L7Protocol::Brpc),
    ("openwire", L7Protocol::OpenWire),
    ("sofarpc", L7Protocol::SofaRpc),
    ("tars", L7Protocol::Tars),
    ("zmtp", L7Protocol::Zmtp),
];

fn records(capture: &str) -> Vec<RequestRecord> {
    replay(capture, Config::default())
}

/// The counts are those of `tshark`. The broker responds twice to the last command of each connection.
#[test]
fn openwire_messages_and_responses_equal_those_of_tshark() {
    let _installed = Installed::protocols();
    for (name, destination, expected) in [
        ("correlation_id", "TEST.FOO", [20, 20, 10]),
        ("injected", "TEST", [10, 10, 20]),
        ("loose_producer", "TEST.FOO", [20, 0, 5]),
        ("tight_consumer", "TEST.FOO", [0, 20, 5]),
    ] {
        let records = records(&format!("openwire/openwire_{name}.pcap"));
        let [sent, dispatched] = ["Message", "MessageDispatch"].map(|kind| {
            let endpoint = format!("{kind} {destination}");
            let messages = records.iter().filter(|record| record.texts.endpoint() == endpoint);
            messages.map(|record| record.texts.trace_id()).collect::<Vec<_>>()
        });
        let responses = records.iter().filter(|record| record.response_length > 0).count() - dispatched.len();
        assert_eq!([sent.len(), dispatched.len(), responses], expected, "{name}");
        assert!(name != "injected" || (sent == dispatched && !sent.contains(&"")), "{sent:?}");
    }
}

#[test]
fn sofarpc_and_zmtp_rows_match_the_bytes() {
    let _installed = Installed::protocols();
    let rows = |capture| records(capture).iter().map(line).collect::<Vec<_>>();
    let call = "com.mycompany.app.common.ServInterface:1.0/testSuccess | Session ok 0 | 752/230 | \
        0a2200ce1670900283956100813525";
    assert!(matches!(&rows("sofarpc/sofa-new.pcap")[..], [row] if row.contains(call)));
    assert_eq!(rows("zmtp/zmtp_error.pcap"), ["ERROR | Response client_error 400 | 0/11"; 3]);
    assert_eq!(rows("zmtp/zmtp_plain.pcap"), ["request | Session ok 0 | 15/23"]);
    let subscription = rows("zmtp/zmtp_subscribe_one.pcap");
    assert!(subscription[0].starts_with("SUBSCRIBE sports.general |"), "{subscription:?}");
    assert_eq!(subscription[1..], ["receive | Response ok 0 | 0/23"; 5]);
}

#[test]
fn each_protocol_is_detected_and_survives_damage() {
    let installed = Installed::protocols();
    for (directory, protocol) in PROTOCOLS {
        for capture in captures(directory) {
            let records = records(&capture);
            assert!(
                !records.is_empty() && records.iter().all(|record| record.protocol == protocol),
                "{capture}"
            );
            split_and_damage(&capture);
        }
    }
    installed.check_running();
}

#[test]
fn plugins_take_no_other_traffic() {
    let installed = Installed::protocols();
    for directory in std::fs::read_dir(locate("")).unwrap() {
        let directory = directory.unwrap().file_name().into_string().unwrap();
        if PROTOCOLS.iter().any(|(own, _)| *own == directory) {
            continue;
        }
        for capture in captures(&directory) {
            // Each payload stands for a connection whose start was missed.
            for payload in payloads(&capture).iter().take(20) {
                let mut connection =
                    Connection::new(payload.transport, payload.destination.1, Config::default());
                let found = connection.client(&payload.bytes).parser.protocol();
                assert!(
                    installed.plugins.iter().all(|plugin| plugin.name() != found.name()),
                    "{capture}: {found:?}"
                );
            }
        }
    }
    installed.check_running();
}

#[test]
fn calls_equal_the_published_results() {
    let _installed = Installed::protocols();
    for name in ["brpc/brpc-echo", "tars/tars-echo"] {
        let messages: Vec<_> = expected_lines(name).iter().map(|line| json(line)).collect();
        let expected = messages.chunks(2).map(|pair| {
            let [service, method] =
                ["req_service_name", "req_method_name"].map(|key| pair[0][key].as_str().unwrap());
            (format!("{service}/{method}"), pair[0]["req_len"].as_u64(), pair[1]["resp_len"].as_u64())
        });
        let records = records(&format!("{name}.pcap"));
        assert!(records.iter().all(|record| record.l7_type == L7Type::Session && !record.has_failed()));
        let found = records.iter().map(|record| {
            (record.texts.endpoint().to_owned(), Some(record.request_length), Some(record.response_length))
        });
        assert_eq!(found.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }
}
