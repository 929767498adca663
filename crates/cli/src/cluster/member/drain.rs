//! `metaflow ctl member drain`: moves a node's agents and rows elsewhere, then stops it.

use metaflow_api::cluster::{DrainPlan, Load, MemberOptions, MemberState};
use metaflow_api::endpoints as v1;

use super::{Drain, segment, show};
use crate::{
    Client, Failure,
    arguments::Progress,
    output::{Column, Format, column, csv_with_fields, document, format_table, objects},
    print,
};

const MOVES: [Column; 4] = [
    column("TO", "name"),
    column("SHARDS", "shards"),
    column("PARTITIONS", "partitions"),
    column("COPIES", "copies"),
];

pub(super) async fn run(client: &Client, arguments: Drain) -> Result<(), Failure> {
    let Drain { node, force, dry_run, wait, output } = arguments;
    let is_dry = dry_run.dry_run;
    let options = MemberOptions { dry_run: is_dry, force };
    let plan = client.call_member(&v1::DRAIN, segment(&node)?, &options).await?;
    let risks = &plan.risks;
    // The refusal already lists the risks, so do not print them twice.
    let refused = is_dry && !force && !risks.is_empty();
    print(&render(&plan, is_dry, if refused { &[] } else { risks }, output.format)?)?;
    if refused {
        return Err(Failure::Unsafe(format!(
            "not safe: {}; use --force to proceed anyway",
            risks.join("; ")
        )));
    }
    if is_dry {
        return Ok(());
    }
    wait.until(&format!("draining {node}"), async || poll_progress(client, &node).await).await
}

/// Checks the drain's progress.
async fn poll_progress(client: &Client, node: &str) -> Result<Progress, Failure> {
    let member = show(client, node).await?;
    let (Load { agents, wal_bytes, .. }, state) = (member.load, member.state);
    match state {
        MemberState::Drained | MemberState::Left if wal_bytes == 0 => Ok(Progress::Done),
        MemberState::Left => Err(Failure::Degraded(format!(
            "{node} stopped with {wal_bytes} unstored bytes in its WAL: restart it to store them"
        ))),
        MemberState::Dead => Err(Failure::Degraded(format!("{node} died before the drain finished"))),
        _ => Ok(Progress::Unfinished(format!(
            "it is {state}, with {agents} agents and {wal_bytes} bytes in its WAL"
        ))),
    }
}

/// Renders the plan. Tables show the moves and accepted risks, JSON and YAML the whole plan, and CSV which
/// node takes over what.
fn render(plan: &DrainPlan, is_dry: bool, risks: &[String], format: Format) -> Result<String, Failure> {
    let moves = objects(&plan.moves);
    match format {
        Format::Json | Format::Yaml => return document(plan, format),
        Format::Csv => {
            return Ok(csv_with_fields(&["node_id", "name", "shards", "partitions", "copies"], &moves, true));
        }
        Format::Table | Format::Wide => {}
    }
    let (name, will) = (&plan.name, if is_dry { "would" } else { "will" });
    let mut out = format!(
        "{name}: {} agents {will} move, {} batches ({} bytes) {will} be stored\n",
        plan.agents, plan.wal_batches, plan.wal_bytes
    );
    if !moves.is_empty() {
        out += &format_table(&moves, &MOVES, format);
    }
    for note in &plan.notes {
        out += &format!("note: {note}\n");
    }
    for risk in risks {
        out += &format!("not safe: {risk}\n");
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_has_a_table_only_if_there_are_moves() {
        let plan = |moves: &str| -> DrainPlan {
            let plan = format!(
                r#"{{"name":"n1","agents":3,"wal_batches":1,"wal_bytes":9,"moves":[{moves}],
                    "notes":["so"],"risks":["the last"]}}"#
            );
            serde_json::from_str(&plan).unwrap()
        };
        let reported = "n1: 3 agents would move, 1 batches (9 bytes) would be stored\n";
        let alone = render(&plan(""), true, &[], Format::Table).unwrap();
        assert_eq!(alone, format!("{reported}note: so\n"), "no empty table, and the refusal states the risk");
        let to = r#"{"node_id":2,"name":"n2","shards":5,"partitions":6,"copies":7}"#;
        let text = render(&plan(to), true, &["the last".to_owned()], Format::Table).unwrap();
        let table = "TO  SHARDS  PARTITIONS  COPIES\nn2  5       6           7\n";
        assert_eq!(text, format!("{reported}{table}note: so\nnot safe: the last\n"));
        let csv = render(&plan(to), true, &[], Format::Csv).unwrap();
        assert_eq!(csv, "node_id,name,shards,partitions,copies\r\n2,n2,5,6,7\r\n");
        assert_eq!(
            render(&plan(""), true, &[], Format::Csv).unwrap(),
            "node_id,name,shards,partitions,copies\r\n"
        );
    }
}
