//! What the detector finds over hours, and the incidents that it keeps.

use metaflow_api::diagnosis::State;
use metaflow_api::objectives::{Objective, ObjectiveChange};

use super::timeline::{Request, START, Timeline};
use crate::erasure::Erased;
use crate::health::reading::{Metric, Reading};
use crate::health::trend::{Minute, is_daily};
use crate::incident;
use crate::objectives::{Book, burn};
use crate::series::Counts;

/// The minute at which faults begin.
const ONSET: f64 = 20.0;

/// A latency around a mean.
fn around(ms: f64, request: Request) -> Option<f64> {
    Some(ms * (0.5 + request.jitter))
}

fn book(objective: Objective) -> Book {
    let ((key, body), _) = Book::default().plan(&ObjectiveChange::Set(objective)).unwrap();
    Book::new(&[(key, body.unwrap())].into())
}

/// Checks that a fault from the onset to `until` gives one incident of `api`, which is found within
/// `minutes_max`, lasts as long as the fault, and then ends. Returns its sentence.
#[track_caller]
fn check(usual_ms: f64, until: u32, minutes_max: u32, fault: impl Fn(Request) -> Option<f64>) -> String {
    let mut summary = String::new();
    for seed in 0..2 {
        let mut timeline = Timeline { seed, ..Timeline::default() };
        let serve = |it: Request| if it.minute >= ONSET { fault(it) } else { around(usual_ms, it) };
        timeline.run(until, |_| 5.0, serve);
        let [incident] = timeline.incidents()[..] else { panic!("seed {seed}: {:#?}", timeline.incidents()) };
        let delay = incident.detected_at - START - 60 * ONSET as u32;
        assert!(delay <= 60 * minutes_max && incident.end.is_none(), "seed {seed}: {incident:#?}");
        assert_eq!(incident.finding.service, "api", "seed {seed}: {incident:#?}");
        summary.clone_from(&incident.finding.summary);

        timeline.run(until + 8, |_| 5.0, |it| around(usual_ms, it));
        let [incident] = timeline.incidents()[..] else { panic!("seed {seed}: {:#?}", timeline.incidents()) };
        let late = incident.end.map(|end| end.abs_diff(START + 60 * until));
        assert!(late.is_some_and(|late| late <= 300), "seed {seed}: {incident:#?}");
    }
    summary
}

#[test]
fn a_service_does_not_get_used_to_failing_or_to_being_slow() {
    let summary = check(20.0, 80, 1, |it| if it.chance < 0.5 { None } else { around(20.0, it) });
    assert!(summary.starts_with("web has been failing since 00:20 UTC because api is failing"), "{summary}");
    check(20.0, 80, 2, |it| if it.chance < 0.08 { None } else { around(20.0, it) });
    let summary = check(20.0, 80, 1, |it| around(200.0, it));
    assert!(
        summary.contains("100% of the added time is in api") && summary.contains("up from 20 ms"),
        "{summary}"
    );
}

#[test]
fn an_incident_outlasts_silence_and_ends_with_good_requests_or_an_acceptance() {
    let fail_all: fn(Request) -> bool = |_| true;
    for (fails, is_accepted) in [(fail_all, false), (|it| it.is_rare, false), (fail_all, true)] {
        let mut timeline = Timeline::default();
        timeline.run(30, |_| 5.0, |it| if it.minute >= ONSET && fails(it) { None } else { around(20.0, it) });
        timeline.run(120, |_| 0.0, |_| None);
        let [incident] = timeline.incidents()[..] else { panic!("{:#?}", timeline.incidents()) };
        assert!(incident.end.is_none() && incident.finding.summary.contains("100%"), "{incident:#?}");
        if is_accepted {
            let now = timeline.now();
            timeline.acceptances = timeline.records.values().map(|record| record.acceptance(now)).collect();
        }
        timeline.run(128, |_| if is_accepted { 0.0 } else { 5.0 }, |it| around(20.0, it));
        assert!(matches!(timeline.incidents()[..], [it] if it.end.is_some()), "{:#?}", timeline.incidents());
    }
}

