//! Which agents are connected to this node now, how many came and went since somebody looked, and which of
//! them are clones.
//!
//! An agent has one control stream at a time. Two processes that are alive side by side with the same key run
//! on hosts with a copied disk. The one that is connected keeps its identity, and the other one is told to
//! generate a new key. It is not admitted until then, so it cannot overwrite what is known of the first host.
//!
//! Clones of a running process, and those that connect in the same moment, are admitted and only recognized
//! by their heartbeats. When such a clone has gone, the other one says Hello again, because the controller
//! knows the host that did so last.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// Agents that are named when several came or went; the rest is a number.
const NAMED_MAX: usize = 5;

/// Agents send a heartbeat at least every three seconds. After a longer pause, messages may be old ones that
/// the network or a node that stood still had kept back.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Two streams that are heard for this long are of two hosts.
const SIDE_BY_SIDE: Duration = Duration::from_secs(5);
/// Processes that can wait for one identity at the same time; more get their turn later.
const CONTENDERS_MAX: usize = 64;
/// A contender that has not returned for its verdict within this time may lose its place.
const CONTENDER_TIMEOUT: Duration = Duration::from_secs(60);

/// Control streams of agents; clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sessions {
    open: Arc<Mutex<Open>>,
}

#[derive(Debug, Default)]
struct Open {
    agents: HashMap<u32, Session>,
    /// Agent IDs by identity.
    ids: HashMap<Arc<str>, u32>,
    /// Number of the latest stream.
    last_stream: u64,
    moves: Moves,
}

/// An agent's connection.
#[derive(Debug, Clone)]
pub(crate) struct Session {
    pub(crate) since: Instant,
    /// What the agent said; mostly nothing.
    pub(crate) region: Box<str>,
    /// The oldest first: an agent that comes anew may have left one behind.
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
    /// A later stream has ended, so the controller knows the host of that one.
    is_replaced: bool,
    /// Since when it is heard without a pause.
    steady_since: Instant,
    heard: Instant,
}

impl Stream {
    /// Whether both were heard for a while at the same time.
    fn is_beside(&self, other: &Self) -> bool {
        let begin = self.steady_since.max(other.steady_since);
        self.heard.min(other.heard).saturating_duration_since(begin) >= SIDE_BY_SIDE
    }
}

/// Who came and who went.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Moves {
    pub(crate) came: Named,
    pub(crate) went: Named,
}

/// Agents: how many, and a few of them by id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Named {
    pub(crate) count: u64,
    pub(crate) named: Vec<u32>,
}

impl Named {
    fn add(&mut self, agent_id: u32) {
        self.count += 1;
        if self.named.len() < NAMED_MAX {
            self.named.push(agent_id);
        }
    }
}

/// Whether a process may use an identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Admit,
    /// Another process had the identity a moment ago. It is not known yet whether that one is still alive.
    Retry,
    IsClone,
}

impl Sessions {
    /// Decides on a Hello, before it changes anything.
    pub(super) fn screen(&self, identity: &str, instance: u64, now: Instant) -> Verdict {
        let open = &mut *self.lock();
        let Some(session) = open.ids.get(identity).and_then(|id| open.agents.get_mut(id)) else {
            return Verdict::Admit;
        };
        let Session { streams, contenders, was_cloned, .. } = session;
        let age = |then: Instant| now.saturating_duration_since(then);
        let is_alive = |stream: &&Stream| stream.instance != instance && age(stream.heard) <= PAUSE_MAX;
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
        if holder.heard.saturating_duration_since(holder.steady_since.max(contenders[at].1)) < SIDE_BY_SIDE {
            return Verdict::Retry;
        }
        contenders.swap_remove(at);
        *was_cloned = true;
        Verdict::IsClone
    }

    /// Notes a stream of an agent until the answer is dropped.
    pub(super) fn enter(
        &self,
        agent_id: u32,
        region: &str,
        identity: &str,
        instance: u64,
        now: Instant,
    ) -> Entered {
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
        session.streams.push(Stream { number, instance, is_replaced: false, steady_since: now, heard: now });
        if session.streams.len() == 1 {
            open.moves.came.add(agent_id);
        }
        Entered { sessions: self.clone(), agent_id, number }
    }

    /// Agents that are connected.
    pub(crate) fn count(&self) -> u64 {
        self.lock().agents.len() as u64
    }

    /// How an agent is connected; none when it is not.
    pub(crate) fn of(&self, agent_id: u32) -> Option<Session> {
        self.lock().agents.get(&agent_id).cloned()
    }

