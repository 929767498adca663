//! Tests of which observation counts when two agents see the same request.

use metaflow_schema::enums::ObservationPoint::{Client, ClientProcess, Local, Rest, Server, ServerProcess};
use metaflow_schema::tables::{APPLICATION_MAP_1M, APPLICATION_MAP_1S};

use super::*;

const WEB: u32 = 71;
const DB: u32 = 72;
const WEB_IP: &str = "10.1.0.5";
const DB_IP: &str = "203.0.113.9";
/// The agent on a gateway between the two hosts.
const GATEWAY: u32 = 73;

/// The hosts from [`two_hosts`], with `web-1` querying MariaDB on `db-1`. For each host: when its agent was
/// connected, and whether it can parse these requests.
fn hosts(numbers: &FakeDictionary, web: (Presence, bool), db: (Presence, bool)) -> Snapshot {
    let server = SeenServer {
        server: super::super::ServerAddress { ip: cell(DB_IP), port: 3306, ip_protocol: 6 },
        client_pid: 0,
        flows: true,
        requests: true,
    };
    let snapshot = two_hosts(numbers);
    let host = |agent_id, (presence, requests): (Presence, bool), client_pid| {
        let view = AgentView::clone(snapshot.agent(agent_id).unwrap());
        let seen = [SeenServer { requests, client_pid, ..server }];
        (agent_id, Arc::new(view.with_presence(presence).with_seen_servers(&seen)))
    };
    snapshot.with([host(WEB, web, 11), host(DB, db, 0)])
}

/// Labels an agent's observation of a request from `web-1` to MariaDB at this second. Returns the client's
/// service and whether the row counts.
fn seen(
    snapshot: &Snapshot,
    numbers: &FakeDictionary,
    agent_id: u32,
    point: u8,
    second: u64,
) -> (String, bool) {
    seen_in(&APPLICATION_MAP_1S, snapshot, numbers, (agent_id, point, second))
}

fn seen_in(
    table: &'static Table,
    snapshot: &Snapshot,
    numbers: &FakeDictionary,
    (agent_id, point, second): (u32, u8, u64),
) -> (String, bool) {
    let octets = |ip: &str| ip.parse::<std::net::Ipv4Addr>().unwrap().octets().to_vec();
    let columns = Columns {
        strings: vec![],
        addresses: vec![octets(WEB_IP), octets(DB_IP)],
        elements: vec![],
        cells: table.cells([
            ("time", vec![second]),
            ("observation_point", vec![point.into()]),
            ("client_ip", vec![0]),
            ("server_ip", vec![1]),
            ("server_port", vec![3306]),
            ("protocol", vec![6]),
        ]),
    };
    let input = Input { snapshot, names: numbers, id: BatchId { agent_id, seq: 1 } };
    let rows = input.label_columns(table, 1, columns).unwrap();
    let kind = Kind::from_number(number(&rows, "auto_service_type_0", 0)).unwrap();
    let client = numbers.name(kind, number(&rows, "auto_service_id_0", 0));
    (client, number::<u8>(&rows, "duplicate", 0) == 0)
}

#[test]
fn cross_host_request_counts_once_regardless_of_agent_presence() {
    let numbers = FakeDictionary::default();
    let there = Presence::new(1_000, 0);
    // The state of `web-1` and `db-1`, the time of the request, and which rows count.
    for (what, web, db, second, expected) in [
        ("both see it", (there, true), (there, true), 2_000, [true, false]),
        ("the client's agent cannot read it", (there, false), (there, true), 2_000, [true, true]),
        (
            "the client's agent is gone",
            (Presence::new(1_000, 1_900), true),
            (there, true),
            2_000,
            [false, true],
        ),
        (
            "the client's agent came later",
            (Presence::new(5_000, 0), true),
            (there, true),
            2_000,
            [false, true],
        ),
        ("it came right after", (Presence::new(2_005, 0), true), (there, true), 2_000, [true, true]),
        (
            "neither was there",
            (Presence::new(5_000, 0), true),
            (Presence::new(5_000, 0), true),
            2_000,
            [true, false],
        ),
    ] {
        let snapshot = hosts(&numbers, web, db);
        let at_client = seen(&snapshot, &numbers, WEB, ClientProcess as u8, second);
        let at_server = seen(&snapshot, &numbers, DB, ServerProcess as u8, second);
        assert_eq!([at_client.1, at_server.1], expected, "{what}");
        assert_eq!((at_client.0.as_str(), at_server.0.as_str()), ("redis-server", "redis-server"), "{what}");
        assert_eq!(seen(&snapshot, &numbers, WEB, Client as u8, second).1, expected[0], "{what}, packets");
        assert_eq!(seen(&snapshot, &numbers, DB, Server as u8, second).1, expected[1], "{what}, packets");
        assert!(seen(&snapshot, &numbers, DB, Local as u8, second).1, "within a host its agent decides");
    }
}

