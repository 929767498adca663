//! Finds the client of flows whose socket is gone before a scan of the host: short and failed connections,
//! and UDP. The eBPF thread reports these sockets later than the capture thread reports their packets, so
//! such flows wait for a moment.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};

use metaflow_protocols::Transport;
use metaflow_schema::enums::ObservationPoint;
use rustc_hash::FxHashMap;

use crate::aggregate::Input;
use crate::ebpf::events::SocketEndpoints;
use crate::endpoints::FlowEndpoints;
use crate::host::lookup::{HostInfo, SidecarPods, Translation};
use crate::network::flow::FlowReport;
use crate::network::packet::flags;

/// A socket is remembered for one or two of these periods, or for this many later ones. A flow keeps the
/// process that its first report got, and the port is soon someone else's.
const GENERATION_US: u64 = 5_000_000;
const GENERATION_MAX: usize = 14_000;
/// Twice the eBPF thread's poll interval.
const HOLD_US: u64 = 1_000_000;
/// An older connection has been reported, or never will be.
const NEW_US: u64 = 2 * HOLD_US;
/// Further reports do not wait.
const HELD_MAX: usize = 4_096;

/// The processes of recent sockets, which the eBPF thread writes and the encoder thread reads.
#[derive(Debug, Default)]
pub struct BriefSockets(Mutex<Generations>);

#[derive(Debug, Default)]
struct Generations {
    /// The newer one first, each process with the time of its report. A wildcard address is always that of
    /// IPv4.
    pids: [FxHashMap<SocketEndpoints, (u32, u64)>; 2],
    began: u64,
}

/// The flow reports that wait for their process.
#[derive(Debug, Default)]
pub(super) struct HeldReports {
    /// Each with the time of its release.
    seconds: VecDeque<(u64, FlowReport)>,
    logs: VecDeque<(u64, FlowReport)>,
}

/// A host whose scans are supplemented by its brief sockets.
pub(super) struct Supplemented<'a>(pub(super) &'a dyn HostInfo, pub(super) &'a BriefSockets);

impl BriefSockets {
    /// Adds sockets with their processes, and forgets old ones.
    pub fn record(&self, sockets: &[(SocketEndpoints, u32)], now: u64) {
        let Generations { pids, began } = &mut *self.lock();
        if now.abs_diff(*began) >= GENERATION_US {
            (pids[1], *began) = (std::mem::take(&mut pids[0]), now);
        }
        for &(mut endpoints, pid) in sockets {
            if pids[0].len() >= GENERATION_MAX {
                (pids[1], *began) = (std::mem::take(&mut pids[0]), now);
            }
            if endpoints.local.ip().is_unspecified() {
                endpoints.local.set_ip(Ipv4Addr::UNSPECIFIED.into());
            }
            pids[0].insert(endpoints, (pid, now));
        }
    }

    /// Forgets the connections that had the ports of these flows before them. A socket is always reported
    /// after its first packet.
    fn forget_predecessors<'a>(&self, flows: impl Iterator<Item = (&'a FlowEndpoints, u64)>) {
        let mut known = self.lock();
        for (flow, first_seen) in flows.filter(|(flow, _)| is(flow, Transport::Tcp)) {
            let [local, remote] = [(flow.client_ip, flow.client_port), (flow.server_ip, flow.server_port)]
                .map(SocketAddr::from);
            let endpoints = SocketEndpoints { transport: Transport::Tcp, local, remote };
            for pids in &mut known.pids {
                if pids.get(&endpoints).is_some_and(|(_, reported)| *reported < first_seen) {
                    pids.remove(&endpoints);
                }
            }
        }
    }

    fn client_pid(&self, flow: &FlowEndpoints) -> Option<u32> {
        let transport = [Transport::Tcp, Transport::Udp].into_iter().find(|it| is(flow, *it))?;
        let remote = SocketAddr::new(flow.server_ip, flow.server_port);
        let known = self.lock();
        [flow.client_ip, IpAddr::V4(Ipv4Addr::UNSPECIFIED)].into_iter().find_map(|ip| {
            let endpoints = SocketEndpoints { transport, local: (ip, flow.client_port).into(), remote };
            known.pids.iter().find_map(|pids| pids.get(&endpoints).map(|(pid, _)| *pid))
        })
    }

    fn lock(&self) -> MutexGuard<'_, Generations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HeldReports {
    /// Takes the reports out of `input` whose process may yet be reported, and puts back those that are due.
    pub(super) fn exchange(&mut self, input: &mut Input, now: u64, host: &Supplemented<'_>) {
        let reported = input.seconds.iter().chain(&input.logs).map(|report| &report.info);
        let flows = input.records.iter().map(|(info, _)| info).chain(reported);
        host.1.forget_predecessors(flows.map(|info| (&info.endpoints, info.first_seen)));
        for (held, reports) in [(&mut self.seconds, &mut input.seconds), (&mut self.logs, &mut input.logs)] {
            // The clock may have been set back.
            let is_waiting = |due: u64| (1..=HOLD_US).contains(&due.saturating_sub(now));
            let due = held.iter().take_while(|(due, _)| !is_waiting(*due)).count();
            reports.retain(|report| {
                let waits = held.len() - due < HELD_MAX && lacks_process(report, host);
                held.extend(waits.then_some((now.saturating_add(HOLD_US), *report)));
                !waits
            });
            reports.splice(..0, held.drain(..due).map(|(_, report)| report));
        }
    }

    pub(super) fn take_all(&mut self) -> Input {
        let [seconds, logs] =
            [&mut self.seconds, &mut self.logs].map(|held| held.drain(..).map(|(_, it)| it).collect());
        Input { seconds, logs, ..Input::default() }
    }
}

