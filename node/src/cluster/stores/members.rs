//! What operators can do with the store's servers. Each change returns what happens next, and a refusal is an
//! [`Error::Setup`].

use futures::future::join_all;
use metaflow_actors::store::{
    Error, Store, health, members, probes,
    regions::{Condition, Role, ServerStatus, Shard},
    repair::hand_over_names,
};
use metaflow_api::losses::LossKind;
use metaflow_api::stores::{
    AddStore, DrainStore, ReplaceStore, StoreRepair, StoreRole, StoreServer, StoreState,
};

use crate::clock;
use crate::cluster::{fleet::Fleet, losses, membership::View};
use crate::config::any_remote;

/// Inserts fail at half of this.
const FULL_BYTES: u64 = 32 << 20;
/// A disk is filling below this share of its size, which is more than partitions are dropped for.
const FILLING_DIVISOR: u64 = 7;
const FILLING_BYTES_MAX: u64 = 200 << 30;

/// Whether a server's disk has too little space for an insert.
pub(crate) fn is_full(server: &StoreServer) -> bool {
    server.disk_free_bytes.is_some_and(|free| free < FULL_BYTES)
}

/// Whether a server's disk will soon need more space.
pub(crate) fn is_filling(server: &StoreServer) -> bool {
    let disk = server.disk_free_bytes.zip(server.disk_total_bytes);
    is_full(server) || disk.is_some_and(|(free, total)| free < FILLING_BYTES_MAX.min(total / FILLING_DIVISOR))
}

/// All servers, with their disks.
pub(crate) async fn list(store: &Store) -> Vec<StoreServer> {
    let servers = store.topology().statuses().into_iter().map(|status| async move {
        let is_reachable = !matches!(status.condition, Condition::Unreachable(_));
        let disk = if is_reachable { probes::disk(store, &status.url).await } else { None };
        let (disk_free_bytes, disk_total_bytes) = disk.unzip();
        let server = StoreServer { disk_free_bytes, disk_total_bytes, ..report(status) };
        if is_full(&server) {
            StoreServer { problem: Some("its disk is full".to_owned()), ..server }
        } else {
            server
        }
    });
    join_all(servers).await
}

pub(crate) fn report(ServerStatus { url, shard, role, condition, repair }: ServerStatus) -> StoreServer {
    let failure = repair.as_ref().and_then(|repair| repair.error.as_ref());
    let failure = failure.map(|error| format!("its repair has failed: {error}"));
    let (state, lag_seconds, problem) = match condition {
        Condition::Complete => (StoreState::Complete, None, None),
        Condition::Behind(seconds) => (StoreState::Behind, seconds, failure),
        Condition::Empty => (StoreState::Empty, None, failure),
        Condition::Unreachable(reason) => (StoreState::Unreachable, None, Some(reason)),
    };
    let role = match role {
        Role::Active => StoreRole::Active,
        Role::Draining => StoreRole::Draining,
        Role::Leaving | Role::Retired | Role::Removed => StoreRole::Leaving,
    };
    let repair = repair.filter(|it| it.total > 0).map(|it| StoreRepair { done: it.done, total: it.total });
    let shard = shard.to_string();
    StoreServer {
        url,
        shard,
        role,
        state,
        lag_seconds,
        disk_free_bytes: None,
        disk_total_bytes: None,
        repair,
        problem,
    }
}

pub(crate) async fn add(store: &Store, AddStore { target, shard }: AddStore) -> Result<String, Error> {
    if !is_url(&target) {
        set_roles(store, &servers_of(store, &target)?, Role::Draining, Role::Active).await?;
        return Ok(format!("shard {target} takes new rows"));
    }
    let own = store.topology().own.clone();
    let shard =
        shard.map_or(Ok(own), |name| name.parse::<Shard>()).map_err(|error| refusal(error.to_owned()))?;
    check_url(store, &target)?;
    let url = members::add_server(store, &target, &shard).await?;
    Ok(format!("{url} is a member, and is read once it has all rows of its shard"))
}

pub(crate) async fn replace(store: &Store, ReplaceStore { old, new }: ReplaceStore) -> Result<String, Error> {
    let old = server(store, &old)?;
    check_url(store, &new)?;
    let new = members::add_server(store, &new, &old.shard).await?;
    if new == old.url {
        return Ok(format!("{new} stays a member: an emptied server is repaired without a command"));
    }
    members::set_role(store, &old.url, Role::Leaving).await?;
    Ok(format!("{new} is a member, and {} is removed once its rows are on the other servers", old.url))
}

