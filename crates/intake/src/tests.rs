//! Tests of what is stored once, what is limited, and that batches stay within a node's limits.

use metaflow_intake_formats::{
    Bucket, Group, Histogram, LogRecord, Metadata, Sample, Series, Signal, SkyWalkingMethod, Span, SpanKind,
};
use metaflow_schema::tables::{LOGS, SAMPLES, SPANS};
use metaflow_wire::{BATCH_BYTES_MAX, decode_batch, text_bytes_max};

use super::*;

/// 08:00 UTC.
const NOW: i64 = 1_800_000_000;
const OTLP: Protocol = Protocol::Otlp(Signal::Metrics);

fn intake() -> Intake {
    let (producer, host_name) = ("node-1".to_owned(), "node".to_owned());
    Intake::new(Config { producer, host_name, series_max: 3, sender_series_max: 2, future_seconds_max: 600 })
}

fn series(name: &str, labels: &[(&str, &str)], samples: &[(i64, f64)]) -> Series {
    let samples = samples.iter().map(|&(second, value)| Sample { time_ms: second * 1_000, value }).collect();
    Series { name: name.to_owned(), labels: labels.iter().copied().collect(), samples, ..Series::default() }
}

fn metrics(series: impl IntoIterator<Item = Series>) -> Batch {
    one_group(Group { series: series.into_iter().collect(), ..Group::default() })
}

fn one_group(group: Group) -> Batch {
    Batch { groups: vec![group], ..Batch::default() }
}

fn convert(intake: &Intake, protocol: Protocol, sender: &str, second: i64, batch: Batch) -> Converted {
    let arrival = Arrival { protocol, sender: sender.parse().unwrap(), now_ns: second * 1_000_000_000 };
    intake.convert(batch, arrival).unwrap()
}

/// Confirms all batches, and returns the table and row count of each.
fn store(intake: &Intake, converted: Converted) -> Vec<(&'static str, u32)> {
    let store = |Output { batch, receipt }| {
        intake.confirm(receipt);
        (Table::from_number(batch.table).unwrap().name, batch.rows)
    };
    converted.outputs.into_iter().map(store).collect()
}

fn sample_cells(converted: &Converted, column: &str) -> Vec<u64> {
    let outputs = converted.outputs.iter().filter(|output| output.batch.table == SAMPLES.number);
    let columns = outputs.map(|output| decode_batch(&output.batch, &SAMPLES).unwrap());
    columns.flat_map(|columns| columns.cells_of(SAMPLES.field(column).unwrap()).to_vec()).collect()
}

fn texts(converted: &Converted, table: &'static Table, column: &str) -> Vec<String> {
    let output = converted.outputs.iter().find(|output| output.batch.table == table.number);
    let Some(columns) = output.map(|output| decode_batch(&output.batch, table).unwrap()) else {
        return vec![];
    };
    let cells = columns.cells_of(table.field(column).unwrap());
    cells.iter().map(|at| columns.strings[*at as usize].to_string()).collect()
}

fn rejected(converted: &Converted) -> Vec<(Reason, u64)> {
    converted.rejected.iter().collect()
}

#[test]
fn a_series_is_described_until_that_is_durable_and_again_when_it_is_outdated() {
    let intake = intake();
    let send = |now, sample_time, metadata: &[Metadata]| {
        let batch = metrics([series("up", &[], &[(sample_time, 1.0)])]);
        convert(&intake, OTLP, "10.0.0.1", now, Batch { metadata: metadata.to_vec(), ..batch })
    };
    let is_described = |converted| store(&intake, converted)[0] == ("series", 1);
    drop(send(NOW, NOW, &[]));
    assert!(is_described(send(NOW, NOW, &[])), "the first attempt was not stored");
    assert!(!is_described(send(NOW + 1, NOW + 1, &[])));
    assert!(is_described(send(NOW + 2, NOW + 2, &[Metadata { name: "up".into(), ..Metadata::default() }])));
    for (minutes, expected) in [(15, false), (30, false), (45, false), (61, true)] {
        assert_eq!(is_described(send(NOW + minutes * 60, NOW + minutes * 60, &[])), expected, "{minutes}");
    }
    assert!(is_described(send(NOW + 3_700, NOW - 86_400, &[])), "a sample of another day");
}

