//! The faults that the simulation injects, and how they are repaired.

use metaflow_actors::metadata::placement::{Member, State};

use super::{
    AGENTS, CHAOS_MS, Event, Mutation, RECOVERY_TIMEOUT_MS, REGIONS, World, cached_placement,
    store::{Store, lock},
};

/// A fault, which is repaired by a later event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The process is killed, or the machine loses power and with it any unsynced data.
    NodeDies {
        node: usize,
        power: bool,
    },
    /// The process is paused, as by SIGSTOP.
    NodePauses(usize),
    AgentPauses(usize),
    StorePauses,
    /// The node crashes and restarts several times within seconds.
    NodeFlaps(usize),
    /// The node's disk is restored from an older backup.
    NodeRestored(usize),
    NodesCut(usize, usize),
    /// The link between the regions is down.
    RegionsCut,
    AgentCut(usize, usize),
    StoreCut(usize),
    StoreDown,
    StoreSlow,
    StoreRestarts,
    DiskFull(usize),
    /// The agent crashes. Its clock may have jumped when it restarts.
    AgentDies(usize),
    /// The agent crashes, and its disk is replaced with an empty one.
    AgentLost(usize),
    PacketLoss,
    /// Another process starts with the ID of an existing node.
    SecondNode,
}

impl World {
    pub(super) fn fault(&mut self) {
        if self.now + 2_000 > CHAOS_MS {
            return;
        }
        self.soon(300, 2_000, Event::Fault);
        let node = self.random.index(self.nodes.len());
        let other = self.random.index(self.nodes.len());
        let agent = self.random.index(AGENTS);
        let (fault, most_ms): (Fault, u64) = match self.random.below(100) {
            0..12 => (Fault::NodeDies { node, power: false }, 4_000),
            12..20 => (Fault::NodeDies { node, power: true }, 4_000),
            20..31 => (Fault::NodePauses(node), 9_000),
            31..34 => (Fault::AgentPauses(agent), 9_000),
            34..36 => (Fault::NodeFlaps(node), 1),
            // Skip this if there is a duplicate node. That node is permanently removed along with its WAL,
            // which may hold the only copy of a lost agent's batches.
            36..40 if self.has_second_node() => (Fault::AgentPauses(agent), 9_000),
            36..40 if self.agents_are_lost => (Fault::AgentLost(agent), 3_000),
            36..40 => (Fault::NodeRestored(node), 2_000),
            40..46 if self.stores.len() > 1 => (Fault::RegionsCut, 12_000),
            40..54 if node != other => (Fault::NodesCut(node.min(other), node.max(other)), 8_000),
            54..63 => (Fault::AgentCut(agent, node), 6_000),
            63..71 => (Fault::StoreCut(node), 5_000),
            71..75 => (Fault::StoreDown, 4_000),
            75..79 => (Fault::StoreSlow, 6_000),
            79..82 => (Fault::StoreRestarts, 1),
            82..86 => (Fault::StorePauses, 4_000),
            86..89 => (Fault::DiskFull(node), 4_000),
            89..94 => (Fault::AgentDies(agent), 3_000),
            94..98 if self.has_second_node() => (Fault::SecondNode, 1),
            _ => (Fault::PacketLoss, 5_000),
        };
        let lasts = self.random.between(most_ms.div_ceil(20), most_ms);
        if self.begin_fault(fault) {
            self.after(lasts, Event::Repair(fault));
        }
    }

    pub(super) fn has_second_node(&self) -> bool {
        self.nodes.last().is_some_and(|last| last.node_id == self.nodes[0].node_id)
    }

