//! Hosts and settings in the simulation: nodes publish their agents' hosts, change settings, and look up
//! hosts as the labeler does.

use std::cell::Cell;

use metaflow_actors::controller::Publication;
use metaflow_actors::metadata::records::settings;
use metaflow_actors::runtime::rows::BatchId;
use metaflow_schema::{enums::Kind, tables::L7_FLOW_LOG};
use metaflow_wire::{self as wire, Columns, encode_batch};

use super::{AGENTS, CHAOS_MS, World, node::Running};

/// In a run without faults, all views have converged and all records have moved to their holders by then.
const QUIET_FROM_MS: u64 = 20_000;
/// Time for a change to reach its holders, and for their invalidations to reach a cache.
const PROPAGATION_MS: u64 = 500;
pub(super) const PORT: u64 = 80;

thread_local! {
    /// The simulated time. A run has its thread to itself.
    pub(super) static NOW_MS: Cell<u64> = const { Cell::new(0) };
}

/// The state of an agent's host. It runs one service, whose name includes the revision.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Host {
    revision: u64,
    changed_ms: u64,
    /// Records may have been lost with a disk. Real nodes renew all hosts periodically; the simulation does
    /// so only then, so that renewals do not hide a failure of anti-entropy.
    pub(super) must_renew: bool,
}

pub(super) fn host_address(agent: usize) -> Vec<u8> {
    vec![10, 0, 0, agent as u8 + 1]
}

impl World {
    /// Publishes the host of a connection's agent, which sometimes changes it first.
    pub(super) fn publish_host(&mut self, connection: u64) {
        let Some(connection) = self.connections.get_mut(&connection) else { return };
        let (Some(running), Some(stream)) = (&self.nodes[connection.node].running, &mut connection.stream)
        else {
            return;
        };
        let (agent, mut host) = (connection.agent, self.hosts[connection.agent]);
        let mut publication = stream.publication;
        if self.now < CHAOS_MS + 8_000 && (self.is_quiet || !self.is_healed) && self.random.percent(15) {
            (host.revision, host.changed_ms) = (host.revision + 1, self.now);
        }
        if self.now > CHAOS_MS + 4_000 && std::mem::take(&mut host.must_renew) {
            publication = Publication::default();
        }
        let (records, machine_id) = (running.dictionary.records(), self.agents[agent].machine.clone());
        let host_id = running.dictionary.lookup(Kind::Host, &machine_id).unwrap_or(0);
        let inventory = Some(inventory(agent, host.revision));
        let body = wire::Host { machine_id, host_id, inventory, ..wire::Host::default() };
        // An agent that loses its disk may get another ID, so its index stands in for that.
        let changed = publication.update(records, agent as u32 + 1, body, records.next_counter());
        if records.publish(changed).is_ok() {
            (stream.publication, self.hosts[agent]) = (publication, host);
        }
        let node = connection.node;
        self.push_updates(node);
    }

    /// Sometimes changes a setting, and looks up a host. Checks I12.
    pub(super) fn use_metadata(&mut self, node: usize) {
        let Some(running) = &self.nodes[node].running else { return };
        if !self.is_healed && self.random.percent(20) {
            let body = self.random.percent(80).then(|| self.now.to_string());
            let write = (self.random.below(3).to_string(), body);
            // This fails if the disk is full.
            running.dictionary.records().update_settings::<settings::Error>(|_| Ok(vec![write])).ok();
        }
        let agent = self.random.index(AGENTS);
        let must_be_current =
            self.is_quiet && self.now > QUIET_FROM_MS.max(self.hosts[agent].changed_ms + PROPAGATION_MS);
        // Labeling fails while the disk is full or IDs have run out.
        let Some(found) = service_of(running, agent) else { return };
        if let Err(what) = self.check_host(node, agent, found.as_deref(), must_be_current) {
            self.fail(what);
        }
    }

    fn check_host(
        &self,
        node: usize,
        agent: usize,
        found: Option<&str>,
        must_be_current: bool,
    ) -> Result<(), String> {
        let is_in_region = self.nodes[node].region == agent % self.stores.len();
        let current = is_in_region.then(|| service_name(agent, self.hosts[agent].revision));
        let is_its_own = |name: &str| is_in_region && name.starts_with(&format!("service-{agent}-"));
        if found == current.as_deref() || (!must_be_current && found.is_none_or(is_its_own)) {
            return Ok(());
        }
        Err(format!("I12: node {node} labels the host of agent {agent} as {found:?} instead of {current:?}"))
    }

    /// Checks I12 and I13 after healing.
    pub(super) fn check_metadata(&self) -> Result<(), String> {
        let mut first = None;
        for (node, running) in self.running_nodes() {
            for agent in 0..AGENTS {
                let found = service_of(running, agent)
                    .ok_or_else(|| format!("I12: node {node} cannot label rows"))?;
                self.check_host(node, agent, found.as_deref(), true)?;
            }
            let settings = running.dictionary.records().settings().borrow().clone();
            if *first.get_or_insert_with(|| settings.clone()) != settings {
                return Err(format!("I13: node {node} has the settings {settings:?}, and another {first:?}"));
            }
        }
        Ok(())
    }
}

fn service_name(agent: usize, revision: u64) -> String {
    format!("service-{agent}-{revision}")
}

fn inventory(agent: usize, revision: u64) -> wire::InventoryUpdate {
    let addresses = vec![wire::Address { ip: host_address(agent), prefix_length: 24 }];
    wire::InventoryUpdate {
        processes: vec![wire::Process { pid: 1, name: service_name(agent, revision), ..Default::default() }],
        listeners: vec![wire::Listener { ip: vec![0; 4], port: PORT as u32, ip_protocol: 6, pid: 1 }],
        interfaces: vec![wire::Interface { addresses, ..Default::default() }],
        ..Default::default()
    }
}

/// The process that a node puts on a request to an agent's host; `None` if labeling fails.
fn service_of(running: &Running, agent: usize) -> Option<Option<String>> {
    let columns = Columns {
        addresses: vec![host_address(agent)],
        strings: vec![String::new()],
        cells: L7_FLOW_LOG.cells([("server_port", vec![PORT]), ("protocol", vec![6])]),
        ..Columns::default()
    };
    let id = BatchId { agent_id: super::node::OBSERVER, seq: 1 };
    let rows = running.label_batch(id, &encode_batch(id.agent_id, id.seq, &L7_FLOW_LOG, 1, &columns)).ok()?;
    running.dictionary.resolve(Kind::Process, rows.column("process_id_1")?.number(0) as u32).ok()
}
