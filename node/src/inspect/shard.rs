//! Explains why an agent is connected to its node, by comparing its shard's placement with where it actually
//! is.

use std::time::Instant;

use metaflow_actors::metadata::placement::view::State;
use metaflow_actors::metadata::placement::{Candidate, Load, Placement, ShardId, Verdict, shard_of};
use metaflow_api::placement::{ShardCandidate, ShardExplanation, ShardParams, ShardVerdict};

use super::{InspectError, InspectResult, Inspector, Topic, agent, gather, unresponsive_nodes};
use crate::cluster::membership::{Member, View};

/// What all nodes know about an agent.
#[derive(Debug, Default, PartialEq, Eq)]
struct AgentInfo {
    agent_id: u32,
    host: String,
    /// The region that the agent reported.
    region: String,
    /// The nodes that the agent is connected to, and for how many seconds.
    connected: Vec<(u16, u64)>,
    /// The nodes that know the agent, and the seconds since each last had contact with it.
    known: Vec<(u16, Option<u64>)>,
}

/// Explains the placement of an agent, given by ID, host name or machine ID.
pub(crate) async fn explain(inspector: &Inspector, params: ShardParams) -> InspectResult<ShardExplanation> {
    let wanted = params.agent;
    let responses = gather(inspector, &Topic::Agent(wanted.clone()), None).await?;
    let subject = subject(&wanted, &responses)?;
    let snapshot = inspector.cluster.peers.require()?.placement();
    let view = inspector.cluster.view();
    let region =
        if subject.region.is_empty() { snapshot.region().to_owned() } else { subject.region.clone() };
    let shard = shard_of(subject.agent_id);
    // A standalone node has no placement, so compute one for the explanation.
    let alone = snapshot.placement().is_none().then(|| Placement::new(&view.placement()));
    let placement = snapshot.placement().or(alone.as_ref());
    let serving = placement.map_or(Some(&*region), |placement| placement.serving_region(&region));
    let (in_region, serving) = (serving.is_some(), serving.unwrap_or(&region));
    let candidates =
        placement.map_or_else(Vec::new, |placement| candidates(placement, &view, &subject, serving, shard));
    Ok(ShardExplanation {
        agent_id: subject.agent_id,
        host: subject.host.clone(),
        shard: shard.get(),
        region,
        region_is_served: in_region,
        connected_to: subject.connected.iter().map(|(node, _)| name(&view, *node)).collect::<Vec<_>>(),
        conclusion: conclusion(&candidates, &subject, &view),
        candidates,
        unresponsive: unresponsive_nodes(&responses),
    })
}

/// Merges the nodes' responses.
fn subject(wanted: &str, responses: &[agent::AgentResponse]) -> Result<AgentInfo, InspectError> {
    // Placement only needs the agent ID, so this works even if no node knows the agent.
    let mut subject =
        AgentInfo { agent_id: agent::resolve_agent_id(wanted, responses)?, ..AgentInfo::default() };
    for (node_id, agent) in agent::agent_records(responses) {
        subject.host = agent.host.clone();
        subject.known.push((node_id, agent.silent_seconds));
        if let Some(since) = agent.connected_seconds {
            subject.connected.push((node_id, since));
            subject.region = agent.region.clone().unwrap_or_default();
        }
    }
    Ok(subject)
}

fn candidates(
    placement: &Placement,
    view: &View,
    subject: &AgentInfo,
    region: &str,
    shard: ShardId,
) -> Vec<ShardCandidate> {
    let loads = placement.shard_loads(region);
    let row = |candidate: &Candidate| {
        let id = candidate.node_id.get();
        let member = view.member(id);
        let load = loads.iter().find(|load| load.node_id == candidate.node_id);
        ShardCandidate {
            node_id: id,
            name: name(view, id),
            zone: member.map(|member| member.metadata.zone.clone()).unwrap_or_default(),
            region: member.map(|member| member.metadata.region.clone()).unwrap_or_default(),
            verdict: shard_verdict(candidate.verdict),
            reason: verdict_reason(candidate.verdict, load, member),
            shards: load.map(|load| load.first),
            bound: load.map(|load| load.capacity),
            connected_seconds: subject
                .connected
                .iter()
                .find(|(node, _)| *node == id)
                .map(|(_, seconds)| *seconds),
            silent_seconds: subject
                .known
                .iter()
                .find(|(node, _)| *node == id)
                .and_then(|(_, silent)| *silent),
        }
    };
    placement.explain(region, shard).candidates.iter().map(row).collect()
}

fn shard_verdict(verdict: Verdict) -> ShardVerdict {
    match verdict {
        Verdict::Primary => ShardVerdict::Primary,
        Verdict::Fallback => ShardVerdict::Fallback,
        Verdict::LastResort => ShardVerdict::LastResort,
        Verdict::Full => ShardVerdict::Full,
        Verdict::ZoneUsed => ShardVerdict::ZoneUsed,
        Verdict::NotNeeded => ShardVerdict::NotNeeded,
        Verdict::NotReady(_) => ShardVerdict::NotReady,
        Verdict::HeldBack => ShardVerdict::HeldBack,
        Verdict::OtherRegion => ShardVerdict::OtherRegion,
    }
}