#[test]
fn rows_spooled_during_an_outage_count_once() {
    let numbers = FakeDictionary::default();
    let there = Presence::new(1_000, 0);
    let back = there.went(2_060).came(Presence::default(), 5_000, false);
    // The agent was cut off at 2,000. The server's rows arrive immediately, the client's after it reconnects.
    let back_again = back.went(5_005).came(Presence::default(), 5_020, false);
    let missed = there.went(2_060);
    for (second, then, back) in [(2_030, there, back), (2_090, missed, back), (2_090, missed, back_again)] {
        let counts = |web, agent_id, point| {
            seen(&hosts(&numbers, (web, true), (there, true)), &numbers, agent_id, point, second).1
        };
        assert_ne!(counts(then, DB, Server as u8), counts(back, WEB, Client as u8), "{second}");
    }
}

#[test]
fn minute_is_counted_by_the_agent_connected_throughout() {
    let numbers = FakeDictionary::default();
    let presence = |since, until| (Presence::new(since, until), true);
    // When the agents on `web-1` and `db-1` were connected, and which row counts for the minute from 1,200 to
    // 1,259.
    for (what, web, db, expected) in [
        ("both were there", presence(1_000, 0), presence(1_000, 0), [true, false]),
        ("both came in this minute", presence(1_210, 0), presence(1_205, 0), [true, false]),
        ("the client's agent came in this minute", presence(1_210, 0), presence(1_000, 0), [false, true]),
        ("the server's agent came in this minute", presence(1_000, 0), presence(1_210, 0), [true, false]),
        ("the client's agent went in this minute", presence(1_000, 1_230), presence(1_000, 0), [true, true]),
    ] {
        let snapshot = hosts(&numbers, web, db);
        let counts =
            |agent_id, point| seen_in(&APPLICATION_MAP_1M, &snapshot, &numbers, (agent_id, point, 1_200)).1;
        assert_eq!([counts(WEB, Client as u8), counts(DB, Server as u8)], expected, "{what}");
    }
}

/// The hosts from [`hosts`], plus a gateway between them with these DNAT mappings.
fn with_gateway(numbers: &FakeDictionary, snapshot: &Snapshot, forwardings: &[Forwarding]) -> Snapshot {
    let address = [("10.1.0.1", 24)];
    let view = view(numbers, "gateway", &[], &[], &[address[0].0], address[0]);
    let view = view.with_presence(Presence::new(1_000, 0)).with_dnat_mappings(forwardings);
    snapshot.with([(GATEWAY, Arc::new(view))])
}

#[test]
fn gateway_counts_only_what_neither_host_reports() {
    let numbers = FakeDictionary::default();
    let (there, gone) = (Presence::new(1_000, 0), Presence::new(1_000, 1_900));
    for (what, web, db, expected) in [
        ("both see it", (there, true), (there, true), [true, false, false]),
        ("the client's agent sees it", (there, true), (there, false), [true, false, false]),
        ("the server's agent sees it", (there, false), (there, true), [true, true, false]),
        ("neither can read it", (there, false), (there, false), [true, true, true]),
        ("the client's agent is gone", (gone, true), (there, true), [false, true, false]),
    ] {
        let snapshot = with_gateway(&numbers, &hosts(&numbers, web, db), &[]);
        let counts = |agent_id, point| seen(&snapshot, &numbers, agent_id, point, 2_000).1;
        let all = [(WEB, Client), (DB, Server), (GATEWAY, Rest)];
        assert_eq!(all.map(|(agent_id, point)| counts(agent_id, point as u8)), expected, "{what}");
    }
    // The gateway masquerades, so the server's host sees it as the client.
    let snapshot = with_gateway(&numbers, &hosts(&numbers, (there, true), (there, true)), &[]);
    assert!(!seen(&snapshot, &numbers, GATEWAY, Client as u8, 2_000).1);
    let snapshot = with_gateway(&numbers, &hosts(&numbers, (gone, true), (there, true)), &[]);
    assert!(seen(&snapshot, &numbers, GATEWAY, Client as u8, 2_000).1);
}

#[test]
fn dnat_request_counts_at_the_client() {
    let numbers = FakeDictionary::default();
    let there = Presence::new(1_000, 0);
    let server = super::super::ServerAddress { ip: cell(DB_IP), port: 3306, ip_protocol: 6 };
    let asked = super::super::ServerAddress { ip: cell("10.1.0.1"), port: 13_306, ip_protocol: 6 };
    let snapshot = hosts(&numbers, (there, true), (there, true));
    let seen_server = SeenServer { server: asked, client_pid: 11, flows: true, requests: true };
    let web = AgentView::clone(snapshot.agent(WEB).unwrap()).with_seen_servers(&[seen_server]);
    let snapshot = snapshot.with([(WEB, Arc::new(web))]);
    let count = |snapshot: &Snapshot| {
        [(DB, Server), (GATEWAY, Rest)]
            .map(|(agent_id, point)| seen(snapshot, &numbers, agent_id, point as u8, 2_000).1)
    };
    let forwards = with_gateway(&numbers, &snapshot, &[Forwarding { asked, server }]);
    assert_eq!(count(&forwards), [false, false]);
    let forwards_no_more = with_gateway(&numbers, &forwards, &[]);
    assert_eq!(count(&forwards_no_more), [true, false], "the client did not ask this server");
}
