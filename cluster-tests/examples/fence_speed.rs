//! Measures the cost of fencing late inserts: the embedded engine's CPU time for the same blocks with and
//! without the check against claims.
//!
//! When nodes share ClickHouse, every insert is checked (`actors/src/store/fence.rs`). The variants
//! alternate, so that other load on the machine affects them equally. Merges are disabled, since they are the
//! same for all variants. Run by `./dev bench`; needs the embedded engine.

use std::{collections::HashMap, time::SystemTime};

use anyhow::{Context, Result};
use metaflow_actors::labeler::{Input, Snapshot};
use metaflow_actors::local_state::{Disk, Memory};
use metaflow_actors::metadata::dictionary::{self, Dictionary, NodeId};
use metaflow_actors::runtime::rows::{BatchId, Rows};
use metaflow_actors::store::embedded::{Config, Engine, find_library};
use metaflow_actors::store::{FenceCondition, FencingToken, Insert, Store};
use metaflow_actors::writer::StoreAccess;
use metaflow_cluster_tests::{ledger::request_batch, process::binary};
use metaflow_schema::{enums::Kind, tables::L7_FLOW_LOG};

const ROUNDS: usize = 12;
const INSERTS_PER_ROUND: usize = 4;
const BATCHES_PER_BLOCK: u64 = 25;
const ROWS_PER_BATCH: u32 = 2_000;
/// Number of claims after two nodes have each lost 30 seconds of batches from 1,000 agents.
const CLAIMS: u64 = 30_000;
const HOUR: u64 = 3_600;
/// Kernel clock ticks per second (`getconf CLK_TCK`).
const TICKS_PER_SECOND: f64 = 100.0;

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = Config::new(binary("metaflow"), find_library(None)?, dir.path().to_owned());
    let engine = Engine::start(config).await?;
    let store = Store::embedded(&engine, 1);
    store.migrate().await?;
    store.rows("SYSTEM STOP MERGES").await?;
    let pid = engine.process().borrow().context("the embedded engine is not running")?;
    #[expect(clippy::disallowed_methods, reason = "rows must be younger than the table's TTL")]
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
    let second = now - now % HOUR;
    let partition = u32::try_from(second / HOUR)?;
    let rows = block(second)?;
    let template = Insert {
        table: &L7_FLOW_LOG,
        block: rows.encode_native().into(),
        token: String::new(),
        fence: FenceCondition::Unfenced,
        query_id: String::new(),
    };

    let checked = FenceCondition::NoLaterClaim { partition, token: FencingToken::UNCLAIMED };
    let variants = [
        ("no check", FenceCondition::Unfenced, 0),
        ("checked, no claim", checked, 0),
        ("checked, 30,000 claims in its partition", checked, CLAIMS),
    ];
    let mut spent = [0.0; 3];
    for round in 0..=ROUNDS {
        for ((_, guard, claims), spent) in variants.iter().zip(&mut spent) {
            set_claims(&store, partition, *claims).await?;
            let before = cpu(pid)?;
            for _ in 0..INSERTS_PER_ROUND {
                let (token, query_id) = (store.query_id(), store.query_id());
                store.insert(&Insert { token, query_id, fence: *guard, ..template.clone() }).await?;
            }
            // The first round is a warm-up.
            *spent += if round == 0 { 0.0 } else { cpu(pid)? - before };
        }
    }
    engine.stop().await;
    let count = (rows.len() * ROUNDS * INSERTS_PER_ROUND) as f64;
    let mut text =
        String::from("| insert of 50,000 requests | ClickHouse CPU us per row | ratio |\n|---|---|---|\n");
    for ((name, ..), seconds) in variants.iter().zip(spent) {
        text += &format!("| {name} | {:.2} | {:.2} |\n", seconds * 1e6 / count, seconds / spent[0]);
    }
    #[expect(clippy::print_stdout, reason = "a benchmark prints its result")]
    {
        print!("{text}");
    }
    Ok(())
}

/// A block of labeled rows, as a busy node would insert it.
fn block(second: u64) -> Result<Rows> {
    let config = dictionary::Config::new(NodeId::new(1).context("invalid node ID")?);
    let names = Dictionary::open(Disk::in_memory(&Memory::default()), config, &HashMap::new())?;
    let agent_id = names.id(Kind::Agent, "bench")?;
    let snapshot = Snapshot::default();
    let mut block: Option<Rows> = None;
    for seq in 0..BATCHES_PER_BLOCK {
        let id = BatchId { agent_id, seq };
        let batch = request_batch(agent_id, seq, ROWS_PER_BATCH, second);
        let rows = Input { snapshot: &snapshot, names: &names, id }.label(&batch)?;
        match &mut block {
            Some(block) => block.append(rows)?,
            None => block = Some(rows),
        }
    }
    block.context("empty block")
}

/// Replaces all claims with claims for batches that are in none of the blocks.
async fn set_claims(store: &Store, partition: u32, claims: u64) -> Result<()> {
    store.rows("TRUNCATE TABLE flow_tag.claims").await?;
    let ids: Vec<_> = (0..claims).map(|seq| BatchId { agent_id: 9, seq }).collect();
    store.claim(&L7_FLOW_LOG, partition, &ids).await?;
    Ok(())
}

/// User and system time of a process, in seconds.
fn cpu(pid: u32) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let after_name = stat.rsplit_once(')').context("no process name")?.1;
    let fields: Vec<_> = after_name.split_whitespace().collect();
    Ok((fields[11].parse::<f64>()? + fields[12].parse::<f64>()?) / TICKS_PER_SECOND)
}
