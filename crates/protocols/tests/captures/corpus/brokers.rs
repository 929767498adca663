//! Compares the captures of brokers, Dubbo, MongoDB and Memcached with their published results.

use metaflow_protocols::RequestRecord;
use metaflow_schema::enums::{L7Type, ResponseStatus};

use super::plain;
use crate::replay::{captures, debug_field, expected_lines, json, line, replay};

fn records(name: &str) -> Vec<RequestRecord> {
    replay(&format!("{name}.pcap"), plain())
}

#[test]
fn dubbo_results() {
    for name in ["dubbo/dubbo-eys", "dubbo/dubbo-sw8"] {
        let (record, expected) = (&records(name)[0], &expected_lines(name)[0]);
        assert_eq!(record.texts.endpoint(), debug_field(expected, "endpoint"));
        assert_eq!(record.request_id.to_string(), debug_field(expected, "request_id"));
        assert_eq!(record.request_length.to_string(), debug_field(expected, "captured_request_byte"));
        // The other capture has EagleEye's headers, which are not read by default.
        if name.ends_with("sw8") {
            assert_eq!(record.texts.trace_id(), debug_field(expected, "trace_ids"));
            assert_eq!(record.texts.span_id(), debug_field(expected, "span_id"));
        }
    }
}

#[test]
fn rocketmq_results() {
    for capture in captures("rocketmq") {
        let name = capture.trim_end_matches(".pcap");
        let (records, lines) = (records(name), expected_lines(name));
        assert_eq!(records.len() * 2, lines.len(), "{name}");
        for (record, pair) in records.iter().zip(lines.chunks(2)) {
            assert_eq!(record.texts.request_type(), debug_field(&pair[0], "req_code_name"));
            assert_eq!(record.texts.request_resource(), debug_field(&pair[0], "ext_topic"));
            assert_eq!(record.request_id.to_string(), debug_field(&pair[0], "opaque"));
            assert_eq!(record.response_code.to_string(), debug_field(&pair[1], "resp_code"));
            let trace_id = debug_field(&pair[0], "trace_ids") + &debug_field(&pair[1], "trace_ids");
            assert_eq!(record.texts.trace_id(), trace_id, "{name}");
        }
    }
}

/// The reference counts the wait of a fetch as latency.
#[test]
fn durations_match_the_reference() {
    let fetch = &records("kafka/01-fetch-v12-perf")[0];
    assert_eq!((fetch.response_duration, fetch.waiting_duration), (None, Some(504_829)));
    assert_eq!(records("mqtt/mqtt_connect")[0].response_duration, Some(256_746));
    let responses = expected_lines("pulsar/pulsar-consumer").into_iter().map(|line| json(&line));
    let expected: Vec<_> =
        responses.filter(|line| line["msg_type"] == "Response").map(|line| line["rtt"].as_u64()).collect();
    let found = records("pulsar/pulsar-consumer").into_iter().map(|record| record.response_duration);
    assert_eq!(found.filter(Option::is_some).collect::<Vec<_>>(), expected);
}

/// The expected values were read from the captures.
#[test]
fn operations_have_their_targets() {
    for (name, endpoint, count) in [
        ("kafka/00-produce-v2", "Produce topic2", 1),
        ("kafka/00-produce-v9", "Produce zqy-test", 1),
        ("kafka/mixed-with-unsupported", "OffsetCommit frauddetectionservice", 1),
        ("mongo/mongo-msg", "find query", 1),
        ("mqtt/mqtt_one_packet_multi_publish", "PUBLISH hello/*/world", 10),
        ("nats/nats-nrpc1", "MSG Greeter.SayHello", 2),
        ("pulsar/pulsar-consumer", "MESSAGE public/default/my-topic", 10),
    ] {
        let records = records(name);
        let is_it = |record: &&RequestRecord| {
            record.texts.endpoint() == endpoint && record.status == ResponseStatus::Normal
        };
        assert_eq!(
            records.iter().filter(is_it).count(),
            count,
            "{:#?}",
            records.iter().map(line).collect::<Vec<_>>()
        );
    }
}

#[test]
fn kafka_errors_match_the_reference() {
    for (name, api) in [("kafka/11-join-group-v7", "JoinGroup"), ("kafka/14-sync-group-v5", "SyncGroup")] {
        let record = &records(name)[0];
        assert_eq!(record.texts.endpoint(), format!("{api} zzzz12"));
        assert_eq!((record.status, record.response_code), (ResponseStatus::ServerError, -1));
    }
}

#[test]
fn producer_and_consumer_have_the_same_trace_id() {
    let records = records("amqp/amqp2");
    let messages = records.iter().filter(|record| record.texts.request_type().starts_with("basic."));
    let found: Vec<_> = messages.map(|record| (record.l7_type, record.texts.trace_id())).collect();
    assert_eq!(
        found,
        [L7Type::Request, L7Type::Response].map(|kind| (kind, "55a4bf6fd4f855f258c2c1b3cdb28c83"))
    );
}
