//! This node's view of an agent, and resolving an operator's reference to an agent.

use std::collections::BTreeMap;

use metaflow_actors::controller::Controller;
use metaflow_actors::labeler;
use metaflow_wire::host_machine_id;
use serde_json::{Value, json};

use super::{Arguments, InspectError, InspectResult, NodeResponse};
use crate::cluster::agent_sessions::Sessions;

/// Maximum number of agents listed per name. Several hosts may share a name.
const SAME_NAME_MAX: usize = 20;

/// The agents with this ID, host name or machine ID, and their connections.
pub(super) async fn agent(
    controller: &Controller,
    sessions: &Sessions,
    labeler: &labeler::Counters,
    arguments: &Arguments,
) -> InspectResult {
    let wanted = arguments.text("agent")?;
    let agents = controller.agents().await.map_err(|error| InspectError::Unavailable(error.to_string()))?;
    let id = wanted.parse::<u32>().ok();
    let found = agents.into_iter().filter(|agent| {
        let names = [&*agent.host, &agent.machine_id, host_machine_id(&agent.machine_id)];
        id.map_or_else(|| names.contains(&wanted), |id| agent.agent_id == id)
    });
    let out_of_range = labeler.out_of_range.by_agent();
    let agents: Vec<_> = found
        .take(SAME_NAME_MAX)
        .map(|agent| {
            let session = sessions.get(agent.agent_id);
            let connected = session.as_ref().map(|session| session.since.elapsed().as_secs());
            let losses: serde_json::Map<_, _> =
                agent.losses.iter().map(|(reason, rows)| (reason.clone(), (*rows).into())).collect();
            json!({
                "agent_id": agent.agent_id,
                "host": agent.host,
                "machine_id": agent.machine_id,
                "version": agent.version,
                "connected_seconds": connected,
                "region": session.map(|session| session.region),
                "silent_seconds": agent.last_seen_ago.map(|silent| silent.as_secs()),
                "spool_bytes": agent.spool_bytes,
                "losses": losses,
                "rows_out_of_range": out_of_range.get(&agent.agent_id),
            })
        })
        .collect();
    Ok(json!({ "agents": agents }))
}

/// Each node's record of an agent, with the node's ID.
pub(super) fn agent_records(responses: &[NodeResponse]) -> impl Iterator<Item = (u16, &Value)> {
    responses.iter().flat_map(|response| {
        let agents = response.answer.iter().filter_map(|answer| answer["agents"].as_array()).flatten();
        agents.map(|agent| (response.node_id, agent))
    })
}

/// Resolves an operator's reference to an agent ID. If the name is ambiguous, the error lists the candidates.
/// A numeric ID is accepted even if no node knows it.
pub(super) fn resolve_agent_id(wanted: &str, responses: &[NodeResponse]) -> Result<u32, InspectError> {
    let text = |agent: &Value, name: &str| agent[name].as_str().unwrap_or_default().to_owned();
    let found: BTreeMap<u32, (String, String)> = agent_records(responses)
        .filter_map(|(_, agent)| {
            let id = u32::try_from(agent["agent_id"].as_u64()?).ok()?;
            Some((id, (text(agent, "host"), text(agent, "machine_id"))))
        })
        .collect();
    if found.len() > 1 {
        let found: Vec<String> = found
            .iter()
            .map(|(id, (host, machine))| format!("{id} (host {host}, machine ID {machine})"))
            .collect();
        return Err(InspectError::Invalid(format!(
            "{wanted:?} matches several agents; use one of these IDs: {}",
            found.join(", ")
        )));
    }
    found.into_keys().next().or_else(|| wanted.parse().ok()).ok_or_else(|| {
        let silent = responses.iter().any(|response| response.answer.is_err());
        let who = if silent { "no responding node" } else { "no node" };
        InspectError::Invalid(format!(
            "{who} knows an agent {wanted:?}; use its ID, host name or machine ID as shown by `agent list`"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_resolves_by_id_or_unique_name() {
        let response = |node_id: u16, agents: Value| {
            let answer = Ok(json!({ "agents": agents }));
            NodeResponse { node_id, name: format!("n{node_id}"), is_live: true, answer }
        };
        let web = |id: u32, machine: &str| json!({ "agent_id": id, "host": "web", "machine_id": machine });
        let both = [response(1, json!([web(7, "m7")])), response(2, json!([web(7, "m7")]))];
        assert_eq!(resolve_agent_id("web", &both).unwrap(), 7);
        assert_eq!(resolve_agent_id("9", &[response(1, json!([]))]).unwrap(), 9);
        let check = |responses: &[NodeResponse], part: &str| {
            let failure = resolve_agent_id("web", responses).unwrap_err();
            assert!(
                matches!(failure, InspectError::Invalid(_)) && failure.to_string().contains(part),
                "{failure}"
            );
        };
        let two = [response(1, json!([web(8, "m8")])), response(2, json!([web(7, "m7")]))];
        check(&two, "7 (host web, machine ID m7), 8 (host web, machine ID m8)");
        check(&[response(1, json!([]))], "no node knows an agent \"web\"");
        let silent = NodeResponse { answer: Err("it is dead".to_owned()), ..response(3, json!([])) };
        check(&[response(1, json!([])), silent], "no responding node knows");
    }
}
