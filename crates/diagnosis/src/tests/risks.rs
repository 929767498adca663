//! Resources that run out, and queues that grow.

use crate::risk::backlog::{Queue, lagging};
use crate::risk::capacity::{self, Resources, is_measured};
use crate::risk::{Memo, Risk};
use crate::samples::{Neighbor, PROCESS_IO, Samples};

const END: u32 = 86_400 * 20_000 + 1_800;
const GIB: f64 = (1_u64 << 30) as f64;

/// Half an hour of samples. `value` gets the minute.
fn series(metric: &str, labels: &[(&str, &str)], value: impl Fn(f64) -> f64) -> Samples {
    Samples {
        metric: metric.into(),
        host: "web-1".into(),
        service: "api".into(),
        labels: labels.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
        points: (0..=60).map(|at| (END - 1_800 + 30 * at, value(f64::from(at) / 2.0))).collect(),
    }
}

fn summaries(risks: Vec<Risk>) -> Vec<String> {
    risks.into_iter().map(|risk| risk.finding.summary).collect()
}

fn disk(used_gib: impl Fn(f64) -> f64, known: &[&Memo]) -> Vec<Risk> {
    capacity::assess(&resources(used_gib), known, END)
}

fn resources(used_gib: impl Fn(f64) -> f64) -> Resources {
    let labels = |state| [("system_filesystem_mountpoint", "/var"), ("system_filesystem_state", state)];
    let samples = vec![
        series("system_filesystem_usage_bytes", &labels("used"), |it| GIB * used_gib(it)),
        series("system_filesystem_usage_bytes", &labels("free"), |it| GIB * (100.0 - used_gib(it))),
    ];
    let (metric, host, process) = (PROCESS_IO.into(), "web-1".into(), "dump".into());
    let writer = Neighbor {
        metric,
        host,
        process,
        direction: "write".into(),
        during: GIB / 60.0,
        ..Neighbor::default()
    };
    Resources { samples, neighbors: vec![writer] }
}

#[test]
fn a_program_that_cannot_explain_the_growth_is_not_named() {
    let mut resources = resources(|minute| 40.0 + minute);
    resources.neighbors[0].during = 6_500.0;
    assert!(summaries(capacity::assess(&resources, &[], END))[0].ends_with("more every minute."));
}

#[test]
fn a_host_is_measured_once_it_has_reported_enough_for_a_forecast() {
    let mut resources = resources(|_| 70.0);
    assert!(is_measured(&resources, "web-1", END));
    assert!(!is_measured(&resources, "web-1", END + 150) && !is_measured(&resources, "web-2", END));
    resources.samples.iter_mut().for_each(|series| series.points.retain(|(time, _)| time + 60 >= END));
    assert!(!is_measured(&resources, "web-1", END));
}

#[test]
fn a_disk_that_fills_steadily_is_reported_with_its_writer_until_it_has_room() {
    let risks = disk(|minute| 40.0 + minute, &[]);
    let memo = risks[0].memo.clone();
    let expected = "web-1 is at risk: the disk space of /var on web-1 will run out in about 30 minutes: 70 \
     GiB of 100 GiB (70%) are used, and 1.0 GiB more every minute; `dump` writes most on that host, 17 \
     MiB/s.";
    assert_eq!(summaries(risks), [expected]);
    assert!(summaries(disk(|_| 100.0, &[&memo]))[0].contains("has run out"));
    assert!(disk(|_| 70.0, &[&memo]).is_empty());
}

#[test]
fn a_download_or_slow_growth_is_no_risk() {
    assert!(disk(|minute| if minute > 28.0 { 90.0 } else { 40.0 }, &[]).is_empty());
    assert!(disk(|minute| 80.0 + minute / 100.0, &[]).is_empty());
}

#[test]
fn a_leak_is_a_risk_but_warming_up_is_not() {
    let memory = |used: fn(f64) -> f64| {
        let labels = [("container_name", "api")];
        let used = series("container_memory_working_set_bytes", &labels, |it| GIB * used(it));
        let samples = vec![used, series("container_memory_limit_bytes", &labels, |_| GIB)];
        summaries(capacity::assess(&Resources { samples, neighbors: vec![] }, &[], END))
    };
    let leak = memory(|minute| 0.5 + minute / 100.0);
    assert!(
        leak[0].starts_with("api is at risk: the memory of api on web-1 will run out in about 20 minutes"),
        "{leak:?}"
    );
    assert!(memory(|minute| 0.9 - 0.8 * (-(minute - 25.0).max(0.0)).exp()).is_empty());
    assert!(memory(|_| 0.99).is_empty());
}

#[test]
fn a_consumer_is_behind_from_when_it_slows_down_until_it_has_caught_up() {
    let queue = |delivered: &dyn Fn(u32) -> f64| {
        let minutes = (0..30).map(|at| (END - 1_800 + 60 * at, [300.0, delivered(at)])).collect();
        Queue { broker: "nats".into(), topic: "orders".into(), minutes, ..Queue::default() }
    };
    // It has two subscribers.
    let slow = queue(&|at| if at < 26 { 600.0 } else { 120.0 });
    let memo = slow.behind(&[], END).unwrap();
    let expected = "mailer has been behind since 00:26 UTC: `orders` on nats gets 5.0 messages/s and 1.0 \
     are consumed, so at least 960 are waiting, or 3 minutes of traffic.";
    assert_eq!(slow.risk(memo.clone(), Some("mailer".into()), END).finding.summary, expected);
    assert!(queue(&|_| 120.0).behind(&[&memo], END).is_some());
    assert!(
        queue(&|at| [120.0, 1_080.0, 600.0, 600.0][at.saturating_sub(26) as usize])
            .behind(&[&memo], END)
            .is_none()
    );
    let batches = queue(&|at| if at % 5 == 0 { 1_500.0 } else { 0.0 });
    assert!(batches.behind(&[], END).is_none() && queue(&|_| 300.0).behind(&[], END).is_none());
}

#[test]
fn a_lag_metric_that_keeps_rising_is_reported_but_a_sawtooth_is_not() {
    let lag = |value: fn(f64) -> f64| {
        let labels =
            |partition| [("consumergroup", "billing"), ("topic", "orders"), ("partition", partition)];
        summaries(lagging(
            &["0", "1"].map(|it| series("kafka_consumergroup_lag", &labels(it), value)),
            &[],
            END,
        ))
    };
    let expected =
        "billing has been behind since 00:23 UTC: 1220 messages of `orders` are waiting, up from 20.";
    assert_eq!(lag(|minute| 10.0 + 100.0 * (minute - 24.0).max(0.0)), [expected]);
    assert!(lag(|minute| 100.0 * ((minute + 7.0) % 8.0)).is_empty());
}
