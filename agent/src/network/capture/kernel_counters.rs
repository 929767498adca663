//! Measures the traffic of busy local servers with the kernel's TCP counters instead of packet capture.
//!
//! Capturing every loopback packet of a busy server costs more than everything else the agent does. The
//! kernel counts each connection's packets and bytes anyway, and the eBPF probes see the requests. So packets
//! to and from such servers are filtered out and the counters are read over netlink, even for very
//! short-lived connections.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustc_hash::{FxHashMap, FxHashSet};

use crate::endpoints::is_local;
use crate::host::inventory::{Subscription, TcpSocketStats, all_tcp_stats, tcp_stats_for};
use crate::network::flow::{Served, SocketTraffic, Traffic};
use crate::network::packet::flags;

/// Per-packet header sizes: Ethernet (also used on loopback), TCP, and the TCP timestamp option.
const ETHERNET: u64 = 14;
const TCP: u64 = 20;
const TIMESTAMPS: u64 = 12;
/// Up to this many connections are queried individually. Beyond that a full dump is cheaper, although it
/// takes milliseconds.
const INDIVIDUAL_QUERIES_MAX: usize = 512;
/// Every Nth call dumps all connections, to discover new ones.
const DUMP_EVERY: u32 = 10;
/// How many full dumps a connection may be missing from before it is dropped. The kernel's close notification
/// can arrive slightly later.
const MISSED_MAX: u32 = 2;

/// Served requests, by server and client address.
pub type ServedRequests = FxHashMap<[SocketAddr; 2], Served>;

/// State about local connections, passed from the eBPF thread to the capture thread.
#[derive(Debug, Default)]
pub struct LocalConnections {
    /// Ports of busy servers whose requests are all observed by probes, so that their TCP packets need not be
    /// captured.
    pub busy_ports: Vec<u16>,
    served: ServedRequests,
}

impl LocalConnections {
    /// Maximum number of busy ports at a time.
    pub const PORTS_MAX: usize = 16;

    /// Adds requests for the capture thread to pick up.
    pub fn add(&mut self, served: ServedRequests) {
        for (endpoints, more) in served {
            self.served
                .entry(endpoints)
                .and_modify(|known| known.activity.merge(&more.activity))
                .or_insert(more);
        }
    }
}

/// Decides which ports are counted instead of captured, and reads their counters. Used by the capture thread.
#[derive(Default)]
pub(super) struct BusyPortCounter {
    host: Arc<Mutex<LocalConnections>>,
    /// Busy ports whose packets are not captured.
    ports: Vec<u16>,
    /// Present while there are busy ports.
    counters: Option<Counters>,
    /// The kernel has no counters, or lacks the module that exposes them.
    is_unsupported: bool,
    /// Seconds in which busy ports were neither captured nor counted.
    uncounted: u64,
    lost_closes: u64,
}

impl BusyPortCounter {
    pub(super) fn host(&self) -> Arc<Mutex<LocalConnections>> {
        Arc::clone(&self.host)
    }

    /// Close notifications that the kernel has dropped for lack of buffer space since startup.
    pub(super) fn lost_closes(&self) -> u64 {
        self.lost_closes
    }

    /// Seconds since startup in which the traffic of busy servers was not measured.
    pub(super) fn uncounted(&self) -> u64 {
        self.uncounted
    }

    /// Delivers the counted traffic when `is_time`, and switches ports between capturing and counting when
    /// the busy ports change. `skip_ports` receives the ports to stop capturing.
    pub(super) fn take(
        &mut self,
        is_time: bool,
        sees_loopback: bool,
        mut skip_ports: impl FnMut(&[u16]) -> io::Result<()>,
        each: &mut dyn FnMut(&SocketTraffic),
    ) {
        let mut host = lock(&self.host);
        let busy = if sees_loopback { host.busy_ports.clone() } else { Vec::new() };
        if !is_time && busy == self.ports {
            return;
        }
        let mut served = std::mem::take(&mut host.served);
        drop(host);
        let result = self.count(busy, &mut served, &mut skip_ports, each);
        // These requests are reported late; their connections may be back to packet capture by now.
        for ([source, destination], served) in served {
            let (traffic, served) = (Traffic::default(), Some(served));
            each(&SocketTraffic {
                source,
                destination,
                traffic,
                is_server: Some(true),
                served,
                is_closed: false,
            });
        }
        if let Err(error) = result {
            let is_unsupported = self.is_unsupported;
            tracing::warn!(%error, is_unsupported, "the traffic of busy local servers is not being measured");
        }
        self.uncounted += u64::from(is_time && self.is_unsupported && !self.ports.is_empty());
    }

    fn count(
        &mut self,
        busy: Vec<u16>,
        served: &mut ServedRequests,
        skip_ports: &mut impl FnMut(&[u16]) -> io::Result<()>,
        each: &mut dyn FnMut(&SocketTraffic),
    ) -> io::Result<()> {
        if self.counters.is_some() {
            self.read(&[], served, each)?;
        }
        if busy == self.ports {
            return Ok(());
        }
        // Requests on other ports are already known from their packets.
        served.retain(|[server, _], _| self.ports.contains(&server.port()));
        skip_ports(&busy)?;
        let before = std::mem::replace(&mut self.ports, busy);
        if self.ports.is_empty() || self.is_unsupported {
            self.counters = None;
            return Ok(());
        }
        let new: Vec<u16> = self.ports.iter().copied().filter(|port| !before.contains(port)).collect();
        self.read(&new, served, each)
    }

