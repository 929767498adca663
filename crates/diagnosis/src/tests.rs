//! Incidents in a simulated system, from its requests to the findings.

mod causes;
mod incidents;
mod risks;
mod timeline;
mod world;

use metaflow_api::diagnosis::{Cause, ChangeKind, State};

use crate::cause::{Host, Packets, Slice, Stack, Statement};
use crate::changes::{Change, Event, Sighting, changes};
use crate::series::{Comparison, Counts};
use world::{Call, Effect, ONSET, World};

const FINE: Effect = Effect::Delay(0.0);

/// A fault in all requests to one service.
fn at(server: &'static str, effect: Effect) -> impl Fn(&Call) -> Effect {
    move |call| if call.server == server && call.time >= ONSET { effect } else { FINE }
}

fn event(time: u32, kind: &str, signal: &str) -> Event {
    Event {
        time,
        kind: kind.into(),
        signal: signal.into(),
        lifetime_micros: Some(900_000_000),
        ..Event::default()
    }
}

/// A statement that starts `start_ms` after the onset. `UPDATE` stands for the endpoint `/1`.
fn statement(client: &str, flow: u64, verb: &str, start_ms: u64, ms: u64) -> Statement {
    let start = u64::from(ONSET) * 1_000_000 + start_ms * 1_000;
    let endpoint = if verb == "UPDATE" { "/1" } else { verb }.to_owned();
    Statement { start, end: start + ms * 1_000, agent: 1, flow, client: client.into(), endpoint }
}

/// Checks the root causes in several runs, each a minute into the incident.
#[track_caller]
fn check(world: &World, fault: impl Fn(&Call) -> Effect, expected: &[(&str, Cause)]) -> String {
    let mut summary = String::new();
    for seed in 0..3 {
        let findings = world.run(seed, &fault).findings;
        let found: Vec<_> = findings.iter().map(|it| (it.service.as_str(), it.cause)).collect();
        assert_eq!(found, expected, "seed {seed}: {findings:#?}");
        summary = findings.first().map(|it| it.summary.clone()).unwrap_or_default();
    }
    summary
}

#[test]
fn a_slow_dependency_without_an_agent_is_named() {
    let summary =
        check(&World::default(), at("10.0.0.9", Effect::Delay(300.0)), &[("10.0.0.9", Cause::Unknown)]);
    let start =
        "orders has been slow since 00:00 UTC; 100% of the added time is in 10.0.0.9: the mean latency";
    assert!(summary.starts_with(start), "{summary}");
}

#[test]
fn callers_are_affected_and_the_rest_is_healthy() {
    let diagnosis = World::default().run(0, &at("db", Effect::Error));
    assert_eq!(diagnosis.findings[0].affected, ["orders", "search", "gateway"]);
    for service in diagnosis.services {
        let is_healthy = ["dns", "10.0.0.9"].contains(&service.service.as_str());
        assert_eq!(service.state, if is_healthy { State::Healthy } else { State::Failing }, "{service:?}");
    }
}

#[test]
fn a_hung_server_is_blamed_rather_than_the_callers_that_time_out() {
    check(&World::default(), at("db", Effect::Timeout), &[("db", Cause::Hang)]);
    check(&World { seconds: 75, ..World::default() }, at("db", Effect::Hang), &[("db", Cause::Hang)]);
    let events = vec![("db", event(ONSET, "signal", "SIGSTOP"))];
    check(&World { events, ..World::default() }, at("db", Effect::Timeout), &[("db", Cause::Stopped)]);
}

#[test]
fn a_full_accept_queue_does_not_hide_the_callee_that_hangs() {
    let world = World { seconds: 75, drops_connections: true, ..World::default() };
    let overflowing = |call: &Call| match call.server {
        "orders" if call.time >= ONSET + 10 && call.chance < 0.9 => Effect::Refused,
        _ => at("10.0.0.9", Effect::Hang)(call),
    };
    check(&world, overflowing, &[("10.0.0.9", Cause::Hang)]);
    check(&world, at("orders", Effect::Refused), &[("orders", Cause::Unreachable)]);
}