    /// Starts a fault. Returns false if it cannot happen now.
    fn begin_fault(&mut self, fault: Fault) -> bool {
        match fault {
            Fault::NodeDies { node, power } => {
                self.step("node dies", [node as u64, u64::from(power), 0]);
                self.kill_node(node, power)
            }
            Fault::NodePauses(node) => {
                self.step("pause node", [node as u64, 0, 0]);
                let is_running = self.nodes[node].running.is_some() && !self.nodes[node].is_paused;
                if is_running {
                    self.pause(node, true);
                }
                is_running
            }
            Fault::NodeFlaps(node) => {
                for time in 0..self.random.between(2, 5) {
                    self.after(time * 700, Event::Flap(node));
                }
                false
            }
            Fault::NodeRestored(node) => self.restore(node),
            Fault::NodesCut(one, other) => {
                self.step("nodes are cut", [one as u64, other as u64, 0]);
                lock(&self.net).cuts.insert((one, other))
            }
            Fault::RegionsCut => {
                self.step("regions are cut", [0; 3]);
                !std::mem::replace(&mut lock(&self.net).regions_are_cut, true)
            }
            Fault::AgentCut(agent, node) => {
                self.step("agent is cut", [agent as u64, node as u64, 0]);
                self.agent_cuts.insert((agent, node))
            }
            Fault::StoreCut(node) => {
                self.step("store is cut", [node as u64, 0, 0]);
                std::mem::replace(&mut self.nodes[node].may_reach_store, false)
            }
            Fault::DiskFull(node) => {
                self.step("disk is full", [node as u64, 0, 0]);
                self.nodes[node].disk.set_full(true);
                true
            }
            Fault::PacketLoss => {
                lock(&self.net).loss_percent = 20;
                true
            }
            Fault::SecondNode => {
                self.step("second node", [0; 3]);
                if let Some(last) = self.nodes.last_mut() {
                    last.is_removed = false;
                }
                self.start(self.nodes.len() - 1);
                false
            }
            other => self.begin_agent_or_store_fault(other),
        }
    }

    /// Starts a fault of an agent or of ClickHouse.
    fn begin_agent_or_store_fault(&mut self, fault: Fault) -> bool {
        match fault {
            Fault::AgentPauses(agent) => {
                self.step("pause agent", [agent as u64, 0, 0]);
                self.stopped.insert(super::PAUSED_AGENT_OFFSET + agent)
            }
            Fault::StorePauses => {
                self.step("pause store", [0; 3]);
                self.stopped.insert(super::PAUSED_STORE)
            }
            Fault::AgentDies(agent) => {
                self.step("agent dies", [agent as u64, 0, 0]);
                self.kill_agent(agent);
                true
            }
            Fault::AgentLost(agent) => {
                self.step("agent is lost", [agent as u64, 0, 0]);
                if self.options.mutation == Some(Mutation::AckBeforeSync) {
                    self.lose_power_of_its_node(agent);
                }
                self.kill_agent(agent);
                self.agents[agent].lose_disk();
                true
            }
            Fault::StoreDown => !std::mem::replace(&mut self.store_is_down, true),
            Fault::StoreSlow => !std::mem::replace(&mut self.store_is_slow, true),
            Fault::StoreRestarts => {
                self.step("store restarts", [0; 3]);
                self.stores.iter_mut().for_each(Store::restart);
                false
            }
            _ => false,
        }
    }

    pub(super) fn repair(&mut self, fault: Fault) {
        match fault {
            Fault::NodeDies { node, .. } | Fault::NodeRestored(node) => self.start(node),
            Fault::NodePauses(node) => self.pause(node, false),
            Fault::AgentPauses(agent) => self.resume(super::PAUSED_AGENT_OFFSET + agent),
            Fault::StorePauses => self.resume(super::PAUSED_STORE),
            Fault::NodesCut(one, other) => {
                lock(&self.net).cuts.remove(&(one, other));
            }
            Fault::AgentCut(agent, node) => {
                self.agent_cuts.remove(&(agent, node));
            }
            Fault::RegionsCut => lock(&self.net).regions_are_cut = false,
            Fault::StoreCut(node) => self.nodes[node].may_reach_store = true,
            Fault::StoreDown => self.store_is_down = false,
            Fault::StoreSlow => self.store_is_slow = false,
            Fault::DiskFull(node) => self.nodes[node].disk.set_full(false),
            Fault::AgentDies(agent) | Fault::AgentLost(agent) => self.start_agent(agent),
            Fault::PacketLoss => lock(&self.net).loss_percent = 0,
            Fault::NodeFlaps(_) | Fault::StoreRestarts | Fault::SecondNode => {}
        }
    }

