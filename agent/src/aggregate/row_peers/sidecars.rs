//! Counts a request once although sidecar proxies forward it in up to three hops:
//!
//! ```text
//! client ──1──▶ its sidecar ──2──▶ the server's sidecar ──3──▶ server
//! ```
//!
//! Hop 2 has the addresses of both pods, so it counts and the others are only logged. If a sidecar's side of
//! it was not observed, as with TLS that cannot be read, hop 1 or 3 is marked for queries to use instead. A
//! sidecar's requests are matched with the application's by endpoint, domain or span ID, and by time. If it
//! keeps none of those, they are [`rewritten`].
//!
//! Pods redirect connections to their sidecar with NAT rules of their own, which the agent cannot query.
//! Packets reveal them: hop 1 never reaches the pod's interface, and hop 2 crosses it with another port than
//! the sidecar's socket has. A request is held until that evidence has arrived.

mod rewritten;

use std::{
    hash::BuildHasher as _,
    net::{IpAddr, SocketAddr},
};

use metaflow_protocols::{RequestRecord, Transport};
use metaflow_schema::enums::{L7Protocol, ObservationPoint, SidecarHop};
use rustc_hash::{FxBuildHasher, FxHashMap};

use super::{RowPeers, link::Link};
use crate::aggregate::Input;
use crate::ebpf::request::ProcessRequest;
use crate::endpoints::FlowEndpoints;
use crate::host::lookup::{HostInfo, SidecarPods};
use crate::network::flow::FlowReport;
use rewritten::Rewritten;

/// How long a request waits for evidence. Flows are reported up to 2.6 seconds after a packet.
const HOLD_US: u64 = 3_000_000;
/// Maximum held requests. Further ones are decided by the evidence so far.
const HELD_MAX: usize = 10_000;
/// Evidence is kept for one to two of these periods.
const PERIOD_US: u64 = 15_000_000;
/// Maximum entries of one kind per period. A full period ends early.
const ENTRIES_MAX: usize = 50_000;
/// Maximum unreadable server ports per pod.
const OPAQUE_MAX: usize = 8;

/// How a request's row counts.
#[derive(Debug, Clone, Copy)]
pub(in crate::aggregate) struct Hop {
    kind: SidecarHop,
    /// For an inbound hop, the connection on the wire that it stands in for.
    outer: Option<FlowEndpoints>,
}

#[derive(Debug, Default)]
pub(in crate::aggregate) struct Sidecars {
    /// The server port and the latest time in the packets of a client and a server address.
    packets: Recent<(SocketAddr, IpAddr), (u16, u64)>,
    /// Pods' addresses that packets were sent to.
    direct: Recent<SocketAddr, ()>,
    /// Sidecars' addresses that connections were redirected to.
    redirected: Recent<SocketAddr, ()>,
    /// For each pod, one connection to each of its ports whose packets are unreadable.
    opaque: Recent<u64, Vec<FlowEndpoints>>,
    /// The latest end of a request that entered or left a pod, by [`request_keys`].
    crossed: Recent<u64, u64>,
    rewritten: Rewritten,
    /// Each with its deadline and its provisional verdict, which applies if its pod ends first.
    held: Vec<(u64, ProcessRequest, Hop)>,
    rotated_at: u64,
}

/// A bounded map that forgets entries which are not written again.
#[derive(Debug)]
struct Recent<K, V>([FxHashMap<K, V>; 2]);

/// The outcome for one request.
enum Verdict {
    Final(Hop),
    /// Applies if no more evidence arrives.
    Provisional(Hop),
}

impl Hop {
    pub(in crate::aggregate) const NONE: Self = Self::of(SidecarHop::None);
    const INTERNAL: Self = Self::of(SidecarHop::Internal);

    const fn of(kind: SidecarHop) -> Self {
        Self { kind, outer: None }
    }

    pub(in crate::aggregate) fn apply(self, mut peers: RowPeers) -> RowPeers {
        peers.hop = self.kind;
        if let Some(outer) = self.outer {
            peers.links[0] = Link::of_unknown_client(&outer);
        }
        peers
    }
}