#[test]
fn series_limits_spare_other_senders_and_known_series() {
    let intake = intake();
    let send = |sender, now, names: &[&str]| {
        let all = names.iter().map(|name| series(name, &[], &[(now, 1.0)]));
        let converted = convert(&intake, Protocol::RemoteWrite, sender, now, metrics(all));
        (converted.accepted.samples, converted.rejected.total())
    };
    let expired = metrics([series("old", &[], &[(1, 1.0)])]);
    assert_eq!(rejected(&convert(&intake, OTLP, "10.0.0.1", NOW, expired)), [(Reason::TooOld, 1)]);
    assert_eq!(send("10.0.0.1", NOW, &["a", "b", "c", "d", "a"]), (3, 2));
    assert_eq!(send("10.0.0.2", NOW, &["e"]), (1, 0));
    let refused: Vec<_> = intake.senders(NOW as u32).into_iter().filter(|it| it.refused_at > 0).collect();
    assert_eq!(
        refused,
        [SenderUsage { principal: Principal::named("10.0.0.1"), series: 2, refused_at: NOW as u32 }]
    );
    assert_eq!(send("10.0.0.2", NOW + 600, &["e", "f"]), (1, 1), "the total limit");
    let later = NOW + i64::from(series::ACTIVE_SECONDS);
    assert_eq!(send("10.0.0.1", later, &["c", "d"]), (2, 0));
    assert_eq!(intake.active_series(later as u32), 3);
}

#[test]
fn the_source_is_part_of_a_series_only_if_its_labels_do_not_name_it() {
    type Pairs<'a> = &'a [(&'a str, &'a str)];
    let id = |protocol, sender, resource: Pairs<'_>, labels: Pairs<'_>| {
        let (resource, series) =
            (resource.iter().copied().collect(), vec![series("m", labels, &[(NOW, 1.0)])]);
        let batch = one_group(Group { resource, series, ..Group::default() });
        sample_cells(&convert(&intake(), protocol, sender, NOW, batch), "series_id")[0]
    };
    let cases: [(_, Pairs<'_>, Pairs<'_>, _); 12] = [
        (Protocol::RemoteWrite, &[], &[("instance", "localhost:9100")], true),
        (Protocol::RemoteWrite, &[], &[("instance", "[::1]:9100")], true),
        (Protocol::RemoteWrite, &[], &[("instance", ":9100")], true),
        (Protocol::RemoteWrite, &[], &[("instance", "10.0.0.7:9100")], false),
        (Protocol::RemoteWrite, &[], &[], false),
        (Protocol::Influx, &[], &[("host", "web")], false),
        (Protocol::Influx, &[], &[], true),
        (OTLP, &[], &[("instance", "a database")], true),
        (OTLP, &[("service.instance.id", "4711")], &[], false),
        (OTLP, &[("service.instance.id", "localhost:9100")], &[], true),
        (OTLP, &[("host.name", "web")], &[], false),
        (OTLP, &[], &[], true),
    ];
    for (protocol, resource, labels, differs) in cases {
        let [one, other] = ["10.0.0.1", "10.0.0.2"].map(|sender| id(protocol, sender, resource, labels));
        assert_eq!(one != other, differs, "{protocol:?} {resource:?} {labels:?}");
    }
    let [web, db] = ["web", "db"].map(|host| id(OTLP, "10.0.0.1", &[("host.name", host)], &[]));
    assert_ne!(web, db, "two hosts behind one collector");
    let stored = id(Protocol::RemoteWrite, "10.0.0.1", &[], &[("job", "a")]);
    assert_eq!(stored, 3_157_520_631_515_627_164, "IDs are stored, so they must never change");
}

