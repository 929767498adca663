//! Connections between agents and nodes. Messages arrive in order, but sometimes late. A connection may break
//! at any time, and either side may notice late or never.

use std::collections::VecDeque;

use metaflow_actors::ingester::Acks;
use metaflow_actors::metadata::dictionary::NodeId;
use metaflow_actors::metadata::placement::shard_of;
use metaflow_agent::delivery::sender::{ConnectionOutcome, LinkTimeout, Session};
use metaflow_wire::{Batch, IngestAck, Rejection, SeqRange};

use super::{
    Event, REGIONS, World, address,
    node::{BatchOutcome, Stream},
    store::lock,
};

/// An agent abandons a connection if the node has not accepted it within this time.
const WELCOME_TIMEOUT_MS: u64 = 2_000;
const TICK_MS: u64 = 250;
const HEARTBEAT_MS: u64 = 1_000;
/// Maximum number of batches in transit.
const BATCHES_IN_TRANSIT_MAX: usize = 8;
/// Retry interval for a message while the network is cut.
const RETRY_INTERVAL_MS: u64 = 200;

pub(super) enum Up {
    Hello(u32),
    Heartbeat,
    Batch(Batch),
    Closed,
}

pub(super) enum Down {
    Welcome(u32, Vec<String>),
    Servers(Vec<String>),
    Heartbeat,
    Ack(IngestAck),
    Reset,
}

pub(super) struct Connection {
    pub(super) agent: usize,
    pub(super) node: usize,
    /// The incarnation of the node that this connection belongs to.
    incarnation: u64,
    to_node: VecDeque<(u64, Up)>,
    to_agent: VecDeque<(u64, Down)>,
    pub(super) stream: Option<Stream>,
    sent_servers: Vec<String>,
}

impl World {
    pub(super) fn try_server(&mut self, agent: usize, number: u64) {
        let it = &mut self.agents[agent];
        if it.attempts != number || it.spool.is_none() || it.connection.is_some() {
            return;
        }
        let Some(server) = it.servers.current() else { return };
        let Some(node) = (0..self.nodes.len()).find(|node| address(*node) == server) else { return };
        self.events_scheduled += 1;
        let id = self.events_scheduled;
        it.connection = Some(id);
        (it.since_ms, it.is_welcome) = (self.now, false);
        let agent_id = it.spool.as_ref().map_or(0, |spool| spool.agent_id());
        let incarnation = self.nodes[node].incarnation;
        let connection = Connection {
            agent,
            node,
            incarnation,
            to_node: VecDeque::new(),
            to_agent: VecDeque::new(),
            stream: None,
            sent_servers: Vec::new(),
        };
        self.connections.insert(id, connection);
        self.step("agent connects", [agent as u64, node as u64, id]);
        if self.nodes[node].running.is_some() {
            self.send_to_node(id, Up::Hello(agent_id));
        } else if !self.nodes[node].is_silent {
            self.send_to_agent(id, Down::Reset);
        }
        self.after(WELCOME_TIMEOUT_MS, Event::ConnectTimeout(agent, number));
    }

    pub(super) fn connect_timed_out(&mut self, agent: usize, number: u64) {
        let it = &self.agents[agent];
        if it.attempts == number && it.connection.is_some() && !it.is_welcome {
            self.disconnected(agent, ConnectionOutcome::Unreachable);
        }
    }

    /// Handles the end of a connection on the agent's side.
    pub(super) fn disconnected(&mut self, agent: usize, how: ConnectionOutcome) {
        let now = self.outbox.instant();
        let random = self.random.next_u64();
        let it = &mut self.agents[agent];
        let connection = it.connection.take();
        it.session = None;
        it.is_welcome = false;
        it.attempts += 1;
        let (pause, number) = (it.servers.next(how, now, &it.config, random), it.attempts);
        if let Some(connection) = connection {
            self.send_to_node(connection, Up::Closed);
        }
        self.step("agent detached", [agent as u64, how as u64, pause.as_millis() as u64]);
        self.after(pause.as_millis() as u64 + 1, Event::Connect(agent, number));
    }

    pub(super) fn tick(&mut self, agent: usize) {
        self.after(TICK_MS, Event::Tick(agent));
        let now = self.outbox.instant();
        let random = self.random.next_u64();
        let now_ms = self.now;
        let it = &mut self.agents[agent];
        let (Some(connection), Some(session), Some(spool)) = (it.connection, &mut it.session, &it.spool)
        else {
            return;
        };
        if let Err(broken) = session.check(now, &it.config) {
            self.disconnected(
                agent,
                if matches!(broken, LinkTimeout::Silent(_)) {
                    ConnectionOutcome::IdleTimeout
                } else {
                    ConnectionOutcome::Lost
                },
            );
            return;
        }
        if session.is_ready_to_move(spool, now) {
            self.disconnected(agent, ConnectionOutcome::Reassigned);
            return;
        }
        if session.move_at().is_none() {
            session.plan_move(&it.servers, now, &it.config, random);
        }
        if now_ms >= it.beat_ms + HEARTBEAT_MS {
            it.beat_ms = now_ms;
            self.send_to_node(connection, Up::Heartbeat);
        }
        self.note_served(agent);
        self.send_batches(agent);
    }