#[test]
fn a_public_dependency_is_named_by_its_domain() {
    let world = World { internet: "10.0.0.9", ..World::default() };
    let of_one = |call: &Call| if call.instance == 1 { at("10.0.0.9", Effect::Error)(call) } else { FINE };
    let summary = check(&world, of_one, &[("10.0.0.9", Cause::Instance)]);
    assert!(summary.ends_with("100% of its errors are in requests to `api1.example`."), "{summary}");
}

#[test]
fn a_dead_service_is_down_with_the_reason_if_there_is_one() {
    for (events, cause) in [
        (vec![], Cause::Unreachable),
        (vec![event(ONSET, "exit", "SIGSEGV")], Cause::Crash),
        (vec![Event { exit_code: 1, ..event(ONSET, "exit", "") }], Cause::Crash),
        (vec![event(ONSET, "signal", "SIGTERM"), event(ONSET, "exit", "")], Cause::Stopped),
        (vec![event(ONSET, "oom", ""), event(ONSET, "exit", "SIGKILL")], Cause::OutOfMemory),
    ] {
        let world =
            World { events: events.into_iter().map(|it| ("search", it)).collect(), ..World::default() };
        let summary = check(&world, at("search", Effect::Refused), &[("search", cause)]);
        assert!(
            summary.starts_with("gateway has been failing since 00:00 UTC because search is down"),
            "{summary}"
        );
    }
}

#[test]
fn a_crash_is_reported_after_a_quick_restart_but_the_end_of_a_job_is_not() {
    let world = |events: &[Event]| World {
        events: events.iter().map(|it| ("search", it.clone())).collect(),
        ..World::default()
    };
    let (killed, started) = (event(ONSET, "exit", "SIGKILL"), event(ONSET + 1, "exec", ""));
    check(&world(&[killed.clone(), started.clone()]), |_| FINE, &[("search", Cause::Crash)]);
    check(&world(&[event(ONSET, "oom", "")]), |_| FINE, &[("search", Cause::OutOfMemory)]);
    check(&world(&[event(ONSET - 30, "signal", "SIGTERM"), killed.clone(), started]), |_| FINE, &[]);
    check(&world(&[killed]), |_| FINE, &[]);
}

#[test]
fn dns_failures_are_found_although_they_are_client_errors() {
    check(&World::default(), at("dns", Effect::Rejected), &[("dns", Cause::Unknown)]);
}

#[test]
fn the_tag_that_separates_bad_requests_is_the_cause() {
    let world = World::default();
    let only = |is_bad: fn(&Call) -> bool, effect| {
        move |call: &Call| if is_bad(call) { at("search", effect)(call) } else { FINE }
    };
    for effect in [Effect::Error, Effect::Delay(400.0)] {
        check(&world, only(|call| call.instance == 1, effect), &[("search", Cause::Instance)]);
        check(&world, only(|call| call.endpoint == 2, effect), &[("search", Cause::Endpoint)]);
    }
    let of_one_client =
        |call: &Call| if call.client == "orders" { at("db", Effect::Error)(call) } else { FINE };
    check(&world, of_one_client, &[("db", Cause::Client)]);
}

#[test]
fn requests_that_queue_behind_a_slow_command_are_not_blamed() {
    let counts =
        |requests: f64, micros| Counts { requests, responses: requests, micros, ..Counts::default() };
    let world = |before| {
        let counts = Comparison { before, during: counts(10.0, 10e6) };
        World { endpoint: Some(Slice { name: "KEYS".into(), counts }), ..World::default() }
    };
    let queued = |call: &Call| if call.endpoint == 1 { at("db", Effect::Delay(400.0))(call) } else { FINE };
    let summary = check(&world(Counts::default()), queued, &[("db", Cause::Endpoint)]);
    assert!(summary.ends_with("`KEYS` is new, and takes 1.0 s."), "{summary}");
    check(&world(counts(20.0, 20e3)), queued, &[("db", Cause::Unknown)]);
}