impl Sidecars {
    /// Takes the requests of pods with sidecars out of `input`, and returns those that are decided by now.
    /// The input must have its observed addresses, before NAT is resolved.
    pub(in crate::aggregate) fn classify(
        &mut self,
        input: &mut Input,
        now: u64,
        host: &dyn HostInfo,
    ) -> Vec<(ProcessRequest, Hop)> {
        let Some(pods) = host.sidecar_pods() else {
            // The last such pod has ended.
            let held = std::mem::take(self).held;
            return held.into_iter().map(|(_, call, hop)| (call, hop)).collect();
        };
        self.record(input, pods);
        let new = input.calls.extract_if(.., |call| pod_of(call, pods).is_some());
        let new = new.map(|call| (now.saturating_add(HOLD_US), call, Hop::NONE));
        let mut decided = Vec::new();
        for (deadline, mut call, previous) in std::mem::take(&mut self.held).into_iter().chain(new) {
            let Some(pod) = pod_of(&call, pods) else {
                decided.push((call, previous));
                continue;
            };
            match self.judge(pod, &mut call, pods) {
                Verdict::Provisional(hop) if now < deadline && self.held.len() < HELD_MAX => {
                    self.held.push((deadline, call, hop));
                }
                Verdict::Provisional(_) if self.rewritten.take(pod, &call) => {
                    decided.push((call, Hop::INTERNAL))
                }
                Verdict::Final(hop) | Verdict::Provisional(hop) => decided.push((call, hop)),
            }
        }
        if now.abs_diff(self.rotated_at) >= PERIOD_US {
            self.rotated_at = now;
            self.packets.rotate();
            self.direct.rotate();
            self.redirected.rotate();
            self.opaque.rotate();
            self.crossed.rotate();
            self.rewritten.rotate();
        }
        decided
    }

    pub(in crate::aggregate) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    fn record(&mut self, input: &Input, pods: &SidecarPods) {
        for (flow, record) in &input.records {
            self.record_packets(&flow.endpoints, record.end_time, pods);
            if let Some(pod) = pods.by_address.get(&flow.endpoints.server_ip) {
                self.record_crossing(*pod, true, record);
            }
        }
        self.record_flows(&input.seconds, pods);
        for call in &input.calls {
            let is_client = call.point == ObservationPoint::ClientProcess;
            match pods.by_proxy_pid.get(&pids(call)[0]) {
                Some(pod) if !is_inside(&call.info.endpoints) => {
                    self.record_crossing(*pod, !is_client, &call.record);
                    if is_client {
                        self.rewritten.record_forwarded(*pod, &call.record);
                    }
                }
                None if is_client && let Some(pod) = pod_of(call, pods) => {
                    self.rewritten.record_sent(pod, &call.record);
                }
                _ => {}
            }
        }
    }

    /// Records the evidence in per-second flow reports. Repeating a report changes nothing.
    pub(in crate::aggregate) fn record_flows(&mut self, reports: &[FlowReport], pods: &SidecarPods) {
        for report in reports {
            let endpoints = report.info.endpoints;
            self.record_packets(&endpoints, report.end_time, pods);
            if matches!(report.l7_protocol, L7Protocol::Tls | L7Protocol::Unknown)
                && report.activity.tx.l4_bytes > 0
                && let Some(pod) = pods.by_address.get(&endpoints.server_ip)
            {
                let known = self.opaque.entry(*pod);
                if known.len() < OPAQUE_MAX && !known.iter().any(|it| server(it) == server(&endpoints)) {
                    known.push(endpoints);
                }
            }
        }
    }

    fn record_packets(&mut self, endpoints: &FlowEndpoints, time: u64, pods: &SidecarPods) {
        let is_inbound = pods.by_address.contains_key(&endpoints.server_ip);
        if is_inbound {
            self.direct.entry(server(endpoints));
        }
        if is_inbound || pods.by_address.contains_key(&endpoints.client_ip) {
            let latest = self.packets.entry(connection(endpoints));
            *latest = (endpoints.server_port, time.max(latest.1));
        }
    }

