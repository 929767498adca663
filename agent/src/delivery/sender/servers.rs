//! Chooses the next server to connect to and the backoff before connecting. Does no I/O: the time and a
//! random number are passed in.
//!
//! Servers advertised by a node come first, then the configured ones. When a connection fails or is lost, the
//! next server in the list is tried. The backoff grows only after each full pass through the list, so one
//! dead server among many costs no more than one attempt.
//!
//! An agent that is connected to another region keeps trying the servers that may be in its own. One that is
//! in its own region briefly visits the store shards that its batches are waiting for.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use super::Config;

/// Why a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionOutcome {
    /// The agent is assigned to another node.
    Reassigned,
    /// The connection failed or was closed after the Welcome.
    Lost,
    /// The node sent nothing for too long after the Welcome.
    IdleTimeout,
    Unreachable,
    /// The connection was accepted but the Welcome timed out: the server is overloaded, and each attempt
    /// makes it worse.
    WelcomeTimedOut,
}

/// The servers outside the agent's region, or its node's store shard.
#[derive(Debug, Default)]
pub(super) struct ForeignServers {
    pub includes_current: bool,
    /// The servers to use when none in the agent's region is reachable. Empty without `region_failover`.
    pub failover: Vec<String>,
    /// Servers of the store shards that batches are waiting for.
    pub awaited: Vec<String>,
}

/// The servers in order of preference, and the current one.
#[derive(Debug)]
pub struct Servers {
    configured: Vec<String>,
    pub(super) list: Vec<String>,
    pub(super) at: usize,
    /// Number of servers in the list that a node advertised. Only these are a reason to move; the configured
    /// order is not.
    advertised: usize,
    foreign: ForeignServers,
    /// The servers in the list that are known to be in another region.
    known_foreign: BTreeSet<String>,
    /// The last node reported that the agent's region has no ready node.
    is_region_down: bool,
    /// The current server was chosen only because batches are waiting for its shard.
    pub(super) is_visit: bool,
    cooldowns: BTreeMap<String, Cooldown>,
    /// Failed attempts since the last Welcome.
    failures: u32,
    /// How many of those attempts ended in a Welcome timeout.
    late: u32,
    /// When a node last went silent, and how many have done so in a row.
    silent: Option<(Instant, u32)>,
    /// Window over which agents spread their reconnects after losing their node; see [`Servers::spread`].
    spread: Duration,
}

/// For how long a server that has failed is no reason to leave a working one.
#[derive(Debug, Clone, Copy)]
struct Cooldown {
    until: Instant,
    /// The end while the agent is on none of its assigned nodes.
    unassigned_until: Instant,
    doublings: u32,
}

/// Cooldown for an unreachable server, doubling up to [`COOLDOWN_MAX`]. Other agents may be able to reach it,
/// so nodes keep advertising it.
const COOLDOWN_MIN: Duration = Duration::from_secs(10);
const COOLDOWN_MAX: Duration = Duration::from_secs(600);
/// The first cooldown while the agent is on none of its assigned nodes. Its node may be held back because it
/// keeps crashing. With `move_jitter`, the agent is on an assigned one within 10 s of a brief fault.
const UNASSIGNED_COOLDOWN_MIN: Duration = Duration::from_secs(2);
/// Maximum cooldown for the agent's own servers while it is connected to another region.
const HOME_COOLDOWN_MAX: Duration = Duration::from_secs(60);

/// Backoff when successive servers are overloaded, doubling up to [`OVERLOAD_BACKOFF_MAX`]. Otherwise, with a
/// hundred thousand reconnecting agents, a few servers would spend their time on connections that are
/// abandoned before being served.
const OVERLOAD_BACKOFF_MIN: Duration = Duration::from_secs(1);
const OVERLOAD_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The Welcome timeout grows up to this multiple, also to ease overload: a waiting agent keeps its place in
/// the queue and costs the server nothing.
const WELCOME_TIMEOUT_FACTOR_MAX: u32 = 16;
/// The minimum Welcome timeout, as a multiple of the reconnect window. Where thousands of agents reconnect at
/// once, a slow node is busy rather than hung, and each agent that gives up on it has to connect twice more.
const WELCOME_TIMEOUT_SPREADS: u32 = 10;

/// Nodes that go silent within this time of each other are assumed to share a cause.
const SILENCE_WINDOW: Duration = Duration::from_secs(60);
/// The idle timeout grows up to this multiple. An agent whose node died still has a new one within 10 s.
const IDLE_TIMEOUT_FACTOR_MAX: u32 = 3;

