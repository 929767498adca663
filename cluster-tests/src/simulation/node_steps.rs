//! The steps of a simulated node: starting, writing its WAL, labeling batches and syncing its dictionary.

use std::{collections::BTreeSet, sync::Arc};

use metaflow_actors::metadata::dictionary::NodeId;

use super::{
    Event, Mutation, REGIONS, ROUND_MS, World, dictionary_sync,
    node::{self, Running},
    store::{self, lock},
};

impl World {
    pub(super) fn start(&mut self, node: usize) {
        let slot = &mut self.nodes[node];
        if slot.is_up() || slot.is_removed {
            return;
        }
        self.incarnations += 1;
        (slot.incarnation, slot.is_silent) = (self.incarnations, false);
        let client = store::Client {
            node,
            node_id: slot.node_id,
            incarnation: self.incarnations,
            outbox: Arc::clone(&self.outbox),
        };
        let starting =
            node::start(client, &slot.disk, Arc::clone(&self.net), self.wal_bytes_max, self.options.mutation);
        slot.starting = Some(starting);
        let about = [node as u64, self.incarnations, 0];
        self.step("node starts", about);
        self.work(node);
    }

    /// Runs a node until it can make no further progress.
    pub(super) fn work(&mut self, node: usize) {
        if self.nodes[node].is_paused {
            return;
        }
        if let Some(starting) = &mut self.nodes[node].starting
            && let Some(running) = node::poll(starting)
        {
            self.nodes[node].starting = None;
            self.started(node, running);
        }
        if let Some(running) = &mut self.nodes[node].running {
            if let Err(what) = running.write() {
                self.fail(what);
            }
            self.log_and_label(node);
            self.send_acks(node);
            self.push_updates(node);
        }
        for (woken, at) in self.outbox.take_wakes() {
            self.at(at, Event::Wake(woken));
        }
        for call in self.outbox.take_calls() {
            self.send(call);
        }
    }

    fn started(&mut self, node: usize, running: Running) {
        let slot = &mut self.nodes[node];
        let member = dictionary_sync::Member {
            node_id: slot.node_id,
            region: REGIONS[slot.region],
            dictionary: running.dictionary.clone(),
            placement: None,
            nodes: Vec::new(),
            met: BTreeSet::new(),
            is_paused: false,
        };
        slot.running = Some(running);
        let incarnation = slot.incarnation;
        lock(&self.net).members.insert(node, member);
        self.step("node runs", [node as u64, incarnation, 0]);
        self.view(node);
        self.soon(200, 1_200, Event::Round(node, incarnation));
        if self.has_second_node() {
            // Gossip detects the duplicate ID some time later.
            self.soon(3_000, 9_000, Event::SharedId);
        }
    }

    fn log_and_label(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation;
        let is_early = self.options.mutation == Some(Mutation::AckBeforeSync);
        let Some(running) = &mut self.nodes[node].running else { return };
        if running.group() {
            if is_early {
                running.acknowledge_early();
            }
            // With this mutation the disk is slow, so that the early acknowledgment has consequences.
            self.soon(1, if is_early { 1_500 } else { 15 }, Event::Logged(node, incarnation));
        }
        let Some(running) = &mut self.nodes[node].running else { return };
        if !running.is_labeling && running.has_unlabeled() {
            running.is_labeling = true;
            self.soon(0, 5, Event::Label(node, incarnation));
        }
    }

    fn running(&mut self, node: usize, incarnation: u64) -> Option<&mut Running> {
        let slot = &mut self.nodes[node];
        if slot.incarnation == incarnation { slot.running.as_mut() } else { None }
    }

    pub(super) fn logged(&mut self, node: usize, incarnation: u64) {
        let is_acknowledged = self.options.mutation == Some(Mutation::AckBeforeSync);
        let Some(running) = self.running(node, incarnation) else { return };
        let is_written = running.log(is_acknowledged);
        self.step("log", [node as u64, u64::from(is_written), 0]);
        if !is_written {
            self.after(500, Event::Logged(node, incarnation));
        }
        self.work(node);
    }

    pub(super) fn label(&mut self, node: usize, incarnation: u64) {
        let Some(running) = self.running(node, incarnation) else { return };
        let labeled = running.label();
        if matches!(labeled, Ok(false)) {
            self.after(1_000, Event::Label(node, incarnation));
        } else {
            running.is_labeling = false;
        }
        self.step("label", [node as u64, u64::from(labeled == Ok(true)), 0]);
        if let Err(what) = labeled {
            self.fail(what);
        }
        let late = std::mem::take(&mut lock(&self.net).late);
        for (at, request) in late {
            self.step("delayed query", [node as u64, at as u64, 0]);
            let member = lock(&self.net).members.get(&at).map(|member| member.dictionary.clone());
            if let Some(dictionary) = member {
                // The requester has timed out, so the response is dropped.
                dictionary.name(&request).ok();
            }
        }
        self.work(node);
    }

    /// Runs the node's periodic anti-entropy round with one peer.
    pub(super) fn round(&mut self, node: usize, incarnation: u64) {
        if self.running(node, incarnation).is_none() {
            return;
        }
        let others = lock(&self.net).members.get(&node).map_or_else(Vec::new, |member| {
            member.nodes.iter().copied().filter(|other| *other != member.node_id).collect::<Vec<NodeId>>()
        });
        if !others.is_empty() {
            let with = others[(self.now / ROUND_MS) as usize % others.len()];
            self.step("compare names", [node as u64, with.get().into(), 0]);
            lock(&self.net).compare(node, with);
        }
        self.use_metadata(node);
        self.after(ROUND_MS, Event::Round(node, incarnation));
        self.work(node);
    }

    pub(super) fn push_updates(&mut self, node: usize) {
        let net = lock(&self.net);
        let Some(member) = net.members.get(&node).cloned() else { return };
        let is_peer = |other: &NodeId| *other != member.node_id && net.is_same_region(*other, member.node_id);
        let others: Vec<NodeId> = member.nodes.iter().copied().filter(is_peer).collect();
        drop(net);
        let Some(placement) = &member.placement else { return };
        for (to, requests) in
            member.dictionary.take_pushes(&others, |partition| placement.owners(member.region, partition))
        {
            for request in requests {
                let Some(at) = lock(&self.net).reach(node, to) else { continue };
                self.soon(1, 60, Event::Learn(at, request.clone()));
                if self.random.percent(5) {
                    self.soon(1, 3_000, Event::Learn(at, request));
                }
            }
        }
    }
}