#[test]
fn late_requests_open_their_incident_once_and_it_goes_on_if_it_lasts() {
    for until in [25.0, 45.0] {
        let serve = |it: Request| if (ONSET..until).contains(&it.minute) { None } else { around(20.0, it) };
        let mut timeline = Timeline { is_late: true, ..Timeline::default() };
        timeline.run(40, |_| 5.0, serve);
        assert_eq!((timeline.replay(10..15), timeline.records.len()), (10, 0));
        timeline.replay(18..22);
        timeline.replay(10..38);
        timeline.is_late = false;
        timeline.run(50, |_| 5.0, serve);
        let [incident] = timeline.incidents()[..] else { panic!("{:#?}", timeline.incidents()) };
        let (end, failed) = (START + 60 * until as u32, 300 * (until - ONSET) as u64);
        assert_eq!(
            (incident.start, incident.end, incident.impact[0].failed),
            (START + 1_200, Some(end), failed)
        );
    }
}

#[test]
fn small_steps_and_slow_ramps_are_found() {
    check(1_000.0, 50, 6, |it| around(1_800.0, it));
    check(1.0, 50, 6, |it| around(15.0, it));
    check(100.0, 50, 8, |it| around(100.0 + 30.0 * (it.minute - ONSET), it));
    // This takes half an hour to double.
    check(100.0, 90, 40, |it| around(100.0 + 3.5 * (it.minute - ONSET), it));
}

#[test]
fn a_tail_is_found_although_the_mean_hardly_moves() {
    let summary = check(200.0, 60, 6, |it| if it.chance < 0.02 { Some(3_000.0) } else { around(200.0, it) });
    assert!(summary.contains("of requests take over 1.6 s, up from 0%"), "{summary}");
}

#[test]
fn the_slow_minutes_of_an_incident_do_not_prolong_it_as_a_tail() {
    let mut timeline = Timeline::default();
    let is_slow = |it: Request| (ONSET..26.0).contains(&it.minute) && it.chance < 0.2;
    timeline.run(27, |_| 5.0, |it| if is_slow(it) { Some(2_000.0) } else { around(200.0, it) });
    timeline.run(28, |_| 5.0, |it| around(200.0, it));
    assert!(
        matches!(timeline.incidents()[..], [it] if it.end.is_some() && it.updates.len() == 1),
        "{:#?}",
        timeline.incidents()
    );
}

#[test]
fn a_rare_endpoint_that_fails_is_found() {
    let summary = check(20.0, 60, 6, |it| if it.is_rare { None } else { around(20.0, it) });
    assert!(summary.contains("100% of requests to `/rare` fail"), "{summary}");
}

#[test]
fn a_deleted_endpoint_leaves_its_incident() {
    let mut timeline = Timeline::default();
    timeline.run(30, |_| 5.0, |it| if it.is_rare && it.minute >= ONSET { None } else { around(20.0, it) });
    let stored = |timeline: &Timeline| serde_json::to_string(&timeline.records).unwrap();
    assert!(stored(&timeline).contains("`/rare`"), "{}", stored(&timeline));
    assert!(crate::erasure::quotes(timeline.incidents()[0]).any(|quote| quote == "/rare"));
    let erased = Erased::new("/rare".to_owned());
    timeline.records.values_mut().for_each(|record| erased.remove_from_incident(record));
    let text = stored(&timeline);
    assert!(!text.contains("rare") && text.contains("requests to `(deleted)` fail"), "{text}");
}

#[test]
fn healthy_traffic_opens_no_incident() {
    let peak = |minute: f64| (minute / 240.0 * std::f64::consts::PI).sin().powi(2);
    for (seed, base_rate) in [(0, 0.1), (1, 1.0), (2, 5.0)] {
        let mut timeline = Timeline { seed, ..Timeline::default() };
        timeline.run(
            240,
            |minute| base_rate * (1.0 + 4.0 * peak(minute)),
            |it| match it.chance {
                // A restart, rare errors, and a heavy tail.
                _ if it.minute % 50.0 > 49.9 => None,
                ..0.002 => None,
                ..0.02 => Some(40.0 / (it.jitter + 0.02)),
                _ => around(30.0 * (1.0 + peak(it.minute)), it),
            },
        );
        assert!(timeline.records.is_empty(), "{:#?}", timeline.incidents());
    }
}

