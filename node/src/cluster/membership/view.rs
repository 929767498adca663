//! One node's snapshot of the cluster.

use std::{net::SocketAddr, time::Instant};

use metaflow_actors::metadata::dictionary::NodeId;
use metaflow_actors::metadata::placement;
use metaflow_actors::metadata::placement::view::held_back_for;
use metaflow_api::cluster::{Duplicate, MemberReport, MemberState, Members};

use super::{NodeMetadata, State};

/// All known members, sorted by node ID. Two nodes that have received the same metadata have the same members
/// in their views. Only local observations, such as `live` and `flaps`, may differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    pub cluster: String,
    /// The node that this view belongs to.
    pub own: u16,
    pub members: Vec<Member>,
    /// Node IDs in use by two running nodes, a configuration error that the operator must fix.
    pub duplicates: Vec<Duplicate>,
}

/// A node in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub node_id: u16,
    /// Its gossip address.
    pub gossip: SocketAddr,
    /// Increases each time its gossip starts.
    pub generation: u64,
    pub metadata: NodeMetadata,
    /// Whether it has sent a heartbeat recently. Always true for the local node.
    pub live: bool,
    /// Since when it has been continuously live and ready, by this node's clock.
    pub ready_since: Option<Instant>,
    /// How many times in the last ten minutes it restarted or disappeared without leaving.
    pub flaps: u32,
    /// How far its wall clock was ahead of ours in its recent messages. Gossip takes up to a second to
    /// arrive, so clocks always look slightly behind.
    pub skew_ms: Option<i64>,
    /// What its previous processes last advertised, until agents have had time to deliver what they spooled.
    pub before_restart: Vec<NodeMetadata>,
}

impl View {
    /// Whether another running node has this node's ID. If so, this node must not allocate IDs, because they
    /// would collide.
    pub fn own_id_is_shared(&self) -> bool {
        self.duplicates.iter().any(|duplicate| duplicate.node_id == self.own)
    }

    pub fn member(&self, node_id: u16) -> Option<&Member> {
        let index = self.members.binary_search_by_key(&node_id, |member| member.node_id).ok()?;
        Some(&self.members[index])
    }

    /// Finds a member by ID or name.
    pub fn find(&self, text: &str) -> Option<&Member> {
        let number = text.parse().ok().and_then(|node_id| self.member(node_id));
        number.or_else(|| self.members.iter().find(|member| member.metadata.name == text))
    }

    pub fn live(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.live)
    }

    /// The input for placement: the live members.
    pub fn placement(&self) -> placement::View {
        let members = self.live().filter_map(|member| {
            let NodeMetadata { zone, region, weight, state, eligible, .. } = &member.metadata;
            Some(placement::Member {
                node_id: NodeId::new(member.node_id)?,
                state: match state {
                    State::Starting => placement::State::Starting,
                    State::Ready => placement::State::Ready,
                    State::Draining => placement::State::Draining,
                    State::Drained => placement::State::Drained,
                },
                eligible: *eligible,
                region: region.clone(),
                zone: zone.clone(),
                weight: *weight,
            })
        });
        placement::View { members: members.collect() }
    }

    pub(crate) fn report(&self, now: Instant) -> Members {
        let members = self.members.iter().map(|member| member.report(now)).collect();
        Members {
            cluster: self.cluster.clone(),
            node_id: self.own,
            members,
            duplicates: self.duplicates.clone(),
        }
    }

    /// The members whose heartbeats have stopped arriving, although they did not leave.
    pub(crate) fn dead(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.state() == MemberState::Dead)
    }
}

impl Member {
    /// The state that the member advertises, combined with its liveness.
    pub(crate) fn state(&self) -> MemberState {
        match (self.live, self.metadata.state) {
            (true, State::Starting) => MemberState::Starting,
            (true, State::Ready) => MemberState::Ready,
            (true, State::Draining) => MemberState::Draining,
            (true, State::Drained) => MemberState::Drained,
            (false, State::Drained) => MemberState::Left,
            (false, _) => MemberState::Dead,
        }
    }

