//! Replicates dictionary entries and records: pushes new ones, and runs anti-entropy with one node per round.
//!
//! Only settings are exchanged with nodes in other regions.

use std::{
    collections::HashSet,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use metaflow_actors::metadata::dictionary::{Comparison, Dictionary, NodeId, comparisons, hand_over};
use metaflow_actors::metadata::records::{Record, paginate};
use metaflow_api::agents::MissingNode;
use metaflow_wire::LearnRequest;
use tonic::Status;

use super::{Client, Peers, not_an_address, within};
use crate::cluster::placement::PlacementSnapshot;

/// Time to collect further updates for a push.
const PUSH_DELAY: Duration = Duration::from_millis(100);
/// Timeout for a push. An operator who changes a setting waits for it.
const PUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for an anti-entropy request.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between rounds is a multiple of the last round's duration, within these limits.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// After a node is lost, re-replicating its partitions scans the whole dictionary. Its agents come first.
const PAUSE_AFTER_LOSS: Duration = Duration::from_secs(10);
/// Digests are compared this often before partitions are exchanged, so that pushes in flight can arrive.
const PROBES: u32 = 3;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Messages handed off per round, which bounds it while new records keep coming.
const HAND_OFF_PAGES_MAX: usize = 64;

impl Peers {
    /// Replicates until aborted.
    pub(crate) async fn replicate(self, dictionary: Dictionary) {
        let pushing = async {
            loop {
                dictionary.wait_for_pushes().await;
                tokio::time::sleep(PUSH_DELAY).await;
                self.push_updates(&dictionary).await;
            }
        };
        tokio::join!(pushing, self.run_rounds(&dictionary));
    }

    /// Pushes settings to all other nodes. Returns those that did not receive them.
    pub(crate) async fn broadcast(&self, records: Vec<Record>) -> Vec<MissingNode> {
        let requests = paginate(records);
        let pushes = self.others().into_iter().map(async |(node, address)| {
            let reason = self.push(address, &mut requests.clone()).await.err()?.message().to_owned();
            Some(MissingNode { node_id: node.get(), address, reason })
        });
        futures::future::join_all(pushes).await.into_iter().flatten().collect()
    }

    /// Before this node stops, sends the other nodes in its region what they lack of their partitions.
    pub(crate) async fn hand_over(&self, dictionary: &Dictionary) {
        let placement = self.placement();
        self.push_updates(dictionary).await;
        for (node, address) in self.others().into_iter().filter(|(node, _)| placement.is_in_region(*node)) {
            let comparison = hand_over(node, |partition| placement.owners(partition));
            let both = async {
                self.hand_off(node, address, dictionary).await?;
                self.compare(address, comparison, dictionary).await
            };
            if let Err(status) = both.await {
                tracing::warn!(%address, %status, "failed to hand over dictionary partitions");
            }
        }
    }

    /// Pushes the queued updates. A node that does not respond gets the records later, and the dictionary
    /// entries through anti-entropy.
    async fn push_updates(&self, dictionary: &Dictionary) {
        let (placement, now) = (self.placement(), Instant::now());
        let mut nodes: Vec<NodeId> = self.others().into_iter().map(|(node, _)| node).collect();
        nodes.retain(|node| placement.is_in_region(*node) && !self.backoffs().is_backing_off(*node, now));
        let updates = dictionary.take_pushes(&nodes, |partition| placement.owners(partition));
        let pushes = updates.into_iter().map(async |(node, mut requests)| {
            let Some(address) = placement.address(node) else { return };
            if let Err(status) = self.push(address, &mut requests).await {
                requests.into_iter().for_each(|request| dictionary.records().requeue(node, request.records));
                tracing::debug!(%address, %status, "failed to push metadata");
                self.backoffs().record(node, false, Instant::now());
            }
        });
        futures::future::join_all(pushes).await;
    }

    /// After an error, `requests` are those that were not acknowledged.
    async fn push(&self, address: SocketAddr, requests: &mut Vec<LearnRequest>) -> Result<(), Status> {
        while let Some(request) = requests.first() {
            within(PUSH_TIMEOUT, self.node(address)?.learn(request.clone())).await?;
            requests.remove(0);
        }
        Ok(())
    }

    async fn run_rounds(&self, dictionary: &Dictionary) {
        let (mut synced, mut known) = (HashSet::new(), HashSet::new());
        let (mut lost, mut pause) = (None, PAUSE_MIN);
        for round in 0_usize.. {
            tokio::time::sleep(pause).await;
            let start = Instant::now();
            let nodes: HashSet<NodeId> = self.placement().nodes().map(|(node, _)| node).collect();
            if !known.is_subset(&nodes) {
                lost = Some(start);
            } else if nodes.len() > known.len() {
                // A node that returns should catch up as soon as possible.
                lost = None;
            }
            known = nodes;
            if lost.is_some_and(|lost| start.duration_since(lost) < PAUSE_AFTER_LOSS) {
                pause = PAUSE_MIN;
                continue;
            }
            tokio::select! {
                () = self.round(round, &mut synced, dictionary) => {}
                () = self.loses_one_of(&known) => {}
            }
            let busy = start.elapsed().saturating_sub(PROBE_INTERVAL * (PROBES - 1));
            pause = (busy * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        }
    }

    /// Waits until one of these nodes is lost.
    pub(super) async fn loses_one_of(&self, known: &HashSet<NodeId>) {
        let mut placements = self.inner.placements.clone();
        let has_lost = |now: &Arc<PlacementSnapshot>| known.iter().any(|node| now.address(*node).is_none());
        // Once membership has ended, nothing changes any more.
        if placements.wait_for(has_lost).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Syncs with one other node. `synced` are the nodes with which a round has completed since startup.
    async fn round(&self, round: usize, synced: &mut HashSet<NodeId>, dictionary: &Dictionary) {
        let (placement, others) = (self.placement(), self.others());
        self.forget(&placement);
        let Some(&(node, address)) = others.get(round % others.len().max(1)) else { return };
        let is_first = !synced.contains(&node);
        let mut all = match placement.is_in_region(node) {
            true => comparisons(self.inner.own, node, |partition| placement.owners(partition), is_first),
            false => vec![Comparison::settings()],
        };
        let syncing = async {
            self.hand_off(node, address, dictionary).await?;
            if !is_first {
                self.probe(address, &mut all, dictionary).await?;
            }
            for comparison in all {
                self.compare(address, comparison, dictionary).await?;
            }
            Ok::<_, Status>(())
        };
        match syncing.await {
            Ok(()) => drop(synced.insert(node)),
            Err(status) => {
                tracing::debug!(%address, %status, "anti-entropy failed");
                self.backoffs().record(node, false, Instant::now());
            }
        }
    }

    /// Moves the records of partitions that this node does not hold to their owner.
    async fn hand_off(
        &self,
        owner: NodeId,
        address: SocketAddr,
        dictionary: &Dictionary,
    ) -> Result<(), Status> {
        for _ in 0..HAND_OFF_PAGES_MAX {
            let (local, placement) = (dictionary.records().clone(), self.placement());
            let records =
                blocking(move || local.misplaced(owner, |partition| placement.owners(partition))).await?;
            if records.is_empty() {
                break;
            }
            let request = LearnRequest { records: records.clone(), ..LearnRequest::default() };
            within(COMPARE_TIMEOUT, self.node(address)?.learn(request)).await?;
            let local = dictionary.records().clone();
            blocking(move || local.release(records)).await?;
        }
        Ok(())
    }

    /// Narrows comparisons to the partitions that differ every time. Pushes in flight make partitions differ
    /// briefly, and exchanging their entries scans the whole dictionary.
    async fn probe(
        &self,
        address: SocketAddr,
        all: &mut [Comparison],
        dictionary: &Dictionary,
    ) -> Result<(), Status> {
        for probe in 0..PROBES {
            if probe > 0 {
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
            let mut differs = false;
            for comparison in all.iter_mut() {
                let Some(request) = comparison.summary_request(dictionary) else { continue };
                let response = within(COMPARE_TIMEOUT, self.node(address)?.compare(request)).await?;
                differs |= comparison.narrow(response.get_ref());
            }
            if !differs {
                break;
            }
        }
        Ok(())
    }

    /// Exchanges the partitions that differ.
    async fn compare(
        &self,
        address: SocketAddr,
        mut comparison: Comparison,
        dictionary: &Dictionary,
    ) -> Result<(), Status> {
        let mut client = self.node(address)?;
        while let Some(request) = comparison.request(dictionary) {
            let response = within(COMPARE_TIMEOUT, client.compare(request)).await?.into_inner();
            let local = dictionary.clone();
            let merge =
                move || comparison.merge_response(&local, response).map(|lacking| (comparison, lacking));
            let (next, lacking) = blocking(merge).await?;
            comparison = next;
            for request in lacking {
                within(COMPARE_TIMEOUT, client.learn(request)).await?;
            }
        }
        Ok(())
    }

    fn node(&self, address: SocketAddr) -> Result<Client, Status> {
        self.client(address).ok_or_else(not_an_address)
    }
}

/// Runs disk I/O on the blocking pool.
async fn blocking<T: Send + 'static, E: std::error::Error + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Status> {
    let result =
        tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?;
    result.map_err(|error| Status::unavailable(error.to_string()))
}
