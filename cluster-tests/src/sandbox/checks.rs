//! Checks the invariants before and after the faults.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};

use super::{BUDGET_MIB, QUIET_PERIOD, ROWS_PER_BATCH, Sandbox, VIRTUAL_AGENTS, WAIT_TIMEOUT};
use crate::{ledger::LedgerAgent, virtual_agents::VirtualAgents, wait_for};

impl Sandbox {
    pub(super) fn check_served(&self, virtual_agents: &VirtualAgents) -> Result<()> {
        let count = virtual_agents.count();
        ensure!(count.total() == VIRTUAL_AGENTS && count.lost == 0, "{count:?}");
        Ok(())
    }

    /// Checks I8: every agent is served by one of its assigned nodes.
    pub(super) fn check_on_assigned_nodes(&self, virtual_agents: &VirtualAgents) -> Result<()> {
        self.check_served(virtual_agents)?;
        let count = virtual_agents.count();
        ensure!(count.away == 0, "agents are connected to nodes that they are not assigned to: {count:?}");
        Ok(())
    }

    /// Checks I9. Returns the peak memory use of the process so far.
    pub(super) async fn check_memory(&self) -> Result<u64> {
        wait_for("I9: nodes to release all memory", WAIT_TIMEOUT, async || {
            let (_, status) = self.try_ctl(&self.members[0], &["status", "-o", "json"]).await?;
            let status = status?;
            let nodes = status["nodes"].as_array().context("nodes")?;
            for node in nodes {
                let own = &node["status"];
                ensure!(own["memory_used_bytes"] == 0 && own["wal_bytes"] == 0, "{node}");
            }
            ensure!(nodes.len() == self.members.len(), "{status}");
            anyhow::Ok(())
        })
        .await?;
        // This process contains all nodes and the test itself.
        let peak = peak_mib()?;
        let allowed = BUDGET_MIB * self.members.len() as u64;
        ensure!(peak <= allowed, "I9: the process used {peak} MiB, but the nodes' budgets total {allowed}");
        Ok(peak)
    }

    /// Checks I10: once all agents are on their assigned nodes, none moves.
    pub(super) async fn check_quiet(&self, virtual_agents: &VirtualAgents) -> Result<()> {
        let mut before = virtual_agents.count().served;
        wait_for("I10: agents to stop moving", WAIT_TIMEOUT, async || {
            tokio::time::sleep(QUIET_PERIOD).await;
            let now = virtual_agents.count().served;
            ensure!(std::mem::replace(&mut before, now.clone()) == now, "{now:?}");
            Ok(())
        })
        .await
    }

    /// Checks all invariants after the faults. Returns the number of tag values compared.
    pub(super) async fn check_end(&self, agents: &[LedgerAgent]) -> Result<u64> {
        self.check_rows(agents).await?;
        // The queried node compares all nodes.
        let verified = wait_for("I1, I2, I3: tag values to agree", WAIT_TIMEOUT / 2, async || {
            self.ctl(&self.members[0], &["dict", "verify", "-o", "json"]).await
        })
        .await?;
        let entries = verified["nodes"].as_array().into_iter().flatten();
        let names =
            entries.filter_map(|node| node["store"]["compared"]["entries"].as_u64()).max().unwrap_or(0);
        ensure!(names > 0, "no tag values were compared: {verified}");
        for agent in agents {
            wait_for("I7: nodes to agree on an agent's placement", WAIT_TIMEOUT, async || {
                self.check_placement(agent.agent_id).await
            })
            .await?;
        }
        Ok(names)
    }

    async fn check_placement(&self, agent_id: u32) -> Result<()> {
        let mut placements = Vec::new();
        for member in &self.members {
            let id = agent_id.to_string();
            let place = self.ctl(member, &["shard", "explain", &id, "-o", "json"]).await?;
            let candidates = place["candidates"].as_array().context("candidates")?.iter();
            let each =
                candidates.map(|candidate| (candidate["node_id"].clone(), candidate["verdict"].clone()));
            placements.push(each.collect::<Vec<_>>());
        }
        ensure!(
            placements.windows(2).all(|pair| pair[0] == pair[1] && !pair[0].is_empty()),
            "{placements:?}"
        );
        Ok(())
    }

    /// Checks I5, I6 and I11: ClickHouse has exactly the batches in the ledgers, each once.
    async fn check_rows(&self, agents: &[LedgerAgent]) -> Result<()> {
        let sql = "SELECT agent_id, batch_seq, count() FROM flow_log.l7_flow_log GROUP BY agent_id, \
            batch_seq FORMAT TSV";
        let mut stored: BTreeMap<(u32, u64), u32> = BTreeMap::new();
        for line in self.store.sql(sql).await? {
            let mut cells = line.split('\t');
            let mut cell = || cells.next().and_then(|cell| cell.parse::<u64>().ok()).context("invalid cell");
            stored.insert((u32::try_from(cell()?)?, cell()?), u32::try_from(cell()?)?);
        }
        for agent in agents {
            for seq in &agent.committed {
                let rows = stored.remove(&(agent.agent_id, *seq)).unwrap_or(0);
                let what = if rows < ROWS_PER_BATCH { "I5" } else { "I6" };
                ensure!(
                    rows == ROWS_PER_BATCH,
                    "{what}: batch {seq:x} of agent {} has {rows} of {ROWS_PER_BATCH} rows",
                    agent.agent_id
                );
            }
        }
        ensure!(stored.is_empty(), "I11: ClickHouse has batches that are in no ledger: {stored:?}");
        Ok(())
    }
}

/// Peak resident memory of this process.
fn peak_mib() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).context("no VmHWM")?;
    let kib: u64 = line.split_whitespace().nth(1).context("missing value")?.parse()?;
    Ok(kib / 1024)
}