    /// Reads the counters. If the kernel has none, does not try again; falling back to packet capture would
    /// cost the servers a third of their throughput.
    fn read(
        &mut self,
        new: &[u16],
        served: &mut ServedRequests,
        each: &mut dyn FnMut(&SocketTraffic),
    ) -> io::Result<()> {
        let Self { ports, counters, lost_closes, is_unsupported, .. } = self;
        let opened = counters.take().map_or_else(Counters::open, Ok);
        let read = opened.and_then(|mut opened| Ok((opened.take(ports, new, served, each)?, opened)));
        *is_unsupported = read.is_err();
        let (lost, opened) = read?;
        *lost_closes += lost;
        *counters = Some(opened);
        Ok(())
    }
}

fn lock(host: &Mutex<LocalConnections>) -> MutexGuard<'_, LocalConnections> {
    host.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Counters {
    ended: Subscription,
    /// By local and remote address: the counters at the last report, and how many dumps the connection has
    /// been missing from since.
    known: FxHashMap<[SocketAddr; 2], (TcpSocketStats, u32)>,
    /// The kernel's running total of lost close notifications.
    lost: u64,
    takes: u32,
}

impl Counters {
    fn open() -> io::Result<Self> {
        Ok(Self { ended: Subscription::closed_tcp()?, known: FxHashMap::default(), lost: 0, takes: 0 })
    }

    /// Reports the traffic of connections on these ports. For `new` ports it only records a baseline, since
    /// their packets were captured until now. Returns the number of close notifications lost since the last
    /// call.
    fn take(
        &mut self,
        ports: &[u16],
        new: &[u16],
        served: &mut ServedRequests,
        each: &mut dyn FnMut(&SocketTraffic),
    ) -> io::Result<u64> {
        let Self { ended, known, lost, takes } = self;
        let served_endpoints =
            served.keys().flat_map(|[server, client]| [[*server, *client], [*client, *server]]);
        let requested: FxHashSet<[SocketAddr; 2]> = known.keys().copied().chain(served_endpoints).collect();
        let is_dump =
            !new.is_empty() || takes.is_multiple_of(DUMP_EVERY) || requested.len() > INDIVIDUAL_QUERIES_MAX;
        *takes = takes.wrapping_add(1);
        let mut report = |end: TcpSocketStats, is_closed: bool| {
            let endpoints = [end.local, end.remote];
            let [is_server, is_client] = endpoints.map(|end| ports.contains(&end.port()));
            if !(is_server || is_client) || end.remote.port() == 0 || !is_local(&end.local, &end.remote) {
                return;
            }
            let before = if is_closed { known.remove(&endpoints) } else { known.insert(endpoints, (end, 0)) };
            if endpoints.iter().all(|end| new.contains(&end.port()) || !ports.contains(&end.port())) {
                return;
            }
            let traffic = sent_since(&end, before.map(|(before, _)| before));
            let served = served.remove(&endpoints);
            if traffic.packets > 0 || served.is_some() || is_closed {
                let [source, destination] = endpoints;
                let is_server = (is_server != is_client).then_some(is_server);
                each(&SocketTraffic { source, destination, traffic, is_server, served, is_closed });
            }
        };
        if is_dump {
            all_tcp_stats(|end| report(end, false))?;
        } else {
            tcp_stats_for(requested, |end| report(end, false))?;
        }
        ended.read_closed_tcp(|end| report(end, true));
        if is_dump {
            known.retain(|endpoints, (_, missed)| {
                *missed += 1;
                *missed <= MISSED_MAX && endpoints.iter().any(|end| ports.contains(&end.port()))
            });
        }
        let before = std::mem::replace(lost, ended.lost()?);
        Ok(lost.saturating_sub(before))
    }
}

/// Converts the kernel's counters to traffic, assuming post-handshake header sizes.
fn sent_since(end: &TcpSocketStats, before: Option<TcpSocketStats>) -> Traffic {
    // Counters that went down belong to a new connection on the same ports.
    let before = before.filter(|before| {
        end.bytes >= before.bytes && end.segments.wrapping_sub(before.segments).cast_signed() >= 0
    });
    let (segments, bytes, repeated) =
        before.map_or((0, 0, 0), |before| (before.segments, before.bytes, before.retransmissions));
    let packets = u64::from(end.segments.wrapping_sub(segments));
    let l4_bytes = end.bytes.saturating_sub(bytes);
    let ip = if end.local.is_ipv4() { 20 } else { 40 };
    let headers = ETHERNET + ip + TCP + if end.has_timestamps { TIMESTAMPS } else { 0 };
    Traffic {
        packets,
        bytes: packets * headers + l4_bytes,
        l4_bytes,
        retransmissions: end.retransmissions.wrapping_sub(repeated),
        tcp_flags: if packets == 0 { 0 } else { flags::ACK },
        ..Traffic::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decreasing_counters_mean_a_new_connection() {
        let end = |segments, bytes| TcpSocketStats {
            local: ([127, 0, 0, 1], 80).into(),
            remote: ([127, 0, 0, 1], 40_000).into(),
            segments,
            bytes,
            retransmissions: 0,
            has_timestamps: true,
        };
        let sent = |now, before| {
            let Traffic { packets, bytes, l4_bytes, .. } = sent_since(&now, before);
            (packets, bytes, l4_bytes)
        };
        assert_eq!(sent(end(3, 100), None), (3, 100 + 3 * 66, 100));
        assert_eq!(sent(end(5, 130), Some(end(3, 100))), (2, 30 + 2 * 66, 30));
        assert_eq!(sent(end(1, 200), Some(end(u32::MAX, 100))).0, 2, "the kernel's counter wraps at 2^32");
        for before in [end(4, 10), end(2, 101)] {
            assert_eq!(sent(end(3, 100), Some(before)), sent(end(3, 100), None));
        }
    }
}
