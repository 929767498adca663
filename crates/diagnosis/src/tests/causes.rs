//! The account of added time, limits, and what changed at the onset.

use metaflow_api::diagnosis::Cause;

use super::world::{Call, Effect, ONSET, World};
use super::{FINE, at, check};
use crate::cause::{Command, ErrorCount, Host};
use crate::samples::{Neighbor, PROCESS_CPU, Samples};

/// A counter that grows by `before` per second, and by `during` from the onset.
fn counter(metric: &str, before: f64, during: f64) -> Samples {
    let total = |time: u32| {
        before * f64::from(time.min(ONSET) - (ONSET - 200)) + during * f64::from(time.saturating_sub(ONSET))
    };
    let points = (0..9).map(|at| ONSET - 190 + 30 * at).map(|time| (time, total(time))).collect();
    Samples { metric: metric.into(), host: "web-1".into(), points, ..Samples::default() }
}

fn gauge(metric: &str, before: f64, during: f64) -> Samples {
    let mut series = counter(metric, 0.0, 0.0);
    series.points.iter_mut().for_each(|(time, value)| *value = if *time < ONSET { before } else { during });
    series.labels.insert("process_executable_name".into(), "search".into());
    series
}

fn with(samples: Vec<Samples>) -> World {
    World { samples: (vec!["search"], samples), ..World::default() }
}

#[track_caller]
fn check_slow(world: &World, cause: Cause, expected: &str) {
    let summary = check(world, at("search", Effect::Delay(400.0)), &[("search", cause)]);
    assert!(summary.ends_with(expected), "{summary}");
}

#[test]
fn the_wait_that_accounts_for_the_added_time_is_named() {
    let mut limit = counter("container_cpu_limit", 0.0, 0.0);
    limit.points = vec![(ONSET, 0.04)];
    let waiting = counter("process_cpu_wait_time_seconds_total", 0.01, 2.0);
    let throttled =
        with(vec![counter("container_cpu_throttled_time_seconds_total", 0.0, 0.9), limit, waiting]);
    check_slow(
        &throttled,
        Cause::Throttling,
        "it is throttled at its CPU limit of 0.04 CPUs for 83% of the time, up from 0%.",
    );
    let paused = with(vec![counter("jvm_gc_time_seconds_total", 0.01, 0.7), counter(PROCESS_CPU, 0.1, 1.5)]);
    check_slow(
        &paused,
        Cause::GarbageCollection,
        "it pauses for garbage collection for 65% of the time, up from 1.0%.",
    );
    check_slow(
        &with(vec![counter("process_disk_wait_time_seconds_total", 0.0, 0.8)]),
        Cause::DiskIo,
        "it waits for the disk of web-1.",
    );
    check_slow(
        &with(vec![counter("hikaricp_connections_acquire_seconds_sum", 0.0, 2.0)]),
        Cause::Pool,
        "(`hikaricp_connections_acquire_seconds_sum`).",
    );
    check_slow(
        &with(vec![counter("container_cpu_usage_seconds_total", 0.1, 1.0)]),
        Cause::Cpu,
        "it uses 0.93 CPUs, up from 0.10.",
    );

    let diagnosis = throttled.run(0, &at("search", Effect::Delay(400.0)));
    let largest = &diagnosis.findings[0].added_time[0];
    assert!(largest.name == "CPU throttling" && (300e3..410e3).contains(&largest.micros), "{largest:?}");
    assert!(
        diagnosis.findings[0].evidence[0].chart.as_ref().is_some_and(|it| it.values.last() == Some(&0.9))
    );
}

#[test]
fn time_in_calls_that_are_only_a_little_slower_is_not_called_waiting_inside() {
    let world = World { samples: (vec!["orders"], vec![counter(PROCESS_CPU, 0.1, 0.1)]), ..World::default() };
    let fault = |call: &Call| match (call.server, call.time >= ONSET) {
        ("10.0.0.9", is_during) => Effect::Delay(if is_during { 1_400.0 } else { 1_000.0 }),
        ("orders", true) => Effect::Delay(800.0),
        _ => FINE,
    };
    let summary = check(&world, fault, &[("orders", Cause::Unknown)]);
    assert!(summary.ends_with("is in calls to 10.0.0.9, which take only a little longer."), "{summary}");
}