#[test]
fn every_delta_counts_once() {
    let intake = intake();
    // Times are relative to an hour ago: a second and a fraction in, milliseconds out.
    let send = |second: i64, fraction_ns: i64, value, is_stored| {
        let (origin, end) = (NOW - 3_600, NOW - 3_600 + second);
        let interval_ns = [end - 10, end].map(|second| second * 1_000_000_000 + fraction_ns);
        let batch = metrics([Series { is_delta: true, interval_ns, ..series("hits", &[], &[(end, value)]) }]);
        let converted = convert(&intake, OTLP, "10.0.0.1", NOW, batch);
        let times = sample_cells(&converted, "time").into_iter().map(|ms| ms as i64 - origin * 1_000);
        let values = sample_cells(&converted, "value").into_iter().map(f64::from_bits);
        if is_stored {
            store(&intake, converted);
        }
        Vec::from_iter(times.zip(values))
    };
    for is_stored in [false, false, true] {
        assert_eq!(send(10, 0, 2.0, is_stored), [(0, 0.0), (10_000, 2.0)], "retries after failures");
    }
    assert_eq!(send(10, 0, 2.0, true), [(10_001, 4.0)], "a second worker");
    assert_eq!(send(5, 0, 1.0, true), [(10_002, 5.0)], "a late delta");
    assert_eq!(send(20, 0, f64::NAN, true), []);
    assert_eq!(send(20, 0, 1.0, true), [(20_000, 6.0)]);
    assert_eq!(send(900, 0, 1.0, true), [(890_000, 6.0), (900_000, 7.0)], "after a pause");
    // Precise times have a sum of their own.
    for _ in 0..2 {
        assert_eq!(send(900, 123_456, 1.0, true), [(890_000, 0.0), (900_000, 1.0)], "a lost response");
    }
}

/// Converts the delta of an instance for the ten seconds up to `end`. Times are seconds since an hour ago.
fn convert_delta(intake: &Intake, sender: &str, now: i64, end: i64, value: f64) -> Converted {
    let [now, end] = [now, end].map(|second| NOW - 3_600 + second);
    let interval_ns = [end - 10, end].map(|second| second * 1_000_000_000 + 123_456);
    let series = vec![Series { is_delta: true, interval_ns, ..series("hits", &[], &[(end, value)]) }];
    let resource = [("service.instance.id", "one")].into_iter().collect();
    convert(intake, OTLP, sender, now, one_group(Group { resource, series, ..Group::default() }))
}

/// Confirms the batches, and returns the samples with their milliseconds since an hour ago.
fn store_sums(intake: &Intake, converted: Converted) -> Vec<(i64, f64)> {
    let times = sample_cells(&converted, "time").into_iter().map(|ms| ms as i64 - (NOW - 3_600) * 1_000);
    let values = sample_cells(&converted, "value").into_iter().map(f64::from_bits);
    store(intake, converted);
    times.zip(values).collect()
}

#[test]
fn a_sum_that_was_not_stored_comes_with_the_next() {
    let intake = intake();
    let send = |end, value| convert_delta(&intake, "10.0.0.1", end, end, value);
    drop(send(10, 2.0));
    let all = [(0, 0.0), (10_000, 2.0), (20_000, 2.0), (30_000, 3.0)];
    assert_eq!(store_sums(&intake, send(30, 1.0)), all);
    assert_eq!(store_sums(&intake, send(10, 2.0)), all, "its retry");
    // If this one fails and goes to another node, queries must find it in both sums to count it once.
    let undecided = send(40, 5.0);
    assert_eq!(store_sums(&intake, send(50, 1.0)), [(40_000, 8.0), (50_000, 9.0)]);
    store(&intake, undecided);
    assert_eq!(store_sums(&intake, send(60, 1.0)), [(60_000, 10.0)]);
    // A long outage costs the times of some deltas, but not their amounts.
    (7..100).for_each(|step| drop(send(10 * step, 1.0)));
    let sums = store_sums(&intake, send(1_000, 1.0));
    assert!(
        sums.len() < 10 && sums[0] == (70_000, 11.0) && sums.ends_with(&[(1_000_000, 104.0)]),
        "{sums:?}"
    );
}

#[test]
fn a_long_outage_keeps_the_sample_that_ends_a_pause() {
    let intake = intake();
    let send = |end| convert_delta(&intake, "10.0.0.1", end, end, 1.0);
    [10].into_iter().chain((30..50).map(|step| 10 * step)).for_each(|end| drop(send(end)));
    let sums = store_sums(&intake, send(500));
    assert!(sums.contains(&(290_000, 1.0)), "{sums:?}");
}