#[test]
fn an_endpoint_is_not_new_if_its_baseline_may_have_been_left_out() {
    let during = Counts { requests: 10.0, responses: 10.0, micros: 10e6, ..Counts::default() };
    let endpoint =
        Some(Slice { name: "KEYS".into(), counts: Comparison { during, ..Comparison::default() } });
    let world = World { endpoint, are_endpoints_truncated: true, ..World::default() };
    check(&world, at("db", Effect::Delay(400.0)), &[("db", Cause::Unknown)]);
}

#[test]
fn more_requests_matter_only_if_they_do_harm() {
    let surge = World { extra: Some(("browser", 40.0)), ..World::default() };
    check(&surge, at("search", Effect::Delay(200.0)), &[("search", Cause::Traffic)]);
    check(&surge, |_| FINE, &[]);
    let crawler = World { extra: Some(("crawler", 40.0)), ..World::default() };
    let summary = check(&crawler, at("gateway", Effect::Delay(200.0)), &[("gateway", Cause::Client)]);
    assert!(summary.contains("crawler sends"), "{summary}");
}

#[test]
fn a_surge_that_is_shed_is_still_traffic() {
    let surge = World { extra: Some(("browser", 90.0)), ..World::default() };
    for (effect, share) in [(Effect::Rejected, 0.9), (Effect::Error, 0.87), (Effect::Timeout, 0.87)] {
        let shed = |call: &Call| if call.chance < share { at("gateway", effect)(call) } else { FINE };
        check(&surge, shed, &[("gateway", Cause::Traffic)]);
    }
}

#[test]
fn requests_that_are_repeated_because_they_are_rejected_are_no_surge() {
    let world = World { extra: Some(("browser", 90.0)), rejection_code: 401, ..World::default() };
    check(&world, at("gateway", Effect::Rejected), &[("gateway", Cause::Unknown)]);
}

#[test]
fn a_client_that_multiplies_its_requests_is_named_although_it_is_rate_limited() {
    let world = World {
        steady: Some(("crawler", "gateway", 2.0)),
        extra: Some(("crawler", 40.0)),
        ..World::default()
    };
    let is_limited = |call: &Call| call.client == "crawler" && call.chance < 0.95;
    let limited = |call: &Call| if is_limited(call) { at("gateway", Effect::Rejected)(call) } else { FINE };
    let summary = check(&world, limited, &[("gateway", Cause::Client)]);
    assert!(summary.contains("crawler sends") && summary.contains("up from"), "{summary}");
}

#[test]
fn retries_are_not_the_cause_of_the_errors_that_they_follow() {
    let world = World { retries: ("orders", 7), ..World::default() };
    let summary = check(&world, at("10.0.0.9", Effect::Error), &[("10.0.0.9", Cause::Unknown)]);
    assert!(summary.ends_with("which may be retries."), "{summary}");
    check(&world, at("db", Effect::Error), &[("db", Cause::Unknown)]);
}

#[test]
fn a_caller_that_is_slow_because_it_retries_is_only_affected() {
    let world = World { retries: ("orders", 9), ..World::default() };
    let flaky = |call: &Call| if call.chance < 0.5 { at("10.0.0.9", Effect::Error)(call) } else { FINE };
    let summary = check(&world, flaky, &[("10.0.0.9", Cause::Unknown)]);
    assert!(summary.starts_with("orders has been slow"), "{summary}");
}

#[test]
fn two_retried_callees_do_not_clear_a_slow_caller() {
    let events = vec![("orders", event(ONSET - 5, "exec", ""))];
    let world = World { retries: ("orders", 9), events, ..World::default() };
    let is_flaky = |call: &Call| ["dns", "10.0.0.9"].contains(&call.server) && call.chance < 0.5;
    let flaky = |call: &Call| if is_flaky(call) { at(call.server, Effect::Error)(call) } else { FINE };
    let expected = [("10.0.0.9", Cause::Unknown), ("dns", Cause::Unknown), ("orders", Cause::Deployment)];
    check(&world, flaky, &expected);
}

#[test]
fn two_faults_at_once_are_two_findings() {
    let both = |call: &Call| match call.server {
        "search" => at("search", Effect::Error)(call),
        _ => at("10.0.0.9", Effect::Delay(500.0))(call),
    };
    check(&World::default(), both, &[("search", Cause::Unknown), ("10.0.0.9", Cause::Unknown)]);
}