#[test]
fn a_slowdown_that_comes_every_day_is_excused_but_one_bad_day_excuses_nothing() {
    let day = |ms: f64| [Minute::of(0, Counts { requests: 10.0, micros: 1e4 * ms, ..Counts::default() }); 5];
    let reading = Reading::new(Metric::MeanLatency, 20e3, 200e3, 40e3);
    assert!(is_daily(&reading, &[&day(180.0)]) && is_daily(&reading, &[&day(180.0), &day(220.0)]));
    assert!(!is_daily(&reading, &[]) && !is_daily(&reading, &[&day(60.0)]));
    assert!(!is_daily(&reading, &[&day(180.0), &day(20.0)]));
}

#[test]
fn a_service_that_has_always_failed_is_judged_by_its_objective() {
    let serve = |share: f64| move |it: Request| if it.chance < share { None } else { around(20.0, it) };
    for share in [0.5, 0.08] {
        let mut timeline = Timeline::default();
        timeline.run(45, |_| 5.0, serve(share));
        let open = Vec::from_iter(timeline.incidents().into_iter().filter(|it| it.end.is_none()));
        let [incident] = open[..] else { panic!("{:#?}", timeline.incidents()) };
        assert!(incident.finding.summary.contains("while its objective allows 1.0%"), "{incident:#?}");

        timeline.objectives = book(Objective { target: 0.0, ..Objective::default() });
        timeline.run(47, |_| 5.0, serve(share));
        assert!(timeline.incidents().iter().all(|it| it.end.is_some()), "{:#?}", timeline.incidents());
    }
}

#[test]
fn an_incident_counts_its_impact_and_answers_for_its_time() {
    let mut timeline = Timeline::default();
    timeline.run(30, |_| 5.0, |it| if (ONSET..25.0).contains(&it.minute) { None } else { around(20.0, it) });
    let [incident] = timeline.incidents()[..] else { panic!("{:#?}", timeline.incidents()) };
    assert_eq!((incident.start - START, incident.end.map(|end| end - START)), (1_200, Some(1_500)));
    let impact = Vec::from_iter(incident.impact.iter().map(|it| (it.service.as_str(), it.failed)));
    assert_eq!(impact, [("api", 1_500), ("web", 1_500)]);

    let records = Vec::from_iter(timeline.records.values().cloned());
    let states =
        |time| Vec::from_iter(incident::diagnosis(&records, START + time).services.iter().map(|it| it.state));
    assert_eq!([states(1_100), states(1_300), states(1_600)], [vec![], vec![State::Failing; 2], vec![]]);
}

#[test]
fn an_ended_incident_keeps_the_rate_that_it_had_and_counts_only_its_own_time() {
    for seconds in [50_u32, 170, 540] {
        let (mut timeline, count) = (Timeline::default(), std::cell::Cell::new(0));
        let is_bad = |it: Request| (1_200..1_200 + seconds).contains(&((it.minute * 60.0).round() as u32));
        let fails = |it| is_bad(it) && count.replace(count.get() + 1) % 2 == 0;
        timeline.run(40, |_| 10.0, |it| if fails(it) { None } else { around(20.0, it) });
        let [incident] = timeline.incidents()[..] else { panic!("{:#?}", timeline.incidents()) };
        let mut shown = incident.clone();
        incident::present(&mut shown, None);
        let opening = "web was failing from 00:20 UTC because api was failing: 50% of requests fail";
        assert!(shown.finding.summary.starts_with(opening), "{shown:#?}");
        assert_eq!(shown.end, Some(START + 1_200 + seconds));
        for impact in &shown.impact {
            assert_eq!((impact.requests, impact.failed), (10 * u64::from(seconds), 5 * u64::from(seconds)));
            assert!(impact.reason.starts_with("50% of requests fail"), "{impact:?}");
        }
    }
}

#[test]
fn the_incident_after_an_acceptance_starts_where_the_accepted_one_ends() {
    let mut timeline = Timeline::default();
    let serve = |it: Request| if (ONSET..40.0).contains(&it.minute) { None } else { around(20.0, it) };
    timeline.run(30, |_| 5.0, serve);
    let acceptance = timeline.records.values().next().unwrap().acceptance(timeline.now());
    timeline.acceptances.push(acceptance);
    timeline.run(50, |_| 5.0, serve);
    let [accepted, next] = timeline.incidents()[..] else { panic!("{:#?}", timeline.incidents()) };
    assert_eq!(accepted.end, Some(next.start));
    assert_eq!(accepted.impact[0].failed + next.impact[0].failed, 20 * 300);
}