    /// Ends a pause, starting with the events that were deferred in the meantime.
    fn resume(&mut self, who: usize) {
        self.stopped.remove(&who);
        for event in self.deferred.remove(&who).unwrap_or_default() {
            self.at(self.now, event);
        }
    }

    /// The agent's node loses power at the same time, so its unsynced data is lost too and no copy remains.
    fn lose_power_of_its_node(&mut self, agent: usize) {
        let connection = self.agents[agent].connection.and_then(|id| self.connections.get(&id));
        let Some(node) = connection.map(|connection| connection.node) else { return };
        if self.kill_node(node, true) {
            self.soon(500, 3_000, Event::Start(node));
        }
    }

    pub(super) fn flap(&mut self, node: usize) {
        if !self.is_healed && self.kill_node(node, false) {
            self.step("node flaps", [node as u64, 0, 0]);
            self.soon(50, 500, Event::Start(node));
        }
    }

    /// Backs up the node's disk, or restores it if there is a backup.
    fn restore(&mut self, node: usize) -> bool {
        let Some(backup) = self.nodes[node].backup.take() else {
            self.nodes[node].backup = Some(self.nodes[node].disk.copy());
            return false;
        };
        self.step("node is restored", [node as u64, 0, 0]);
        let is_dead = self.kill_node(node, false);
        self.nodes[node].disk = backup;
        self.expect_lost_records();
        is_dead
    }

    fn kill_node(&mut self, node: usize, power: bool) -> bool {
        let slot = &mut self.nodes[node];
        if !slot.is_up() {
            return false;
        }
        (slot.running, slot.starting) = (None, None);
        if power {
            let kept = self.random.index(slot.disk.unsynced() + 1);
            slot.disk.crash(kept);
            self.expect_lost_records();
        }
        self.nodes[node].is_paused = false;
        for event in self.deferred.remove(&node).unwrap_or_default() {
            // When a process dies, its kernel closes the connection mid-insert. A machine that loses power
            // closes nothing.
            if let (Event::ExecuteCall(call), false) = (event, power) {
                self.stores[self.nodes[node].region].cut(&call.query_id);
            }
        }
        lock(&self.net).forget(node);
        let sends_reset = !power || self.random.percent(50);
        self.nodes[node].is_silent = !sends_reset;
        self.break_streams(node, sends_reset);
        true
    }

    fn expect_lost_records(&mut self) {
        self.hosts.iter_mut().for_each(|host| host.must_renew = true);
    }

    fn pause(&mut self, node: usize, is_paused: bool) {
        let slot = &mut self.nodes[node];
        if slot.running.is_none() {
            return;
        }
        slot.is_paused = is_paused;
        if let Some(member) = lock(&self.net).members.get_mut(&node) {
            member.is_paused = is_paused;
        }
        if !is_paused {
            self.step("node resumes", [node as u64, 0, 0]);
            self.resume(node);
            self.after(0, Event::Wake(node));
        }
    }

    fn kill_agent(&mut self, agent: usize) {
        let it = &mut self.agents[agent];
        it.kill();
        it.attempts += 1;
        if let Some(connection) = it.connection.take() {
            self.send_to_node(connection, super::connections::Up::Closed);
        }
    }

    fn start_agent(&mut self, agent: usize) {
        let mut generation = 1_000 + u32::try_from(self.now / 1_000).unwrap_or(u32::MAX);
        if self.agents[agent].has_disk() && self.random.percent(30) {
            // The agent's clock jumped backward or forward.
            generation = if self.random.percent(50) { 1 } else { generation + 1_000_000 };
        }
        let it = &mut self.agents[agent];
        if it.spool.is_some() {
            return;
        }
        let pause = if it.start(generation) { 1_000 - self.now % 1_000 } else { 1 };
        let number = it.attempts;
        self.step("agent starts", [agent as u64, 0, 0]);
        self.after(pause, Event::Connect(agent, number));
    }

