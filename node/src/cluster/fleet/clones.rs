//! Finds hosts that have the same machine id, but different keys: clones of one image, reinstalled
//! agents, or impostors.

use std::collections::BTreeMap;

use metaflow_api::agents::AgentStatus;
use metaflow_wire::host_machine_id;

use super::Agent;

/// Number of hosts listed by name in a warning. The rest are only counted.
const NAMED_MAX: usize = 5;

/// A silent agent counts for this long, so that a machine ID that is taken in its absence is reported.
const SILENT_SECONDS_MAX: u64 = 86_400;

/// How to fix cloned hosts.
pub(crate) const ADVICE: &str = "each has its own key and agent ID. If the hosts are clones, run rm \
    /etc/machine-id && systemd-machine-id-setup on all but one (or set machine_id in agent.toml) and restart \
    the agent. If an agent lost its data directory, this warning ends within a day. Otherwise somebody is \
    impersonating the host: revoke the agents' token";

/// A sentence for each machine id that a connected agent shares with others.
pub(crate) fn clones(agents: &[Agent]) -> Vec<String> {
    let mut hosts: BTreeMap<&str, BTreeMap<&str, &Agent>> = BTreeMap::new();
    let is_recent = |agent: &&Agent| agent.silent_seconds.is_some_and(|silent| silent < SILENT_SECONDS_MAX);
    for agent in agents.iter().filter(is_recent) {
        hosts.entry(host_machine_id(&agent.machine_id)).or_default().insert(&agent.machine_id, agent);
    }
    hosts
        .into_iter()
        .filter(|(_, hosts)| {
            hosts.len() > 1 && hosts.values().any(|agent| agent.status != AgentStatus::Silent)
        })
        .map(|(machine_id, hosts)| {
            let mut hosts: Vec<&Agent> = hosts.into_values().collect();
            hosts.sort_unstable_by_key(|agent| agent.agent_id);
            let hosts: Vec<_> =
                hosts.iter().map(|agent| format!("{} (agent {})", agent.host, agent.agent_id)).collect();
            format!("{} have the same machine ID {machine_id}", format_hosts(&hosts))
        })
        .collect()
}

/// Formats a list of hosts for use in a sentence.
pub(crate) fn format_hosts(hosts: &[String]) -> String {
    match hosts {
        [] => String::new(),
        [host] => host.clone(),
        [hosts @ .., last] if hosts.len() < NAMED_MAX => format!("{} and {last}", hosts.join(", ")),
        hosts => format!("{} and {} more hosts", hosts[..NAMED_MAX].join(", "), hosts.len() - NAMED_MAX),
    }
}