#[test]
fn the_share_of_an_error_allows_for_timeouts() {
    let error = Some(ErrorCount { code: 500, message: String::new(), count: 1.0 });
    let fault = |call: &Call| match call.server == "db" && call.time >= ONSET {
        true if call.time.is_multiple_of(5) => Effect::Timeout,
        true => Effect::Error,
        false => FINE,
    };
    let findings = World { error, ..World::default() }.run(0, &fault).findings;
    let text = findings[0].evidence.iter().find(|it| it.text.contains("of its errors are `500"));
    assert!(text.is_some_and(|it| !it.text.contains("100%")), "{findings:#?}");
}

#[test]
fn a_circumstance_that_does_not_explain_the_time_is_not_offered() {
    let samples = vec![
        counter("container_cpu_throttled_time_seconds_total", 0.5, 0.6),
        counter("process_cpu_wait_time_seconds_total", 0.01, 0.03),
        counter(PROCESS_CPU, 0.1, 0.1),
        counter("cache_entries_total", 1.0, 90.0),
    ];
    let host = Some(Host { name: "web-1".into(), cpus: 2.0, load: 9.0, idle_cpus: Some(0.0) });
    let world = World { host, ..with(samples) };
    check_slow(
        &world,
        Cause::Unknown,
        "the time is spent waiting inside it, as for a lock, a pool or a timer, and not on CPU or in calls.",
    );
    let evidence = world.run(0, &at("search", Effect::Delay(400.0))).findings.remove(0).evidence;
    assert!(
        evidence.iter().any(|it| it.text.contains("`cache_entries_total` went from 1.0/s")),
        "{evidence:#?}"
    );
}

#[test]
fn a_neighbor_that_takes_the_cpus_of_several_services_is_one_finding() {
    let (metric, host, process) = (PROCESS_CPU.into(), "web-1".into(), "ffmpeg".into());
    let world = World {
        samples: (vec!["search", "dns"], vec![counter("process_cpu_wait_time_seconds_total", 0.01, 0.9)]),
        neighbor: Some(Neighbor { metric, host, process, during: 1.9, ..Neighbor::default() }),
        ..World::default()
    };
    let findings = world
        .run(0, &|call| at(if call.server == "dns" { "dns" } else { "search" }, Effect::Delay(400.0))(call))
        .findings;
    let [finding] = &findings[..] else { panic!("{findings:#?}") };
    assert!(finding.summary.ends_with("while `ffmpeg` uses 1.9 CPUs, up from 0."), "{finding:#?}");
    assert_eq!((finding.cause, finding.affected.len()), (Cause::CpuContention, 3), "{finding:#?}");
}

#[test]
fn the_busiest_process_is_not_blamed_for_a_wait_that_it_does_not_explain() {
    let (metric, host, process) = (PROCESS_CPU.into(), "web-1".into(), "rustc".into());
    let neighbor =
        Some(Neighbor { metric, host, process, before: 0.46, during: 0.74, ..Neighbor::default() });
    let samples =
        vec![counter("process_cpu_wait_time_seconds_total", 0.01, 3.0), counter(PROCESS_CPU, 0.03, 0.03)];
    let expected = "and it gets only 0.03 CPUs, because of a CPU quota or other processes.";
    check_slow(&World { neighbor, ..with(samples) }, Cause::CpuContention, expected);
}

#[test]
fn a_limit_is_the_cause_if_it_was_reached_with_the_symptom() {
    let descriptors = |before| {
        with(vec![
            gauge("process_file_descriptor_count", before, 1_024.0),
            gauge("process_file_descriptor_limit", 1_024.0, 1_024.0),
        ])
    };
    let summary = check(&descriptors(200.0), at("search", Effect::Timeout), &[("search", Cause::Limit)]);
    assert!(
        summary.ends_with("it has used up the file descriptors of search on web-1, 1024 of 1024."),
        "{summary}"
    );
    check(&descriptors(1_020.0), at("search", Effect::Error), &[("search", Cause::Unknown)]);
}