pub(crate) async fn drain(
    store: &Store,
    fleet: &Fleet,
    view: &View,
    DrainStore { target, force }: DrainStore,
) -> Result<String, Error> {
    if is_url(&target) {
        return drain_server(store, server(store, &target)?, force).await;
    }
    let servers = servers_of(store, &target)?;
    let (shard, all) = (&servers[0].shard, store.topology().statuses());
    let mut siblings = all.iter().filter(|it| it.shard.region == shard.region && it.shard != *shard);
    if !force {
        if !siblings.any(|it| it.role == Role::Active) {
            return Err(refusal(format!(
                "no other shard of region {:?} would take its rows: add one first",
                shard.region
            )));
        }
        set_roles(store, &servers, Role::Active, Role::Draining).await?;
        return Ok(format!("shard {shard} takes only resent batches, and is read until you remove it"));
    }
    if shard.is_first() && siblings.next().is_some() {
        return Err(refusal(format!("shard {shard} has its region's rollups, so it cannot be removed")));
    }
    let mut writers = view.live().chain(view.dead()).map(|member| &member.metadata);
    if let Some(node) = writers.find(|it| it.region == shard.region && it.store_shard == shard.number) {
        return Err(refusal(format!(
            "node {} writes to shard {shard}: remove it first, with metaflow ctl member drain or remove",
            node.name
        )));
    }
    let keeps_names = shard.is_first()
        || hand_over_names(store, shard).await.map_err(|error| {
            refusal(format!(
                "failed to copy the names of shard {shard}, which the rollups need: {error}; try again on a \
                 node of shard {}, when all servers of that one are up",
                shard.region
            ))
        })?;
    let lost = report_removed_rows(store, fleet, &servers).await?;
    for server in &servers {
        members::set_role(store, &server.url, Role::Removed).await?;
    }
    let names = if keeps_names { "" } else { "; no complete server of it responded, so names may be lost" };
    Ok(format!("shard {shard} is removed, and its rows are no longer read{lost}{names}"))
}

/// Records the loss of the rows that a shard still has, and returns a note on that.
async fn report_removed_rows(
    store: &Store,
    fleet: &Fleet,
    servers: &[ServerStatus],
) -> Result<String, Error> {
    let (ServerStatus { shard, url, .. }, all) = (&servers[0], 0..clock::seconds() + 1);
    // A region's first shard takes the rollups along.
    let (kind, seconds) = if shard.is_first() {
        (LossKind::Store, all)
    } else {
        match health::stored_seconds(store, shard).await {
            Err(Error::Unfinished(_)) => (LossKind::Shard, all),
            seconds => (
                LossKind::Shard,
                seconds.map_err(|error| refusal(format!("failed to read shard {shard}: {error}")))?,
            ),
        }
    };
    if seconds.is_empty() {
        return Ok(String::new());
    }
    let identity = format!("{url} {}", seconds.end);
    let loss = losses::of_rows(kind, &identity, &format!("shard {shard} was removed"), seconds);
    let note = format!("; queries that would have read them are partial (loss {})", loss.id);
    fleet.report_loss(loss).await.map_err(|error| refusal(error.to_string()))?;
    Ok(note)
}

async fn drain_server(store: &Store, server: ServerStatus, force: bool) -> Result<String, Error> {
    let ServerStatus { url, shard, .. } = server;
    let stays = |it: &ServerStatus| {
        it.url != url && it.shard == shard && matches!(it.role, Role::Active | Role::Draining)
    };
    if !store.topology().statuses().iter().any(stays) {
        return Err(refusal(format!(
            "{url} is the last server of its shard: replace it, or drain the shard"
        )));
    }
    members::set_role(store, &url, if force { Role::Removed } else { Role::Leaving }).await?;
    Ok(if force {
        format!("{url} is removed")
    } else {
        format!("{url} is removed once its rows are on the other servers")
    })
}

async fn set_roles(store: &Store, servers: &[ServerStatus], from: Role, to: Role) -> Result<(), Error> {
    for server in servers.iter().filter(|server| server.role == from) {
        members::set_role(store, &server.url, to).await?;
    }
    Ok(())
}

fn server(store: &Store, url: &str) -> Result<ServerStatus, Error> {
    let found = store.topology().statuses().into_iter().find(|it| it.url == url.trim_end_matches('/'));
    found.ok_or_else(|| refusal(format!("{url} is not a member of the store: see metaflow ctl store list")))
}

/// Never empty.
fn servers_of(store: &Store, shard: &str) -> Result<Vec<ServerStatus>, Error> {
    let mut servers = store.topology().statuses();
    servers.retain(|server| shard.parse().as_ref() == Ok(&server.shard));
    if servers.is_empty() {
        return Err(refusal(format!("{shard:?} is neither a URL nor a shard: see metaflow ctl store list")));
    }
    Ok(servers)
}

/// The store's password is sent to this URL, so it must be as protected as those of the other servers.
fn check_url(store: &Store, text: &str) -> Result<(), Error> {
    let own = store.topology().own_urls();
    let Some((scheme, _)) = own.first().and_then(|url| url.split_once("://")) else {
        return Err(refusal("an embedded store has no other servers: see docs/store.md".to_owned()));
    };
    let is_plain =
        |url: &reqwest::Url| url.as_str().trim_end_matches('/') == url.origin().ascii_serialization();
    if !text.parse().is_ok_and(|url: reqwest::Url| url.scheme() == scheme && is_plain(&url)) {
        return Err(refusal(format!("{text} must have the form {scheme}://HOST:PORT")));
    }
    if scheme == "http" && any_remote(&[text.to_owned()]) && !any_remote(&own) {
        return Err(refusal(format!("{text} is on another machine, which needs TLS on all servers")));
    }
    Ok(())
}

fn is_url(target: &str) -> bool {
    target.contains("://")
}

fn refusal(reason: String) -> Error {
    Error::Setup(reason)
}
