//! Learns the addresses of a KVM host's virtual machines from the packets on their tap devices.
//!
//! An address is a machine's if the machine sends from it with an initial hop limit, which rules out packets
//! that it only routes, and also receives packets for it, which rules out plain spoofing.

use std::net::IpAddr;

use metaflow_discovery::VirtualMachine;
use rustc_hash::FxHashMap;
use tokio::sync::watch;

use super::packet::{self, Frame};
use crate::host::inventory::Guest;

/// The hop limits that operating systems start with.
const INITIAL_HOP_LIMITS: [u8; 3] = [64, 128, 255];
/// Maximum addresses per tap device.
const ADDRESSES_MAX: usize = 16;
/// How long a machine keeps an address that it does not use.
const IDLE_TTL_US: u64 = 3_600_000_000;
const REPORT_INTERVAL_US: u64 = 500_000;

#[derive(Debug)]
struct Address {
    ip: IpAddr,
    /// When the machine last sent from it.
    used: u64,
    has_received: bool,
}

#[derive(Debug)]
pub struct GuestAddresses {
    guests: watch::Receiver<Vec<Guest>>,
    machines: watch::Sender<Vec<VirtualMachine>>,
    by_tap: FxHashMap<u32, Vec<Address>>,
    reported_at: u64,
}

impl GuestAddresses {
    /// Publishes `guests` with their addresses as `machines`.
    pub fn new(guests: watch::Receiver<Vec<Guest>>, machines: watch::Sender<Vec<VirtualMachine>>) -> Self {
        Self { guests, machines, by_tap: FxHashMap::default(), reported_at: 0 }
    }

    #[inline]
    pub fn frame(&mut self, frame: &Frame<'_>) {
        let Some(known) = self.by_tap.get_mut(&frame.interface_index) else { return };
        let Some((source, destination, hop_limit)) = packet::addresses(frame) else { return };
        let ip = if frame.is_outgoing { destination } else { source };
        match (known.iter_mut().find(|address| address.ip == ip), frame.is_outgoing) {
            (Some(address), true) => address.has_received = true,
            (None, true) => {}
            _ if !INITIAL_HOP_LIMITS.contains(&hop_limit) || !is_routable(ip) => {}
            (Some(address), false) => address.used = frame.timestamp,
            (None, false) => {
                if known.len() >= ADDRESSES_MAX {
                    let Some(oldest) = known.iter().position(|address| !address.has_received) else { return };
                    known.remove(oldest);
                }
                known.push(Address { ip, used: frame.timestamp, has_received: false });
            }
        }
    }

    /// Follows the host's machines, and publishes changes.
    pub fn tick(&mut self, now: u64) {
        if now.abs_diff(self.reported_at) < REPORT_INTERVAL_US {
            return;
        }
        self.reported_at = now;
        let guests = self.guests.borrow();
        let mut before = std::mem::take(&mut self.by_tap);
        // The index of the machine that has each address, or `None` if there are several.
        let mut owners: FxHashMap<IpAddr, Option<usize>> = FxHashMap::default();
        for (at, guest) in guests.iter().enumerate() {
            for tap in &guest.taps {
                let mut known = before.remove(tap).unwrap_or_default();
                known.retain(|address| now.saturating_sub(address.used) < IDLE_TTL_US);
                for address in known.iter().filter(|address| address.has_received) {
                    owners.entry(address.ip).or_insert(Some(at)).take_if(|owner| *owner != at);
                }
                self.by_tap.insert(*tap, known);
            }
        }
        let machine = |Guest { name, uuid, taps: _ }: &Guest| VirtualMachine {
            name: name.clone(),
            uuid: uuid.clone(),
            addresses: Default::default(),
        };
        let mut machines: Vec<_> = guests.iter().map(machine).collect();
        for (ip, at) in owners.into_iter().filter_map(|(ip, at)| Some((ip, at?))) {
            machines[at].addresses.insert(ip);
        }
        if *self.machines.borrow() != machines {
            self.machines.send_replace(machines);
        }
    }
}

fn is_routable(ip: IpAddr) -> bool {
    let is_link_only = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_only || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::packet::LinkType;

    #[test]
    fn a_machine_has_the_addresses_that_it_alone_sends_from_and_receives_at() {
        let guest = |tap| Guest { name: String::new(), uuid: String::new(), taps: vec![tap] };
        let (_guests, guests) = watch::channel(vec![guest(5), guest(6)]);
        let (machines, reported) = watch::channel(Vec::new());
        let mut learner = GuestAddresses::new(guests, machines);
        learner.tick(REPORT_INTERVAL_US);
        let mut send = |interface_index, last, hop_limit, directions: &[bool]| {
            let data = &[0x45, 0, 0, 20, 0, 0, 0, 0, hop_limit, 1, 0, 0, 10, 0, 0, last, 10, 0, 0, last];
            for &is_outgoing in directions {
                let link = LinkType::Raw;
                learner.frame(&Frame {
                    timestamp: 0,
                    interface_index,
                    link,
                    is_outgoing,
                    vlan: 0,
                    data,
                    wire_length: 20,
                });
            }
        };
        send(5, 1, 64, &[false, true]);
        // Routed, shared, on another interface, flooded by the bridge, and spoofed.
        send(5, 2, 63, &[false, true]);
        [5, 6].into_iter().for_each(|tap| send(tap, 3, 64, &[false, true]));
        send(7, 4, 64, &[false, true]);
        send(6, 1, 64, &[true]);
        (100..200).for_each(|last| send(5, last, 64, &[false]));
        send(5, 5, 128, &[false, true]);
        let mut addresses = |now| {
            learner.tick(now);
            reported.borrow().iter().map(|machine| format!("{:?}", machine.addresses)).collect::<Vec<_>>()
        };
        assert_eq!(addresses(2 * REPORT_INTERVAL_US), ["{10.0.0.1, 10.0.0.5}", "{}"]);
        assert_eq!(addresses(IDLE_TTL_US), ["{}", "{}"]);
    }
}
