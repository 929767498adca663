//! The way of a row put together: ingester, labeler and writer, with dictionary and controller beside them.

use std::{collections::HashMap, sync::Arc, time::Duration};

use anyhow::Context as _;
use metaflow_actors::{
    by_hand::ByHand,
    controller::{self, Controller},
    dictionary::{self, Dictionary, Ids, Name, NodeId},
    disk::Disk,
    documents::Documents,
    groups::Registry,
    ingester::{self, Ingester},
    labeler::{self, Labeler},
    memory::Memory,
    rows::Accepted,
    store::{self, Guard, Insert, Store},
    supervisor::{Mailbox, Supervisor},
    tap::Tap,
    writer::{self, BeforeInsert, Writer},
};
use metaflow_schema::{enums::Kind, tables::DICTIONARY, terms};
use tokio_util::task::AbortOnDropHandle;

use super::resources;
use crate::{
    clock,
    config::{self, Config},
};

/// Before another try at a claim of ids.
const CLAIM_AGAIN_AFTER: Duration = Duration::from_millis(500);
/// All nodes forget the same within this time, since they compare what they know.
const FORGET_EVERY: Duration = Duration::from_secs(10);
/// Some have a lot to look through.
const ALL_FORGET_WITHIN: Duration = Duration::from_secs(600);
/// Names that are looked for in the store at a time, in a statement of 100 KiB.
const NAMES_COMPARED: usize = 5_000;
/// What is said of a container comes before its name: it is not deleted for want of one on its first day.
const DESCRIBED_BEFORE_MS: u64 = 86_400_000;
/// Before another try at telling the controller what operators say by hand.
const SAY_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The running row path.
pub(super) struct Pipeline {
    /// Of all actors of the node.
    pub(super) supervisor: Supervisor,
    pub(super) controller: Controller,
    pub(super) dictionary: Dictionary,
    pub(super) labeler: Arc<labeler::Counters>,
    pub(super) tap: Arc<Tap>,
    pub(super) registry: Registry,
    pub(super) writer: Arc<writer::Metrics>,
    pub(super) ingester: Ingester,
    to_labeler: Mailbox<Accepted>,
    writer_tasks: Writer,
    /// Claims ids in time.
    _ranges: AbortOnDropHandle<()>,
    /// Store names and attributes and read those of others, tell the controller what operators say by hand,
    /// and forget what ended.
    _keepers: [AbortOnDropHandle<()>; 4],
}

