//! Aggregates server spans into rows of the request metrics, which queries use where no agent observes the
//! service.

use std::{collections::BTreeMap, net::IpAddr};

use metaflow_intake_formats::Span;
use metaflow_schema::{
    enums::{ObservationPoint, ResponseStatus},
    histogram::Histogram,
    tables::{APPLICATION_MAP_1M, APPLICATION_MAP_1S},
};
use metaflow_wire::{Layout, layout, set_row};

use crate::{
    Conversion, Output,
    batches::Batches,
    spans::{Request, TCP, receipt_key},
};

/// Upper bound on a row's strings: names, the origin and the latency histogram.
const ROW_BYTES: usize = 8 << 10;

layout!(SecondRows = APPLICATION_MAP_1S);
layout!(MinuteRows = APPLICATION_MAP_1M);

pub(crate) struct SpanMetrics {
    seconds: Aggregation<SecondRows>,
    minutes: Aggregation<MinuteRows>,
}

struct Aggregation<L> {
    /// The rows of the current source.
    open: BTreeMap<Key, Totals>,
    batches: Batches<L>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    time: u32,
    protocol: u8,
    client: Option<IpAddr>,
    server_port: u16,
    domain: String,
    endpoint: String,
}

#[derive(Default)]
struct Totals {
    /// For the receipt; one for each request.
    spans: Vec<u64>,
    client_errors: u32,
    server_errors: u32,
    duration_sum_us: u64,
    duration_max_us: u64,
    histogram: Histogram,
}

impl SpanMetrics {
    pub(crate) fn new() -> Self {
        Self { seconds: Aggregation::new(), minutes: Aggregation::new() }
    }

    /// Counts a span of the current source. `key` identifies it.
    pub(crate) fn add(&mut self, conversion: &Conversion<'_>, key: u64, span: &Span, request: &Request<'_>) {
        self.seconds.add(conversion, key, span, request);
        self.minutes.add(conversion, key, span, request);
    }

    /// Writes the rows of the spans that were added since the last call.
    pub(crate) fn end_source(&mut self, service: &str, origin: &str) {
        self.seconds.write(service, origin);
        self.minutes.write(service, origin);
    }

    pub(crate) fn finish(self) -> impl Iterator<Item = Output> {
        self.seconds.batches.finish().chain(self.minutes.batches.finish())
    }
}

impl<L: Layout> Aggregation<L> {
    fn new() -> Self {
        Self { open: BTreeMap::new(), batches: Batches::new() }
    }

    fn add(&mut self, conversion: &Conversion<'_>, key: u64, span: &Span, request: &Request<'_>) {
        let second = span.end_ns.div_euclid(1_000_000_000);
        let is_in_range = conversion.time_range(L::TABLE).contains(&second);
        let Some(key) = receipt_key::<L>(conversion, key).filter(|_| is_in_range) else { return };
        let interval = L::TABLE.interval.unwrap_or(1);
        let row = Key {
            // The cast is lossless: seconds that are in range have 32 bits.
            time: second as u32 / interval * interval,
            protocol: request.protocol as u8,
            client: request.peer,
            server_port: request.server_port,
            domain: request.domain.to_string(),
            endpoint: request.endpoint.to_string(),
        };
        let totals = self.open.entry(row).or_default();
        let duration_us = (span.end_ns / 1_000 - span.start_ns / 1_000).max(0).cast_unsigned();
        totals.spans.push(key);
        totals.client_errors += u32::from(request.status == ResponseStatus::ClientError);
        totals.server_errors += u32::from(request.status == ResponseStatus::ServerError);
        totals.duration_sum_us = totals.duration_sum_us.saturating_add(duration_us);
        totals.duration_max_us = totals.duration_max_us.max(duration_us);
        totals.histogram.add(duration_us, 1);
    }

    fn write(&mut self, service: &str, origin: &str) {
        for (key, totals) in std::mem::take(&mut self.open) {
            let Key { time, protocol, client, server_port, domain, endpoint } = key;
            let Totals { spans, client_errors, server_errors, duration_sum_us, duration_max_us, histogram } =
                totals;
            let requests = u32::try_from(spans.len()).unwrap_or(u32::MAX);
            // Queries recognize resent spans by it.
            let checksum = spans.iter().fold(0_u32, |sum, key| sum.wrapping_add(*key as u32));
            let open = self.batches.begin_row(time.into(), ROW_BYTES);
            open.receipt.spans.extend(spans);
            set_row!(open.builder, {
                time: time,
                observation_point: ObservationPoint::ServerApp as u8,
                origin: origin,
                reported_service_id: service,
                protocol: if server_port == 0 { 0 } else { TCP },
                l7_protocol: protocol,
                server_port: server_port,
                request_domain_id: domain.as_str(),
                endpoint_id: endpoint.as_str(),
                request: requests,
                response: requests,
                request_checksum: checksum,
                client_error: client_errors,
                server_error: server_errors,
                rrt_sum: duration_sum_us,
                rrt_count: requests,
                rrt_max: u32::try_from(duration_max_us).unwrap_or(u32::MAX),
                rrt_histogram: histogram.to_string(),
                ttlb_sum: duration_sum_us,
                ttlb_count: requests,
                ttlb_max: u32::try_from(duration_max_us).unwrap_or(u32::MAX),
            });
            if let Some(ip) = client {
                set_row!(open.builder, { client_ip: ip });
            }
        }
    }
}
