//! Servers that clients on other hosts ask at another address, because a host forwards it: a load balancer, a
//! gateway, or a node of Kubernetes with the address of a service.
//!
//! The agent of such a client only knows the address that was asked, and that of the server's host only the
//! server. Agents of hosts that forward tell which belong together.

use super::{shared_map::SharedMap, snapshot::ServerAddress};

/// What a host forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forwarding {
    /// What clients ask.
    pub asked: ServerAddress,
    pub server: ServerAddress,
}

/// The forwardings of all hosts.
#[derive(Debug, Clone, Default)]
pub(super) struct Forwardings {
    /// By VPC and server: which agents tell of it, and what is asked.
    asked: SharedMap<(u32, ServerAddress), Vec<(u32, ServerAddress)>>,
}

impl Forwardings {
    /// Replaces what an agent told. Each time with the VPC of its host.
    pub(super) fn change(
        &mut self,
        agent_id: u32,
        (vpc_before, before): (u32, &[Forwarding]),
        (vpc_id, now): (u32, &[Forwarding]),
    ) {
        if (vpc_before, before) == (vpc_id, now) {
            return;
        }
        for Forwarding { asked, server } in before {
            let key = (vpc_before, *server);
            let part = self.asked.shard_mut(&key);
            if let Some(all) = part.get_mut(&key) {
                all.retain(|known| *known != (agent_id, *asked));
                if all.is_empty() {
                    part.remove(&key);
                }
            }
        }
        for Forwarding { asked, server } in now {
            let key = (vpc_id, *server);
            self.asked.shard_mut(&key).entry(key).or_default().push((agent_id, *asked));
        }
    }

    /// What clients ask instead of this server.
    pub(super) fn asked(&self, vpc_id: u32, server: &ServerAddress) -> impl Iterator<Item = &ServerAddress> {
        self.asked.get(&(vpc_id, *server)).into_iter().flatten().map(|(_, asked)| asked)
    }
}