/// Maximum reconnect window that a node can request. Agents that lose their node must reconnect within
/// seconds.
const SPREAD_MAX: Duration = Duration::from_secs(5);

/// Maximum number of servers that a node may advertise.
const SERVERS_MAX: usize = 16;
/// Maximum number of servers whose failures are tracked; enough for several lists.
const COOLDOWNS_MAX: usize = 256;

impl Servers {
    pub fn new(configured: Vec<String>) -> Self {
        Self {
            list: configured.clone(),
            configured,
            at: 0,
            advertised: 0,
            foreign: ForeignServers::default(),
            known_foreign: BTreeSet::new(),
            is_region_down: false,
            is_visit: false,
            cooldowns: BTreeMap::new(),
            failures: 0,
            late: 0,
            silent: None,
            spread: Duration::ZERO,
        }
    }

    pub fn current(&self) -> Option<String> {
        self.list.get(self.at).cloned()
    }

    /// Whether a node advertised the current server. Also true if no node has advertised any.
    pub fn is_advertised(&self) -> bool {
        self.advertised == 0 || self.at < self.advertised
    }

    /// Takes effect with the next call to [`Servers::set_advertised`].
    pub(super) fn set_foreign(&mut self, mut foreign: ForeignServers) {
        foreign.failover.truncate(SERVERS_MAX);
        foreign.awaited.truncate(SERVERS_MAX);
        self.foreign = foreign;
    }

    /// Adopts a node's server list in its order. The configured servers stay at the end as a last resort.
    pub fn set_advertised(&mut self, current: &str, advertised: &[String]) {
        let is_region_down = self.foreign.includes_current && advertised.is_empty();
        if std::mem::replace(&mut self.is_region_down, is_region_down) {
            self.cooldowns.retain(|server, _| !advertised.contains(server));
        }
        // The agent may be able to reach its region even though this node cannot.
        let advertised = if is_region_down { &self.list[..self.advertised] } else { advertised };
        let mut list: Vec<String> = Vec::new();
        let mut add = |servers: &[String]| {
            for server in servers {
                if !server.is_empty() && !list.contains(server) {
                    list.push(server.clone());
                }
            }
            list.len()
        };
        self.advertised = add(&advertised[..advertised.len().min(SERVERS_MAX)]);
        add(&self.foreign.failover);
        add(&self.configured);
        // The nodes know the current server by another address. Keep it as a last resort too.
        self.at = position_or_push(&mut list, current);
        self.known_foreign.retain(|server| server != current && list[self.advertised..].contains(server));
        self.known_foreign.extend(self.foreign.failover.iter().cloned());
        self.known_foreign.extend(self.foreign.includes_current.then(|| current.to_owned()));
        self.list = list;
    }

    /// Sets the window, in milliseconds, over which agents spread their reconnects after losing their node.
    /// Nodes with more agents request a longer window to avoid overloading the other nodes.
    pub fn spread(&mut self, milliseconds: u32) {
        self.spread = Duration::from_millis(milliseconds.into()).min(SPREAD_MAX);
    }

