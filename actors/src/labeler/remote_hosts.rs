//! The hosts at a batch's addresses, wherever in the region their agents are connected.

use std::sync::Arc;

use foldhash::HashMap;

use super::{AgentView, Snapshot, addresses::identifies_host};
use crate::metadata::dictionary;

/// An agent's ID and the externally visible part of its host.
pub type RemoteHost = (u32, Arc<AgentView>);

/// Finds hosts by address.
pub trait HostLookup: Send + Sync {
    /// For each of these distinct addresses, the hosts that have it or recently had it. There are none if the
    /// lookup times out. Blocks.
    fn hosts_at(&self, addresses: &[[u8; 16]]) -> Result<Vec<Vec<RemoteHost>>, dictionary::Error>;
}

/// The result of a batch's lookups.
#[derive(Debug, Default)]
pub struct RemoteHosts(HashMap<[u8; 16], Vec<RemoteHost>>);

impl RemoteHosts {
    /// Looks up the addresses in an agent's rows, and then those that their hosts forward them to.
    pub fn find(
        lookup: &dyn HostLookup,
        snapshot: &Snapshot,
        agent_id: u32,
        addresses: &[[u8; 16]],
    ) -> Result<Self, dictionary::Error> {
        let mut found = Self::default();
        let agent = snapshot.observer(agent_id);
        found.add(lookup, agent, addresses.to_vec())?;
        let targets = addresses.iter().flat_map(|ip| {
            let hosts = found.at(ip).iter().map(|(_, host)| &**host).chain(agent.has(ip).then_some(agent));
            hosts.flat_map(|host| host.dnat_targets(*ip))
        });
        let targets = targets.collect();
        found.add(lookup, agent, targets)?;
        Ok(found)
    }

    fn add(
        &mut self,
        lookup: &dyn HostLookup,
        agent: &AgentView,
        mut addresses: Vec<[u8; 16]>,
    ) -> Result<(), dictionary::Error> {
        addresses.retain(|ip| identifies_host(ip) && !agent.has(ip) && !self.0.contains_key(ip));
        addresses.sort_unstable();
        addresses.dedup();
        if !addresses.is_empty() {
            let hosts = lookup.hosts_at(&addresses)?;
            self.0.extend(addresses.into_iter().zip(hosts));
        }
        Ok(())
    }

    /// Whether an address was looked up without result, which includes timeouts.
    pub(super) fn found_none(&self, ip: &[u8; 16]) -> bool {
        self.0.get(ip).is_some_and(Vec::is_empty)
    }

    /// The environments of the hosts that have one, by host ID.
    pub(super) fn environments(&self) -> HashMap<u32, &str> {
        let hosts = self.0.values().flatten();
        hosts.filter_map(|(_, host)| Some((host.host().host_id, host.environment.as_deref()?))).collect()
    }

    pub(super) fn at(&self, ip: &[u8; 16]) -> &[RemoteHost] {
        self.0.get(ip).map_or(&[], Vec::as_slice)
    }
}
