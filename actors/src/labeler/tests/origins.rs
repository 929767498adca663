//! Tests of tagging third-party telemetry, which a node produces.

use metaflow_schema::{
    enums::ObservationPoint,
    origin::Origin,
    tables::{LOGS, SPANS},
};
use metaflow_wire::{BatchBuilder, layout, set_row};

use super::*;

const NODE: BatchId = BatchId { agent_id: 5, seq: 1 };

layout!(Logs = LOGS);
layout!(Spans = SPANS);
layout!(Requests = L7_FLOW_LOG);

/// One side of the only row, as `service | host | container`.
fn side(numbers: &FakeDictionary, rows: &Rows, suffix: &str) -> String {
    let id = |name: &str| rows.column(&format!("{name}{suffix}")).unwrap().number(0) as u32;
    let service = Kind::from_number(id("auto_service_type") as u8)
        .map(|kind| format!("{}:{}", kind.name(), numbers.name(kind, id("auto_service_id"))));
    let (host, container) = (id("host_id"), id("container_id"));
    let names = [
        service.unwrap_or_default(),
        numbers.name(Kind::Host, host),
        numbers.name(Kind::Container, container),
    ];
    names.join(" | ")
}

fn log_tags(snapshot: &Snapshot, numbers: &FakeDictionary, origin: Origin<'_>, service: &str) -> String {
    let mut builder = BatchBuilder::<Logs>::default();
    builder.begin_row();
    set_row!(builder, { origin: origin.encode(), app_service_id: service });
    let input = Input { snapshot, names: numbers, id: NODE };
    side(numbers, &input.label_columns(&LOGS, 1, builder.finish()).unwrap(), "")
}

#[test]
fn carried_attributes_win_over_the_sender() {
    let numbers = FakeDictionary::default();
    let snapshot = two_hosts(&numbers);
    let from = |sender, host| Origin { sender, host, ..Origin::default() };
    for (origin, service, expected) in [
        (from("10.1.0.5", ""), "", "host:web-1 | web-1 | "),
        (from("10.1.0.5", ""), "cart", "app_service:cart | web-1 | "),
        // A collector forwards for other hosts, known or not.
        (from("10.1.0.5", "DB-1"), "cart", "app_service:cart | db-1 | "),
        (from("10.1.0.5", "elsewhere"), "cart", "app_service:cart |  | "),
        (from("", ""), "", " |  | "),
        // The process is the service that eBPF sees.
        (Origin { pid: 10, ..from("10.1.0.5", "db-1") }, "cart", "unit:mariadb | db-1 | "),
        (Origin { pid: 11, ..from("web-1", "") }, "cart", "process:redis-server | web-1 | "),
        // A container behind the host's address has its own PIDs.
        (Origin { pid: 11, ..from("10.1.0.5", "") }, "cart", "app_service:cart | web-1 | "),
        (Origin { pid: 11, container_id: "new", ..from("", "web-1") }, "", "host:web-1 | web-1 | "),
        (Origin { container_id: "abcdef", ..from("10.1.0.5", "abc") }, "", "process:java | web-1 | abcdef"),
        (Origin { pid: 11, is_direct: true, ..from("10.1.0.5", "abc") }, "a", "app_service:a | web-1 | "),
        (Origin { pid: 10, is_direct: true, ..from("10.1.0.5", "db-1") }, "a", "unit:mariadb | db-1 | "),
        // Scrape targets.
        (Origin { port: 6379, ..from("10.1.0.5", "localhost") }, "job", "process:redis-server | web-1 | "),
        (Origin { port: 3306, ..from("", "10.1.0.9") }, "job", "unit:mariadb | db-1 | "),
        (Origin { port: 6379, ..from("10.9.9.9", "127.0.0.1") }, "job", "app_service:job |  | "),
    ] {
        assert_eq!(log_tags(&snapshot, &numbers, origin, service), expected, "{origin:?}");
    }
}

#[test]
fn pods_are_found_by_uid_or_address_and_pass_their_workload_on() {
    let numbers = FakeDictionary::default();
    let snapshot = pods::cluster(&numbers);
    for (origin, expected) in [
        (Origin { sender: "10.0.0.1", pod_uid: "web-1", ..Origin::default() }, "pod_service:web | n1 | "),
        (Origin { sender: "10.0.0.1", pod_uid: "job-1", ..Origin::default() }, "pod_group:job |  | "),
        (Origin { sender: "10.42.1.8", ..Origin::default() }, "pod_group:job |  | "),
        (Origin { sender: "10.0.0.1", pod_uid: "unknown", ..Origin::default() }, "app_service:cart |  | "),
    ] {
        assert_eq!(log_tags(&snapshot, &numbers, origin, "cart"), expected, "{origin:?}");
    }
}

#[test]
fn a_span_has_the_tags_of_its_source_and_the_service_of_its_peer() {
    let numbers = FakeDictionary::default();
    let input = Input { snapshot: &two_hosts(&numbers), names: &numbers, id: NODE };
    let origin = Origin { host: "web-1", pid: 12, ..Origin::default() }.encode();
    let own = "process:python3 worker.py | web-1 | ";
    let mut span = BatchBuilder::<Spans>::default();
    span.begin_row();
    set_row!(span, {
        origin: origin.as_str(),
        observation_point: ObservationPoint::ClientApp as u8,
        peer_ip: IpAddr::from([10, 1, 0, 9]),
        server_port: 3306_u16,
    });
    let rows = input.label_columns(&SPANS, 1, span.finish()).unwrap();
    assert_eq!(side(&numbers, &rows, ""), own);
    let [kind, id] = ["peer_service_type", "peer_service_id"].map(|it| rows.column(it).unwrap().number(0));
    assert_eq!(numbers.name(Kind::from_number(kind as u8).unwrap(), id as u32), "mariadb");

    let mut request = BatchBuilder::<Requests>::default();
    request.begin_row();
    set_row!(request, { origin: origin, observation_point: ObservationPoint::ServerApp as u8 });
    let rows = input.label_columns(&L7_FLOW_LOG, 1, request.finish()).unwrap();
    assert_eq!(["_0", "_1"].map(|suffix| side(&numbers, &rows, suffix)), [" |  | ", own]);
}