    /// Chooses the next server and returns the delay before connecting.
    pub fn next(&mut self, ended: ConnectionOutcome, now: Instant, config: &Config, random: u64) -> Duration {
        let was_visit = std::mem::take(&mut self.is_visit);
        match ended {
            ConnectionOutcome::Reassigned => {
                let next = self.preferred_server(now).cloned();
                self.is_visit = !self.foreign.includes_current
                    && next.as_ref().is_some_and(|next| !self.better_servers().contains(next));
                if self.foreign.includes_current || was_visit {
                    // Its batches may still be uncommitted, and new ones need their turn.
                    self.fail(now, false);
                } else if let Some(current) = self.list.get(self.at)
                    && self.is_visit
                {
                    // The agent will be back soon.
                    self.cooldowns.remove(current);
                }
                // If this attempt fails, it counts, even if it is early.
                if let Some(cooldown) = next.as_ref().and_then(|next| self.cooldowns.get_mut(next)) {
                    cooldown.until = now;
                }
                let at = next.map_or(0, |next| position_or_push(&mut self.list, &next));
                (self.at, self.failures, self.late) = (at, 0, 0);
                Duration::ZERO
            }
            ConnectionOutcome::Lost | ConnectionOutcome::IdleTimeout => {
                if ended == ConnectionOutcome::IdleTimeout {
                    self.silent = Some((now, self.silences(now) + 1));
                }
                self.fail(now, true);
                (self.failures, self.late) = (0, 0);
                let spread = u64::try_from(self.spread.as_micros()).unwrap_or(u64::MAX).max(1);
                // Use different bits of the random number than the backoff does.
                let late = Duration::from_micros((random >> 20) % spread);
                late + backoff(0, config.backoff_min, config.backoff_max, random)
            }
            ConnectionOutcome::Unreachable | ConnectionOutcome::WelcomeTimedOut => {
                self.fail(now, false);
                self.failures = self.failures.saturating_add(1);
                if ended == ConnectionOutcome::WelcomeTimedOut {
                    self.late = self.late.saturating_add(1);
                    // A single server may just be hung, so try the next one immediately.
                    if self.late > 1 {
                        return backoff(self.late - 2, OVERLOAD_BACKOFF_MIN, OVERLOAD_BACKOFF_MAX, random);
                    }
                }
                let rounds = self.failures / u32::try_from(self.list.len()).unwrap_or(u32::MAX).max(1);
                backoff(rounds, config.backoff_min, config.backoff_max, random)
            }
        }
    }

    /// Returns the idle timeout for the next node, given the base timeout `base_timeout`. If successive nodes
    /// go silent, they are all overloaded, and agents switching between them make it worse.
    pub fn idle_timeout(&self, now: Instant, base_timeout: Duration) -> Duration {
        base_timeout * (1 + self.silences(now)).min(IDLE_TIMEOUT_FACTOR_MAX)
    }

    /// Returns the Welcome timeout for the next server, given the base timeout `limit`.
    pub fn welcome_timeout(&self, limit: Duration) -> Duration {
        let factor = 2_u32.saturating_pow(self.late.saturating_sub(1)).min(WELCOME_TIMEOUT_FACTOR_MAX);
        (limit * factor).max(self.spread * WELCOME_TIMEOUT_SPREADS)
    }

    fn silences(&self, now: Instant) -> u32 {
        let counts = |(at, _): &(Instant, u32)| now.saturating_duration_since(*at) < SILENCE_WINDOW;
        self.silent.filter(counts).map_or(0, |(_, silences)| silences)
    }

    /// Whether the agent is assigned to a different server that it may try now.
    pub fn should_move(&self, now: Instant) -> bool {
        self.preferred_server(now).is_some()
    }

    /// Returns the server to move to: the first one that a node advertised. If the current server was not
    /// advertised, any advertised one is better, because the current one serves this agent only until it
    /// finds another.
    fn preferred_server(&self, now: Instant) -> Option<&String> {
        let ForeignServers { includes_current, failover, awaited } = &self.foreign;
        let is_available = |server: &&String| self.cooldowns.get(*server).is_none_or(|it| now >= it.until);
        if *includes_current {
            let own = self.list.iter().filter(|server| !self.known_foreign.contains(*server));
            // Agents that fail over spread across the other region, instead of staying on its seed nodes.
            let is_assigned = self.list.get(self.at).is_some_and(|current| failover.contains(current));
            return own.chain(failover.iter().filter(|_| !is_assigned)).find(is_available);
        }
        let better = self.better_servers();
        let may_retry_early = |server: &&String| {
            !self.is_advertised() && self.cooldowns.get(*server).is_some_and(|it| now >= it.unassigned_until)
        };
        better.iter().chain(awaited).find(is_available).or_else(|| better.iter().find(may_retry_early))
    }

    /// The advertised servers that are a reason to leave the current one.
    fn better_servers(&self) -> &[String] {
        &self.list[..if self.at < self.advertised { self.at.min(1) } else { self.advertised }]
    }

