//! Reports this node's view of an agent, and resolves an operator's reference to an agent ID.

use std::collections::BTreeMap;

use metaflow_actors::controller::Controller;
use metaflow_actors::labeler;
use metaflow_api::ingest::{AgentRecord, RowsOutOfRange};
use metaflow_wire::host_machine_id;

use super::{InspectError, InspectResult, NodeResponse, check_length};
use crate::cluster::agent_sessions::Sessions;

/// Maximum number of agents listed per name. Several hosts may share a name.
const SAME_NAME_MAX: usize = 20;

/// The matching agents that a node knows.
pub(super) type AgentResponse = NodeResponse<Vec<AgentRecord>>;

/// The agents with this ID, host name or machine ID, and their connections.
pub(super) async fn agent(
    controller: &Controller,
    sessions: &Sessions,
    labeler: &labeler::Counters,
    wanted: &str,
) -> InspectResult<Vec<AgentRecord>> {
    check_length("agent", wanted)?;
    let agents = controller.agents().await.map_err(|error| InspectError::Unavailable(error.to_string()))?;
    let id = wanted.parse::<u32>().ok();
    let found = agents.into_iter().filter(|agent| {
        let names = [&*agent.host, &agent.machine_id, host_machine_id(&agent.machine_id)];
        id.map_or_else(|| names.contains(&wanted), |id| agent.agent_id == id)
    });
    let out_of_range = labeler.out_of_range.by_agent();
    let agents = found
        .take(SAME_NAME_MAX)
        .map(|agent| {
            let session = sessions.get(agent.agent_id);
            let connected = session.as_ref().map(|session| session.since.elapsed().as_secs());
            AgentRecord {
                agent_id: agent.agent_id,
                host: agent.host,
                machine_id: agent.machine_id,
                version: agent.version,
                connected_seconds: connected,
                region: session.map(|session| session.region.into()),
                silent_seconds: agent.last_seen_ago.map(|silent| silent.as_secs()),
                spool_bytes: agent.spool_bytes,
                losses: agent.losses.iter().map(|(reason, rows)| (reason.clone(), *rows)).collect(),
                rows_out_of_range: out_of_range.get(&agent.agent_id).map(|rows| RowsOutOfRange {
                    expired: rows.expired,
                    future: rows.future,
                    last_seconds: rows.last_seconds,
                }),
            }
        })
        .collect();
    Ok(agents)
}

/// Each node's record of an agent, with the node's ID.
pub(super) fn agent_records(responses: &[AgentResponse]) -> impl Iterator<Item = (u16, &AgentRecord)> {
    responses.iter().flat_map(|response| {
        let agents = response.response.iter().flatten();
        agents.map(|agent| (response.node_id, agent))
    })
}

/// Resolves an operator's reference to an agent ID. If the name is ambiguous, the error lists the candidates.
/// A numeric ID is accepted even if no node knows it.
pub(super) fn resolve_agent_id(wanted: &str, responses: &[AgentResponse]) -> Result<u32, InspectError> {
    let found: BTreeMap<u32, _> = agent_records(responses)
        .map(|(_, agent)| (agent.agent_id, (&agent.host, &agent.machine_id)))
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
        let silent = responses.iter().any(|response| response.response.is_err());
        let who = if silent { "no responding node" } else { "no node" };
        InspectError::Invalid(format!(
            "{who} knows an agent {wanted:?}; use its ID, host name or machine ID as shown by `agent list`"
        ))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn agent_resolves_by_id_or_unique_name() {
        let response = |node_id: u16, agents: Value| {
            let reply = Ok(from_value(agents).unwrap());
            NodeResponse { node_id, name: format!("n{node_id}"), is_live: true, response: reply }
        };
        let web = |id: u32, machine: &str| json!({ "agent_id": id, "host": "web", "machine_id": machine });
        let both = [response(1, json!([web(7, "m7")])), response(2, json!([web(7, "m7")]))];
        assert_eq!(resolve_agent_id("web", &both).unwrap(), 7);
        assert_eq!(resolve_agent_id("9", &[response(1, json!([]))]).unwrap(), 9);
        let check = |responses: &[AgentResponse], part: &str| {
            let failure = resolve_agent_id("web", responses).unwrap_err();
            assert!(
                matches!(failure, InspectError::Invalid(_)) && failure.to_string().contains(part),
                "{failure}"
            );
        };
        let two = [response(1, json!([web(8, "m8")])), response(2, json!([web(7, "m7")]))];
        check(&two, "7 (host web, machine ID m7), 8 (host web, machine ID m8)");
        check(&[response(1, json!([]))], "no node knows an agent \"web\"");
        let silent = NodeResponse { response: Err("it is dead".to_owned()), ..response(3, json!([])) };
        check(&[response(1, json!([])), silent], "no responding node knows");
    }
}