impl Pipeline {
    /// Starts it; what the write-ahead log still has is on its way to the store when this returns.
    pub(super) async fn start(
        config: &Config,
        disk: Disk,
        store: Store,
        memory: Memory,
    ) -> anyhow::Result<Self> {
        let node_id = NodeId::new(config.node_id).context("node_id is out of range")?;
        let dictionary = open_dictionary(node_id, disk.clone(), &store, config).await?;
        let registry = tokio::task::spawn_blocking({
            let disk = disk.clone();
            move || Registry::open(disk, node_id)
        })
        .await?
        .context("failed to read the groups of agents")?;
        let supervisor = Supervisor::start().await?;
        let controller = controller::Config { clock: clock::seconds, ..controller::Config::default() };
        let controller = Controller::start(&supervisor, controller, disk.clone(), dictionary.clone())
            .await
            .context("failed to start the controller")?;
        let to_labeler = Mailbox::default();
        let log =
            ingester::Config { wal_bytes_max: config.wal.size_max.0, keep_free: config.wal.keep_free.0 };
        let ingester = Ingester::new(disk, &log, memory, to_labeler.clone());
        let again = ingester.hand_on_again();
        let before_insert = before_insert(dictionary.clone(), store.clone());
        let writer = writer::Config { is_shared: config.cluster.is_several(), ..writer::Config::default() };
        let id_ranges = store.id_ranges(node_id);
        let resources = resources::store_news(controller.resources().clone(), store.clone());
        // Before any row is labelled.
        let reader = resources::Reader::start(controller.clone(), store.clone()).await;
        let said = registry.documents().read(ByHand::of);
        controller.say_by_hand(said.clone()).await.context("failed to name services")?;
        let by_hand = follow_by_hand(controller.clone(), registry.documents().clone(), said);
        let forgetting = keep_forgetting(dictionary.clone(), store.clone());
        let keepers = [
            tokio::spawn(resources),
            tokio::spawn(reader.follow()),
            tokio::spawn(by_hand),
            tokio::spawn(forgetting),
        ];
        let writer_tasks =
            Writer::start(store, writer, before_insert, ingester.report(), again.clone()).await;
        let labeler = Labeler::new(
            labeler::Config::new(clock::seconds, config.ingest.future_max),
            dictionary.clone(),
            controller.snapshot(),
            writer_tasks.handle(),
            ingester.report(),
        );
        labeler.start(&supervisor, &to_labeler, again).await.context("failed to start the labeler")?;
        // Last, since it hands on at once what its log has.
        ingester.start(&supervisor).await.context("failed to open the write-ahead log")?;
        let ranges = AbortOnDropHandle::new(tokio::spawn(keep_ranges(dictionary.clone(), id_ranges)));
        Ok(Self {
            supervisor,
            controller,
            dictionary,
            labeler: labeler.counters(),
            tap: labeler.tap(),
            registry,
            writer: Arc::clone(writer_tasks.handle().metrics()),
            ingester,
            to_labeler,
            writer_tasks,
            _ranges: ranges,
            _keepers: keepers.map(AbortOnDropHandle::new),
        })
    }

    /// Stores what was accepted, for at most `within`; what is left then waits in the write-ahead log.
    /// Nothing may be submitted any more. Says whether nothing is left.
    pub(super) async fn flush(&self, within: Duration) -> bool {
        let is_empty = tokio::time::timeout(within, self.ingester.wal().emptied()).await.is_ok();
        if !is_empty {
            tracing::warn!("not everything was stored in time: the rest waits in the write-ahead log");
        }
        is_empty
    }

    /// Ends all actors, in the order of the row path.
    pub(super) async fn stop(self, within: Duration) {
        let Self { supervisor, controller, ingester, to_labeler, writer_tasks, .. } = self;
        let ended = async {
            controller.mailbox().close().await;
            ingester.stop().await;
            to_labeler.close().await;
            writer_tasks.stop().await;
        };
        if tokio::time::timeout(within, ended).await.is_err() {
            tracing::warn!(
                "the row path did not end in time and is cut off: the write-ahead log has its batches"
            );
        }
        supervisor.stop().await;
    }
}

/// Whether the store is another process's, which may be away for a while.
fn is_server(store: &config::Store) -> bool {
    matches!(store, config::Store::Server { .. })
}