    /// Advances to the next server after a failure, wrapping around. `was_connected` is whether the failed
    /// server had been serving this agent.
    pub(super) fn fail(&mut self, now: Instant, was_connected: bool) {
        if let Some(server) = self.list.get(self.at) {
            let last = self.cooldowns.get(server);
            // A node that welcomes agents and loses them again at once is likely overloaded.
            let is_relapse = was_connected && last.is_some_and(|last| now < last.until + COOLDOWN_MIN);
            let unassigned_min = if is_relapse { COOLDOWN_MIN } else { UNASSIGNED_COOLDOWN_MIN };
            let doublings = match last {
                // Consecutive failed attempts, as during a node restart, count as one failure.
                Some(last) if !was_connected => last.doublings + u32::from(now >= last.until),
                _ => 0,
            };
            let is_needed = self.foreign.includes_current && !self.known_foreign.contains(server);
            let pause_max = if is_needed { HOME_COOLDOWN_MAX } else { COOLDOWN_MAX };
            let [until, unassigned_until] = [COOLDOWN_MIN, unassigned_min]
                .map(|first| now + first.saturating_mul(1 << doublings.min(16)).min(pause_max));
            if self.cooldowns.len() >= COOLDOWNS_MAX {
                // The map is full, so evict the server whose cooldown ends first.
                let first = self
                    .cooldowns
                    .iter()
                    .min_by_key(|(_, cooldown)| cooldown.until)
                    .map(|(server, _)| server.clone());
                first.and_then(|server| self.cooldowns.remove(&server));
            }
            self.cooldowns.insert(server.clone(), Cooldown { until, unassigned_until, doublings });
        }
        self.at = (self.at + 1) % self.list.len().max(1);
    }
}

fn position_or_push(list: &mut Vec<String>, server: &str) -> usize {
    list.iter().position(|known| known == server).unwrap_or_else(|| {
        list.push(server.to_owned());
        list.len() - 1
    })
}

/// Exponential backoff from `min` to `max`, jittered within its upper half so that agents do not all
/// reconnect at once.
pub(super) fn backoff(failures: u32, min: Duration, max: Duration, random: u64) -> Duration {
    let full = min.saturating_mul(1 << failures.min(16)).min(max);
    let half = full / 2;
    let spread = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX).max(1);
    half + Duration::from_nanos(random % spread)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An agent that has just lost both of its nodes, `a` and `b`, and is served by `c`.
    fn unassigned(now: Instant, config: &Config) -> Servers {
        let mut servers = Servers::new(vec!["a:1".into(), "b:1".into(), "c:1".into()]);
        servers.next(ConnectionOutcome::IdleTimeout, now, config, 0);
        servers.next(ConnectionOutcome::Unreachable, now, config, 0);
        servers.set_advertised("c:1", &["a:1".into(), "b:1".into()]);
        servers
    }

    #[test]
    fn an_agent_is_on_an_assigned_node_within_ten_seconds_of_a_brief_fault() {
        let (now, config) = (Instant::now(), Config::new(vec![]));
        let mut servers = unassigned(now, &config);
        // A fault shows only after a timeout, so it may have ended that much earlier.
        let latest = now + Duration::from_secs(10) - config.move_jitter - config.idle_timeout;
        assert!(!servers.should_move(now) && servers.should_move(latest));
        servers.next(ConnectionOutcome::Reassigned, latest, &config, 0);
        assert_eq!(servers.current().as_deref(), Some("a:1"));
    }

    #[test]
    fn an_agent_does_not_hurry_back_to_nodes_that_lose_it_again() {
        let (start, config) = (Instant::now(), Config::new(vec![]));
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut servers = unassigned(start, &config);
        servers.next(ConnectionOutcome::Reassigned, after(3), &config, 0);
        servers.next(ConnectionOutcome::IdleTimeout, after(7), &config, 0);
        servers.next(ConnectionOutcome::IdleTimeout, after(13), &config, 0);
        assert_eq!(servers.current().as_deref(), Some("c:1"));
        assert!(!servers.should_move(after(16)) && servers.should_move(after(17)));
    }

    /// As behind NAT. Each attempt interrupts a connection that works.
    #[test]
    fn an_agent_that_never_reaches_its_nodes_tries_less_and_less_often() {
        let (start, config) = (Instant::now(), Config::new(vec![]));
        let mut servers = unassigned(start, &config);
        let mut attempts = Vec::new();
        for second in 0..7_200 {
            let now = start + Duration::from_secs(second);
            if servers.should_move(now) {
                attempts.push(second);
                servers.next(ConnectionOutcome::Reassigned, now, &config, 0);
                while servers.current().as_deref() != Some("c:1") {
                    servers.next(ConnectionOutcome::Unreachable, now, &config, 0);
                }
            }
        }
        let in_hour = |hour| attempts.iter().filter(|second| **second / 3_600 == hour).count();
        assert!(in_hour(0) <= 24 && in_hour(1) == 6, "{attempts:?}");
    }
}