#[test]
fn a_specific_error_outranks_the_endpoint_that_returns_it() {
    let world = |code, message: &str| World {
        error: Some(ErrorCount { code, message: message.into(), count: 9.0 }),
        ..World::default()
    };
    let in_one =
        |call: &super::Call| if call.endpoint == 1 { at("db", Effect::Error)(call) } else { super::FINE };
    let summary = check(&world(1_114, "The table is full"), in_one, &[("db", Cause::Error)]);
    assert!(summary.contains("`1114 The table is full`, most often for `/1`."), "{summary}");
    check(&world(500, "Internal Server Error"), in_one, &[("db", Cause::Endpoint)]);
    let summary = check(&world(1_040, "Too many connections"), in_one, &[("db", Cause::Limit)]);
    assert!(summary.contains("it is at its limit of connections"), "{summary}");
}

#[test]
fn a_command_is_blamed_only_for_what_begins_with_it() {
    let world = |time: u32| {
        let (text, client) = (Some("DROP INDEX by_email".into()), Some("psql".into()));
        World {
            command: Some(Command { endpoint: "DROP".into(), time: time.into(), text, client }),
            ..World::default()
        }
    };
    let summary = check(&world(ONSET), at("db", Effect::Delay(400.0)), &[("db", Cause::Command)]);
    assert!(
        summary.ends_with("`DROP INDEX by_email` was run by psql at 00:00 UTC, when this began."),
        "{summary}"
    );
    check(&world(ONSET - 100), at("db", Effect::Delay(400.0)), &[("db", Cause::Unknown)]);
}

#[test]
fn retries_that_overload_a_service_are_not_taken_for_traffic() {
    let world = World { retries: ("orders", 4), retried: Effect::Timeout, ..World::default() };
    let summary = check(
        &world,
        |call| if call.chance < 0.8 { at("dns", Effect::Timeout)(call) } else { super::FINE },
        &[("dns", Cause::Retries)],
    );
    assert!(summary.contains("retries of orders overload it"), "{summary}");
}

#[test]
fn sentences_are_converted_to_the_readers_time_zone_except_for_quotations() {
    let mut sentence = "since 23:30 UTC: `at 01:00 UTC`, é:00 UTC, last at 00:05 UTC".to_owned();
    crate::text::localize(&mut sentence, 1_700_000_000, "Asia/Kolkata");
    assert_eq!(sentence, "since 05:00: `at 01:00 UTC`, é:00 UTC, last at 05:35");
}

#[test]
fn a_slightly_slower_callee_does_not_hide_a_much_slower_caller() {
    let fault = |call: &Call| match call.server {
        "search" if call.time >= ONSET => Effect::Delay(400.0),
        "db" if call.time >= ONSET => Effect::Delay(40.0),
        _ => Effect::Delay(0.0),
    };
    let findings = World { rate: 2.0, ..World::default() }.run(1, &fault).findings;
    assert_eq!(findings.first().map(|it| it.service.as_str()), Some("search"), "{findings:#?}");
}

#[test]
fn a_slow_service_whose_traffic_pauses_is_not_waiting_for_a_pool() {
    let fault = |call: &Call| match call.server {
        _ if call.time >= ONSET + 60 => Effect::NotSent,
        "search" if call.time >= ONSET => Effect::Delay(400.0),
        _ => Effect::Delay(0.0),
    };
    let findings = World { seconds: 100, ..World::default() }.run(1, &fault).findings;
    let causes = Vec::from_iter(findings.iter().map(|it| (it.service.as_str(), it.cause)));
    assert_eq!(causes, [("search", Cause::Unknown)], "{findings:#?}");
}

#[test]
fn timeouts_that_only_the_client_sees_count_beside_errors() {
    let fault = |call: &Call| match call.endpoint {
        0 if call.server == "search" && call.time >= ONSET => Effect::Error,
        1 if call.server == "search" && call.time >= ONSET => Effect::Timeout,
        _ => FINE,
    };
    let services = World::default().run(0, &fault).services;
    let reason = &services.iter().find(|it| it.service == "search").unwrap().reason;
    let percent: u32 = reason.split_once('%').unwrap().0.parse().unwrap();
    assert!((60..75).contains(&percent), "{reason}");
}
