//! Tracks the agents connected to this node and recent connects and disconnects, and detects clones.
//!
//! An agent has one control stream at a time. Two live processes with the same key indicate a cloned disk.
//! The connected one keeps its identity, and the other must generate a new key. It is rejected until then, so
//! it cannot overwrite the first host's inventory.
//!
//! Clones of a running process, and clones that connect simultaneously, are admitted and only detected by
//! their heartbeats. When such a clone disconnects, the remaining agent sends Hello again, because the
//! controller keeps the host from the most recent Hello.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// Number of connected or disconnected agents listed by ID. The rest are only counted.
const NAMED_MAX: usize = 5;

/// Agents send a heartbeat at least every three seconds. After a longer gap, messages may be stale ones
/// delayed by the network or a paused node.
const HEARTBEAT_GAP_MAX: Duration = Duration::from_secs(5);
/// Two streams that are both active for this long come from different hosts.
const CLONE_OVERLAP_MIN: Duration = Duration::from_secs(5);
/// Processes that can wait for one identity at the same time; more get their turn later.
const CONTENDERS_MAX: usize = 64;
/// A contender that has not returned for its verdict within this time may lose its place.
const CONTENDER_TIMEOUT: Duration = Duration::from_secs(60);

/// The agents' control streams. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sessions {
    open: Arc<Mutex<SessionTable>>,
}

#[derive(Debug, Default)]
struct SessionTable {
    agents: HashMap<u32, Session>,
    /// Agent IDs by identity.
    ids: HashMap<Arc<str>, u32>,
    /// Number of the most recent stream.
    last_stream: u64,
    churn: Churn,
}

/// An agent's connection.
#[derive(Debug, Clone)]
pub(crate) struct Session {
    pub(crate) since: Instant,
    /// The region that the agent reported, usually empty.
    pub(crate) region: Box<str>,
    /// Oldest first. A reconnecting agent may have left a stale stream behind.
    streams: Vec<Stream>,
    identity: Arc<str>,
    /// Other processes with the same key that want to connect, and since when.
    contenders: Vec<(u64, Instant)>,
    /// A clone was rejected since the last heartbeat.
    was_cloned: bool,
}

#[derive(Debug, Clone)]
struct Stream {
    number: u64,
    /// The agent process.
    instance: u64,
    /// A later stream has ended, so the controller remembers that stream's host.
    is_replaced: bool,
    /// Start of the current run of heartbeats without a gap.
    steady_since: Instant,
    last_seen: Instant,
}

impl Stream {
    /// Whether both streams were active at the same time for long enough.
    fn overlaps(&self, other: &Self) -> bool {
        let begin = self.steady_since.max(other.steady_since);
        self.last_seen.min(other.last_seen).saturating_duration_since(begin) >= CLONE_OVERLAP_MIN
    }
}

/// Agents that connected and disconnected.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Churn {
    pub(crate) connected: AgentSample,
    pub(crate) disconnected: AgentSample,
}

/// A count of agents with a sample of their IDs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AgentSample {
    pub(crate) count: u64,
    pub(crate) ids: Vec<u32>,
}

impl AgentSample {
    fn add(&mut self, agent_id: u32) {
        self.count += 1;
        if self.ids.len() < NAMED_MAX {
            self.ids.push(agent_id);
        }
    }
}

/// Whether a process may use an identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Admit,
    /// Another process had the identity a moment ago. It is not known yet whether that one is still alive.
    Retry,
    IsClone,
}

impl Sessions {
    /// Decides whether to admit a Hello, before it takes effect.
    pub(crate) fn screen(&self, identity: &str, instance: u64, now: Instant) -> Verdict {
        let open = &mut *self.lock();
        let Some(session) = open.ids.get(identity).and_then(|id| open.agents.get_mut(id)) else {
            return Verdict::Admit;
        };
        let Session { streams, contenders, was_cloned, .. } = session;
        let age = |then: Instant| now.saturating_duration_since(then);
        let is_alive =
            |stream: &&Stream| stream.instance != instance && age(stream.last_seen) <= HEARTBEAT_GAP_MAX;
        let Some(holder) = streams.iter().find(is_alive) else { return Verdict::Admit };
        if streams.iter().any(|stream| stream.instance == instance && stream.number < holder.number) {
            // This process was here first, and only reconnects.
            return Verdict::Admit;
        }
        let Some(at) = contenders.iter().position(|(known, _)| *known == instance) else {
            contenders.retain(|(_, since)| age(*since) < CONTENDER_TIMEOUT);
            if contenders.len() < CONTENDERS_MAX {
                contenders.push((instance, now));
            }
            return Verdict::Retry;
        };
        if holder.last_seen.saturating_duration_since(holder.steady_since.max(contenders[at].1))
            < CLONE_OVERLAP_MIN
        {
            return Verdict::Retry;
        }
        contenders.swap_remove(at);
        *was_cloned = true;
        Verdict::IsClone
    }

