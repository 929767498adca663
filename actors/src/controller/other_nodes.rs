//! Hosts whose agents are with other nodes, so that this node can name both ends of its rows.
//!
//! Each node tells the others what can be seen of its hosts from outside: addresses, what listens there, whom
//! they ask. That is a few hundred bytes a host, so every node keeps it of all hosts, and nobody is asked
//! while rows are labelled. Texts are told, and this node finds their ids, as it does for its own agents;
//! thereby their names are stored before rows that use them. The id of the host itself is told, too: with
//! thousands of agents that come at once, each node would have to ask for as many new names.

use std::{collections::BTreeMap, sync::Arc};

use metaflow_schema::enums::Kind;
use metaflow_wire as wire;

use super::{inventory::Inventory, view};
use crate::labeler::{AgentView, Connection, HostTags};
use crate::metadata::dictionary::{self, Dictionary, Entry, NodeId};
use crate::metadata::resources::Resources;

/// A host whose agent is gone is remembered for rows that are on their way.
const KEPT_SECONDS: u32 = 86_400;

#[derive(Debug, Default)]
pub(super) struct OtherNodes {
    /// By agent and node: one that moved is known by several.
    hosts: BTreeMap<(u32, u16), Arc<AgentView>>,
}

/// What another node tells of a host, with the ids of its names.
#[derive(Debug)]
pub struct OtherHost {
    pub(super) agent_id: u32,
    pub(super) view: AgentView,
    /// Sources that its agent can ask; none once it is gone.
    pub(super) sources: Vec<String>,
}

impl OtherHost {
    /// Finds the ids of all names. Blocks for the disk, and for other nodes where a name is new.
    pub(super) fn find_all(
        hosts: Vec<wire::Host>,
        dictionary: &Dictionary,
        resources: &Resources,
    ) -> Result<Vec<Self>, dictionary::Error> {
        let mut found = Vec::with_capacity(hosts.len());
        let keys: Vec<String> = hosts.iter().map(|host| host.machine_id.clone()).collect();
        let is_new = |key: &str| dictionary.lookup(Kind::Host, key).is_none();
        let told = hosts.iter().zip(&keys).filter(|(host, key)| host.host_id != 0 && is_new(key));
        let told = told.map(|(host, key)| Entry { kind: Kind::Host, id: host.host_id, name: key.clone() });
        dictionary.learn(&told.collect::<Vec<_>>(), false)?;
        let wanted: Vec<_> = keys.iter().map(|key| (Kind::Host, key.as_str())).collect();
        let ids = dictionary.ids(&wanted)?;
        for ((host, key), host_id) in hosts.into_iter().zip(&keys).zip(ids) {
            let wire::Host { agent_id, name, since, until, inventory, sources, around, .. } = host;
            resources.cache_name(Kind::Host, key, &name);
            let mut known = Inventory::default();
            // All facts at once have no gap.
            if known.apply(wire::InventoryUpdate { full: true, ..inventory.unwrap_or_default() }).is_ok() {
                let host = HostTags { host_id, ..HostTags::default() };
                let view = view::build(&known, host, around, Connection::new(since, until), dictionary)?;
                let sources = if until == 0 { sources } else { Vec::new() };
                found.push(Self { agent_id, view: view.on_machine(key), sources });
            }
        }
        Ok(found)
    }
}

impl OtherNodes {
    /// Takes what a node tells of a host.
    pub(super) fn learn(&mut self, node: NodeId, agent_id: u32, view: AgentView) {
        self.hosts.insert((agent_id, node.get()), Arc::new(view));
    }

    /// A node was lost, or started again: its agents are elsewhere, or say so soon. Answers those agents.
    pub(super) fn lose(&mut self, node: NodeId, seconds: u32) -> Vec<u32> {
        let mut changed = Vec::new();
        for ((agent_id, known_by), view) in &mut self.hosts {
            if *known_by == node.get() && view.latest_connection().is_open() {
                *view = Arc::new(
                    AgentView::clone(view).with_connection(view.latest_connection().closed_at(seconds)),
                );
                changed.push(*agent_id);
            }
        }
        changed
    }

    /// Forgets hosts that went long ago. Answers their agents.
    pub(super) fn forget(&mut self, seconds: u32) -> Vec<u32> {
        let mut forgotten = Vec::new();
        self.hosts.retain(|(agent_id, _), view| {
            let (_, until) = view.latest_connection().seconds();
            let is_old = until != 0 && seconds.saturating_sub(until) > KEPT_SECONDS;
            if is_old {
                forgotten.push(*agent_id);
            }
            !is_old
        });
        forgotten
    }

    /// What was told last of an agent's host.
    pub(super) fn host(&self, agent_id: u32) -> Option<&Arc<AgentView>> {
        let told = self.hosts.range((agent_id, 0)..=(agent_id, u16::MAX));
        told.map(|(_, view)| view).max_by_key(|view| view.latest_connection())
    }
}