    /// Why the member is not assigned load, or `None` if it is.
    pub(crate) fn ineligible_reason(&self, now: Instant) -> Option<String> {
        let Self { live, metadata, ready_since, flaps, .. } = self;
        Some(match (*live, metadata.state) {
            (true, State::Ready) if metadata.eligible => return None,
            (true, State::Ready) if metadata.clock_wrong => {
                "its clock disagrees with the majority".to_owned()
            }
            (true, State::Ready) if metadata.cannot_store => {
                "it cannot store rows, or has only just recovered: see its disk and store in metaflow doctor"
                    .to_owned()
            }
            (true, State::Ready) if metadata.store_draining => "its store shard is draining".to_owned(),
            (true, State::Ready) => match ready_since {
                Some(since) => format!(
                    "it has been ready for {} s{}: it becomes eligible after {} s",
                    now.saturating_duration_since(*since).as_secs(),
                    if *flaps == 0 { String::new() } else { format!(", with {flaps} recent flaps") },
                    held_back_for(*flaps).as_secs()
                ),
                None => "it has not been ready for long enough".to_owned(),
            },
            (true, State::Starting) => "it is starting".to_owned(),
            (true, State::Draining | State::Drained) => {
                format!("it is {}, so it accepts nothing new", metadata.state.name())
            }
            (false, State::Drained) => "it has left".to_owned(),
            (false, _) => "it is dead or unreachable: no recent heartbeat".to_owned(),
        })
    }

    pub(crate) fn report(&self, now: Instant) -> MemberReport {
        let idle = self.ineligible_reason(now);
        let Self {
            node_id,
            gossip,
            generation,
            metadata,
            live: _,
            ready_since,
            flaps,
            skew_ms,
            before_restart: _,
        } = self;
        let NodeMetadata {
            name,
            zone,
            region,
            store: _,
            store_shard: _,
            store_urls: _,
            store_draining: _,
            weight,
            grpc,
            http,
            state: _,
            eligible: _,
            store_down: _,
            cannot_store: _,
            clock_wrong: _,
            start: _,
            protocol,
            version,
            load,
            clock_ms: _,
        } = metadata;
        MemberReport {
            node_id: *node_id,
            name: name.clone(),
            state: self.state(),
            zone: zone.clone(),
            region: region.clone(),
            weight: *weight,
            eligible: idle.is_none(),
            eligible_reason: idle,
            ready_seconds: ready_since.map(|since| now.saturating_duration_since(since).as_secs()),
            flaps: *flaps,
            version: version.clone(),
            protocol: (*protocol).into(),
            gossip: Some(*gossip).filter(|gossip| gossip.port() != 0),
            grpc: *grpc,
            http: *http,
            generation: *generation,
            load: *load,
            skew_ms: *skew_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{net::Ipv4Addr, time::Duration};

    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn report_explains_ineligible_members() {
        let now = Instant::now();
        let ready = Member {
            node_id: 3,
            gossip: SocketAddr::from((Ipv4Addr::LOCALHOST, 20030)),
            generation: 1,
            metadata: NodeMetadata { state: State::Ready, eligible: true, ..NodeMetadata::default() },
            live: true,
            ready_since: Some(now),
            flaps: 1,
            skew_ms: None,
            before_restart: vec![],
        };
        let report = |member: &Member| {
            serde_json::to_value(member.report(now + Duration::from_secs(4))).unwrap_or_default()
        };
        let check = |change: fn(&mut Member), part: &str| {
            let mut member = ready.clone();
            change(&mut member);
            let report = report(&member);
            assert_eq!(report["eligible"], part.is_empty(), "{report}");
            assert!(report["eligible_reason"].as_str().unwrap_or_default().contains(part), "{report}");
        };
        assert_eq!(report(&ready)["eligible_reason"], Value::Null);
        check(|_| {}, "");
        check(
            |member| member.metadata.eligible = false,
            "ready for 4 s, with 1 recent flaps: it becomes eligible after 10 s",
        );
        check(|member| (member.metadata.eligible, member.ready_since) = (false, None), "long enough");
        check(
            |member| (member.metadata.eligible, member.flaps) = (false, 0),
            "ready for 4 s: it becomes eligible after 5 s",
        );
        check(|member| member.metadata.state = State::Starting, "starting");
        check(|member| member.metadata.state = State::Draining, "nothing new");
        // A dead node's last reported state is irrelevant.
        check(|member| member.live = false, "dead");
        check(|member| (member.live, member.metadata.state) = (false, State::Drained), "has left");

        assert_eq!(report(&ready)["gossip"], json!("127.0.0.1:20030"));
        let alone = Member { gossip: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)), ..ready.clone() };
        assert_eq!(report(&alone)["gossip"], Value::Null, "a cluster of one does not gossip");
    }
}