    /// Registers an agent's stream until the returned guard is dropped.
    pub(crate) fn register(
        &self,
        agent_id: u32,
        region: &str,
        identity: &str,
        instance: u64,
        now: Instant,
    ) -> SessionGuard {
        let identity: Arc<str> = identity.into();
        let mut open = self.lock();
        open.last_stream += 1;
        let number = open.last_stream;
        open.ids.insert(Arc::clone(&identity), agent_id);
        let session = open.agents.entry(agent_id).or_insert_with(|| Session {
            since: now,
            region: region.into(),
            streams: Vec::new(),
            identity,
            contenders: Vec::new(),
            was_cloned: false,
        });
        session.streams.push(Stream {
            number,
            instance,
            is_replaced: false,
            steady_since: now,
            last_seen: now,
        });
        if session.streams.len() == 1 {
            open.churn.connected.add(agent_id);
        }
        SessionGuard { sessions: self.clone(), agent_id, number }
    }

    /// The number of connected agents.
    pub(crate) fn count(&self) -> u64 {
        self.lock().agents.len() as u64
    }

    /// An agent's session, if it is connected.
    pub(crate) fn get(&self, agent_id: u32) -> Option<Session> {
        self.lock().agents.get(&agent_id).cloned()
    }

    /// The connects and disconnects since the last call.
    pub(crate) fn take_churn(&self) -> Churn {
        std::mem::take(&mut self.lock().churn)
    }

    fn lock(&self) -> MutexGuard<'_, SessionTable> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The outcome of a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeartbeatOutcome {
    Healthy,
    /// Another host was already using this agent ID and still is.
    IsClone,
    /// The controller associates this ID with another host, which has disconnected. The agent must send Hello
    /// again.
    IsReplaced,
    /// A clone was rejected. Another node may have admitted it before, so the host must be described again.
    WasCloned,
}

/// An agent's registered stream.
#[derive(Debug)]
pub(crate) struct SessionGuard {
    sessions: Sessions,
    agent_id: u32,
    number: u64,
}

