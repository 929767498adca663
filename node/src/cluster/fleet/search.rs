//! Selects a page of agents and counts them, so that a client need not fetch a large fleet's whole list.

use std::{cmp::Ordering, collections::BTreeMap};

use metaflow_actors::controller::groups::Groups;
use metaflow_api::agents::{Agent, AgentCounts, AgentFilter, AgentOrder};

use super::matches_name;

/// `agents` are sorted by ID, which breaks ties, so that pages neither overlap nor leave a gap.
pub(crate) fn search(
    mut agents: Vec<Agent>,
    filter: &AgentFilter,
    groups: &Groups,
) -> (Vec<Agent>, AgentCounts) {
    let AgentFilter { group, region, status, version, search, sort, descending, offset, limit } = filter;
    let search = search.as_deref().map(|text| (text, text.to_lowercase()));
    let mut counts = AgentCounts::default();
    agents.retain(|agent| {
        let is_candidate = group.as_deref().is_none_or(|group| groups.is_within(&agent.group, group))
            && region.as_deref().is_none_or(|region| agent.region == region)
            && search.as_ref().is_none_or(|(text, lowercase)| {
                agent.host.to_lowercase().contains(lowercase) || matches_name(agent, text)
            });
        let has_status = is_candidate && status.is_none_or(|status| status.matches(agent));
        let has_version = is_candidate && version.as_deref().is_none_or(|version| agent.version == version);
        if has_version {
            count(&mut counts.statuses, agent.status.name());
            count(&mut counts.statuses, agent.config_state.name());
        }
        if has_status {
            count(&mut counts.versions, &agent.version);
        }
        has_status && has_version
    });
    counts.matching = agents.len();
    // Agents are large, so only references are sorted.
    let mut sorted: Vec<&Agent> = agents.iter().collect();
    if let Some(order) = *sort {
        sorted.sort_by(
            |a, b| if *descending == Some(true) { compare(order, b, a) } else { compare(order, a, b) },
        );
    }
    let page = sorted.into_iter().skip(offset.unwrap_or(0)).take(limit.unwrap_or(usize::MAX));
    (page.cloned().collect(), counts)
}

fn count(counts: &mut BTreeMap<String, usize>, name: &str) {
    *counts.entry(name.to_owned()).or_default() += 1;
}

fn compare(order: AgentOrder, a: &Agent, b: &Agent) -> Ordering {
    let silence = |agent: &Agent| agent.silent_seconds.unwrap_or(u64::MAX);
    match order {
        AgentOrder::Host => a.host.cmp(&b.host),
        AgentOrder::Status => a.status.name().cmp(b.status.name()),
        AgentOrder::Group => a.group.cmp(&b.group),
        AgentOrder::Config => a.config_state.name().cmp(b.config_state.name()),
        AgentOrder::Node => a.node_id.cmp(&b.node_id),
        AgentOrder::Cpu => a.cpu_percent.cmp(&b.cpu_percent),
        AgentOrder::Memory => a.memory_bytes.cmp(&b.memory_bytes),
        AgentOrder::Spool => a.spool_bytes.cmp(&b.spool_bytes),
        AgentOrder::Lost => a.lost_rows.cmp(&b.lost_rows),
        AgentOrder::Seen => silence(a).cmp(&silence(b)),
        AgentOrder::Version => a.version.cmp(&b.version),
    }
}

#[cfg(test)]
mod tests {
    use metaflow_api::agents::AgentStatus;

    use super::*;

    /// Every tenth of 100,000 agents is old, and every fourth is silent.
    fn find(filter: &AgentFilter) -> (Vec<u32>, AgentCounts) {
        let agent = |id: u32| Agent {
            agent_id: id,
            host: format!("Web-{id:05}.example"),
            version: if id.is_multiple_of(10) { "1.0" } else { "1.1" }.to_owned(),
            status: if id.is_multiple_of(4) { AgentStatus::Silent } else { AgentStatus::Ok },
            ..Agent::default()
        };
        let (page, counts) = search((0..100_000).map(agent).collect(), filter, &Groups::default());
        (page.iter().map(|agent| agent.agent_id).collect(), counts)
    }

    #[test]
    fn each_count_ignores_only_its_own_filter() {
        let (status, version) = ("silent".parse().ok(), Some("1.0".to_owned()));
        let (ids, counts) = find(&AgentFilter { status, version, limit: Some(2), ..AgentFilter::default() });
        assert_eq!((ids, counts.matching), (vec![0, 20], 5_000));
        assert_eq!((counts.statuses["silent"], counts.statuses["ok"]), (5_000, 5_000));
        assert_eq!((counts.versions["1.0"], counts.versions["1.1"]), (5_000, 20_000));
    }

    #[test]
    fn pages_of_a_substring_search_have_each_agent_once() {
        let page = |offset| AgentFilter {
            search: Some("wEB-0777".to_owned()),
            sort: Some(AgentOrder::Version),
            descending: Some(true),
            offset: Some(offset),
            limit: Some(6),
            ..AgentFilter::default()
        };
        assert_eq!(find(&page(0)).0, [7_771, 7_772, 7_773, 7_774, 7_775, 7_776]);
        assert_eq!(find(&page(6)).0, [7_777, 7_778, 7_779, 7_770]);
    }
}
