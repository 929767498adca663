//! An exporter's loop: takes batches from the queue, and sends them in requests of a bounded size.

use std::{collections::HashMap, sync::Arc, time::Duration};

use metaflow_actors::writer::sinks::Signal;
use metaflow_otlp::{
    TracesBuilder,
    reported::{self, Columns as _},
};
use metaflow_schema::native_histogram::NativeHistogram;
use metaflow_schema::{ColumnData, Rows, tables::telemetry::HISTOGRAM_MARKER_BITS};
use prost::Message as _;
use tokio::{sync::mpsc, time::Instant};

use crate::clock;
use crate::config::ExportProtocol;
use crate::{
    Loss, Queued, Status,
    client::Client,
    otlp::{self, Row},
    protobuf::Message,
    remote_write,
    resolve::{EncodeSeries, Resolver},
    spans, tags,
};

/// How long a batch waits for others. The labeler reorders batches within much less.
const LINGER: Duration = Duration::from_secs(1);
/// No further batch joins a group with this many rows.
const GROUP_ROWS: usize = 50_000;
/// Series that are resolved at a time, which bounds the memory for their labels.
const SERIES_MAX: usize = 4_000;
/// A request is sent when it has this size before compression. Back ends commonly accept 4 MiB.
const REQUEST_BYTES: usize = 1 << 20;
/// Prometheus refuses samples that are an hour older than its newest.
const SAMPLE_AGE_MS_MAX: i64 = 30 * 60_000;

pub(super) struct Worker {
    pub(super) protocol: ExportProtocol,
    pub(super) client: Client,
    pub(super) resolver: Resolver,
    pub(super) status: Arc<Status>,
}

#[derive(Clone, Copy)]
struct Sample<'a> {
    time_ms: i64,
    series_id: u64,
    value: f64,
    /// If there is one, `value` is only a marker.
    histogram: Option<&'a NativeHistogram>,
}

impl Worker {
    /// Runs until the queue is closed and empty.
    pub(super) async fn run(mut self, mut queue: mpsc::Receiver<Queued>) {
        while let Some(first) = queue.recv().await {
            tokio::time::sleep_until(first.since + LINGER).await;
            let (mut rows, mut groups) = (first.rows.len(), vec![first]);
            while rows < GROUP_ROWS
                && let Ok(next) = queue.try_recv()
            {
                rows += next.rows.len();
                let Some(group) = groups.iter_mut().find(|group| group.signal == next.signal) else {
                    groups.push(next);
                    continue;
                };
                group.rows.append(next.rows).expect("a signal has one table");
                group.permit.merge(next.permit);
                group.since = next.since;
            }
            for Queued { signal, rows, since, permit: _permit } in groups {
                match signal {
                    Signal::Metrics => self.export_samples(&rows, since).await,
                    Signal::Logs | Signal::Spans | Signal::Requests => self.export_rows(signal, &rows).await,
                }
            }
        }
    }