#[test]
fn a_problem_that_pauses_is_one_incident_and_one_that_returns_later_is_another() {
    let mut timeline = Timeline::default();
    let is_bad = |minute: f64| [20.0..22.0, 23.0..25.0, 40.0..42.0].iter().any(|it| it.contains(&minute));
    timeline.run(50, |_| 5.0, |it| if is_bad(it.minute) { None } else { around(20.0, it) });
    let times = timeline.incidents().into_iter().map(|it| (it.start - START, it.end.map(|end| end - START)));
    assert_eq!(Vec::from_iter(times), [(1_200, Some(1_500)), (2_400, Some(2_520))]);
}

#[test]
fn an_accepted_slowdown_is_the_new_baseline() {
    let mut timeline = Timeline::default();
    let serve = |it: Request| around([20.0, 200.0, 200.0, 900.0][(it.minute / ONSET) as usize], it);
    timeline.run(30, |_| 5.0, serve);
    let acceptance = timeline.records.values().next().unwrap().acceptance(timeline.now());
    timeline.acceptances.push(acceptance);
    timeline.run(60, |_| 5.0, serve);
    assert!(
        matches!(timeline.incidents()[..], [it] if it.accepted && it.end.is_some()),
        "{:#?}",
        timeline.incidents()
    );
    timeline.run(63, |_| 5.0, serve);
    assert!(matches!(timeline.incidents()[..], [_, it] if it.end.is_none()), "{:#?}", timeline.incidents());
}

#[test]
fn the_incidents_of_two_nodes_become_one() {
    let serve = |it: Request| if it.minute >= ONSET { None } else { around(20.0, it) };
    let mut timeline = Timeline::default();
    timeline.run(22, |_| 5.0, serve);
    let (id, mut other) =
        timeline.records.first_key_value().map(|(id, it)| (id.clone(), it.clone())).unwrap();
    (other.incident.id, other.incident.detected_at) = ("other".into(), other.incident.detected_at + 5);
    timeline.records.insert("other".into(), other);
    timeline.run(23, |_| 5.0, serve);
    assert_eq!(timeline.records["other"].incident.continued_in, Some(id.clone()));
    assert_eq!(
        (timeline.records[&id].incident.end, &timeline.records[&id].absorbed[..]),
        (None, &["other".to_owned()][..])
    );
}

/// The figures are those of the Site Reliability Workbook, for 99.9 %.
#[test]
fn burn_rate_alerts_need_both_windows() {
    let minutes = |bad: &dyn Fn(u32) -> f64| {
        let minute = |at| {
            Minute::of(60 * at, Counts { requests: 1e4, server_errors: 1e4 * bad(at), ..Counts::default() })
        };
        Vec::from_iter((0..720).map(minute))
    };
    let firing = |bad: &dyn Fn(u32) -> f64| {
        let minutes = minutes(bad);
        let all = Vec::from_iter(
            (360..720).filter(|at| burn(&minutes, Metric::Failures, 0.999, 60 * at).is_some()),
        );
        all.first().copied().zip(all.last().copied())
    };
    // 15 % of errors reach 14.4 times the budget of an hour in six minutes.
    assert_eq!(firing(&|at| if (400..410).contains(&at) { 0.15 } else { 0.0 }), Some((406, 414)));
    assert_eq!(firing(&|at| if at >= 400 { 0.01 } else { 0.0 }).map(|(first, _)| first / 10), Some(61));
    assert_eq!(firing(&|_| 0.005), None);
}

#[test]
fn invalid_objectives_are_refused_with_the_reason() {
    let cart = || Objective { service: "cart".into(), target: 0.999, ..Objective::default() };
    for (objective, expected) in [
        (Objective { target: 99.9, ..cart() }, "such as 0.999"),
        (Objective { target: f64::NAN, ..cart() }, "such as 0.999"),
        (Objective { service: String::new(), latency_ms: Some(5), ..cart() }, "needs a service"),
        (Objective { latency_ms: Some(0), ..cart() }, "from 1 ms"),
        (Objective { window_days: 91, ..cart() }, "90 days"),
        (Objective { endpoint: "a\nb".into(), ..cart() }, "control characters"),
    ] {
        let error = Book::default().plan(&ObjectiveChange::Set(objective)).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    assert!(Book::default().plan(&ObjectiveChange::Remove(cart())).is_err());
    assert_eq!([book(cart()).availability("cart"), book(cart()).availability("db")], [0.999, 0.99]);
}
