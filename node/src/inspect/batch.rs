//! Locates a batch on its way from the agent's spool to its table.

use std::collections::BTreeMap;

use metaflow_actors::ingester::BatchStatus;
use metaflow_actors::runtime::batch_stages::Stage;
use metaflow_actors::runtime::rows::BatchId;
use metaflow_actors::store::Store;
use metaflow_api::ingest::{AgentRecord, BatchParams, BatchStage, BatchState, BatchTrace, NodeBatch};
use metaflow_schema::{TABLES, Table};

use super::{
    Components, InspectError, InspectResult, Inspector, Pipeline, Topic, agent, gather, query_store,
    responded, unresponsive_nodes,
};

/// Parses a number, or `GENERATION:COUNTER` in the agent's spool.
fn parse_seq(text: &str) -> Result<u64, InspectError> {
    let seq = match text.split_once(':') {
        Some((generation, counter)) => generation
            .parse()
            .ok()
            .zip(counter.parse().ok())
            .map(|(generation, counter)| metaflow_wire::seq(generation, counter)),
        None => text.parse().ok(),
    };
    seq.ok_or_else(|| {
        InspectError::Invalid(format!(
            "seq = {text:?}: expected a number, or GENERATION:COUNTER in the agent's spool"
        ))
    })
}

/// This node's view of a batch. ClickHouse is only queried if `store` is set.
pub(super) async fn batch(
    pipeline: &Pipeline,
    store: Option<&Store>,
    id: BatchId,
) -> InspectResult<BatchState> {
    let found = pipeline.ingester.find(id).await.ok_or_else(|| "the node is stopping".to_owned())?;
    let (state, age, reason) = match found {
        BatchStatus::Unknown => (BatchStage::Unknown, None, None),
        BatchStatus::Logging(age) => (BatchStage::Logging, Some(age), None),
        BatchStatus::Logged(age) => (stage(pipeline, id), Some(age), None),
        BatchStatus::Rejected(reason) => (BatchStage::Refused, None, Some(reason)),
    };
    let table = pipeline.writer.stages.stage(id).and_then(|stage| match stage {
        Stage::Labeling => None,
        Stage::Collecting(table) | Stage::Inserting(table) => {
            Some(format!("{}.{}", table.database, table.name))
        }
    });
    let (stored, store_error) = if let Some(store) = store {
        match stored(store, id).await {
            Ok(stored) => (stored, None),
            Err(error) => (BTreeMap::new(), Some(error)),
        }
    } else {
        (BTreeMap::new(), None)
    };
    Ok(BatchState {
        state,
        age_seconds: age.map(|age| age.as_secs_f64()),
        reason,
        table,
        stored,
        store_error,
    })
}

/// The processing stage of a batch that is in the WAL.
fn stage(pipeline: &Pipeline, id: BatchId) -> BatchStage {
    // Check the writer first, because the labeler may still list the batch.
    match pipeline.writer.stages.stage(id).or_else(|| pipeline.labeler.stages.stage(id)) {
        None => BatchStage::Logged,
        Some(Stage::Labeling) => BatchStage::Labeling,
        Some(Stage::Collecting(_)) => BatchStage::Collecting,
        Some(Stage::Inserting(_)) => BatchStage::Inserting,
    }
}

/// The batch's row count in each table.
async fn stored(store: &Store, id: BatchId) -> Result<BTreeMap<String, u64>, String> {
    let tables = || TABLES.into_iter().filter(|table| table.has_ledger());
    let sql = tables().map(|table| count_sql(table, id)).collect::<Vec<_>>().join(" UNION ALL ");
    let rows = query_store(store, &sql).await?;
    let mut stored = BTreeMap::new();
    for row in rows {
        if let [table, count] = row.as_slice()
            && let Ok(count) = count.parse::<u64>()
            && count > 0
        {
            stored.insert(table.clone(), count);
        }
    }
    Ok(stored)
}

fn count_sql(table: &Table, BatchId { agent_id, seq }: BatchId) -> String {
    format!(
        "SELECT '{0}.{1}' AS t, count() AS c FROM {0}.`{1}` WHERE agent_id = {agent_id} AND batch_seq = \
         {seq}",
        table.database, table.name
    )
}

/// Queries every node for the batch. The agent may be given by ID, host name or machine ID.
pub(crate) async fn trace(inspector: &Inspector, params: BatchParams) -> InspectResult<BatchTrace> {
    let seq = parse_seq(&params.seq)?;
    let wanted = &params.agent;
    let agents = gather(inspector, &Topic::Agent(wanted.clone()), None).await?;
    let id = BatchId { agent_id: agent::resolve_agent_id(wanted, &agents)?, seq };
    let topic = Topic::Batch { agent_id: id.agent_id, seq };
    let mut responses = gather::<BatchState>(inspector, &topic, None).await?;
    // All nodes share one store, so only one needs to query it.
    let own = responses.iter_mut().find(|response| response.node_id == inspector.cluster.own_id());
    if let Some(own) = own {
        let Components { pipeline, store, .. } = inspector.components.require()?;
        let state = batch(pipeline, Some(store), id).await;
        own.response = state.map_err(|failure| failure.to_string());
    }
    let agent = latest(&agents);
    let nodes: Vec<NodeBatch> = responded(&responses)
        .map(|(node_id, name, batch)| NodeBatch { node_id, name, batch: batch.clone() })
        .collect();
    let silent = unresponsive_nodes(&responses);
    Ok(BatchTrace {
        agent_id: id.agent_id,
        seq: id.seq,
        generation: id.seq >> 32,
        counter: id.seq & u64::from(u32::MAX),
        conclusion: conclusion(&nodes, agent.as_ref(), silent.len()),
        is_stored: nodes.iter().any(|node| !node.batch.stored.is_empty()),
        nodes,
        agent,
        unresponsive: silent,
    })
}

