//! The invariants that must hold under any faults:
//!
//! * I1: an ID maps to one string, on every node and in every region's ClickHouse. Checked at the end and
//!   whenever a tag value is stored.
//! * I2: after healing, each string has the same canonical ID on all nodes of a region that know it.
//! * I3: every ID in a stored row resolves in ClickHouse. Checked on each insert.
//! * I5: no batch that was durable in an agent's spool is missing at the end, and none is rejected. This
//!   covers all acknowledged batches.
//! * I6: no batch is stored twice.
//! * I7: placement depends only on the set of members, not on their order.
//! * I8: within 10 s after healing, every agent is served by one of its assigned nodes.
//! * I9: all memory is released, and the WAL stays within its limit.
//! * I10: no agent moves without a fault.
//! * I11: the rows in ClickHouse are exactly those in the agents' ledgers.
//! * I12: a looked-up host never has another host's name. It has its current name throughout its region after
//!   healing, and within moments of a change if there are no faults.
//! * I13: after healing, all nodes in all regions have the same settings.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_schema::enums::Kind;

use super::{
    Event, RECOVERY_TIMEOUT_MS, World, address,
    node::Running,
    store::{Store, lock},
};

impl World {
    /// Records when an agent is first served by one of its assigned nodes.
    pub(super) fn note_served(&mut self, agent: usize) {
        if !self.is_healed || self.served[agent].is_some() || !self.is_on_assigned_node(agent) {
            return;
        }
        self.served[agent] = Some(self.now);
    }

    /// Whether the agent is served by a node that the current placement assigns to it.
    fn is_on_assigned_node(&self, agent: usize) -> bool {
        let it = &self.agents[agent];
        let connection = it.connection.filter(|_| it.is_welcome).and_then(|id| self.connections.get(&id));
        let Some((connection, spool)) = connection.zip(it.spool.as_ref()) else { return false };
        let servers = self.servers_of(connection.node, spool.agent_id());
        let is_of_list = servers.is_empty() || servers.contains(&address(connection.node));
        self.nodes[connection.node].running.is_some() && is_of_list
    }

    pub(super) fn check_served(&mut self) {
        for agent in 0..self.agents.len() {
            self.note_served(agent);
            if self.served[agent].is_none() {
                self.fail(format!(
                    "I8: agent {agent} is not served within {RECOVERY_TIMEOUT_MS} ms of healing"
                ));
            }
        }
    }

    /// Ends the run once nothing is in progress. Otherwise it ends at the time limit.
    pub(super) fn check_settled(&mut self) {
        self.is_settled =
            self.check_rows().is_ok() && self.check_capacity().is_ok() && self.check_metadata().is_ok();
        self.after(1_000, Event::Settled);
    }

    pub(super) fn all_welcomes(&self) -> u64 {
        self.agents.iter().map(|agent| agent.welcomes).sum()
    }

    pub(super) fn check_end(&self) -> Result<(), String> {
        self.check_rows()?;
        self.check_dictionaries()?;
        self.check_capacity()?;
        self.check_metadata()?;
        if self.is_quiet && self.all_welcomes() != self.welcomes {
            return Err("I10: agents moved without a fault".to_owned());
        }
        self.check_placement()
    }

    /// Checks I5, I6 and I11.
    fn check_rows(&self) -> Result<(), String> {
        let (mut ledger, mut lost): (BTreeMap<u64, u32>, BTreeMap<u64, u32>) = Default::default();
        for (number, agent) in self.agents.iter().enumerate() {
            ledger.extend(&agent.ledger);
            lost.extend(&agent.lost);
            let left = agent.spool.as_ref().map_or(0, |spool| spool.stats().batches);
            if left > 0 {
                return Err(format!("I5: agent {number} still has {left} uncommitted batches"));
            }
        }
        for (batch_id, rows) in &ledger {
            let stored = self.stores.iter().filter_map(|store| store.rows.get(batch_id)).sum::<u32>();
            let (agent, batch) = (batch_id >> 32, batch_id & u64::from(u32::MAX));
            if stored < *rows {
                return Err(format!(
                    "I5: batch {batch} of agent {agent} has {stored} of {rows} rows in ClickHouse"
                ));
            }
            if stored > *rows {
                return Err(format!(
                    "I6: batch {batch} of agent {agent} has {rows} rows, but {stored} are in ClickHouse"
                ));
            }
        }
        // Batches that an agent lost before they were acknowledged may be stored, but not twice.
        let is_known = |(batch_id, rows): &(&u64, &u32)| {
            ledger.contains_key(batch_id) || lost.get(batch_id).is_some_and(|lost| *rows == lost)
        };
        match self.stores.iter().flat_map(|store| &store.rows).find(|stored| !is_known(stored)) {
            Some((batch_id, _)) => {
                Err(format!("I11: ClickHouse has batch {batch_id:x}, which is in no ledger"))
            }
            None => Ok(()),
        }
    }

    pub(super) fn running_nodes(&self) -> impl Iterator<Item = (usize, &Running)> {
        self.nodes.iter().enumerate().filter_map(|(at, slot)| Some((at, slot.running.as_ref()?)))
    }

    /// Checks I1 and I2.
    fn check_dictionaries(&self) -> Result<(), String> {
        let mut names: BTreeSet<(Kind, &String)> = BTreeSet::new();
        let mut ids = BTreeSet::new();
        for ((kind, id), name) in self.stores.iter().flat_map(Store::names) {
            if !ids.insert((kind, id)) {
                return Err(format!("I1: ID {id} of {kind:?} is used in two regions"));
            }
            names.insert((*kind, name));
            for (node, running) in self.running_nodes() {
                match running.dictionary.resolve(*kind, *id) {
                    Ok(Some(known)) if known != *name => {
                        return Err(format!(
                            "I1: ID {id} of {kind:?} is {name} in ClickHouse, but {known} on node {node}"
                        ));
                    }
                    _ => {}
                }
            }
        }
        for (region, (kind, name)) in
            (0..self.stores.len()).flat_map(|region| names.iter().map(move |name| (region, *name)))
        {
            let ids: BTreeMap<u32, usize> = self
                .running_nodes()
                .filter(|(node, _)| self.nodes[*node].region == region)
                .filter_map(|(node, running)| Some((running.dictionary.lookup(kind, name)?, node)))
                .collect();
            if ids.len() > 1 {
                return Err(format!("I2: {name} of {kind:?} has several canonical IDs, by node: {ids:?}"));
            }
        }
        Ok(())
    }

    /// Checks I9.
    fn check_capacity(&self) -> Result<(), String> {
        for (node, running) in self.running_nodes() {
            if !running.is_idle() {
                return Err(format!("I9: node {node} still holds memory for stored batches"));
            }
            let free = running.core.wal().available_bytes();
            if free != self.wal_bytes_max {
                return Err(format!(
                    "I9: the WAL of node {node} has only {free} of {} bytes free",
                    self.wal_bytes_max
                ));
            }
        }
        Ok(())
    }

    /// Checks I7. This takes as long as a whole run, so only some seeds do it.
    fn check_placement(&self) -> Result<(), String> {
        if !self.trace.hash().is_multiple_of(64) {
            return Ok(());
        }
        let net = lock(&self.net);
        let Some(member) = net.members.values().next() else { return Ok(()) };
        let Some(placement) = &member.placement else { return Ok(()) };
        let members = self.nodes.iter().filter(|slot| slot.running.is_some()).rev().map(Self::member);
        let again = super::cached_placement(members.collect());
        if again == *placement {
            Ok(())
        } else {
            Err("I7: the same view produced two different placements".to_owned())
        }
    }
}
