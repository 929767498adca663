//! What this node knows of an agent, and how to find the agent that an operator means.

use std::collections::BTreeMap;

use metaflow_wire::host_machine_id;
use serde_json::{Value, json};

use super::{Answer, Answered, Arguments, Failure};
use crate::node::Parts;

/// Largest number of agents that are listed for one name. Several hosts may have the same name.
const SAME_NAME_MAX: usize = 20;

/// The agents with this id, host name or machine id, and their connections.
pub(super) async fn agent(parts: &Parts, arguments: &Arguments) -> Answer {
    let wanted = arguments.text("agent")?;
    let running = parts.started()?;
    let agents =
        running.controller.agents().await.map_err(|error| Failure::Unavailable(error.to_string()))?;
    let id = wanted.parse::<u32>().ok();
    let found = agents.into_iter().filter(|agent| {
        let names = [&*agent.host, &agent.machine_id, host_machine_id(&agent.machine_id)];
        id.map_or_else(|| names.contains(&wanted), |id| agent.agent_id == id)
    });
    let out_of_range = running.labeler.out_of_range.by_agent();
    let agents: Vec<_> = found
        .take(SAME_NAME_MAX)
        .map(|agent| {
            let session = running.sessions.of(agent.agent_id);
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
                "silent_seconds": agent.silent_for.map(|silent| silent.as_secs()),
                "spool_bytes": agent.spool_bytes,
                "losses": losses,
                "rows_out_of_range": out_of_range.get(&agent.agent_id),
            })
        })
        .collect();
    Ok(json!({ "agents": agents }))
}

/// What each node knows of an agent, with the node's id.
pub(super) fn known(answers: &[Answered]) -> impl Iterator<Item = (u16, &Value)> {
    answers.iter().flat_map(|answered| {
        let agents = answered.answer.iter().filter_map(|answer| answer["agents"].as_array()).flatten();
        agents.map(|agent| (answered.node_id, agent))
    })
}

/// The id of the agent that an operator means. If several agents have the name, the error lists their ids. A
/// number is accepted even if no node knows the agent.
pub(super) fn meant(wanted: &str, answers: &[Answered]) -> Result<u32, Failure> {
    let text = |agent: &Value, name: &str| agent[name].as_str().unwrap_or_default().to_owned();
    let found: BTreeMap<u32, (String, String)> = known(answers)
        .filter_map(|(_, agent)| {
            let id = u32::try_from(agent["agent_id"].as_u64()?).ok()?;
            Some((id, (text(agent, "host"), text(agent, "machine_id"))))
        })
        .collect();
    if found.len() > 1 {
        let found: Vec<String> = found
            .iter()
            .map(|(id, (host, machine))| format!("{id} (host {host}, machine id {machine})"))
            .collect();
        return Err(Failure::Wrong(format!(
            "{wanted:?} names several agents: give the id of one of {}",
            found.join(", ")
        )));
    }
    found.into_keys().next().or_else(|| wanted.parse().ok()).ok_or_else(|| {
        let silent = answers.iter().any(|answered| answered.answer.is_err());
        let who = if silent { "no node that answers" } else { "no node" };
        Failure::Wrong(format!(
            "{who} knows an agent {wanted:?}; use its id, host name or machine id as shown by `agent list`"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_meant_by_its_id_or_by_a_name_that_it_alone_has() {
        let answered = |node_id: u16, agents: Value| {
            let answer = Ok(json!({ "agents": agents }));
            Answered { node_id, name: format!("n{node_id}"), is_live: true, answer }
        };
        let web = |id: u32, machine: &str| json!({ "agent_id": id, "host": "web", "machine_id": machine });
        let both = [answered(1, json!([web(7, "m7")])), answered(2, json!([web(7, "m7")]))];
        assert_eq!(meant("web", &both).unwrap(), 7);
        assert_eq!(meant("9", &[answered(1, json!([]))]).unwrap(), 9);
        let check = |answers: &[Answered], part: &str| {
            let failure = meant("web", answers).unwrap_err();
            assert!(matches!(failure, Failure::Wrong(_)) && failure.to_string().contains(part), "{failure}");
        };
        let two = [answered(1, json!([web(8, "m8")])), answered(2, json!([web(7, "m7")]))];
        check(&two, "7 (host web, machine id m7), 8 (host web, machine id m8)");
        check(&[answered(1, json!([]))], "no node knows an agent \"web\"");
        let silent = Answered { answer: Err("it is dead".to_owned()), ..answered(3, json!([])) };
        check(&[answered(1, json!([])), silent], "no node that answers knows");
    }
}