#[test]
fn a_delta_that_is_retried_through_another_proxy_counts_once() {
    let intake = intake();
    for proxy in ["10.0.0.1", "10.0.0.2"] {
        store(&intake, convert_delta(&intake, proxy, 10, 10, 5.0));
    }
    assert_eq!(store_sums(&intake, convert_delta(&intake, "10.0.0.1", 20, 20, 1.0)), [(20_000, 6.0)]);
}

#[test]
fn a_sum_that_starts_again_after_an_outage_replaces_no_sample() {
    // The next interval, or that of another worker.
    for end in [20, 15] {
        let intake = intake();
        store(&intake, convert_delta(&intake, "10.0.0.1", 10, 10, 7.0));
        let backlog = convert_delta(&intake, "10.0.0.1", 1_800, end, 1.0);
        assert_eq!(store_sums(&intake, backlog), [(10_002, 0.0), (end * 1_000, 1.0)]);
    }
}

#[test]
fn delta_histograms_are_summed_once_at_the_lower_resolution() {
    let intake = intake();
    let send = |second: i64, schema, index| {
        let positive = vec![Bucket { index, count: 1.0 }];
        let delta = Histogram {
            time_ms: second * 1_000,
            count: 1.0,
            sum: 3.0,
            schema,
            positive,
            ..Histogram::default()
        };
        let batch = metrics([Series { is_delta: true, histograms: vec![delta], ..series("size", &[], &[]) }]);
        texts(&convert(&intake, OTLP, "10.0.0.1", NOW, batch), &SAMPLES, "native_histogram").pop().unwrap()
    };
    assert_eq!(send(NOW - 20, 1, 4), "1;1.0;3.0;0.0;0.0;4:1.0;;;");
    for _ in 0..2 {
        assert_eq!(send(NOW - 10, 0, 2), "0;2.0;6.0;0.0;0.0;2:2.0;;;");
    }
    assert_eq!(send(NOW - 15, 0, 2), "0;3.0;9.0;0.0;0.0;2:3.0;;;");
}

#[test]
fn a_failed_delta_histogram_keeps_its_time() {
    let intake = intake();
    let send = |second: i64| {
        let interval_ns = [NOW + second - 10, NOW + second].map(|second| second * 1_000_000_000);
        let delta = Histogram { time_ms: (NOW + second) * 1_000, count: 1.0, ..Histogram::default() };
        let series = Series { is_delta: true, interval_ns, histograms: vec![delta], ..series("a", &[], &[]) };
        convert(&intake, OTLP, "10.0.0.1", NOW, metrics([series]))
    };
    // By its time, queries recognize the retry that another node has stored.
    drop(send(-20));
    let seconds = sample_cells(&send(0), "time").into_iter().map(|ms| ms as i64 / 1_000 - NOW);
    assert_eq!(Vec::from_iter(seconds), [-30, -20, -10, 0]);
}

#[test]
fn a_retried_server_span_is_added_only_to_the_tables_that_lack_it() {
    let intake = intake();
    let send = || {
        let span = |kind| Span { kind, end_ns: NOW * 1_000_000_000, ..Span::default() };
        let spans = [SpanKind::Server, SpanKind::Client].map(span).into();
        convert(
            &intake,
            Protocol::Otlp(Signal::Traces),
            "::1",
            NOW,
            one_group(Group { spans, ..Group::default() }),
        )
    };
    let mut first = send();
    first.outputs.pop();
    first.outputs.remove(1);
    let stored = ["spans", "application_map.1s", "application_map.1m", "span_metrics.1s"];
    assert_eq!(store(&intake, first), stored.map(|table| (table, 2)));
    assert_eq!(store(&intake, send()), [("l7_flow_log", 1), ("span_metrics.1m", 2)]);
    assert_eq!(store(&intake, send()), []);
}

#[test]
fn skywalking_spans_get_the_process_that_their_instance_reported() {
    let intake = intake();
    let send = |sender, more: &[(&str, &str)]| {
        let resource = [("service.name", "shop"), ("service.instance.id", "one")].iter().chain(more);
        let spans = vec![Span { end_ns: NOW * 1_000_000_000, ..Span::default() }];
        let batch = one_group(Group { resource: resource.copied().collect(), spans, ..Group::default() });
        let converted = convert(&intake, Protocol::SkyWalking(SkyWalkingMethod::Segment), sender, NOW, batch);
        metaflow_schema::origin::Origin::decode(&texts(&converted, &SPANS, "origin")[0]).pid
    };
    assert_eq!(send("10.0.0.1", &[]), 0);
    assert_eq!(send("10.0.0.1", &[("host.name", "web"), ("process.pid", "7")]), 7);
    assert_eq!([send("10.0.0.1", &[]), send("10.0.0.2", &[])], [7, 0]);
}