async fn open_dictionary(
    node_id: NodeId,
    disk: Disk,
    store: &Store,
    config: &Config,
) -> anyhow::Result<Dictionary> {
    // A former life may still be bringing names to the store; what it brings after they were looked at would
    // be given out again.
    let is_server = is_server(&config.store);
    let maxima = loop {
        match begin(node_id, store).await {
            Ok(maxima) => break maxima,
            Err(error) if is_away(is_server, &error) => {
                tracing::warn!(error = format!("{error:#}"), "the store breaks off, trying again");
                tokio::time::sleep(super::start::STORE_AGAIN_AFTER).await;
            }
            Err(error) => return Err(error),
        }
    };
    let config = dictionary::Config { ids: Ids::Claimed, ..dictionary::Config::new(node_id) };
    let dictionary = tokio::task::spawn_blocking(move || Dictionary::open(disk, config, &maxima))
        .await?
        .context("failed to open the dictionary")?;
    // Before other nodes are told what is on this disk, which may be an old one.
    forget(&dictionary, store, false).await;
    let register = store.id_ranges(node_id);
    loop {
        match dictionary.claim(&register, random).await.context("failed to claim ids in the store") {
            Ok(true) => return Ok(dictionary),
            Ok(false) => {
                tracing::warn!(node_id = node_id.get(), "another node claims ids with this node's number");
            }
            Err(error) if is_away(is_server, &error) => {
                tracing::warn!(error = format!("{error:#}"), "the store breaks off, trying again");
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(CLAIM_AGAIN_AFTER).await;
    }
}

/// Ends what a former life still does, and reads how far it came.
async fn begin(node_id: NodeId, store: &Store) -> anyhow::Result<HashMap<Kind, u64>> {
    store.kill_own_inserts().await.context("failed to end inserts of a former run")?;
    maxima(node_id, store).await.context("failed to read the store's dictionary")
}

/// A server that does not answer or cannot do it now is asked again, as when the tables are made: that is no
/// reason to end.
fn is_away(is_server: bool, error: &anyhow::Error) -> bool {
    let error = error.downcast_ref();
    is_server && matches!(error, Some(store::Error::Unknown(_) | store::Error::Transient { .. }))
}

/// Claims more ids whenever they become few, until it is aborted.
async fn keep_ranges(dictionary: Dictionary, register: store::IdRanges) {
    loop {
        dictionary.range_wanted().await;
        loop {
            match dictionary.claim(&register, random).await {
                Ok(true) => break,
                Ok(false) => tracing::warn!("another node claims ids with this node's number"),
                Err(error) => tracing::warn!(%error, "no ids could be claimed, trying again"),
            }
            tokio::time::sleep(CLAIM_AGAIN_AFTER).await;
        }
    }
}

/// Forgets names that no row has any more, here and in the store, until it is aborted.
async fn keep_forgetting(dictionary: Dictionary, store: Store) {
    loop {
        // The start of the node may have forgotten some, too.
        tokio::time::sleep(ALL_FORGET_WITHIN).await;
        dictionary.all_have_forgotten();
        while !forget(&dictionary, &store, true).await {
            tokio::time::sleep(FORGET_EVERY).await;
        }
    }
}

/// The same once; whether there was something to do in this term. `in_store`: the store forgets first, which
/// can take minutes.
async fn forget(dictionary: &Dictionary, store: &Store, in_store: bool) -> bool {
    // By the clock of the store, which also decides when rows go: that of a node may be wrong.
    let term = match store.seconds().await {
        Ok(seconds) => terms::term(seconds),
        Err(error) => {
            tracing::warn!(%error, "the store does not tell its time: old names stay for now");
            return false;
        }
    };
    dictionary.begin_term(term);
    match try_forget(dictionary, store, term, in_store).await {
        Ok(None) => false,
        Ok(Some(forgotten)) => {
            if forgotten > 0 {
                tracing::info!(forgotten, "forgot names that no row has any more");
            }
            true
        }
        Err(error) => {
            tracing::warn!(error = format!("{error:#}"), "old names stay for now");
            false
        }
    }
}

async fn try_forget(
    dictionary: &Dictionary,
    store: &Store,
    term: u32,
    in_store: bool,
) -> anyhow::Result<Option<usize>> {
    let before = dictionary.forgot_in()?;
    if before == Some(term) {
        return Ok(None);
    }
    // After a jump of the clock, names that are in use would look old.
    if in_store && before.is_some_and(|before| before + 1 == term) {
        store.forget_ended(term, clock::milliseconds().saturating_sub(DESCRIBED_BEFORE_MS)).await?;
    }
    let (mut after, mut forgotten) = ((0, 0), 0);
    loop {
        let names = dictionary.clone();
        let some = tokio::task::spawn_blocking(move || names.entries_after(after, NAMES_COMPARED)).await??;
        let Some((last, _)) = some.last() else { break };
        after = (last.kind as u8, last.id);
        // Others are on their way.
        let stored = some.iter().filter(|(entry, is_stored)| *is_stored && entry.kind.is_passing());
        let stored: Vec<(Kind, u32)> = stored.map(|(entry, _)| (entry.kind, entry.id)).collect();
        let dropped = store.dropped_ids(&stored).await?;
        forgotten += dropped.len();
        let names = dictionary.clone();
        tokio::task::spawn_blocking(move || names.forget(&dropped)).await??;
    }
    if in_store {
        dictionary.note_forgotten(term)?;
    }
    Ok(Some(forgotten))
}

/// Tells the controller what operators say by hand, until it is aborted.
async fn follow_by_hand(controller: Controller, documents: Documents, mut said: ByHand) {
    let mut changes = documents.changes();
    // What was said before it was subscribed to is looked for, too.
    changes.mark_changed();
    while changes.changed().await.is_ok() {
        let all = documents.read(ByHand::of);
        if said == all {
            continue;
        }
        while let Err(error) = controller.say_by_hand(all.clone()).await {
            tracing::warn!(%error, "what operators say by hand waits for the controller");
            tokio::time::sleep(SAY_AGAIN_AFTER).await;
        }
        said = all;
    }
}

fn random() -> u64 {
    std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ())
}

/// The highest id of this node's own range in the store, by kind.
async fn maxima(node_id: NodeId, store: &Store) -> anyhow::Result<HashMap<Kind, u64>> {
    let own = node_id.ids();
    let sql = format!(
        "SELECT kind, max(id) FROM {}.`{}` WHERE id BETWEEN {} AND {} GROUP BY kind",
        DICTIONARY.database,
        DICTIONARY.name,
        own.start(),
        own.end()
    );
    let mut maxima = HashMap::new();
    for row in store.rows(&sql).await? {
        let (kind, id) = match row.as_slice() {
            [kind, id] => (kind.parse::<u8>()?, id.parse::<u64>()?),
            _ => anyhow::bail!("the answer has {} columns", row.len()),
        };
        // A kind that only a newer release knows gets no ids from this one.
        if let Some(kind) = Kind::from_number(kind) {
            maxima.insert(kind, id);
        }
    }
    Ok(maxima)
}

/// Brings every new name into the store before rows that use it.
fn before_insert(dictionary: Dictionary, store: Store) -> BeforeInsert {
    // Names of inserts repeat after a restart; with the second of the start in front, tokens do not, so no
    // insert is taken for another.
    let start = clock::seconds();
    Arc::new(move || {
        let (dictionary, store) = (dictionary.clone(), store.clone());
        Box::pin(async move {
            let term = dictionary.term();
            let flushed = dictionary.flush(|names| insert_names(store.clone(), names, term, start)).await;
            flushed.map_err(|error| format!("{:#}", anyhow::Error::new(error)))
        })
    })
}

async fn insert_names(store: Store, names: Vec<Name>, term: u32, start: u32) -> Result<(), store::Error> {
    let rows = dictionary::rows(&names, term);
    let rows = rows.map_err(|error| store::Error::Refused { code: 0, message: error.to_string() })?;
    let block = rows.encode_native();
    let query_id = store.query_id();
    let token = format!("{query_id}-{start}");
    let guard = Guard::Open;
    store.insert(&Insert { table: &DICTIONARY, block: block.into(), token, guard, query_id }).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_is_away_is_asked_again_and_a_store_of_ones_own_is_not() {
        let error = |error: store::Error| anyhow::Error::new(error).context("failed").context("to start");
        let unknown = error(store::Error::Unknown("cut off".to_owned()));
        assert!(is_away(true, &unknown) && !is_away(false, &unknown));
        let refused = store::Error::Refused { code: 60, message: "no such table".to_owned() };
        assert!(!is_away(true, &error(refused)));
    }
}