#[test]
fn an_earlier_incident_neither_lingers_nor_hides_the_next() {
    let world = World { history: 420, ..World::default() };
    let earlier = |call: &Call| call.server == "db" && (ONSET - 200..ONSET - 60).contains(&call.time);
    for effect in [Effect::Delay(900.0), Effect::Error, Effect::Refused] {
        check(&world, |call| if earlier(call) { effect } else { FINE }, &[]);
        let next =
            |call: &Call| if earlier(call) { effect } else { at("search", Effect::Delay(200.0))(call) };
        check(&world, next, &[("search", Cause::Unknown)]);
    }
}

#[test]
fn a_long_incident_is_still_found() {
    let world = World { history: 300, seconds: 1_200, rate: 2.0, ..World::default() };
    check(&world, at("10.0.0.9", Effect::Delay(300.0)), &[("10.0.0.9", Cause::Unknown)]);
}

#[test]
fn low_traffic_needs_a_little_longer() {
    let world = World { rate: 0.2, history: 600, seconds: 120, ..World::default() };
    for effect in [Effect::Error, Effect::Delay(2_000.0)] {
        check(&world, at("gateway", effect), &[("gateway", Cause::Unknown)]);
    }
}

#[test]
fn noise_gives_no_finding() {
    let noise = |call: &Call| match call.chance {
        ..0.005 => Effect::Error,
        ..0.02 => Effect::Rejected,
        ..0.03 => Effect::Delay(800.0),
        // Everything stalls for a few seconds now and then.
        _ if call.time % 170 < 8 => Effect::Delay(300.0),
        _ => FINE,
    };
    for rate in [0.05, 0.3, 2.0, 10.0] {
        for seconds in (0..170).step_by(34) {
            check(
                &World { rate, seconds, history: if rate < 1.0 { 1_500 } else { 150 }, ..World::default() },
                noise,
                &[],
            );
        }
    }
}

#[test]
fn a_busy_host_excuses_a_small_slowdown_but_not_a_large_one() {
    let mut world = World::default();
    check(&world, at("search", Effect::Delay(60.0)), &[("search", Cause::Unknown)]);
    world.host = Some(Host { name: "web-1".into(), cpus: 2.0, load: 9.0, idle_cpus: Some(0.0) });
    let diagnosis = world.run(0, &|call| if call.time >= ONSET { Effect::Delay(40.0) } else { FINE });
    assert!(diagnosis.services.iter().all(|it| it.state == State::Healthy), "{diagnosis:#?}");
    check(&world, at("search", Effect::Delay(400.0)), &[("search", Cause::Unknown)]);
}

#[test]
fn a_service_that_starts_or_ends_is_no_finding() {
    let warming = |call: &Call| if call.time < ONSET + 20 { Effect::Error } else { Effect::Delay(500.0) };
    check(&World { history: 0, ..World::default() }, warming, &[]);
    let ended = World { seconds: 90, ..World::default() }.run(0, &at("gateway", Effect::NotSent));
    assert!(
        ended.findings.is_empty() && ended.services.iter().all(|it| it.state == State::NoData),
        "{ended:#?}"
    );
}

#[test]
fn time_outside_the_server_is_the_network_if_packets_are_retransmitted() {
    let packets = |retransmissions| Packets { packets: 5_000.0, retransmissions, handshake_micros: None };
    let world = World { packets: Some(("db", [packets(1.0), packets(300.0)])), ..World::default() };
    check(&world, at("db", Effect::Network(80.0)), &[("db", Cause::Network)]);
}

#[test]
fn evidence_links_to_the_tab_that_shows_it() {
    let tabs = |world: World, effect| {
        let finding = world.run(0, &at("db", effect)).findings.remove(0);
        let links = finding.evidence.into_iter().map(|it| it.link);
        Vec::from_iter(links.filter_map(|link| Some(link.split_once("&tab=")?.1.to_owned())))
    };
    let packets = |retransmissions| Packets { packets: 5_000.0, retransmissions, handshake_micros: None };
    let lossy = World { packets: Some(("db", [packets(1.0), packets(300.0)])), ..World::default() };
    assert_eq!(tabs(lossy, Effect::Network(80.0)), ["network", "dependencies"]);
    let killed = World { events: vec![("db", event(ONSET, "oom", ""))], ..World::default() };
    assert_eq!(tabs(killed, FINE), ["instances"]);
    assert!(tabs(World::default(), Effect::Delay(300.0)).is_empty());
}

