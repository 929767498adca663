//! Finds the agents that have stopped reporting to every node.

use std::{collections::HashSet, time::Duration};

use metaflow_actors::controller::groups::Groups;
use metaflow_api::agents::AgentStatus;
use metaflow_wire::host_machine_id;

use super::{Agent, ClusterAgents, agent::identity, format_hosts};

/// How long after a node's start its agents have had time to connect again.
const RECONNECT_TIME: Duration = Duration::from_secs(30);
/// `metaflow-agent replay` appends this to its host's machine ID.
const REPLAY_SUFFIX: &str = "-replay";

impl ClusterAgents {
    /// The silent agents. Replays and disabled agents are not expected to keep reporting. `uptime` is this
    /// node's.
    pub(crate) fn silent(&self, groups: &Groups, uptime: Duration) -> Vec<&Agent> {
        let (mut silent, reporting): (Vec<&Agent>, Vec<&Agent>) =
            self.agents.iter().partition(|agent| agent.status == AgentStatus::Silent);
        // A reinstalled agent has a new ID.
        let machines: HashSet<_> = reporting.iter().map(|agent| host_machine_id(&agent.machine_id)).collect();
        silent.retain(|agent| {
            let machine = host_machine_id(&agent.machine_id);
            (agent.silent_seconds.is_some() || uptime >= RECONNECT_TIME)
                && !machines.contains(machine)
                && !machine.ends_with(REPLAY_SUFFIX)
                && !groups.desired_config(&identity(agent)).is_off
        });
        silent
    }

    /// A sentence that names the silent agents, if there are any. `has_dead_nodes` means that some nodes were
    /// not queried.
    pub(crate) fn describe_silent(
        &self,
        groups: &Groups,
        uptime: Duration,
        has_dead_nodes: bool,
    ) -> Option<String> {
        let silent = self.silent(groups, uptime);
        let hosts: Vec<_> = silent.iter().map(|agent| agent.host.clone()).collect();
        let caveat = if has_dead_nodes || !self.missing.is_empty() {
            ", or connected to a node that did not respond"
        } else {
            ""
        };
        let (subject, id) = match silent[..] {
            [] => return None,
            [agent] => (format!("the agent on {} is", agent.host), agent.agent_id.to_string()),
            _ => (format!("the agents on {} are", format_hosts(&hosts)), "ID".to_owned()),
        };
        Some(format!(
            "{subject} silent{caveat}; to stop reporting a host that was removed for good, run `metaflow ctl \
             agent disable --agent {id}`"
        ))
    }
}

#[cfg(test)]
mod tests {
    use metaflow_actors::metadata::dictionary::NodeId;
    use metaflow_wire::{AgentState, Hello};

    use super::{super::agent::merged, *};

    /// Each report is a node, an agent, its host and the seconds since that node saw it.
    fn describe(reports: &[(u16, u32, &str, u64)], has_dead_nodes: bool) -> Option<String> {
        let states = reports.iter().map(|&(node, agent_id, host, seconds)| {
            let hello = Hello { hostname: host.to_owned(), machine_id: host.to_owned(), ..Hello::default() };
            let silent_ms = Some(seconds * 1_000);
            let state = AgentState { agent_id, hello: Some(hello), silent_ms, ..AgentState::default() };
            (NodeId::new(node).unwrap(), state)
        });
        ClusterAgents { agents: merged(states, &Groups::default()), missing: vec![], refusals: vec![] }
            .describe_silent(&Groups::default(), Duration::ZERO, has_dead_nodes)
    }

    #[test]
    fn moved_and_reinstalled_agents_are_not_reported() {
        let moved = [(1, 1, "a", 40), (2, 1, "a", 1)];
        let reinstalled = [(1, 1, "a", 40), (1, 2, "a", 1)];
        for reports in [&moved, &reinstalled] {
            assert_eq!(describe(reports, false), None, "{reports:?}");
        }
        let silent = [(1, 1, "a", 40), (2, 2, "b", 11), (2, 3, "c", 9)];
        assert!(describe(&silent, false).unwrap().starts_with("the agents on a and b are silent; to stop"));
        assert!(describe(&silent, true).unwrap().contains("or connected to a node that did not respond;"));
    }

    #[test]
    fn an_agent_stays_silent_for_days_and_across_a_restart_of_its_node() {
        assert!(describe(&[(1, 1, "a", 400_000)], false).unwrap().starts_with("the agent on a is silent"));
        let (groups, hello) = (Groups::default(), Hello { hostname: "a".to_owned(), ..Hello::default() });
        let restored = AgentState { agent_id: 1, hello: Some(hello), ..AgentState::default() };
        let agents = merged([(NodeId::new(1).unwrap(), restored)].into_iter(), &groups);
        let agents = ClusterAgents { agents, missing: vec![], refusals: vec![] };
        assert_eq!([Duration::ZERO, RECONNECT_TIME].map(|it| agents.silent(&groups, it).len()), [0, 1]);
    }
}