#[test]
fn items_that_cannot_be_stored_are_reported() {
    let times = [(-5, 1.0), (NOW - 16 * 86_400, 1.0), (NOW, 1.0), (NOW + 601, 1.0)];
    let series = vec![Series {
        histograms: vec![Histogram {
            time_ms: NOW * 1_000,
            zero_threshold: f64::NAN,
            ..Histogram::default()
        }],
        ..series("m", &[], &times)
    }];
    let logs =
        vec![LogRecord { time_ns: NOW * 1_000_000_000, body: "x".repeat(1 << 20), ..LogRecord::default() }];
    let converted =
        convert(&intake(), OTLP, "::1", NOW, one_group(Group { series, logs, ..Group::default() }));
    assert_eq!(converted.accepted, Counts { samples: 1, ..Counts::default() });
    let expected = [(Reason::Invalid, 2), (Reason::TooOld, 2), (Reason::TooNew, 1)];
    assert_eq!(rejected(&converted), expected);
}

#[test]
fn a_span_is_stored_again_only_if_the_first_attempt_failed() {
    let intake = intake();
    let send = |ids: &[&str]| {
        let span = |id: &&str| Span { span_id: (*id).into(), end_ns: NOW * 1_000_000_000, ..Span::default() };
        let batch = one_group(Group { spans: ids.iter().map(span).collect(), ..Group::default() });
        let converted = convert(&intake, Protocol::Otlp(Signal::Traces), "::1", NOW, batch);
        assert_eq!(converted.accepted.spans, ids.len() as u64);
        converted
    };
    drop(send(&["a"]));
    assert_eq!(store(&intake, send(&["a", "b", "b"]))[0], ("spans", 2));
    assert_eq!(store(&intake, send(&["a", "b", "c"]))[0], ("spans", 1));
}

/// The labeler would reject such a batch after the sender was told that it is stored.
#[test]
fn batches_stay_within_the_limits_on_repeated_strings_and_partitions() {
    let record = |at: usize| LogRecord {
        time_ns: (NOW - (at % 160) as i64 * 3_600) * 1_000_000_000,
        body: "x".repeat([10, 50_000, 240_000, 900][at % 7 % 4] * usize::from(at % 160 < 20)),
        ..LogRecord::default()
    };
    let resource = [("note", "y".repeat(700))].into_iter().collect();
    let batch = one_group(Group { resource, logs: (0..800).map(record).collect(), ..Group::default() });
    let converted = convert(&intake(), Protocol::Otlp(Signal::Logs), "::1", NOW, batch);
    assert_eq!(converted.outputs.iter().map(|output| output.batch.rows).sum::<u32>(), 800);
    for Output { batch, .. } in &converted.outputs {
        let columns = decode_batch(batch, &LOGS).unwrap();
        let cells = |name| columns.cells_of(LOGS.field(name).unwrap());
        let strings = cells("body").iter().chain(columns.elements_of(LOGS.field("attributes").unwrap()));
        let bytes: usize = strings.map(|at| columns.strings[*at as usize].len()).sum();
        assert!(bytes <= text_bytes_max(batch) && batch.payload.len() <= BATCH_BYTES_MAX, "{bytes}");
        assert!(cells("time").iter().collect::<std::collections::HashSet<_>>().len() <= 100);
    }
}

#[test]
fn own_attributes_override_those_of_the_resource() {
    let [own, resource]: [Labels; 2] = [
        [("b", "1"), ("d", "1")].into_iter().collect(),
        ["a", "b", "c", "e"].map(|it| (it, "2")).into_iter().collect(),
    ];
    let all: Vec<_> = with_resource(&own, &resource).map(|(name, value)| format!("{name}{value}")).collect();
    assert_eq!(all, ["b1", "d1", "a2", "c2", "e2"]);
}