    /// Repairs all faults.
    pub(super) fn heal(&mut self) {
        self.step("all is healed", [0; 3]);
        self.is_healed = true;
        let mut net = lock(&self.net);
        net.cuts.clear();
        (net.loss_percent, net.regions_are_cut) = (0, false);
        drop(net);
        self.agent_cuts.clear();
        for who in std::mem::take(&mut self.stopped) {
            self.resume(who);
        }
        (self.store_is_down, self.store_is_slow) = (false, false);
        if self.has_second_node() {
            // This node has a duplicate ID, so an operator stops it.
            let last = self.nodes.len() - 1;
            self.kill_node(last, false);
            self.nodes[last].is_removed = true;
            self.expect_lost_records();
            self.after(1_000, Event::SharedId);
        }
        for node in 0..self.nodes.len() {
            self.nodes[node].disk.set_full(false);
            self.nodes[node].may_reach_store = true;
            self.pause(node, false);
            self.soon(10, 900, Event::Start(node));
        }
        for agent in 0..AGENTS {
            self.start_agent(agent);
        }
        for pause in [1_500, 3_000] {
            self.after(pause, Event::ConvergeViews);
        }
        self.after(1_500 + RECOVERY_TIMEOUT_MS, Event::Served);
        // By then, every pair of nodes has compared dictionaries.
        self.after(20_000, Event::Settled);
    }

    /// Sets which members a node sees. While faults are injected, this can be any subset.
    pub(super) fn view(&mut self, node: usize) {
        if self.nodes[node].running.is_none() {
            return;
        }
        let is_accurate = self.is_healed || self.is_quiet;
        let mut seen = Vec::new();
        for other in 0..self.nodes.len() {
            let is_up = self.nodes[other].running.is_some();
            if other == node || (is_up && (is_accurate || self.random.percent(75))) {
                seen.push(other);
            }
        }
        self.set_view(node, &seen);
        if !is_accurate {
            self.soon(500, 5_000, Event::View(node));
        }
    }

    pub(super) fn converge_views(&mut self) {
        let up: Vec<usize> =
            (0..self.nodes.len()).filter(|node| self.nodes[*node].running.is_some()).collect();
        for node in &up {
            self.set_view(*node, &up);
        }
    }

    fn set_view(&mut self, node: usize, seen: &[usize]) {
        let mut members: Vec<Member> = seen.iter().map(|at| Self::member(&self.nodes[*at])).collect();
        if !self.is_healed && !self.is_quiet {
            // Flapping nodes are excluded from placement. Which nodes consider them flapping is random.
            let held_back = self.random.index(4 * members.len());
            if let Some(member) = members.get_mut(held_back) {
                member.eligible = false;
            }
        }
        members.sort();
        members.dedup_by_key(|member| member.node_id);
        let nodes = members.iter().map(|member| member.node_id).collect();
        let placement = (members.len() > 1).then(|| cached_placement(members));
        let mut net = lock(&self.net);
        let Some(member) = net.members.get_mut(&node) else { return };
        member.nodes = nodes;
        let is_new = match (&member.placement, &placement) {
            (Some(before), Some(after)) => !std::sync::Arc::ptr_eq(before, after),
            (before, after) => before.is_some() != after.is_some(),
        };
        member.placement = placement;
        drop(net);
        if is_new {
            self.step("view", [node as u64, seen.len() as u64, 0]);
            self.send_server_lists(node);
        }
    }

    /// A node's member entry, as in a real view.
    pub(super) fn member(slot: &super::Machine) -> Member {
        Member {
            node_id: slot.node_id,
            state: State::Ready,
            eligible: true,
            region: REGIONS[slot.region].to_owned(),
            zone: slot.zone.to_owned(),
            weight: 1,
        }
    }

    /// Handles two running nodes with the same ID. Gossip notifies both after a few seconds, and again when
    /// the conflict ends. Until then, their claimed ID ranges must prevent collisions.
    pub(super) fn detect_duplicate_id(&mut self) {
        let running = |slot: &super::Machine| slot.running.is_some() && !slot.is_removed;
        for at in 0..self.nodes.len() {
            let id = self.nodes[at].node_id;
            let is_shared = self.nodes.iter().filter(|slot| slot.node_id == id && running(slot)).count() > 1;
            if let Some(it) = &self.nodes[at].running {
                it.dictionary.suspend(is_shared);
            }
        }
    }
}