#[test]
fn the_function_that_burns_cpu_is_named() {
    let stack = |frames: &str, before, during| Stack {
        process: "search".into(),
        frames: frames.into(),
        before,
        during,
    };
    let stacks = vec![
        stack("[t] main;serve (app.py);parse (app.py)", 4e6, 2e6),
        stack("[t] main;serve (app.py);rank (app.py);_PyEval_EvalFrameDefault;sha256", 0.0, 40e6),
    ];
    let world = World { stacks: ("search", stacks), ..World::default() };
    let summary = check(&world, at("search", Effect::Delay(150.0)), &[("search", Cause::Cpu)]);
    assert!(summary.ends_with("100% of the increase is in `rank (app.py)`."), "{summary}");
    let in_one =
        |call: &Call| if call.endpoint == 2 { at("search", Effect::Delay(450.0))(call) } else { FINE };
    let summary = check(&world, in_one, &[("search", Cause::Cpu)]);
    assert!(summary.ends_with("of its added time is in `/2`."), "{summary}");
    // A caller without CPU also sees its calls take longer.
    let starved = |call: &Call| match call.client {
        "search" => at("db", Effect::Network(100.0))(call),
        _ => at("search", Effect::Delay(20.0))(call),
    };
    check(&world, starved, &[("search", Cause::Cpu)]);
}

#[test]
fn the_transaction_that_statements_wait_for_is_named() {
    let statements = |commit_ms: u64| {
        let round = |at: u64| {
            let waiter = |flow: u64| {
                let begin = at + 500 * flow;
                [("BEGIN", begin, 1), ("UPDATE", begin + 1, at + 3_002 - begin), ("COMMIT", at + 3_004, 1)]
                    .map(|(verb, start, ms)| statement("orders", flow, verb, start, ms))
            };
            let holder =
                [statement("backup", 9, "BEGIN", at, 1), statement("backup", 9, "COMMIT", at + commit_ms, 1)];
            holder.into_iter().chain((1..4).flat_map(waiter)).collect::<Vec<_>>()
        };
        let mut all: Vec<_> = (0..10).flat_map(|at| round(at * 5_000)).collect();
        all.sort_by_key(|it| it.start);
        World { statements: all, ..World::default() }
    };
    let waiting =
        |call: &Call| if call.endpoint == 1 { at("db", Effect::Delay(1_500.0))(call) } else { FINE };
    let summary = check(&statements(3_000), waiting, &[("db", Cause::Lock)]);
    assert!(
        summary.ends_with("`/1` waits for a transaction of backup, which stays open for 3.0 s."),
        "{summary}"
    );
    check(&statements(2_000), waiting, &[("db", Cause::Endpoint)]);
}

#[test]
fn statements_that_stall_together_do_not_wait_for_each_other() {
    let world = |others: &[(&str, u64, u64)]| {
        let mut statements = vec![];
        for at in (0..50_000).step_by(5_000) {
            statements
                .extend(others.iter().map(|&(verb, start, ms)| statement("search", 9, verb, at + start, ms)));
            statements.push(statement("orders", 1, "UPDATE", at + 500, 2_502));
        }
        World { statements, ..World::default() }
    };
    let waiting =
        |call: &Call| if call.endpoint == 1 { at("db", Effect::Delay(1_500.0))(call) } else { FINE };
    check(&world(&[("BEGIN", 0, 1), ("COMMIT", 2, 2_998)]), waiting, &[("db", Cause::Endpoint)]);
    check(&world(&[("/0", 0, 3_000)]), waiting, &[("db", Cause::Endpoint)]);
    check(&world(&[("BEGIN", 0, 1), ("COMMIT", 2_800, 200)]), waiting, &[("db", Cause::Lock)]);
    check(&world(&[("ALTER stock", 0, 3_000)]), waiting, &[("db", Cause::Lock)]);
    // With autocommit off, no BEGIN is sent. A write after the wait began cannot have caused it.
    check(&world(&[("UPDATE", 0, 1), ("COMMIT", 3_000, 1)]), waiting, &[("db", Cause::Lock)]);
    check(&world(&[("UPDATE", 2_990, 1), ("COMMIT", 3_000, 1)]), waiting, &[("db", Cause::Endpoint)]);
    // The holder's sleep adds more time than the statements that wait for it.
    let during = Counts { requests: 10.0, responses: 10.0, micros: 1e10, ..Counts::default() };
    let endpoint =
        Some(Slice { name: "SELECT".into(), counts: Comparison { during, ..Comparison::default() } });
    let sleeping = world(&[("BEGIN", 0, 1), ("SELECT", 2, 2_997), ("COMMIT", 3_000, 1)]);
    check(&World { endpoint, ..sleeping }, waiting, &[("db", Cause::Lock)]);
}