fn verdict_reason(verdict: Verdict, load: Option<&Load>, member: Option<&Member>) -> String {
    match verdict {
        Verdict::Primary => "serves the agent".to_owned(),
        Verdict::Fallback => "serves it if the preceding nodes are unavailable".to_owned(),
        Verdict::LastResort => {
            "serves it if its region is unavailable and it sets region_failover".to_owned()
        }
        Verdict::Full => match load {
            Some(load) => format!("has {} shards, limit {}", load.first, load.capacity),
            None => "is at its shard limit".to_owned(),
        },
        Verdict::ZoneUsed => {
            "its zone has a more preferred node, and fallbacks must be in other zones".to_owned()
        }
        Verdict::NotNeeded => "enough other nodes are preferred".to_owned(),
        Verdict::NotReady(State::Starting) => "it is starting".to_owned(),
        Verdict::NotReady(state) => format!("it is {}, so it accepts nothing new", state.name()),
        Verdict::HeldBack => member
            .and_then(|member| member.ineligible_reason(Instant::now()))
            .unwrap_or_else(|| "it has not been ready for long enough".to_owned()),
        Verdict::OtherRegion => "agents stay in their region".to_owned(),
    }
}

/// A one-sentence summary of whether the agent is connected to the right node.
fn conclusion(candidates: &[ShardCandidate], subject: &AgentInfo, view: &View) -> String {
    let primary = candidates.iter().find(|candidate| candidate.verdict == ShardVerdict::Primary);
    let current = candidates.iter().find(|candidate| candidate.connected_seconds.is_some());
    let is_at = |node: &str| format!("it is connected to {node}");
    match (primary, current) {
        _ if subject.known.is_empty() => {
            "no node knows this agent; this is where it would be served".to_owned()
        }
        (None, _) => "no node is ready: agents stay where they are".to_owned(),
        (Some(primary), Some(current)) if primary.node_id == current.node_id => {
            format!("{}, where it belongs", is_at(&primary.name))
        }
        (Some(primary), Some(current)) => format!(
            "{} ({}) and was redirected to {}: it will move within seconds unless it cannot reach that node",
            is_at(&current.name),
            current.verdict,
            primary.name
        ),
        (Some(primary), None) => {
            let last = subject.known.iter().filter_map(|(node, silent)| Some((silent.as_ref()?, node))).min();
            let last_seen = last.map_or_else(
                || "has not been seen since the nodes started".to_owned(),
                |(silent, node)| format!("was last seen {silent} s ago by {}", name(view, *node)),
            );
            format!(
                "it is not connected to any responding node; it {last_seen} and is assigned to {}",
                primary.name
            )
        }
    }
}

fn name(view: &View, node: u16) -> String {
    view.member(node).map_or_else(|| format!("node {node}"), |member| member.metadata.name.clone())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::inspect::NodeResponse;

    fn answered(node_id: u16, agents: Value) -> agent::AgentResponse {
        let response = Ok(from_value(agents).unwrap());
        NodeResponse { node_id, name: format!("n{node_id}"), is_live: true, response }
    }

    #[test]
    fn agent_records_from_several_nodes_are_merged() {
        let known =
            json!([{ "agent_id": 7, "host": "web", "silent_seconds": 40, "connected_seconds": null }]);
        let here = json!([{
            "agent_id": 7, "host": "web", "region": "eu", "silent_seconds": 1, "connected_seconds": 12,
        }]);
        let silent = NodeResponse { response: Err("dead".to_owned()), ..answered(3, json!([])) };
        let found = subject("web", &[answered(1, known), answered(2, here), silent]).unwrap();
        assert_eq!(found.connected, [(2, 12)]);
        assert_eq!(found.known, [(1, Some(40)), (2, Some(1))]);
        assert_eq!((found.agent_id, found.region.as_str()), (7, "eu"));

        let other = json!([{ "agent_id": 8, "host": "web" }]);
        let both = [answered(1, json!([{ "agent_id": 7, "host": "web" }])), answered(2, other)];
        assert!(subject("web", &both).unwrap_err().to_string().contains("several agents"));
        assert!(subject("web", &[]).unwrap_err().to_string().contains("no node knows"));
        assert_eq!(subject("9", &[]).unwrap(), AgentInfo { agent_id: 9, ..AgentInfo::default() });
    }

    #[test]
    fn conclusion_compares_actual_and_assigned_node() {
        let view = View { cluster: String::new(), own: 1, members: vec![], duplicates: vec![] };
        let candidate = |node_id: u16, verdict, connected: Option<u64>| ShardCandidate {
            node_id,
            name: format!("n{node_id}"),
            verdict,
            connected_seconds: connected,
            ..ShardCandidate::default()
        };
        let known = AgentInfo { known: vec![(1, Some(3))], ..AgentInfo::default() };
        let check = |candidates: &[ShardCandidate], subject: &AgentInfo, part: &str| {
            let text = conclusion(candidates, subject, &view);
            assert!(text.contains(part), "{text}");
        };
        check(&[candidate(1, ShardVerdict::Primary, Some(1))], &known, "n1, where it belongs");
        check(
            &[candidate(1, ShardVerdict::Primary, None), candidate(2, ShardVerdict::Fallback, Some(1))],
            &known,
            "redirected to n1",
        );
        check(&[candidate(1, ShardVerdict::Primary, None)], &known, "last seen 3 s ago by node 1");
        check(&[candidate(1, ShardVerdict::Primary, None)], &AgentInfo::default(), "no node knows");
        check(&[candidate(1, ShardVerdict::NotReady, None)], &known, "no node is ready");
        check(&[], &known, "no node is ready");
    }
}