fn is(flow: &FlowEndpoints, transport: Transport) -> bool {
    flow.ip_protocol == transport.ip_protocol()
}

fn has_local_client(flow: &FlowEndpoints, host: &dyn HostInfo) -> bool {
    matches!(host.observation_point(flow), ObservationPoint::Client | ObservationPoint::Local)
}

fn lacks_process(report: &FlowReport, host: &dyn HostInfo) -> bool {
    let flow = &report.info.endpoints;
    let is_unanswered = report.total_tx.tcp_flags & !report.total_rx.tcp_flags & flags::SYN != 0;
    let is_new = report.end_time.saturating_sub(report.info.first_seen) <= NEW_US;
    let may_be_reported = is(flow, Transport::Udp) || is(flow, Transport::Tcp) && (is_new || is_unanswered);
    may_be_reported && has_local_client(flow, host) && host.pids(flow).0 == 0
}

impl HostInfo for Supplemented<'_> {
    fn observation_point(&self, endpoints: &FlowEndpoints) -> ObservationPoint {
        self.0.observation_point(endpoints)
    }

    fn pids(&self, endpoints: &FlowEndpoints) -> (u32, u32) {
        match self.0.pids(endpoints) {
            (0, server) if has_local_client(endpoints, self.0) => {
                (self.1.client_pid(endpoints).unwrap_or(0), server)
            }
            scanned => scanned,
        }
    }

    fn is_own(&self, pid: u32) -> bool {
        self.0.is_own(pid)
    }

    fn translates(&self) -> bool {
        self.0.translates()
    }

    fn translation(&self, endpoints: &FlowEndpoints) -> Option<Translation> {
        self.0.translation(endpoints)
    }

    fn sidecar_pods(&self) -> Option<&SidecarPods> {
        self.0.sidecar_pods()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::inventory::Host;

    #[test]
    fn a_connection_does_not_get_the_process_that_had_its_port_before() {
        let brief = BriefSockets::default();
        let [local, remote] = ["10.0.0.1:5000", "10.0.0.9:80"].map(|address| address.parse().unwrap());
        brief.record(&[(SocketEndpoints { transport: Transport::Tcp, local, remote }, 7)], 1_000);
        let (client_ip, server_ip) = (local.ip(), remote.ip());
        let flow = FlowEndpoints { client_ip, server_ip, client_port: 5000, server_port: 80, ip_protocol: 6 };
        for (first_seen, expected) in [(900, Some(7)), (1_100, None)] {
            brief.forget_predecessors([(&flow, first_seen)].into_iter());
            assert_eq!(brief.client_pid(&flow), expected);
        }
    }

    #[test]
    fn a_wildcard_socket_matches_only_local_clients_and_is_forgotten() {
        let (host, brief) = (Host::new([[10, 0, 0, 1].into()], []), BriefSockets::default());
        let [local, remote] = ["[::]:5000", "10.0.0.9:53"].map(|address| address.parse().unwrap());
        brief.record(&[(SocketEndpoints { transport: Transport::Udp, local, remote }, 7)], GENERATION_US);
        let pid = |client: [u8; 4], ip_protocol| {
            let (client_ip, server_ip) = (client.into(), remote.ip());
            let flow =
                FlowEndpoints { client_ip, server_ip, client_port: 5000, server_port: 53, ip_protocol };
            Supplemented(&host, &brief).pids(&flow).0
        };
        assert_eq!([pid([10, 0, 0, 1], 17), pid([10, 0, 0, 1], 6), pid([10, 0, 0, 2], 17)], [7, 0, 0]);
        for (generation, expected) in [(2, 7), (3, 0)] {
            brief.record(&[], generation * GENERATION_US);
            assert_eq!(pid([10, 0, 0, 1], 17), expected);
        }
    }
}