/// The agent's state from the node with the most recent contact.
fn latest(responses: &[agent::AgentResponse]) -> Option<AgentRecord> {
    let known = agent::agent_records(responses).map(|(_, agent)| agent);
    known.min_by_key(|agent| agent.silent_seconds.unwrap_or(u64::MAX)).cloned()
}

/// A one-sentence summary of where the batch is.
fn conclusion(nodes: &[NodeBatch], agent: Option<&AgentRecord>, silent: usize) -> String {
    let in_state = |state: BatchStage| nodes.iter().find(|node| node.batch.state == state);
    let age = |node: &NodeBatch| format!("{:.1} s", node.batch.age_seconds.unwrap_or(0.0));
    let table = |node: &NodeBatch| node.batch.table.as_deref().unwrap_or("its table").to_owned();
    let stored = nodes.iter().find_map(|node| {
        let stored = Some(&node.batch.stored).filter(|stored| !stored.is_empty())?;
        let tables: Vec<_> = stored.iter().map(|(table, rows)| format!("{rows} rows in {table}")).collect();
        Some(tables.join(", "))
    });
    if let Some(stored) = stored {
        let again = [
            BatchStage::Inserting,
            BatchStage::Collecting,
            BatchStage::Labeling,
            BatchStage::Logged,
            BatchStage::Logging,
        ]
        .into_iter()
        .find_map(in_state);
        let again = again.map_or_else(String::new, |node| {
            format!("; {} also has it in its WAL and will not insert it again", node.name)
        });
        return format!("stored: {stored}{again}");
    }
    for (state, what) in [
        (BatchStage::Inserting, "being inserted into"),
        (BatchStage::Collecting, "labeled and waiting to be batched for"),
    ] {
        if let Some(node) = in_state(state) {
            return format!("in the WAL of {} for {}, {what} {}", node.name, age(node), table(node));
        }
    }
    for (state, what) in [
        (BatchStage::Labeling, "being labeled"),
        (BatchStage::Logged, "waiting to be labeled"),
        (BatchStage::Logging, "being written to disk"),
    ] {
        if let Some(node) = in_state(state) {
            return format!("in the WAL of {} for {}, {what}", node.name, age(node));
        }
    }
    if let Some(node) = in_state(BatchStage::Refused) {
        let reason = node.batch.reason.as_deref().unwrap_or_default();
        return format!("rejected by {} and lost: {reason}", node.name);
    }
    let silent = match silent {
        0 => String::new(),
        1 => "; one node did not respond and may have it".to_owned(),
        many => format!("; {many} nodes did not respond and may have it"),
    };
    let agent = match agent {
        None => "no node knows the agent".to_owned(),
        Some(agent) => {
            let losses = Some(&agent.losses).filter(|losses| !losses.is_empty());
            let losses = losses.map_or_else(
                || "it reports no loss".to_owned(),
                |losses| {
                    let losses: Vec<_> =
                        losses.iter().map(|(reason, rows)| format!("{reason} {rows}")).collect();
                    format!("it reports lost rows: {}", losses.join(", "))
                },
            );
            format!("the agent's spool holds {} bytes, and {losses}", agent.spool_bytes)
        }
    };
    format!(
        "not in any node's WAL or in a table{silent}: it is still in the agent's spool, the agent dropped \
         it, or its rows have passed their retention ({agent})"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn seq_parses_as_number_or_generation_and_counter() {
        assert_eq!(parse_seq("4294967298").unwrap(), (1 << 32) + 2);
        assert_eq!(parse_seq("1:2").unwrap(), parse_seq("4294967298").unwrap());
        for wrong in ["x", "1:", "1:x", "-1", "99999999999:1"] {
            assert!(parse_seq(wrong).unwrap_err().to_string().contains("GENERATION:COUNTER"), "{wrong}");
        }
    }

    #[test]
    fn conclusion_describes_each_stage() {
        let node = |state: &str| {
            json!({
                "name": "n2", "state": state, "age_seconds": 1.5,
                "table": "flow_log.l7_flow_log", "stored": {}, "reason": "checksum",
            })
        };
        let check = |nodes: &[Value], agent: Option<&Value>, silent, expected: &str| {
            let nodes: Vec<NodeBatch> = from_value(nodes.into()).unwrap();
            let agent: Option<AgentRecord> = agent.map(|agent| from_value(agent.clone()).unwrap());
            let text = conclusion(&nodes, agent.as_ref(), silent);
            assert!(text.contains(expected), "{text}");
        };
        check(
            &[node("unknown"), node("inserting")],
            None,
            0,
            "WAL of n2 for 1.5 s, being inserted into flow_log.l7_flow_log",
        );
        check(&[node("collecting")], None, 0, "waiting to be batched");
        check(&[node("labeling")], None, 0, "being labeled");
        check(&[node("logged")], None, 0, "waiting to be labeled");
        check(&[node("logging")], None, 0, "being written");
        check(&[node("refused")], None, 0, "rejected by n2 and lost: checksum");
        check(&[node("unknown")], None, 0, "retention");
        check(&[node("unknown")], None, 1, "one node did not respond");
        let agent = json!({ "spool_bytes": 9, "losses": { "spool_full": 3 } });
        check(&[node("unknown")], Some(&agent), 0, "holds 9 bytes, and it reports lost rows: spool_full 3");
        let mut stored = node("unknown");
        stored["stored"] = json!({ "flow_log.l7_flow_log": 7 });
        check(&[stored.clone()], None, 0, "stored: 7 rows in flow_log.l7_flow_log");
        check(&[stored, node("logged")], None, 0, "will not insert it again");
    }
}