    fn send_batches(&mut self, agent: usize) {
        let now = self.outbox.instant();
        let Some(id) = self.agents[agent].connection else { return };
        while let Some(connection) = self.connections.get(&id)
            && connection.to_node.len() < BATCHES_IN_TRANSIT_MAX
            && let Some(batch) = self.agents[agent].next_batch(now)
        {
            self.send_to_node(id, Up::Batch(batch));
        }
    }

    pub(super) fn send_to_node(&mut self, id: u64, message: Up) {
        let due = self.now + self.delay();
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let due = connection.to_node.back().map_or(due, |(last, _)| due.max(*last));
        connection.to_node.push_back((due, message));
        self.at(due, Event::Up(id));
    }

    pub(super) fn send_to_agent(&mut self, id: u64, message: Down) {
        let due = self.now + self.delay();
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let due = connection.to_agent.back().map_or(due, |(last, _)| due.max(*last));
        connection.to_agent.push_back((due, message));
        self.at(due, Event::Down(id));
    }

    fn delay(&mut self) -> u64 {
        let is_slow = !self.is_healed && !self.is_quiet && self.random.percent(5);
        if is_slow { self.random.between(50, 1_500) } else { self.random.between(1, 10) }
    }

    /// Delivers a message to a node.
    pub(super) fn deliver_to_node(&mut self, id: u64) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let (agent, node, incarnation) = (connection.agent, connection.node, connection.incarnation);
        if self.agent_cuts.contains(&(agent, node)) {
            self.after(RETRY_INTERVAL_MS, Event::Up(id));
            return;
        }
        let Some((_, message)) = connection.to_node.pop_front() else { return };
        let slot = &mut self.nodes[node];
        let is_silent = slot.is_silent;
        let Some(running) = slot.running.as_mut().filter(|_| slot.incarnation == incarnation) else {
            if !is_silent {
                self.send_to_agent(id, Down::Reset);
            }
            return;
        };
        match message {
            Up::Hello(agent_id) => match running.hello(&self.agents[agent].machine, agent_id) {
                Ok(stream) => {
                    let agent_id = stream.agent_id;
                    let servers = self.servers_of(node, agent_id);
                    if let Some(connection) = self.connections.get_mut(&id) {
                        connection.stream = Some(stream);
                        connection.sent_servers.clone_from(&servers);
                    }
                    self.step("node welcomes", [node as u64, agent as u64, agent_id.into()]);
                    self.publish_host(id);
                    self.send_to_agent(id, Down::Welcome(agent_id, servers));
                }
                Err(_) => {
                    self.step("node refuses", [node as u64, agent as u64, 0]);
                    self.send_to_agent(id, Down::Reset);
                }
            },
            Up::Heartbeat => {
                self.publish_host(id);
                self.send_to_agent(id, Down::Heartbeat);
            }
            Up::Batch(batch) => {
                let (seq, resent) = (batch.seq, batch.resent);
                let Some(stream) = &mut connection.stream else { return };
                match running.batch(batch, stream) {
                    BatchOutcome::Done => {
                        self.step("batch taken", [node as u64, agent as u64, seq << 1 | u64::from(resent)]);
                    }
                    BatchOutcome::Blocked(batch) => {
                        connection.to_node.push_front((self.now, Up::Batch(*batch)));
                        self.after(RETRY_INTERVAL_MS, Event::Up(id));
                        return;
                    }
                    BatchOutcome::Refused(_) => {
                        self.step("stream is refused", [node as u64, agent as u64, seq]);
                        self.send_to_agent(id, Down::Reset);
                    }
                }
            }
            Up::Closed => {
                self.connections.remove(&id);
            }
        }
        self.work(node);
    }

    /// Delivers a message to an agent.
    pub(super) fn deliver_to_agent(&mut self, id: u64) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let (agent, node) = (connection.agent, connection.node);
        if self.agent_cuts.contains(&(agent, node)) {
            self.after(RETRY_INTERVAL_MS, Event::Down(id));
            return;
        }
        let Some((_, message)) = connection.to_agent.pop_front() else { return };
        let now = self.outbox.instant();
        let random = self.random.next_u64();
        let it = &mut self.agents[agent];
        if it.connection != Some(id) {
            return;
        }
        if let (Down::Welcome(agent_id, servers), Some(spool)) = (&message, &mut it.spool) {
            it.servers.set_advertised(&address(node), servers);
            spool.set_agent_id(*agent_id).expect("the spool directory is usable");
            it.session = Some(Session::new(now, it.servers.idle_timeout(now, it.config.idle_timeout)));
            (it.is_welcome, it.welcomes) = (true, it.welcomes + 1);
        }
        let Some(session) = &mut it.session else {
            if matches!(message, Down::Reset) {
                self.disconnected(agent, ConnectionOutcome::Unreachable);
            }
            return;
        };
        match message {
            Down::Welcome(..) => session.plan_move(&it.servers, now, &it.config, random),
            Down::Servers(servers) => {
                session.record_activity(now);
                it.servers.set_advertised(&address(node), &servers);
                session.plan_move(&it.servers, now, &it.config, random);
            }
            Down::Heartbeat => session.record_activity(now),
            Down::Ack(ack) => {
                if let Some(rejection) = ack.rejected.first() {
                    let what = format!("I5: batch {:x} was rejected: {}", rejection.seq, rejection.reason);
                    self.violation.get_or_insert(what);
                    return;
                }
                it.note_received(&ack);
                let committed = ack.committed.last().map_or(0, |range| range.last);
                if let (Some(spool), Some(session)) = (&mut it.spool, &mut it.session) {
                    session.apply_ack(ack, spool, now);
                    let oldest = spool.next_after(None).map_or(0, |(seq, _)| seq);
                    self.step("ack arrives", [agent as u64, committed, oldest]);
                }
            }
            Down::Reset => {
                self.disconnected(agent, ConnectionOutcome::Lost);
                return;
            }
        }
        self.send_batches(agent);
    }

    /// Sends a node's acknowledgments and other messages to its agents.
    pub(super) fn send_acks(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation;
        let Some(credit) = self.nodes[node].running.as_ref().map(|running| running.credit()) else { return };
        let mut messages = Vec::new();
        for (id, connection) in &mut self.connections {
            if connection.node != node || connection.incarnation != incarnation {
                continue;
            }
            let Some(stream) = &mut connection.stream else { continue };
            let acks = stream.responses.take();
            let is_incomplete = acks.incomplete;
            if !acks.is_empty() || (credit == 0) != (stream.credit_sent == 0) {
                stream.credit_sent = credit;
                messages.push((*id, Down::Ack(message(acks, credit))));
            }
            if is_incomplete {
                messages.push((*id, Down::Reset));
            }
        }
        for (id, message) in messages {
            self.send_to_agent(id, message);
        }
    }

    /// An agent's assigned servers, according to a node's view of the cluster.
    pub(super) fn servers_of(&self, node: usize, agent_id: u32) -> Vec<String> {
        let net = lock(&self.net);
        let placement = net.members.get(&node).and_then(|member| member.placement.clone());
        let Some(placement) = placement else { return vec![] };
        let region = self.nodes[node].region;
        let index_of = |id: NodeId| self.nodes.iter().position(|slot| slot.node_id == id);
        let servers = placement.servers(REGIONS[region], shard_of(agent_id));
        servers
            .iter()
            .filter_map(index_of)
            .filter(|at| self.nodes[*at].region == region)
            .map(address)
            .collect()
    }

    /// Sends new server lists to agents whose assignment has changed.
    pub(super) fn send_server_lists(&mut self, node: usize) {
        let agents: Vec<(u64, u32)> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.node == node)
            .filter_map(|(id, connection)| Some((*id, connection.stream.as_ref()?.agent_id)))
            .collect();
        for (id, agent_id) in agents {
            let servers = self.servers_of(node, agent_id);
            if let Some(connection) = self.connections.get_mut(&id)
                && connection.sent_servers != servers
            {
                connection.sent_servers.clone_from(&servers);
                self.send_to_agent(id, Down::Servers(servers));
            }
        }
    }

    /// Handles a node's crash. Its kernel may reset the connections, or the agents may get no signal.
    pub(super) fn break_streams(&mut self, node: usize, sends_reset: bool) {
        let broken: Vec<u64> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.node == node)
            .map(|(id, _)| *id)
            .collect();
        for id in broken {
            if let Some(connection) = self.connections.get_mut(&id) {
                connection.stream = None;
                // Some of the messages in transit may still arrive.
                let cut = self.random.index(connection.to_agent.len() + 1);
                connection.to_agent.truncate(cut);
            }
            if sends_reset {
                self.send_to_agent(id, Down::Reset);
            }
        }
    }
}

fn message(acks: Acks, credit_bytes: u64) -> IngestAck {
    let Acks { received, committed, rejected, incomplete: _ } = acks;
    let ranges = |runs: metaflow_actors::ingester::Runs| {
        runs.iter().map(|(first, last)| SeqRange { first, last }).collect()
    };
    let rejected = rejected.into_iter().map(|(seq, reason)| Rejection { seq, reason }).collect();
    IngestAck { received: ranges(received), committed: ranges(committed), rejected, credit_bytes }
}