    /// Who came and went since this was asked last.
    pub(crate) fn take_moves(&self) -> Moves {
        std::mem::take(&mut self.lock().moves)
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a node does after a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Beat {
    Fine,
    /// Another host used the agent's id before this one, and still does.
    IsClone,
    /// The controller knows another host by this id, which has gone: the agent must say Hello again.
    IsReplaced,
    /// A clone was rejected. Another node may have admitted it before, so the host must be described again.
    WasCloned,
}

/// A stream of an agent.
#[derive(Debug)]
pub(super) struct Entered {
    sessions: Sessions,
    agent_id: u32,
    number: u64,
}

impl Entered {
    /// Notes a heartbeat.
    pub(super) fn beat(&self, now: Instant) -> Beat {
        let mut open = self.sessions.lock();
        let Some(session) = open.agents.get_mut(&self.agent_id) else { return Beat::Fine };
        let Some(at) = session.streams.iter().position(|stream| stream.number == self.number) else {
            return Beat::Fine;
        };
        let (older, rest) = session.streams.split_at_mut(at);
        let stream = &mut rest[0];
        if now.saturating_duration_since(stream.heard) > PAUSE_MAX {
            stream.steady_since = now;
        }
        stream.heard = now;
        if older.iter().any(|older| older.is_beside(stream)) {
            return Beat::IsClone;
        }
        if std::mem::take(&mut session.was_cloned) {
            return Beat::WasCloned;
        }
        if stream.is_replaced && session.streams.len() == 1 { Beat::IsReplaced } else { Beat::Fine }
    }
}

impl Drop for Entered {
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
            open.moves.went.add(self.agent_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_there_until_its_last_stream_ends() {
        let sessions = Sessions::default();
        let enter = |agent_id, region| sessions.enter(agent_id, region, "m", 1, Instant::now());
        let one = enter(7, "eu");
        let two = enter(7, "");
        assert_eq!(sessions.of(7).map(|session| session.region), Some("eu".into()));
        drop(one);
        assert!(sessions.of(7).is_some());
        assert_eq!(sessions.take_moves().came, Named { count: 1, named: vec![7] });
        drop(two);
        assert!(sessions.of(7).is_none());
        let many: Vec<_> = (0..20).map(|agent| enter(agent, "")).collect();
        let moves = sessions.take_moves();
        assert_eq!((moves.went.count, moves.came.count, moves.came.named.len()), (1, 20, NAMED_MAX));
        drop(many);
        assert_eq!(sessions.take_moves().went.count, 20);
    }

    /// Two streams of one agent id, of which each is heard at these seconds; the second one comes at 10.
    #[track_caller]
    fn check(first: &[u64], second: &[u64], are_clones: bool) {
        let sessions = Sessions::default();
        let begin = Instant::now();
        let at = |second: u64| begin + Duration::from_secs(second);
        let one = sessions.enter(7, "", "m", 1, at(0));
        let other = sessions.enter(7, "", "m", 1, at(10));
        let mut beats: Vec<_> = first.iter().map(|second| (*second, &one)).collect();
        beats.extend(second.iter().map(|second| (*second, &other)));
        beats.sort_by_key(|(second, _)| *second);
        let mut told = Vec::new();
        for (second, stream) in beats {
            match stream.beat(at(second)) {
                Beat::Fine => {}
                Beat::IsClone => told.push(stream.number),
                Beat::IsReplaced | Beat::WasCloned => panic!("both are there"),
            }
        }
        assert!(!told.contains(&one.number), "the first host keeps its id");
        assert_eq!(told.contains(&other.number), are_clones, "{first:?} {second:?}");
        drop(other);
        assert_eq!(one.beat(at(31)), Beat::IsReplaced);
        let again = sessions.enter(7, "", "m", 1, at(32));
        drop(one);
        assert_eq!(again.beat(at(33)), Beat::Fine);
    }

    #[test]
    fn two_hosts_with_one_id_are_clones_and_an_agent_that_comes_again_is_none() {
        let all: Vec<u64> = (0..30).collect();
        let third: Vec<u64> = (0..30).step_by(3).collect();
        let late: Vec<u64> = (11..30).collect();
        check(&all, &late, true);
        check(&third, &late, true);
        // The host was restarted, and its former stream is still open.
        check(&all[..9], &late, false);
        // A network that was interrupted delivers what it had kept back.
        check(&[0, 1, 2, 22, 22, 22], &late, false);
        // The second one went at once.
        check(&all, &[11, 12], false);
    }

    /// Process 1 is connected and heard at these seconds. `instance` tries to connect each second from 10 on.
    /// Returns the second and the verdict that ends its attempts.
    fn contend(heard: &[u64], instance: u64) -> (u64, Verdict) {
        let sessions = Sessions::default();
        let begin = Instant::now();
        let at = |second: u64| begin + Duration::from_secs(second);
        let holder = sessions.enter(7, "", "m", 1, at(0));
        let mut verdicts = (0..60).filter_map(|second| {
            for _ in heard.iter().filter(|heard| **heard == second) {
                assert_eq!(holder.beat(at(second)), Beat::Fine);
            }
            (second >= 10).then(|| (second, sessions.screen("m", instance, at(second))))
        });
        let (second, verdict) = verdicts.find(|(_, verdict)| *verdict != Verdict::Retry).unwrap();
        assert_eq!(holder.beat(at(second)) == Beat::WasCloned, verdict == Verdict::IsClone);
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