#[test]
fn a_transaction_that_is_left_open_is_named_unless_its_client_waits_too() {
    let begun = |client| World {
        seconds: 75,
        statements: vec![statement(client, 9, "BEGIN", 0, 1)],
        ..World::default()
    };
    let summary = check(&begun("psql"), at("db", Effect::Hang), &[("db", Cause::Lock)]);
    assert!(summary.contains("waits for a transaction of psql, which has been open since"), "{summary}");
    check(&begun("orders"), at("db", Effect::Hang), &[("db", Cause::Hang)]);
}

#[test]
fn a_restart_is_blamed_only_for_what_begins_with_it() {
    let started = |time| World { events: vec![("orders", event(time, "exec", ""))], ..World::default() };
    check(&started(ONSET - 5), at("orders", Effect::Error), &[("orders", Cause::Deployment)]);
    check(&started(ONSET - 100), at("orders", Effect::Error), &[("orders", Cause::Unknown)]);
}

#[test]
fn a_deployment_that_sends_invalid_requests_is_blamed_rather_than_their_server() {
    let invalid = |call: &Call| if call.client == "orders" { at("db", Effect::Rejected)(call) } else { FINE };
    let world = World { events: vec![("orders", event(ONSET - 5, "exec", ""))], ..World::default() };
    check(&world, invalid, &[("orders", Cause::Deployment)]);
}

#[test]
fn a_service_that_rejects_all_callers_is_not_hidden_by_the_restart_of_one() {
    let events = vec![("orders", event(ONSET - 5, "exec", ""))];
    let world = World { steady: Some(("mailer", "dns", 5.0)), events, ..World::default() };
    check(&world, at("dns", Effect::Rejected), &[("dns", Cause::Unknown), ("orders", Cause::Deployment)]);
}

#[test]
fn markers_show_deployments_and_rollbacks_but_not_workers() {
    let version = |bucket: u32| if (300..600).contains(&bucket) { "v2" } else { "v1" }.to_owned();
    let sightings = (0..90).map(|at| Sighting {
        version: version(at * 10),
        bucket: at * 10,
        first: at * 10,
        requests: 9.0,
    });
    let worker = Event { pid: 7, exit_code: 1, lifetime_micros: Some(1_000), ..event(100, "exit", "") };
    let sent = Event { sender: "systemd".into(), ..event(290, "signal", "SIGTERM") };
    let events = [worker, sent, event(291, "exit", ""), event(292, "exec", ""), event(800, "oom", "")];
    let markers = changes(&events, &[sightings.collect()], &[]).into_iter().filter_map(Change::marker);
    let expected = [
        (291, ChangeKind::Signal, "was stopped by SIGTERM from systemd"),
        (300, ChangeKind::Deployment, "changed from version v1 to v2"),
        (600, ChangeKind::Deployment, "changed from version v2 to v1"),
        (800, ChangeKind::OutOfMemory, "ran out of memory and was killed"),
    ];
    let found: Vec<_> = markers.map(|it| (it.time, it.kind, it.text)).collect();
    assert_eq!(found, expected.map(|(time, kind, text)| (time, kind, text.to_owned())));
}