    async fn export_samples(&mut self, rows: &Rows, since: Instant) {
        let (Some(ColumnData::I64(times)), Some(ColumnData::U64(ids)), Some(ColumnData::F64(values))) =
            (rows.column("time"), rows.column("series_id"), rows.column("value"))
        else {
            return self.status.lose(Loss::UnknownSeries, rows.len(), "the samples have unexpected columns");
        };
        let is_histogram = |at: &usize| values[*at].to_bits() == HISTOGRAM_MARKER_BITS;
        let parse = |at| Some((at, NativeHistogram::parse(Row(rows, at).text("native_histogram"))?));
        let histograms: HashMap<_, _> = (0..rows.len())
            .filter(is_histogram)
            .filter_map(parse)
            .filter(|(_, it)| self.protocol == ExportProtocol::RemoteWrite || otlp::is_exponential(it))
            .collect();
        let sample = |at: usize| {
            let histogram = histograms.get(&at);
            let sample = Sample { time_ms: times[at], series_id: ids[at], value: values[at], histogram };
            (histogram.is_some() || !is_histogram(&at)).then_some(sample)
        };
        let mut samples: Vec<Sample<'_>> = (0..rows.len()).filter_map(sample).collect();
        let cause =
            "OTLP has no native histograms that are gauges, or have custom bounds or fractional counts";
        self.status.lose(Loss::Unsupported, rows.len() - samples.len(), cause);
        samples.sort_by_key(|sample| (sample.series_id, sample.time_ms));
        let by_series: Vec<&[Sample<'_>]> =
            samples.chunk_by(|one, other| one.series_id == other.series_id).collect();
        for some in by_series.chunks(SERIES_MAX) {
            self.export_series(some, since).await;
        }
    }

    /// Exports the samples of some series, each in the order of their times.
    async fn export_series(&mut self, by_series: &[&[Sample<'_>]], since: Instant) {
        let (ids, samples): (Vec<u64>, _) =
            (by_series.iter().map(|it| it[0].series_id).collect(), by_series.concat());
        let first = samples.iter().filter_map(|it| u32::try_from(it.time_ms / 1_000).ok()).min().unwrap_or(0);
        let encode: EncodeSeries = match self.protocol {
            ExportProtocol::Otlp => otlp::series,
            ExportProtocol::RemoteWrite => remote_write::series,
        };
        self.resolver.load_series(&ids, first, since, encode).await;

        // Prometheus refuses a whole request for one sample that is out of order, so those travel apart.
        let oldest_ms = i64::from(clock::seconds()) * 1_000 - SAMPLE_AGE_MS_MAX;
        let (mut late, mut in_order) = (vec![], vec![]);
        for &sample in &samples {
            let Some(series) = self.resolver.series.get_mut(&sample.series_id) else { continue };
            let is_late = sample.time_ms <= series.sent_ms.max(oldest_ms);
            series.sent_ms = series.sent_ms.max(sample.time_ms);
            if is_late { &mut late } else { &mut in_order }.push(sample);
        }
        let unknown = samples.len() - late.len() - in_order.len();
        self.status.lose(
            Loss::UnknownSeries,
            unknown,
            "a series is not in ClickHouse, or has over 32 KiB of labels",
        );
        let (old, resent): (Vec<_>, Vec<_>) = late.into_iter().partition(|it| it.time_ms <= oldest_ms);
        for samples in [old, in_order, resent] {
            self.send_samples(&samples).await;
        }
    }

    async fn send_samples(&self, samples: &[Sample<'_>]) {
        let (mut plain, mut by_resource, mut count) = (Message::default(), otlp::Request::default(), 0);
        for (at, &Sample { time_ms, series_id, value, histogram }) in samples.iter().enumerate() {
            let series = &self.resolver.series[&series_id].encoded;
            match (self.protocol, histogram) {
                (ExportProtocol::Otlp, None) => {
                    by_resource.add(&series.resource, &otlp::sample(series, time_ms, value));
                }
                (ExportProtocol::Otlp, Some(it)) => {
                    by_resource.add(&series.resource, &otlp::histogram(series, time_ms, it));
                }
                (ExportProtocol::RemoteWrite, None) => {
                    remote_write::sample(&mut plain, series, time_ms, value)
                }
                (ExportProtocol::RemoteWrite, Some(it)) => {
                    remote_write::histogram(&mut plain, series, time_ms, it)
                }
            }
            count += 1;
            if plain.0.len() + by_resource.bytes >= REQUEST_BYTES || at + 1 == samples.len() {
                // One of the two is empty.
                plain.extend(&std::mem::take(&mut by_resource).finish());
                self.client
                    .send(Signal::Metrics, &std::mem::take(&mut plain), std::mem::take(&mut count))
                    .await;
            }
        }
    }

    async fn export_rows(&mut self, signal: Signal, rows: &Rows) {
        let is_request = signal == Signal::Requests;
        let sides = if is_request { ["_0", "_1"] } else { ["", ""] };
        let [clients, servers] = sides.map(|side| tags::of_rows(rows, side));
        // Each row with its own tags and its peer's service. A request counts once for each side.
        let chosen: Vec<_> = (0..rows.len())
            .map(|at| Row(rows, at))
            .filter(|row| !is_request || row.number("duplicate") == 0)
            .map(|row| {
                let (client, server) = (clients[row.1], servers[row.1]);
                if spans::is_client(row) {
                    (row, client, server.service)
                } else {
                    (row, server, client.service)
                }
            })
            .collect();
        let of_requests = chosen.iter().filter(|_| is_request);
        let keys =
            of_requests.flat_map(|(row, _, peer)| spans::request_keys(*row).into_iter().chain([*peer]));
        self.resolver.load_names(keys.chain(chosen.iter().flat_map(|(_, own, _)| own.keys()))).await;

        let (names, mut resolved) = (&self.resolver.names, HashMap::new());
        let (mut logs, mut traces, mut count) = (otlp::Request::default(), TracesBuilder::default(), 0);
        for (at, &(row, own, peer)) in chosen.iter().enumerate() {
            let tags = resolved.entry(own).or_insert_with(|| own.resolve(names));
            if signal == Signal::Logs {
                let (resource, record) = otlp::log(row, tags);
                logs.add(&resource, &record);
            } else {
                let mut entry =
                    if is_request { spans::request(row, peer, names) } else { reported::entry(&row) };
                tags.iter().for_each(|tag| entry.tag_resource(&tag.attribute, tag.value));
                traces.add(entry);
            }
            count += 1;
            if logs.bytes + traces.bytes() >= REQUEST_BYTES || at + 1 == chosen.len() {
                resolved.clear();
                let request = match signal {
                    Signal::Logs => std::mem::take(&mut logs).finish(),
                    _ => Message(std::mem::take(&mut traces).finish().encode_to_vec()),
                };
                self.client.send(signal, &request, std::mem::take(&mut count)).await;
            }
        }
    }
}
