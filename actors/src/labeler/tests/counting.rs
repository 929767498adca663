//! Which of two agents counts what both see.

use metaflow_schema::enums::ObservationPoint::{Client, ClientProcess, Local, Rest, Server, ServerProcess};
use metaflow_schema::tables::{APPLICATION_MAP_1M, APPLICATION_MAP_1S};

use super::*;

const WEB: u32 = 71;
const DB: u32 = 72;
const WEB_IP: &str = "10.1.0.5";
const DB_IP: &str = "203.0.113.9";
/// An agent of a host between the two.
const BETWEEN: u32 = 73;

/// The hosts of [`two_hosts`], where `web-1` asks MariaDB on `db-1`. For each: when its agent was there, and
/// whether it understands these requests.
fn hosts(numbers: &Numbers, web: (Presence, bool), db: (Presence, bool)) -> Snapshot {
    let server = SeenServer {
        server: super::super::Service { ip: cell(DB_IP), port: 3306, ip_protocol: 6 },
        client_pid: 0,
        flows: true,
        requests: true,
    };
    let snapshot = two_hosts(numbers);
    let host = |agent_id, (presence, requests): (Presence, bool), client_pid| {
        let view = AgentView::clone(snapshot.agent(agent_id).unwrap());
        let seen = [SeenServer { requests, client_pid, ..server }];
        (agent_id, Arc::new(view.there(presence).seeing(&seen)))
    };
    snapshot.with([host(WEB, web, 11), host(DB, db, 0)])
}

/// Labels a request of `web-1` to MariaDB that an agent saw at this second. Gives the client's service, and
/// whether the row counts.
fn seen(snapshot: &Snapshot, numbers: &Numbers, agent_id: u32, point: u8, second: u64) -> (String, bool) {
    seen_in(&APPLICATION_MAP_1S, snapshot, numbers, (agent_id, point, second))
}

fn seen_in(
    table: &'static Table,
    snapshot: &Snapshot,
    numbers: &Numbers,
    (agent_id, point, second): (u32, u8, u64),
) -> (String, bool) {
    let octets = |ip: &str| ip.parse::<std::net::Ipv4Addr>().unwrap().octets().to_vec();
    let columns = Columns {
        strings: vec![],
        addresses: vec![octets(WEB_IP), octets(DB_IP)],
        message: table.message,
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
fn a_request_between_two_hosts_counts_once_wherever_its_agents_were() {
    let numbers = Numbers::default();
    let there = Presence::new(1_000, 0);
    // What `web-1` and `db-1` say, the second of the request, and whose row counts.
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
fn what_an_agent_saw_before_nodes_missed_it_counts_when_it_is_back() {
    let numbers = Numbers::default();
    let there = Presence::new(1_000, 0);
    let back = there.went(2_060).came(Presence::default(), 5_000, false);
    // It was cut off at 2,000. The server's rows come at once, the client's when it is back.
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
fn a_minute_is_counted_by_the_agent_that_was_there_all_the_while() {
    let numbers = Numbers::default();
    let presence = |since, until| (Presence::new(since, until), true);
    // Since when and until when the agents of `web-1` and `db-1` were there, and whose row of the minute from
    // 1,200 to 1,259 counts.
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

/// The hosts of [`hosts`], and one between them that forwards these addresses to others.
fn with_host_between(numbers: &Numbers, snapshot: &Snapshot, forwardings: &[Forwarding]) -> Snapshot {
    let address = [("10.1.0.1", 24)];
    let view = view(numbers, "gateway", &[], &[], &[address[0].0], address[0]);
    let view = view.there(Presence::new(1_000, 0)).forwarding(forwardings);
    snapshot.with([(BETWEEN, Arc::new(view))])
}

#[test]
fn a_host_between_two_others_counts_what_neither_of_them_reports() {
    let numbers = Numbers::default();
    let (there, gone) = (Presence::new(1_000, 0), Presence::new(1_000, 1_900));
    for (what, web, db, expected) in [
        ("both see it", (there, true), (there, true), [true, false, false]),
        ("the client's agent sees it", (there, true), (there, false), [true, false, false]),
        ("the server's agent sees it", (there, false), (there, true), [true, true, false]),
        ("neither can read it", (there, false), (there, false), [true, true, true]),
        ("the client's agent is gone", (gone, true), (there, true), [false, true, false]),
    ] {
        let snapshot = with_host_between(&numbers, &hosts(&numbers, web, db), &[]);
        let counts = |agent_id, point| seen(&snapshot, &numbers, agent_id, point, 2_000).1;
        let all = [(WEB, Client), (DB, Server), (BETWEEN, Rest)];
        assert_eq!(all.map(|(agent_id, point)| counts(agent_id, point as u8)), expected, "{what}");
    }
    // It forwards under its own address, so the server's host takes it for the client.
    let snapshot = with_host_between(&numbers, &hosts(&numbers, (there, true), (there, true)), &[]);
    assert!(!seen(&snapshot, &numbers, BETWEEN, Client as u8, 2_000).1);
    let snapshot = with_host_between(&numbers, &hosts(&numbers, (gone, true), (there, true)), &[]);
    assert!(seen(&snapshot, &numbers, BETWEEN, Client as u8, 2_000).1);
}

#[test]
fn a_request_to_an_address_that_is_forwarded_counts_where_it_is_asked() {
    let numbers = Numbers::default();
    let there = Presence::new(1_000, 0);
    let server = super::super::Service { ip: cell(DB_IP), port: 3306, ip_protocol: 6 };
    let asked = super::super::Service { ip: cell("10.1.0.1"), port: 13_306, ip_protocol: 6 };
    let snapshot = hosts(&numbers, (there, true), (there, true));
    let seen_server = SeenServer { server: asked, client_pid: 11, flows: true, requests: true };
    let web = AgentView::clone(snapshot.agent(WEB).unwrap()).seeing(&[seen_server]);
    let snapshot = snapshot.with([(WEB, Arc::new(web))]);
    let count = |snapshot: &Snapshot| {
        [(DB, Server), (BETWEEN, Rest)]
            .map(|(agent_id, point)| seen(snapshot, &numbers, agent_id, point as u8, 2_000).1)
    };
    let forwards = with_host_between(&numbers, &snapshot, &[Forwarding { asked, server }]);
    assert_eq!(count(&forwards), [false, false]);
    let forwards_no_more = with_host_between(&numbers, &forwards, &[]);
    assert_eq!(count(&forwards_no_more), [true, false], "the client did not ask this server");
}