    fn record_crossing(&mut self, pod: u64, is_inbound: bool, record: &RequestRecord) {
        for key in request_keys(pod, is_inbound, record) {
            let latest = self.crossed.entry(key);
            *latest = record.end_time.max(*latest);
        }
    }

    fn has_crossed(&self, pod: u64, is_inbound: bool, call: &ProcessRequest) -> bool {
        let is_later = |key| self.crossed.get(&key).is_some_and(|end| *end >= start(call));
        request_keys(pod, is_inbound, &call.record).any(is_later)
    }

    fn judge(&mut self, pod: u64, call: &mut ProcessRequest, pods: &SidecarPods) -> Verdict {
        let endpoints = call.info.endpoints;
        let [is_proxy, is_peer_proxy] = pids(call).map(|pid| pods.by_proxy_pid.contains_key(&pid));
        let is_client = call.point == ObservationPoint::ClientProcess;
        // A proxy's socket may be gone by now, and its address is all that is left.
        let is_from_proxy =
            is_peer_proxy || (endpoints.client_ip.is_loopback() && !endpoints.server_ip.is_loopback());
        let is_forwarded = is_client && !is_proxy && self.has_crossed(pod, false, call);
        match (is_proxy, is_client, is_inside(&endpoints)) {
            (true, _, true) => Verdict::Final(Hop::INTERNAL),
            (true, false, false) => self.restore_port(call),
            (false, false, true) if is_from_proxy => self.inbound(pod, call),
            (false, true, true) if is_peer_proxy && is_forwarded => Verdict::Final(Hop::INTERNAL),
            (false, true, true) if is_peer_proxy => Verdict::Provisional(Hop::NONE),
            (false, true, false) if is_forwarded => Verdict::Final(Hop::INTERNAL),
            (false, true, false) if !self.was_captured(call) => {
                let kind = if call.is_encrypted { SidecarHop::Passthrough } else { SidecarHop::Outbound };
                Verdict::Provisional(Hop::of(kind))
            }
            _ => Verdict::Final(Hop::NONE),
        }
    }

    /// Whether the request crossed the pod's interface. Older packets may belong to an earlier connection.
    fn was_captured(&self, call: &ProcessRequest) -> bool {
        let endpoints = &call.info.endpoints;
        let packets = self.packets.get(&connection(endpoints));
        packets.is_some_and(|(port, time)| *port == endpoints.server_port && *time >= start(call))
    }

    /// Gives a request that a sidecar accepted the port that it was sent to.
    fn restore_port(&mut self, call: &mut ProcessRequest) -> Verdict {
        let (start, endpoints) = (start(call), &mut call.info.endpoints);
        let accepted = server(endpoints);
        let is_redirected = self.redirected.get(&accepted).is_some();
        if !is_redirected && self.direct.get(&accepted).is_some() {
            return Verdict::Final(Hop::NONE);
        }
        match self.packets.get(&connection(endpoints)) {
            Some(&(port, time)) if is_redirected || time >= start => {
                if std::mem::replace(&mut endpoints.server_port, port) != port {
                    self.redirected.entry(accepted);
                }
                Verdict::Final(Hop::NONE)
            }
            _ => Verdict::Provisional(if is_redirected { Hop::INTERNAL } else { Hop::NONE }),
        }
    }

    /// Decides about hop 3 at the server. It stands in for the unreadable traffic to its own address, or
    /// else to the pod's only such port.
    fn inbound(&self, pod: u64, call: &ProcessRequest) -> Verdict {
        if self.has_crossed(pod, true, call) {
            return Verdict::Final(Hop::INTERNAL);
        }
        let opaque = self.opaque.get(&pod).map_or(&[][..], Vec::as_slice);
        let own = opaque.iter().find(|outer| server(outer) == server(&call.info.endpoints));
        let outer = own.or_else(|| opaque.first().filter(|_| opaque.len() == 1)).copied();
        Verdict::Provisional(outer.map_or(Hop::INTERNAL, |_| Hop { kind: SidecarHop::Inbound, outer }))
    }
}

