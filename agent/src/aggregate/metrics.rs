//! Keys, aggregates and rows for the `network*` and `application*` tables.

pub(super) mod failed_connections;
pub(super) mod rollup;

use std::sync::Arc;

use metaflow_protocols::RequestRecord;
use metaflow_schema::{
    enums::{CloseType, L7Protocol, L7Type, RequestClass, ResponseStatus},
    histogram::Histogram,
};
use metaflow_wire::set_row;

use super::columns::{Application, Builder, Network, set_activity};
use super::row_peers::RowPeers;
use crate::ebpf::request::RequestSums;
use crate::network::flow::{Activity, FlowReport, LatencySample, LatencyStats};
use rollup::{Key, Value};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct NetworkKey {
    pub peers: RowPeers,
    pub l7_protocol: L7Protocol,
}

impl Key for NetworkKey {
    /// There are no strings to drop, so the client is dropped first.
    fn collapsed(&self, _level: u8) -> Self {
        Self { peers: self.peers.server_only(), ..*self }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NetworkValue {
    activity: Activity,
    /// Those of `rtt`, `rtt_client`, `rtt_server`, `srt`, `art` and `cit`.
    histograms: [Histogram; 6],
    new_flow: u32,
    closed_flow: u32,
    flow_load: u32,
    /// Flows not yet counted in this minute.
    flow_load_of_minute: u32,
    client_reset: u32,
    server_reset: u32,
    syn_timeout: u32,
    failed_connection: u32,
}

impl NetworkValue {
    pub(super) fn from_report(report: &FlowReport, first_in_minute: bool, has_failed: bool) -> Self {
        let is = |types: &[CloseType]| u32::from(types.contains(&report.close_type));
        let Activity { rtt, rtt_client, rtt_server, srt, art, cit, .. } = &report.activity;
        let Activity { srt_sample, art_sample, cit_sample, .. } = &report.activity;
        let sampled = |stats: &LatencyStats, sample: &LatencySample| {
            sample.histogram(stats.count).unwrap_or_else(|| histogram(stats))
        };
        Self {
            activity: report.activity,
            histograms: [
                histogram(rtt),
                histogram(rtt_client),
                histogram(rtt_server),
                sampled(srt, srt_sample),
                sampled(art, art_sample),
                sampled(cit, cit_sample),
            ],
            failed_connection: has_failed.into(),
            new_flow: report.is_new.into(),
            closed_flow: Self::is_closed(report.close_type).into(),
            flow_load: 1,
            flow_load_of_minute: first_in_minute.into(),
            client_reset: is(&[CloseType::ClientReset, CloseType::ClientEstablishReset]),
            server_reset: is(&[CloseType::ServerReset, CloseType::ServerEstablishReset]),
            // Handshakes in which one side retransmitted without getting a response.
            syn_timeout: is(&[CloseType::ClientSynRepeat, CloseType::ServerSynAckRepeat]),
        }
    }

    pub(super) fn is_closed(close_type: CloseType) -> bool {
        close_type != CloseType::ForcedReport
    }
}

impl Value for NetworkValue {
    fn merge(&mut self, other: &Self) {
        let Self {
            activity,
            new_flow,
            closed_flow,
            flow_load,
            flow_load_of_minute,
            client_reset,
            server_reset,
            syn_timeout,
            failed_connection,
            histograms,
        } = other;
        self.activity.merge(activity);
        self.histograms.iter_mut().zip(histograms).for_each(|(sum, histogram)| sum.merge(histogram));
        let counts = [
            (&mut self.new_flow, new_flow),
            (&mut self.closed_flow, closed_flow),
            (&mut self.flow_load, flow_load),
            (&mut self.flow_load_of_minute, flow_load_of_minute),
            (&mut self.client_reset, client_reset),
            (&mut self.server_reset, server_reset),
            (&mut self.syn_timeout, syn_timeout),
            (&mut self.failed_connection, failed_connection),
        ];
        for (sum, count) in counts {
            *sum = sum.saturating_add(*count);
        }
    }

    fn for_minute(&self) -> Self {
        Self { flow_load: self.flow_load_of_minute, ..self.clone() }
    }
}

pub(super) fn push_network(
    builder: &mut Builder<Network>,
    (time, start_second): (u32, u32),
    key: &NetworkKey,
    value: &NetworkValue,
    now: u64,
) {
    builder.begin_row_at(&key.peers, now);
    set_activity(&mut builder.columns, &value.activity);
    let [rtt, rtt_client, rtt_server, srt, art, cit] =
        value.histograms.each_ref().map(Histogram::unless_uniform);
    set_row!(builder.columns, {
        time: time,
        start_second: start_second,
        interface_index: key.peers.interface_index,
        new_flow: value.new_flow,
        closed_flow: value.closed_flow,
        flow_load: value.flow_load,
        client_reset: value.client_reset,
        server_reset: value.server_reset,
        syn_timeout: value.syn_timeout,
        failed_connection: value.failed_connection,
        rtt_histogram: rtt,
        rtt_client_histogram: rtt_client,
        rtt_server_histogram: rtt_server,
        srt_histogram: srt,
        art_histogram: art,
        cit_histogram: cit,
        l7_protocol: key.l7_protocol as u32,
    });
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct ApplicationKey {
    pub peers: RowPeers,
    pub protocol: L7Protocol,
    pub class: RequestClass,
    pub domain: Arc<str>,
    pub endpoint: Arc<str>,
    pub method: Arc<str>,
}

impl Key for ApplicationKey {
    fn collapsed(&self, level: u8) -> Self {
        let peers = if level < 2 { self.peers } else { self.peers.server_only() };
        Self { peers, domain: Arc::default(), endpoint: Arc::default(), method: Arc::default(), ..*self }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ApplicationValue {
    pub(super) request: u32,
    pub(super) response: u32,
    client_error: u32,
    server_error: u32,
    timeout: u32,
    pending: u32,
    checksum: u32,
    rrt: LatencyStats,
    rrt_histogram: Histogram,
    ttlb: LatencyStats,
    ttlb_histogram: Histogram,
}

impl ApplicationValue {
    pub(super) fn from_record(record: &RequestRecord) -> Self {
        let is = |status: ResponseStatus| u32::from(record.status == status);
        let single = |duration: Option<u64>| {
            duration.map_or_else(LatencyStats::default, |duration| LatencyStats {
                sum: duration,
                count: 1,
                max: u32::try_from(duration).unwrap_or(u32::MAX),
            })
        };
        let (rrt, ttlb) = (single(record.response_duration), single(record.time_to_last_byte()));
        Self {
            request: (record.l7_type != L7Type::Response).into(),
            response: (record.l7_type != L7Type::Request).into(),
            client_error: is(ResponseStatus::ClientError),
            server_error: is(ResponseStatus::ServerError),
            timeout: is(ResponseStatus::Timeout),
            pending: 0,
            checksum: hash(record.sequence().wrapping_add(record.request_id as u32)),
            rrt_histogram: histogram(&rrt),
            rrt,
            ttlb_histogram: histogram(&ttlb),
            ttlb,
        }
    }

    /// One request that is still waiting for its response.
    pub(super) fn pending() -> Self {
        Self { pending: 1, ..Self::default() }
    }

    pub(super) fn has_failures(&self) -> bool {
        self.client_error > 0 || self.server_error > 0 || self.timeout > 0
    }

    /// `sample_us` is the latency of a request drawn at random from their connection. Giving it to all
    /// of them keeps the distribution, which their mean would flatten.
    pub(super) fn from_exchanges(exchanges: &RequestSums, sample_us: Option<u64>) -> Self {
        let RequestSums {
            requests,
            responses,
            client_errors,
            server_errors,
            timeouts,
            // The eBPF programs count nanoseconds; the tables use microseconds.
            duration_sum_ns,
            duration_max_ns,
        } = *exchanges;
        let rrt = LatencyStats {
            sum: duration_sum_ns / 1_000,
            count: responses,
            max: u32::try_from(duration_max_ns / 1_000).unwrap_or(u32::MAX),
        };
        let mut rrt_histogram = Histogram::default();
        match sample_us.filter(|_| responses > 1) {
            Some(sample_us) => rrt_histogram.add(sample_us, responses),
            None => rrt_histogram = histogram(&rrt),
        }
        Self {
            request: requests,
            response: responses,
            client_error: client_errors,
            server_error: server_errors,
            timeout: timeouts,
            pending: 0,
            // These requests cannot be identified. The sides' latencies differ, so they never appear equal.
            checksum: hash(duration_sum_ns as u32),
            rrt_histogram,
            rrt,
            // The kernel does not know where a response ends.
            ttlb: LatencyStats::default(),
            ttlb_histogram: Histogram::default(),
        }
    }
}

/// A request's term in the checksum. Sequence numbers and IDs advance in equal steps, so the hash must not be
/// linear, or different sets of requests would have the same sum.
fn hash(identity: u32) -> u32 {
    let product = identity.wrapping_mul(0x9e37_79b1);
    let product = (product ^ (product >> 15)).wrapping_mul(0x85eb_ca6b);
    product ^ (product >> 13)
}

/// Records the slowest request at its own latency and the others at their mean, for want of a sample.
fn histogram(rrt: &LatencyStats) -> Histogram {
    let mut histogram = Histogram::default();
    if let Some(others) = rrt.count.checked_sub(1) {
        histogram.add(rrt.max.into(), 1);
        histogram.add(rrt.sum.saturating_sub(rrt.max.into()) / u64::from(others.max(1)), others);
    }
    histogram
}

impl Value for ApplicationValue {
    fn merge(&mut self, other: &Self) {
        let Self {
            request,
            response,
            client_error,
            server_error,
            timeout,
            pending,
            checksum,
            rrt,
            rrt_histogram,
            ttlb,
            ttlb_histogram,
        } = other;
        self.checksum = self.checksum.wrapping_add(*checksum);
        self.rrt.merge(rrt);
        self.ttlb.merge(ttlb);
        self.rrt_histogram.merge(rrt_histogram);
        self.ttlb_histogram.merge(ttlb_histogram);
        let counts = [
            (&mut self.request, request),
            (&mut self.response, response),
            (&mut self.client_error, client_error),
            (&mut self.server_error, server_error),
            (&mut self.timeout, timeout),
            (&mut self.pending, pending),
        ];
        for (sum, count) in counts {
            *sum = sum.saturating_add(*count);
        }
    }

    fn for_minute(&self) -> Self {
        self.clone()
    }
}

pub(super) fn push_application(
    builder: &mut Builder<Application>,
    (time, start_second): (u32, u32),
    key: &ApplicationKey,
    value: &ApplicationValue,
    now: u64,
) {
    builder.begin_row_at(&key.peers, now);
    let ApplicationValue {
        request,
        response,
        client_error,
        server_error,
        timeout,
        pending,
        checksum,
        rrt,
        rrt_histogram,
        ttlb,
        ttlb_histogram,
    } = value;
    set_row!(builder.columns, {
        time: time,
        start_second: start_second,
        l7_protocol: key.protocol as u32,
        request_class: key.class as u32,
        sidecar_hop: key.peers.hop as u32,
        endpoint_id: &*key.endpoint,
        request: *request,
        response: *response,
        client_error: *client_error,
        server_error: *server_error,
        timeout: *timeout,
        pending: *pending,
        request_checksum: *checksum,
        rrt_sum: rrt.sum,
        rrt_count: rrt.count,
        rrt_max: rrt.max,
        rrt_histogram: rrt_histogram.to_string(),
        ttlb_sum: ttlb.sum,
        ttlb_count: ttlb.count,
        ttlb_max: ttlb.max,
        ttlb_histogram: ttlb_histogram.unless_uniform(),
        request_type_id: &*key.method,
        request_domain_id: &*key.domain,
    });
}