impl SessionGuard {
    /// Records a heartbeat.
    pub(crate) fn heartbeat(&self, now: Instant) -> HeartbeatOutcome {
        let mut open = self.sessions.lock();
        let Some(session) = open.agents.get_mut(&self.agent_id) else { return HeartbeatOutcome::Healthy };
        let Some(at) = session.streams.iter().position(|stream| stream.number == self.number) else {
            return HeartbeatOutcome::Healthy;
        };
        let (older, rest) = session.streams.split_at_mut(at);
        let stream = &mut rest[0];
        if now.saturating_duration_since(stream.last_seen) > HEARTBEAT_GAP_MAX {
            stream.steady_since = now;
        }
        stream.last_seen = now;
        if older.iter().any(|older| older.overlaps(stream)) {
            return HeartbeatOutcome::IsClone;
        }
        if std::mem::take(&mut session.was_cloned) {
            return HeartbeatOutcome::WasCloned;
        }
        if stream.is_replaced && session.streams.len() == 1 {
            HeartbeatOutcome::IsReplaced
        } else {
            HeartbeatOutcome::Healthy
        }
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        let mut open = self.sessions.lock();
        let Some(session) = open.agents.get_mut(&self.agent_id) else { return };
        session.streams.retain(|stream| stream.number != self.number);
        for older in session.streams.iter_mut().filter(|stream| stream.number < self.number) {
            older.is_replaced = true;
        }
        if session.streams.is_empty() {
            let identity = Arc::clone(&session.identity);
            if open.ids.get(&identity) == Some(&self.agent_id) {
                open.ids.remove(&identity);
            }
            open.agents.remove(&self.agent_id);
            open.churn.disconnected.add(self.agent_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_is_connected_until_its_last_stream_ends() {
        let sessions = Sessions::default();
        let register = |agent_id, region| sessions.register(agent_id, region, "m", 1, Instant::now());
        let one = register(7, "eu");
        let two = register(7, "");
        assert_eq!(sessions.get(7).map(|session| session.region), Some("eu".into()));
        drop(one);
        assert!(sessions.get(7).is_some());
        assert_eq!(sessions.take_churn().connected, AgentSample { count: 1, ids: vec![7] });
        drop(two);
        assert!(sessions.get(7).is_none());
        let many: Vec<_> = (0..20).map(|agent| register(agent, "")).collect();
        let churn = sessions.take_churn();
        assert_eq!(
            (churn.disconnected.count, churn.connected.count, churn.connected.ids.len()),
            (1, 20, NAMED_MAX)
        );
        drop(many);
        assert_eq!(sessions.take_churn().disconnected.count, 20);
    }

    /// Simulates two streams with one agent ID that send heartbeats at the given seconds. The second connects
    /// at 10.
    #[track_caller]
    fn check(first: &[u64], second: &[u64], are_clones: bool) {
        let sessions = Sessions::default();
        let begin = Instant::now();
        let at = |second: u64| begin + Duration::from_secs(second);
        let one = sessions.register(7, "", "m", 1, at(0));
        let other = sessions.register(7, "", "m", 1, at(10));
        let mut beats: Vec<_> = first.iter().map(|second| (*second, &one)).collect();
        beats.extend(second.iter().map(|second| (*second, &other)));
        beats.sort_by_key(|(second, _)| *second);
        let mut flagged = Vec::new();
        for (second, stream) in beats {
            match stream.heartbeat(at(second)) {
                HeartbeatOutcome::Healthy => {}
                HeartbeatOutcome::IsClone => flagged.push(stream.number),
                HeartbeatOutcome::IsReplaced | HeartbeatOutcome::WasCloned => panic!("both are there"),
            }
        }
        assert!(!flagged.contains(&one.number), "the first host keeps its id");
        assert_eq!(flagged.contains(&other.number), are_clones, "{first:?} {second:?}");
        drop(other);
        assert_eq!(one.heartbeat(at(31)), HeartbeatOutcome::IsReplaced);
        let again = sessions.register(7, "", "m", 1, at(32));
        drop(one);
        assert_eq!(again.heartbeat(at(33)), HeartbeatOutcome::Healthy);
    }

    #[test]
    fn concurrent_streams_are_clones_but_reconnects_are_not() {
        let all: Vec<u64> = (0..30).collect();
        let third: Vec<u64> = (0..30).step_by(3).collect();
        let late: Vec<u64> = (11..30).collect();
        check(&all, &late, true);
        check(&third, &late, true);
        // The host rebooted, and its old stream is still open.
        check(&all[..9], &late, false);
        // The network delivers delayed heartbeats after an outage.
        check(&[0, 1, 2, 22, 22, 22], &late, false);
        // The second stream ended immediately.
        check(&all, &[11, 12], false);
    }

    /// Process 1 is connected and heard at these seconds. `instance` tries to connect each second from 10 on.
    /// Returns the second and the verdict that ends its attempts.
    fn contend(last_seen: &[u64], instance: u64) -> (u64, Verdict) {
        let sessions = Sessions::default();
        let begin = Instant::now();
        let at = |second: u64| begin + Duration::from_secs(second);
        let holder = sessions.register(7, "", "m", 1, at(0));
        let mut verdicts = (0..60).filter_map(|second| {
            for _ in last_seen.iter().filter(|last_seen| **last_seen == second) {
                assert_eq!(holder.heartbeat(at(second)), HeartbeatOutcome::Healthy);
            }
            (second >= 10).then(|| (second, sessions.screen("m", instance, at(second))))
        });
        let (second, verdict) = verdicts.find(|(_, verdict)| *verdict != Verdict::Retry).unwrap();
        assert_eq!(holder.heartbeat(at(second)) == HeartbeatOutcome::WasCloned, verdict == Verdict::IsClone);
        drop(holder);
        assert_eq!(sessions.screen("m", 9, at(second)), Verdict::Admit, "a restart is admitted at once");
        assert!(sessions.lock().ids.is_empty());
        (second, verdict)
    }

    #[test]
    fn a_second_process_is_a_clone_only_if_the_first_one_stays_alive() {
        let all: Vec<u64> = (0..30).collect();
        assert_eq!(contend(&all, 2), (15, Verdict::IsClone));
        assert_eq!(contend(&all, 1), (10, Verdict::Admit), "a reconnect");
        assert_eq!(contend(&all[..3], 2), (10, Verdict::Admit), "a reboot");
        assert_eq!(contend(&all[..10], 2), (15, Verdict::Admit), "a very fast reboot");
        assert_eq!(contend(&[4, 8, 12, 12, 12], 2), (18, Verdict::Admit), "delayed heartbeats");
    }
}