/// Requests that the kernel only counted have the time at which it reported them.
fn start(call: &ProcessRequest) -> u64 {
    call.record.start_time.saturating_sub(if call.counted.is_some() { HOLD_US } else { 0 })
}

/// The observing process and its peer.
fn pids(call: &ProcessRequest) -> [u32; 2] {
    let ProcessRequest { client_pid, server_pid, point, .. } = *call;
    if point == ObservationPoint::ClientProcess { [client_pid, server_pid] } else { [server_pid, client_pid] }
}

/// The pod of the observing process, if it has a sidecar. Addresses also cover short-lived processes.
fn pod_of(call: &ProcessRequest, pods: &SidecarPods) -> Option<u64> {
    let (endpoints, [own, peer]) = (&call.info.endpoints, pids(call));
    let address =
        if call.point == ObservationPoint::ClientProcess { endpoints.client_ip } else { endpoints.server_ip };
    let of_peer = || pods.by_proxy_pid.get(&peer).filter(|_| is_inside(endpoints));
    pods.by_proxy_pid.get(&own).or_else(|| pods.by_address.get(&address)).or_else(of_peer).copied()
}

/// Whether a connection stays within its pod.
fn is_inside(endpoints: &FlowEndpoints) -> bool {
    endpoints.ip_protocol == Transport::Unix.ip_protocol()
        || endpoints.client_ip.is_loopback()
        || endpoints.server_ip.is_loopback()
        || endpoints.client_ip == endpoints.server_ip
}

fn server(endpoints: &FlowEndpoints) -> SocketAddr {
    SocketAddr::new(endpoints.server_ip, endpoints.server_port)
}

/// What a redirect to another port leaves of a connection.
fn connection(endpoints: &FlowEndpoints) -> (SocketAddr, IpAddr) {
    (SocketAddr::new(endpoints.client_ip, endpoints.client_port), endpoints.server_ip)
}

/// Hashes of a request's endpoint, domain and span ID. A proxy may rewrite some of them. A trace ID would
/// also match the application's other calls.
fn request_keys(pod: u64, is_inbound: bool, record: &RequestRecord) -> impl Iterator<Item = u64> {
    let optional = [record.texts.request_domain(), record.texts.span_id()];
    let texts = optional.into_iter().filter(|text| !text.is_empty()).chain([record.texts.endpoint()]);
    texts.map(move |text| FxBuildHasher.hash_one((pod, is_inbound, text)))
}

impl<K, V> Default for Recent<K, V> {
    fn default() -> Self {
        Self([FxHashMap::default(), FxHashMap::default()])
    }
}

impl<K: Eq + std::hash::Hash, V: Default> Recent<K, V> {
    fn get(&self, key: &K) -> Option<&V> {
        self.0.iter().find_map(|period| period.get(key))
    }

    /// The value in the current period.
    fn entry(&mut self, key: K) -> &mut V {
        if self.0[0].len() >= ENTRIES_MAX {
            self.rotate();
        }
        self.0[0].entry(key).or_default()
    }

    fn rotate(&mut self) {
        self.0[1] = std::mem::take(&mut self.0[0]);
    }
}

#[cfg(test)]
mod tests {
    use metaflow_protocols::Text;

    use super::*;

    #[test]
    fn a_span_id_matches_hops_whose_path_and_host_were_rewritten() {
        let keys = |texts: [&str; 3]| {
            let mut record = RequestRecord::empty(L7Protocol::Http1);
            for (field, text) in [Text::RequestDomain, Text::Endpoint, Text::SpanId].into_iter().zip(texts) {
                record.texts.set(field, text);
            }
            request_keys(1, false, &record).collect::<Vec<_>>()
        };
        for (spans, expected) in
            [(["b7ad6b71", "b7ad6b71"], true), (["b7ad6b71", "00f067aa"], false), (["", ""], false)]
        {
            let [sent, forwarded] =
                [["shop", "/api/cart", spans[0]], ["cart.internal", "/v2", spans[1]]].map(keys);
            assert_eq!(sent.iter().any(|key| forwarded.contains(key)), expected, "{spans:?}");
        }
    }
}
